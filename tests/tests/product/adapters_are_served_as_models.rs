//! LoRA adapters are checked when they are added, loaded on demand, and never mixed up.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::path::Path;
use std::process::Output;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use helixflow_tests::fleet::{Fleet, FleetSetup};
use helixflow_tests::program::{stderr_of, stdout_of};
use helixflow_tests::tiny_repository::tiny_adapter;
use serde_json::{Value, json};

const ADAPTERS: u32 = 100;

fn start(nodes: &str) -> Result<Fleet> {
    let setup = FleetSetup::new()?;
    let engine = |name: &str, models: &[&str]| {
        let command = setup.stand_in("stand_in_engine.py", &["8", name])?;
        anyhow::Ok(json!({ "name": name, "dialect": name, "command": command, "models": models }))
    };
    setup.set_engines(&[engine("vllm", &[])?, engine("sglang", &[])?, engine("llama-server", &["gguf"])?])?;
    setup.order("own-gpus", "")?;

    setup.start(&["--coordinators=1", nodes, "--gpus=2"])
}

fn add_adapter(fleet: &Fleet, name: &str, base: &str, keys: &Value) -> Result<Output> {
    fleet.hub.publish(name, tiny_adapter(256, 0, keys));
    fleet.cluster.run(&["model", "add", name, "--base", base])
}

fn ask(fleet: &Fleet, model: &str) -> Result<String> {
    let (status, answer) = fleet.complete(&json!({ "model": model, "prompt": "?", "max_tokens": 30 }))?;
    ensure!(status == 200 && answer["model"] == model, "{model}: {status} {answer}");

    Ok(answer["choices"][0]["text"].as_str().context("a text")?.to_owned())
}

/// Writes an adapter, and returns the path of its folder.
pub(crate) fn write_adapter(folder: &Path, hidden: usize, seed: u32, keys: &Value) -> Result<String> {
    fs::create_dir_all(folder)?;
    tiny_adapter(hidden, seed, keys)
        .iter()
        .try_for_each(|(name, content)| fs::write(folder.join(name), content))?;
    Ok(folder.display().to_string())
}

#[track_caller]
fn assert_refused(output: &Output, advice: &str) {
    assert!(!output.status.success() && stderr_of(output).contains(advice), "{advice}: {output:?}");
}

#[test]
fn an_adapter_is_checked_first_loaded_on_demand_and_fails_alone() -> Result<()> {
    let fleet = start("--nodes=1")?;
    let base = |engine: &str| json!({ "model": fleet.model, "engine": engine, "lora": { "max_loaded": 1 } });
    stdout_of(fleet.apply(&json!({ "vllm": base("vllm"), "sglang": base("sglang") }), &[])?)?;
    assert_refused(&fleet.apply(&json!({ "gguf": base("llama-server") }), &[])?, "vLLM or SGLang");
    assert_refused(&add_adapter(&fleet, "o/a", "tiny", &json!({}))?, "vLLM or SGLang");
    assert_refused(&add_adapter(&fleet, "o/a", "vllm", &json!({ "r": 64 }))?, "max_rank to 64");
    assert_refused(
        &add_adapter(&fleet, "o/a", "vllm", &json!({ "base_model_name_or_path": "o/other" }))?,
        "trained on o/other",
    );
    assert_refused(&fleet.cluster.run(&["model", "add", "o/a"])?, "--base");
    assert!(fleet.hub.state().downloads.iter().all(|(_, range)| range.end < 1000), "only headers are read");

    for base in ["vllm", "sglang"] {
        let broken = format!("broken/{base}");
        let own = format!("own-{base}");
        stdout_of(add_adapter(&fleet, &broken, base, &json!({}))?)?;
        for _ in 0..8 {
            let error = ask(&fleet, &broken).unwrap_err().to_string();
            assert!(error.contains(" 400 ") && error.contains("unexpected target modules"), "{error}");
            assert!(!error.contains("loaded_adapters") && !error.contains("node-1/"), "{error}");
        }

        for answer in ["old", "new"] {
            let keys = json!({ "answer": answer, "target_modules": ["o_proj"] });
            let path = write_adapter(&fleet.folder().join(&own), 256, 0, &keys)?;
            stdout_of(fleet.cluster.run(&["model", "add", &path, "--name", &own, "--base", base])?)?;
            assert_eq!(ask(&fleet, &own)?, answer);
        }

        assert_eq!(ask(&fleet, base)?.len(), 30);
    }
    fleet.cluster.wait_for("the old weights to be unloaded", |_| fleet.count_notes("lora-") == 2)?;
    assert_eq!(fleet.count_notes("engine-"), 2, "no replica has restarted");
    assert_eq!(fleet.count_notes("salt-30-"), 3, "the base and both weights have their own cache salt");

    assert!(stdout_of(fleet.cluster.run(&["model", "list"])?)?.contains("is an adapter of sglang"));
    assert_refused(
        &fleet.apply(&json!({ "vllm": { "model": fleet.model, "engine": "vllm" } }), &[])?,
        "would stop working",
    );
    assert_refused(&fleet.cluster.run(&["model", "remove", "vllm"])?, "remove the adapter first");
    let merged = fleet.cluster.run(&["model", "add", &fleet.model, "--name", "own-vllm"])?;
    assert_refused(&merged, "an adapter of vllm, and cannot become a whole model");
    assert_refused(
        &fleet.apply(&json!({ "own-vllm": { "model": fleet.model } }), &[])?,
        "model remove own-vllm",
    );
    for name in ["own-vllm", "broken/vllm", "vllm"] {
        stdout_of(fleet.cluster.run(&["model", "remove", name])?)?;
    }
    Ok(())
}

#[test]
fn a_replica_that_cannot_load_an_adapter_or_loses_it_costs_no_request() -> Result<()> {
    let fleet = start("--nodes=1")?;
    stdout_of(fleet.apply(
        &json!({ "m": { "model": fleet.model, "engine": "vllm", "replicas": 2, "lora": {} } }),
        &[],
    )?)?;

    for (name, fault) in [("o/lost", "forget-adapters"), ("o/failed", "no-adapter")] {
        stdout_of(add_adapter(&fleet, name, "m", &json!({ "answer": name }))?)?;
        fs::write(fleet.folder().join(fault), "")?;
        assert_eq!([ask(&fleet, name)?, ask(&fleet, name)?], [name; 2]);
        assert_eq!(fleet.count_notes(fault), 0);
    }

    for command in ["status", "events"] {
        let shows_it = |line: &str| line.contains("o/failed") && line.contains("unexpected target modules");
        fleet.cluster.wait_for(command, |cluster| {
            cluster.run(&[command]).and_then(stdout_of).is_ok_and(|text| text.lines().any(shows_it))
        })?;
    }

    assert_eq!(fleet.count_notes("engine-"), 2, "no replica has restarted");
    Ok(())
}

#[test]
fn no_command_leaves_a_cluster_whose_export_is_refused() -> Result<()> {
    let fleet = start("--nodes=1")?;
    let adapter = write_adapter(&fleet.folder().join("adapter"), 256, 0, &json!({}))?;
    let base = |keys: Value| json!({ "model": fleet.model, "engine": "vllm", "replicas": 0, "fallback": "tiny", "lora": keys });
    stdout_of(fleet.apply(&json!({ "m": base(Value::Null) }), &[])?)?;
    let mut file = json!({ "m": base(json!({})) });
    (0..300).for_each(|number| file[format!("a{number}")] = json!({ "model": adapter, "base": "m" }));
    stdout_of(fleet.apply(&file, &[])?)?;
    for dry_run in [&[][..], &["--dry-run"]] {
        assert_refused(
            &fleet.cluster.run(&[&["model", "remove", "tiny"], dry_run].concat())?,
            "the fallback of m",
        );
    }
    assert_refused(&fleet.cluster.run(&["model", "remove", "m"])?, "remove the adapter first");

    let export = stdout_of(fleet.cluster.run(&["export"])?)?;
    let report = stdout_of(fleet.cluster.run_with_input(&["apply", "-f", "-", "--prune"], &export)?)?;
    assert_eq!(report.lines().filter(|line| line.ends_with(" unchanged")).count(), 302, "{report}");
    Ok(())
}

#[test]
#[ignore = "a further fault variant: make verify-faults"]
fn a_hundred_adapters_survive_a_killed_node_and_a_rollout_of_their_base() -> Result<()> {
    let fleet = start("--nodes=2")?;
    let base = |rank: u32| json!({ "m": { "model": fleet.model, "engine": "vllm", "replicas": 2, "lora": { "max_rank": rank } } });
    let name = |number: u32| format!("o/a{number}");
    let answer = |number: u32| format!("<{number}-and-{number}>");
    let mut file = base(8);

    for number in 0..ADAPTERS {
        fleet.hub.publish(&name(number), tiny_adapter(32, number, &json!({ "answer": answer(number) })));
        file[name(number)] = json!({ "base": "m" });
    }

    stdout_of(fleet.apply(&file, &[])?)?;
    let sent = AtomicU32::new(0);
    let is_over = AtomicBool::new(false);
    let client = || {
        let mut faults = Vec::new();
        while !is_over.load(Relaxed) {
            let number = sent.fetch_add(1, Relaxed) % ADAPTERS;
            let text = ask(&fleet, &name(number)).unwrap_or_else(|error| error.to_string());
            faults.extend((text != answer(number)).then_some((number, text)));
        }

        faults
    };

    let round = || {
        let goal = sent.load(Relaxed) + ADAPTERS;
        fleet.cluster.wait_for("a request for each adapter", |_| sent.load(Relaxed) >= goal)
    };
    let disturb = || {
        round()?;
        fleet.cluster.restart("node-1")?;
        round()?;
        stdout_of(fleet.apply(&base(16), &[])?)?;
        round()
    };

    thread::scope(|scope| {
        let clients = [(); 6].map(|()| scope.spawn(client));
        let outcome = disturb();
        is_over.store(true, Relaxed);
        assert_eq!(clients.map(|client| client.join().unwrap()).concat(), []);
        println!("{sent:?} requests, {} engine starts", fleet.count_notes("engine-"));
        outcome
    })
}
