//! An admin learns why an engine fails without logging in to its machine: from `status`, `model list`, `logs`, `events` and `check`.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::fs::Permissions;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use helixflow_env::net::grpc::SERVER_KEEP_ALIVE;
use helixflow_tests::cluster::{TestCluster, new_data_dir, write_tiny_model};
use helixflow_tests::nvml_stub::nvml_stub;
use helixflow_tests::program::{TestProcess, check_refusal, run, run_with, stdout_of};
use helixflow_tests::stand_in_hub::StandInHub;
use helixflow_tests::{binary, workspace_root};
use serde_json::json;

/// Fails at the first attempt. At the second, it keeps starting, and prints a line once a file exists.
const ENGINE: &str = r#"
    if mkdir "$1/tried"; then printf 'key %s\n\033[31mValueError: out of memory\033[0m\n' "$VLLM_API_KEY"; exit 1; fi 2>/dev/null
    until [ -e "$1/go" ]; do sleep 0.1; done
    echo later; sleep 600
"#;

/// Prints more than a pipe holds, and one more line once a file exists.
const VERBOSE_ENGINE: &str = r#"
    until [ -e "$1/followed" ]; do echo waiting; sleep 0.5; done
    seq -f %0200g 500
    until [ -e "$1/go" ]; do sleep 0.1; done
    echo later; sleep 600
"#;

/// Starts a cluster whose engine `slow` runs a script with the data directory as its argument. Also returns the path of a model.
fn start_with_script(script: &str) -> Result<(TestCluster, String)> {
    let folder = new_data_dir()?;
    let root = folder.path().to_owned();
    let model = write_tiny_model(folder.path())?;
    let command = json!(["sh", "-c", script, "{port}", root]);
    let engine = json!({ "name": "slow", "dialect": "completions", "command": command, "models": ["m"] });
    let file = root.join("engine.toml").display().to_string();
    fs::write(&file, toml::to_string(&json!({ "engines": [engine] }))?)?;

    let options = ["--coordinators", "1", "--nodes", "1", "--model", &model, "--engine", &file];
    Ok((TestCluster::start_in(folder, &options, &[])?, model))
}

#[test]
fn the_error_of_an_engine_stays_visible_during_its_next_attempt() -> Result<()> {
    let (cluster, model) = start_with_script(ENGINE)?;
    let root = cluster.data_dir();
    let text = |arguments: &[&str]| stdout_of(cluster.run(arguments)?);
    check_refusal(&cluster.run(&["logs", "tiny"])?, 1, &["node-1", "journalctl"])?;
    check_refusal(&cluster.run(&["logs", "m"])?, 1, &["m is not served"])?;
    check_refusal(&cluster.run(&["logs", "node-9"])?, 1, &["there is no node-9"])?;

    text(&["model", "add", &model, "--name", "m", "--engine", "slow"])?;
    cluster.wait_for("the second attempt", |cluster| {
        let replica = cluster.status().unwrap_or_default()["nodes"][0]["replicas"][1].clone();
        replica["failed_attempts"] == 1 && replica["phase"] == "loading"
    })?;
    for command in [&["status"][..], &["model", "list"]] {
        let output = text(command)?;
        assert!(
            output.contains("after 1 failed attempt") && output.contains("ValueError: out of memory"),
            "{output}"
        );
    }
    assert_eq!(text(&["logs", "m", "-n", "1"])?, "[node-1 slow-m.log] ValueError: out of memory\n");
    assert_eq!(text(&["logs", "node-1"])?, text(&["logs", "m"])?);

    let followed = root.join("followed");
    let mut follow = Command::new(binary()?);
    let _follow = TestProcess::start(
        follow.args(["logs", "m", "-f", "--data-dir"]).arg(root).stdout(File::create(&followed)?),
    )?;
    let has = |line: &str| fs::read_to_string(&followed).is_ok_and(|lines| lines.ends_with(line));
    cluster.wait_for("the old lines", |_| has("out of memory\n"))?;
    fs::write(root.join("go"), "")?;
    cluster.wait_for("a new line", |_| has("out of memory\n[node-1 slow-m.log] later\n"))?;

    let events = cluster.json(&["events", "m", "--json"])?;
    let reasons: Vec<_> = events.as_array().context("a list")?.iter().map(|event| &event["reason"]).collect();
    assert_eq!(reasons, ["ModelAdded", "ReplicaPlaced"], "{events}");
    assert_eq!(cluster.json(&["events", "--warnings", "--json"])?, json!([]));
    assert!(text(&["audit"])?.contains("ReadLogs"));
    Ok(())
}

#[test]
fn a_command_stays_connected_while_its_pager_does_not_read() -> Result<()> {
    let (cluster, model) = start_with_script(VERBOSE_ENGINE)?;
    let root = cluster.data_dir();
    stdout_of(cluster.run(&["model", "add", &model, "--name", "m", "--engine", "slow"])?)?;
    cluster.wait_for("a log", |cluster| {
        cluster.run(&["logs", "m"]).and_then(stdout_of).is_ok_and(|lines| lines.contains("waiting"))
    })?;

    let mut command = Command::new(binary()?);
    let mut follow =
        TestProcess::start(command.args(["logs", "m", "-f", "--data-dir"]).arg(root).stdout(Stdio::piped()))?;
    let mut lines = BufReader::new(follow.0.stdout.take().context("a pipe")?).lines().map_while(Result::ok);
    lines.next().context("the first line")?;
    fs::write(root.join("followed"), "")?;

    // The coordinator pings after one period, and closes the connection after the second.
    std::thread::sleep(SERVER_KEEP_ALIVE * 5 / 2);
    fs::write(root.join("go"), "")?;
    assert!(lines.any(|line| line.ends_with("later")), "the command has ended");

    Ok(())
}

const MISSING: &str = "{ name = 'a', dialect = 'vllm', command = ['no-such-program', '{port}'] }";

#[test]
fn check_looks_for_the_program_the_user_and_the_driver() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let example = fs::read_to_string(workspace_root().join("cluster-configs/node.toml"))?;
    let example = example.replace(".example:7100", ":1").replace("coordinator-", "127.0.0.");
    let file = folder.path().join("node.toml").display().to_string();
    fs::write(&file, &example)?;
    let plain = String::from_utf8(run(&["check", &file])?.stdout)?;
    assert!(plain.lines().all(|line| line.contains("cannot be called")), "{plain}");

    fs::write(&file, format!("engines = ['vllm', {MISSING}]\nengine_user = 'no-such-user'\n{example}"))?;
    let empty = folder.path().to_str().context("a path")?;
    let hub = StandInHub::start()?;
    let variables = [
        ("HELIXFLOW_SYSFS", empty),
        ("HELIXFLOW_NVML_LIBRARY", "/missing"),
        ("HF_ENDPOINT", &hub.endpoint),
        ("HF_TOKEN", "revoked"),
    ];
    let problems = String::from_utf8(run_with(&["check", &file], "", &variables)?.stdout)?;
    for problem in [
        "the program no-such-program is not found",
        "\"no-such-user\" does not exist",
        "needs a GPU, but none is found",
        "hub: it rejects the token",
    ] {
        assert!(problems.contains(problem), "{problems}");
    }
    Ok(())
}

/// Writes the configuration of a node in `folder` with these further keys.
fn write_node(folder: &Path, keys: &str) -> Result<String> {
    let file = folder.join("node.toml");
    let data_dir = folder.join("node");
    let ports = "grpc.listen = '127.0.0.1:0'\nhttp.listen = '127.0.0.1:0'\ncoordinators = '127.0.0.1:1'";
    fs::write(&file, format!("cluster = 'c'\nregion = 'r'\ndata_dir = {data_dir:?}\n{ports}\n{keys}"))?;
    Ok(file.display().to_string())
}

#[test]
fn check_tests_the_toolkit_and_the_way_to_the_weights_as_the_user_of_the_engines() -> Result<()> {
    let hub = StandInHub::start()?;
    let folder = tempfile::tempdir()?;
    let root = folder.path();
    let script = folder.path().join("nvml.json");
    fs::write(&script, r#"{"gpus": [{"uuid": "GPU-0"}]}"#)?;

    let check = |release: &str, mode: u32| {
        for program in ["vllm", "nvcc"] {
            fs::write(
                root.join(program),
                format!("#!/bin/sh\necho 'Cuda compilation tools, release {release}, V{release}.1'"),
            )?;
            fs::set_permissions(root.join(program), Permissions::from_mode(0o755))?;
        }

        fs::set_permissions(root, Permissions::from_mode(mode))?;

        let file = write_node(
            root,
            &format!(
                "engine_user = 'nobody'\nengines = [{{ extends = 'vllm', environment.PATH = {root:?} }}]"
            ),
        )?;

        let stub = nvml_stub()?.display().to_string();
        let script = script.display().to_string();
        let variables = [
            ("HELIXFLOW_NVML_LIBRARY", stub.as_str()),
            ("HELIXFLOW_NVML_STUB", &script),
            ("HF_ENDPOINT", &hub.endpoint),
        ];
        anyhow::Ok(String::from_utf8(run_with(&["check", &file], "", &variables)?.stdout)?)
    };

    for (release, expected) in
        [("13.0", "with the CUDA toolkit 13.0"), ("12.4", "finds no nvcc of CUDA 12.9")]
    {
        let found = check(release, 0o755)?;
        assert!(
            [expected, "driver: 1 × ", "shared memory: ", "disk: ", "can read them"]
                .iter()
                .all(|text| found.contains(text)),
            "{found}"
        );
    }

    // Only root can switch users.
    let closed = check("13.0", 0o700)?;
    assert_eq!(
        ["nobody cannot enter", "nobody cannot run"].map(|text| closed.contains(text)),
        [rustix::process::geteuid().is_root(); 2],
        "{closed}"
    );

    Ok(())
}

#[test]
fn a_node_with_vllm_exits_instead_of_simulating_a_gpu() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let file = write_node(folder.path(), "engines = ['vllm']")?;
    let variables = [
        ("HELIXFLOW_SYSFS", folder.path().to_str().context("a path")?),
        ("HELIXFLOW_NVML_LIBRARY", "/missing"),
    ];

    check_refusal(
        &run_with(&["node", "run", "--config", &file], "", &variables)?,
        1,
        &["install the driver", "require_gpus = false"],
    )
}
