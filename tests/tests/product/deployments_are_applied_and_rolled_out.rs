//! A deployment file fills a fleet, and the leader rolls its changes out and back under load.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::fs;
use std::path::Path;
use std::process::Output;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use anyhow::{Context, Result, anyhow, ensure};
use helixflow_client::v1::{ApplyDeploymentsRequest, Deployment};
use helixflow_client::{Client, ClientOptions};
use helixflow_env::Env;
use helixflow_tests::cluster::{TestCluster, write_tiny_model};
use helixflow_tests::http::post_json;
use helixflow_tests::program::{check_refusal, stdout_of};
use helixflow_tests::stand_in_hub::{StandInHub, TOKEN};
use helixflow_tests::tiny_repository::tiny_repository;
use helixflow_tests::{python, think_time, workspace_root};
use serde_json::{Value, json};

/// Starts a cluster whose nodes have a stand-in engine with the name `vllm`, and which serves the tiny model.
fn start(folder: &Path, hub: &StandInHub, options: &[&str]) -> Result<TestCluster> {
    fs::write(folder.join("own-gpus"), "")?;
    let script = workspace_root().join("tests/scripts/stand_in_engine.py");
    let engine = json!({
        "name": "vllm",
        "dialect": "completions",
        "command": [python()?, script, "{port}", folder, "16", "vllm", "{name}", "{gpus}"],
        "allowed_flags": ["--kv-cache-dtype", "--crash", "--fail"],
    });

    let file = folder.join("engine.toml");
    let dir = tempfile::tempdir()?;
    fs::write(&file, toml::to_string(&json!({ "engines": [engine] }))?)?;

    let model = write_tiny_model(folder)?;
    let home = dir.path().join("hf").display().to_string();
    let variables = [("HF_ENDPOINT", hub.endpoint.as_str()), ("HF_TOKEN", TOKEN), ("HF_HOME", &home)];
    let own = ["--nodes=2", "--model", &model, &format!("--engine={}", file.display())];
    TestCluster::start_in(dir, &[options, &own].concat(), &variables)
}

fn apply(cluster: &TestCluster, file: &str, options: &[&str]) -> Result<Output> {
    cluster.run_with_input(&[&["apply", "-f", "-"], options].concat(), file)
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Returns the versions with their replicas, each with its id and generation.
fn models(cluster: &TestCluster) -> Result<Value> {
    Ok(cluster.json(&["status", "--confirmed", "--json"])?["models"].clone())
}

fn check_unchanged(cluster: &TestCluster, file: &str, count: usize) -> Result<()> {
    let before = models(cluster)?;
    let report = stdout_of(apply(cluster, file, &["--prune", "--wait"])?)?;
    ensure!(
        report.lines().all(|line| line.ends_with(" unchanged")) && report.lines().count() == count,
        "{report}"
    );
    assert_eq!(models(cluster)?, before);

    Ok(())
}

fn complete(cluster: &TestCluster, model: &str) -> Result<u16> {
    let api = cluster.process("coordinator-1")?.api.context("no HTTP API")?;
    Ok(post_json(
        &api,
        "/v1/completions",
        &json!({ "model": model, "prompt": "a", "max_tokens": 2 }).to_string(),
    )?
    .0)
}

#[test]
fn the_file_in_the_docs_fills_sixteen_gpus_and_is_applied_again_without_a_change() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let hub = StandInHub::start()?;
    for repository in ["Qwen/Qwen3-32B", "openai/gpt-oss-120b", "Qwen/Qwen3-8B"] {
        hub.publish(repository, tiny_repository());
    }
    let docs = fs::read_to_string(workspace_root().join("docs/serve/deployments.md"))?;
    let file = docs.split("```").find_map(|block| block.strip_prefix("yaml\n")).context("no example")?;
    let cluster = start(folder.path(), &hub, &["--coordinators=1", "--gpus=8", "--memory=4096"])?;
    let export = || stdout_of(cluster.run(&["export"])?);
    // `up` adds its model without a deployment, as earlier releases did.
    check_unchanged(&cluster, &export()?, 1)?;

    let before = export()?;
    for (old, new, complaint) in [
        ("engine: vllm", "engine: vlm", &["input:6: deployments.coder.engine:", "use one of vllm"][..]),
        ("context: 8192", "regions: [mars]", &["input:18: deployments.Qwen/Qwen3-8B.regions:", "use one of"]),
        (
            "--kv-cache-dtype=fp8",
            "--trust-remote-code",
            &["input:7: deployments.coder.engine_args:", "--kv-cache-dtype"],
        ),
        ("oss-120b", "oss-12b", &["input:11: deployments.reasoner.model:", "no such repository"]),
        ("[default]", "[reasoner]", &["deployments.", "already a name"]),
    ] {
        check_refusal(&apply(&cluster, &file.replacen(old, new, 1), &["--prune"])?, 1, complaint)?;
    }
    let planned = stdout_of(apply(&cluster, file, &["--prune", "--dry-run"])?)?;
    for part in ["coder created\n", "  + gpus: 4\n", "tiny removed\n", "place reasoner"] {
        ensure!(planned.contains(part), "{planned}");
    }
    assert_eq!(export()?, before);

    stdout_of(apply(&cluster, &format!("\u{feff}{}", file.replace('\n', "\r\n")), &["--prune", "--wait"])?)?;
    let status = cluster.status()?;
    let replicas = list(&status["nodes"]).iter().flat_map(|node| list(&node["replicas"]));
    assert_eq!(
        replicas
            .filter(|replica| replica["phase"] == "ready")
            .map(|replica| list(&replica["boards"]).len())
            .sum::<usize>(),
        16
    );
    let codes =
        ["coder", "default", "Qwen/Qwen3-8B", "reasoner"].map(|model| complete(&cluster, model).unwrap_or(0));
    assert_eq!(codes, [200, 200, 200, 404]);
    let notes =
        fs::read_dir(folder.path())?.flatten().filter_map(|entry| fs::read_to_string(entry.path()).ok());
    assert_eq!(notes.filter(|note| note.contains(r#"["coder", "2", "--kv-cache-dtype=fp8"]"#)).count(), 4);
    check_unchanged(&cluster, file, 3)?;
    check_unchanged(&cluster, &export()?, 3)?;
    check_short_forms_and_the_client(&cluster)
}

fn check_short_forms_and_the_client(cluster: &TestCluster) -> Result<()> {
    let settings = || anyhow::Ok(cluster.json(&["export", "--json"])?["deployments"].clone());
    let mut expected = settings()?;
    stdout_of(cluster.run(&["model", "add", "Qwen/Qwen3-32B", "--name=coder", "--replicas=2"])?)?;
    stdout_of(cluster.run(&["model", "rollout", "Qwen/Qwen3-32B", "--name=coder", "--context=1024"])?)?;
    expected["coder"]["replicas"] = json!(2);
    expected["coder"]["context"] = json!(1024);
    assert_eq!(settings()?, expected);

    tokio::runtime::Runtime::new()?.block_on(async {
        let client = Client::new(
            &Env::real().with_tls(cluster.certificate()?),
            &cluster.endpoints()?,
            ClientOptions::default(),
        )?;

        let deployments = vec![Deployment { name: "Qwen/Qwen3-32B".to_owned(), ..Default::default() }];
        anyhow::Ok(
            client.apply_deployments(ApplyDeploymentsRequest { deployments, ..Default::default() }).await?,
        )
    })?;
    cluster.wait_for("the model that a program has deployed", |cluster| {
        complete(cluster, "Qwen/Qwen3-32B").is_ok_and(|code| code == 200)
    })
}

/// Sends requests while `work` runs. Returns the version that answered each, or its error.
fn under_load(cluster: &TestCluster, work: impl FnOnce() -> Result<()>) -> Result<Vec<Result<String>>> {
    let stop = AtomicBool::new(false);
    let ask = || {
        let answer = cluster.json(&["generate", "abc", "--model=m", "--max-tokens=100", "--json"])?;
        thread::sleep(think_time());
        Ok(answer["version"].as_str().context("no version")?.to_owned())
    };

    thread::scope(|scope| {
        let requests =
            || std::iter::repeat_with(ask).take_while(|_| !stop.load(Ordering::Relaxed)).collect::<Vec<_>>();
        let workers = [(); 3].map(|()| scope.spawn(requests));
        let result = work();
        stop.store(true, Ordering::Relaxed);

        let answers: Result<Vec<_>, _> = workers.into_iter().map(thread::ScopedJoinHandle::join).collect();
        result.and(
            answers
                .map(|answers| answers.into_iter().flatten().collect())
                .map_err(|_| anyhow!("a worker panicked")),
        )
    })
}

/// A cluster with four GPUs, all of which the model `m` has, and the file of `m` with these engine arguments.
fn full_fleet(
    folder: &Path,
    hub: &StandInHub,
    coordinators: &str,
) -> Result<(TestCluster, impl Fn(&str) -> String)> {
    let cluster = start(folder, hub, &[coordinators, "--gpus=2"])?;
    let model = write_tiny_model(folder)?;
    let file = move |arguments: &str| {
        format!(
            "deployments:\n  m: {{model: {model:?}, replicas: 4, engine: vllm, engine_args: [{arguments}]}}"
        )
    };

    stdout_of(apply(&cluster, &file(""), &["--prune", "--wait"])?)?;
    Ok((cluster, file))
}

fn placed(cluster: &TestCluster) -> Result<Vec<usize>> {
    Ok(list(&models(cluster)?).iter().map(|version| list(&version["replicas"]).len()).collect())
}

#[test]
fn a_rollout_on_a_full_fleet_fails_no_request_although_the_leader_is_killed() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let hub = StandInHub::start()?;
    let (cluster, file) = full_fleet(folder.path(), &hub, "--coordinators=3")?;
    let answers = under_load(&cluster, || {
        let changed = file("--kv-cache-dtype=fp8");
        ensure!(stdout_of(apply(&cluster, &changed, &[])?)?.contains("-r2 replaces version"));

        cluster.wait_for("half of the replicas", |cluster| {
            placed(cluster).is_ok_and(|placed| placed == [2, 2])
        })?;
        cluster.kill(&format!("coordinator-{}", cluster.status()?["leader"]))?;
        stdout_of(apply(&cluster, &changed, &["--wait"])?).map(drop)
    })?;

    let versions: Vec<String> = answers.into_iter().collect::<Result<_>>()?;
    let new = versions.iter().filter(|version| version.ends_with("-r2")).count();
    ensure!(new >= 20 && new < versions.len(), "{new} of {} answers were of the new version", versions.len());

    println!("{} requests, none failed", versions.len());
    assert_eq!(placed(&cluster)?, [0, 4]);

    let names = fs::read_dir(folder.path())?.flatten().map(|entry| entry.file_name());
    assert_eq!(names.filter(|name| name.to_string_lossy().starts_with("conflict-")).count(), 0);

    Ok(())
}

#[test]
fn a_version_that_fails_its_requests_or_does_not_start_is_rolled_back() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let hub = StandInHub::start()?;
    let (cluster, file) = full_fleet(folder.path(), &hub, "--coordinators=1")?;
    let before = stdout_of(cluster.run(&["export"])?)?;
    let roll_out = |argument, reason: &[&str]| {
        check_refusal(
            &apply(&cluster, &file(argument), &["--wait"])
                .map(|output| Output { stdout: Vec::new(), ..output })?,
            1,
            reason,
        )?;

        ensure!(stdout_of(cluster.run(&["status"])?)?.contains("m was rolled back, because version"));
        cluster.wait_for("the old replicas", |cluster| placed(cluster).is_ok_and(|placed| placed == [4]))?;
        assert_eq!(stdout_of(cluster.run(&["export"])?)?, before);

        Ok(())
    };

    under_load(&cluster, || {
        roll_out("--fail", &["m is rolled back", "requests, and the version before it 0 of"])
    })?;

    let answers =
        under_load(&cluster, || roll_out("--crash", &["failed to start on node-", "CUDA out of memory"]))?;
    ensure!(!answers.into_iter().collect::<Result<Vec<_>>>()?.is_empty());

    check_unchanged(&cluster, &before, 1)?;
    ensure!(!stdout_of(cluster.run(&["status"])?)?.contains("rolled back"));

    Ok(())
}
