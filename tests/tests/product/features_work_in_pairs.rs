//! Each pair of features in `docs/reference/features.md` is refused by `apply`, or answers through a rollout and a killed node.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::process::Output;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use helixflow_model::Feature;
use helixflow_tests::fleet::{Fleet, FleetSetup};
use helixflow_tests::program::{check_refusal, stdout_of};
use helixflow_tests::workspace_root;
use serde_json::json;

use crate::adapters_are_served_as_models::write_adapter;
use crate::idle_models_return_quickly::put_to_sleep;

const ADAPTER_ANSWER: &str = "<adapted>";
const ADAPTER_FOLDER: &str = "adapter";

/// An engine, and the features of a deployment.
type Case = (String, Vec<Feature>);

/// Returns the pairs whose cells begin with a word.
fn pairs(word: &str) -> Result<Vec<Case>> {
    let page = fs::read_to_string(workspace_root().join("docs/reference/features.md"))?;
    let mut cases = Vec::new();
    for section in page.split_once("-->").context("the tables")?.1.split("## ").skip(1) {
        let engine = section.lines().next().context("a heading")?.to_lowercase();
        for (index, row) in section.lines().filter(|line| line.starts_with("| `")).enumerate() {
            let cells = row
                .split(" | ")
                .skip(1)
                .zip(Feature::ALL)
                .take(index)
                .filter(|(cell, _)| cell.starts_with(word));
            cases.extend(cells.map(|(_, other)| (engine.clone(), vec![other, Feature::ALL[index]])));
        }
    }

    Ok(cases)
}

fn start() -> Result<Fleet> {
    let setup = FleetSetup::new()?;
    let engine = |name: &str| {
        anyhow::Ok(json!({
            "extends": name,
            "command": setup.stand_in("stand_in_rank.py", &["8", name, "{gpus}"])?,
            "allowed_flags": ["--label"],
            "environment": { "VLLM_TARGET_DEVICE": "cpu" },
        }))
    };
    setup.set_engines(&[engine("vllm")?, engine("sglang")?])?;
    setup.order("deterministic", "")?;

    let keys = json!({ "answer": ADAPTER_ANSWER, "target_modules": ["o_proj"] });
    write_adapter(&setup.folder().join(ADAPTER_FOLDER), 256, 0, &keys)?;

    setup.start(&["--coordinators=1", "--nodes=4", "--gpus=4", "--threads=1", "--replicas=1"])
}

fn deploy(fleet: &Fleet, (engine, features): &Case, label: u32) -> Result<Output> {
    let only_nodes = features.contains(&Feature::Nodes)
        && !features.iter().any(|feature| feature.key().ends_with("_size"));
    let mut file = json!({ "m": {
        "model": fleet.model, "engine": engine, "replicas": 2, "engine_args": [format!("--label={label}")],
        "nodes": 1, "tensor_parallel_size": 1 + u32::from(only_nodes), "pipeline_parallel_size": 1,
    } });

    for feature in features {
        *feature.key().split('.').fold(&mut file["m"], |keys, key| &mut keys[key]) = match feature {
            Feature::HostTier | Feature::DiskTier => json!("8MiB"),
            Feature::Sleep => json!(true),
            Feature::Adapters => json!({}),
            Feature::Prefill => json!({ "replicas": 2, "min_tokens": 10 }),
            Feature::Nodes | Feature::Tensor | Feature::Pipeline | Feature::Data => json!(2),
        };
    }

    if features.contains(&Feature::Adapters) {
        file["adapter"] = json!({ "model": fleet.folder().join(ADAPTER_FOLDER), "base": "m" });
    }

    fleet.apply(&file, &["--prune"])
}

/// Returns the answer to a prompt that no cache has.
fn ask_uncached(fleet: &Fleet, model: &str, number: usize) -> Result<String> {
    let prompt = [100 + number % 100, 100 + number / 100 % 100].repeat(15);
    let request = json!({ "model": model, "prompt": prompt, "max_tokens": 12, "seed": 1 });

    let (status, answer) = fleet.complete(&request)?;
    Ok(answer["choices"][0]["text"].as_str().with_context(|| format!("{status} {answer}"))?.to_owned())
}

/// Kills the node of a replica's last member.
fn kill_a_node(fleet: &Fleet) -> Result<()> {
    let status = fleet.cluster.status()?;
    let mut models = status["models"].as_array().into_iter().flatten();
    let node = models.find_map(|model| model["replicas"][0]["nodes"].as_array()?.last());
    fleet.cluster.restart(&format!("node-{}", node.context("a replica")?))
}

/// Returns the number of requests, none of which has failed.
fn check(fleet: &Fleet, case: &Case) -> Result<usize> {
    let has = |feature| case.1.contains(&feature);
    let sent = AtomicUsize::new(1);
    let is_over = AtomicBool::new(false);
    stdout_of(deploy(fleet, case, 1)?)?;

    let base = fleet.cluster.wait_for_some("a first answer", |_| ask_uncached(fleet, "m", 0).ok())?;
    let ask = || {
        let number = sent.fetch_add(1, Relaxed);
        let (model, expected) = if has(Feature::Adapters) && number % 2 == 1 {
            ("adapter", ADAPTER_ANSWER)
        } else {
            ("m", &*base)
        };
        let text = ask_uncached(fleet, model, number)?;
        ensure!(text == expected, "{model} answers {text:?}");

        Ok(())
    };

    if has(Feature::Sleep) {
        ask()?;
        let starts = fleet.count_notes("rank-");
        put_to_sleep(&fleet.cluster, "m")?;
        stdout_of(deploy(fleet, case, 1)?)?;
        ensure!(fleet.count_notes("rank-") == starts, "an engine has started instead of waking");
    }

    let settle = |label| {
        stdout_of(deploy(fleet, case, label)?)?;
        let count = || if has(Feature::Prefill) { fleet.count_notes("taken-") } else { sent.load(Relaxed) };
        let goal = count() + 10;
        fleet.cluster.wait_for("further answers", |_| count() >= goal || is_over.load(Relaxed))
    };

    let client = || {
        let outcome = std::iter::repeat(()).take_while(|()| !is_over.load(Relaxed)).try_for_each(|()| ask());
        is_over.store(true, Relaxed);
        outcome
    };

    thread::scope(|scope| {
        let clients = [(); 2].map(|()| scope.spawn(client));
        let outcome =
            settle(1).and_then(|()| settle(2)).and_then(|()| kill_a_node(fleet)).and_then(|()| settle(2));
        is_over.store(true, Relaxed);
        clients.into_iter().try_for_each(|client| client.join().ok().context("a panic")?).and(outcome)
    })?;

    ensure!(
        fleet.count_notes("misused-") + fleet.count_notes("conflict-") == 0,
        "a ticket was misused, or a sleeper was called"
    );

    Ok(sent.into_inner())
}

#[test]
fn refused_pairs_name_their_reason_and_six_features_work_at_once() -> Result<()> {
    let fleet = start()?;
    let refused = pairs("no")?;
    assert_eq!(refused.len() + pairs("yes")?.len(), Feature::ALL.len() * (Feature::ALL.len() - 1));

    for case in &refused {
        let is_missing = case.0 == "sglang" && case.1.contains(&Feature::DiskTier);
        let [one, other] = if is_missing { [Feature::DiskTier; 2] } else { [case.1[0], case.1[1]] };
        check_refusal(&deploy(&fleet, case, 1)?, 1, &[one.key(), other.key(), "because"])?;
    }

    let features = vec![
        Feature::Sleep,
        Feature::Adapters,
        Feature::Prefill,
        Feature::HostTier,
        Feature::Nodes,
        Feature::Data,
    ];
    check(&fleet, &("vllm".to_owned(), features)).map(drop)
}

#[test]
#[ignore = "starts a cluster for each pair: make verify-features"]
fn each_accepted_pair_answers_through_a_rollout_and_a_killed_node() -> Result<()> {
    let cases = pairs("yes")?;
    let next = AtomicUsize::new(0);
    let fails = |case: &&Case| {
        let outcome = start().and_then(|fleet| check(&fleet, case));
        println!("{case:?}: {outcome:?}");
        outcome.is_err()
    };

    let work =
        || std::iter::from_fn(|| cases.get(next.fetch_add(1, Relaxed))).filter(fails).collect::<Vec<_>>();
    let failed = thread::scope(|scope| {
        [(); 3].map(|()| scope.spawn(work)).map(|worker| worker.join().unwrap()).concat()
    });
    assert!(failed.is_empty(), "{failed:?}");

    Ok(())
}
