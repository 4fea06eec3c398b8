//! A coordinator's web page works in a real browser: keyboard-only, on a phone, in light and dark mode, for admins and
//! clients.
//!
//! `make verify-page` installs what drives the browser; the scripts `use_page.py` and `use_console.py` are its visitors.
#![expect(clippy::disallowed_methods, reason = "a test writes the files of real processes")]

use std::fs;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use helixflow_tests::cluster::{TestCluster, free_ports, new_data_dir, write_tiny_model};
use helixflow_tests::http::is_open;
use helixflow_tests::program::{TestProcess, run, stdout_of};
use helixflow_tests::stand_in_facts::python_that_names_its_user;
use helixflow_tests::stand_in_hub::StandInHub;
use helixflow_tests::tiny_repository::tiny_repository;
use helixflow_tests::{binary, workspace_root};
use serde_json::json;

use crate::usage_needs_bounded_memory::write_records;

/// Starts the stand-in engine, unless the model is the broken one. The arguments are the port, the model, the script and its folder.
const ENGINE: &str = r#"
    printf '\033[32mINFO\033[0m Loading the weights\n'
    if grep -qs broken "$1/config.json"; then echo 'ValueError: <img src=x onerror=alert(1)> is not supported'; exit 1; fi
    exec python3 "$2" "$0" "$3"
"#;

fn variable(name: &str) -> Result<String> {
    std::env::var(name).with_context(|| format!("{name} is not set: use make verify-page"))
}

fn apis(cluster: &TestCluster) -> Result<Vec<String>> {
    Ok(cluster.record()?.processes.into_iter().filter_map(|process| process.api).collect())
}

fn use_console(task: &str, cluster: &TestCluster) -> Result<()> {
    let mut visit = Command::new(variable("HELIXFLOW_TEST_BROWSER_PYTHON")?);
    visit
        .arg("-B")
        .arg(workspace_root().join("tests/scripts/use_console.py"))
        .arg(task)
        .arg(binary()?)
        .arg(cluster.data_dir());

    ensure!(
        visit.arg(variable("HELIXFLOW_TEST_PICTURES")?).args(apis(cluster)?).status()?.success(),
        "the console does not work: see above"
    );

    Ok(())
}

#[test]
#[ignore = "needs Chromium: make verify-page"]
fn visitors_see_the_cluster_and_chat() -> Result<()> {
    let python = variable("HELIXFLOW_TEST_BROWSER_PYTHON")?;
    let pictures = variable("HELIXFLOW_TEST_PICTURES")?;
    let cluster = TestCluster::start(&["--coordinators", "1", "--nodes", "2", "--regions", "a,b"])?;
    let key = stdout_of(cluster.run(&["key", "create", "acme"])?)?;
    let api = cluster.process("coordinator-1")?.api.context("the coordinator has no HTTP interface")?;
    let node = cluster.process("node-1")?.http.context("the node has no HTTP port")?;

    let fleet = TestCluster::start_tiny(&["--coordinators=1", "--nodes=16", "--gpus=8", "--replicas=24"])?;
    let fleet_api = fleet.process("coordinator-1")?.api.context("the coordinator has no HTTP interface")?;
    let script = workspace_root().join("tests/scripts/use_page.py");
    let visit =
        Command::new(python).arg(script).args([&api, &node, key.trim(), &fleet_api, &pictures]).status()?;
    ensure!(visit.success(), "the page does not work: see above");

    Ok(())
}

#[test]
#[ignore = "needs Chromium: make verify-page"]
fn people_sign_in_make_keys_and_deploy_models() -> Result<()> {
    let hub = StandInHub::start()?;
    let folder = new_data_dir()?;
    let scripts = workspace_root().join("tests/scripts");
    for name in ["good", "better", "broken"] {
        let mut files = tiny_repository();
        let mut config: serde_json::Value = serde_json::from_slice(&files["config.json"])?;
        config["_name_or_path"] = json!(name);
        files.insert("config.json".to_owned(), config.to_string().into_bytes());
        hub.publish(&format!("owner/{name}"), files);
    }
    let [file, notes, secret, cache] =
        ["engine.toml", "notes", "secret", "hub"].map(|name| folder.path().join(name).display().to_string());
    let command =
        json!(["/bin/sh", "-c", ENGINE, "{port}", "{model}", scripts.join("stand_in_engine.py"), notes]);
    let engine = json!({ "name": "vllm", "dialect": "vllm", "command": command, "models": ["none"], "python": python_that_names_its_user() });
    fs::create_dir(&notes)?;
    fs::write(&file, toml::to_string(&json!({ "engines": [engine] }))?)?;
    fs::write(&secret, "a secret+/\n")?;
    let options = [
        "--coordinators=3",
        "--nodes=2",
        "--gpus=4",
        "--replicas=1",
        "--engine",
        &file,
        "--model",
        &write_tiny_model(folder.path())?,
    ];
    let cluster =
        TestCluster::start_in(folder, &options, &[("HF_ENDPOINT", &hub.endpoint), ("HF_HUB_CACHE", &cache)])?;

    let port = free_ports()?;
    let mut provider = Command::new("node");
    provider.arg(scripts.join("identity_provider.mjs")).args([
        &variable("HELIXFLOW_TEST_PROVIDER")?,
        &port.to_string(),
        "a secret+/",
    ]);
    provider.args(apis(&cluster)?.iter().map(|api| format!("http://{api}/")));
    let _provider = TestProcess::start(provider.stdout(Stdio::null()).stderr(Stdio::null()))?;
    cluster.wait_for("the provider", |_| is_open(&format!("127.0.0.1:{port}")))?;
    let groups = "[{ name = 'ops', tenant = 'platform', role = 'admin' }, { name = 'ml', tenant = 'acme' }]";
    cluster.configure_coordinators(&format!(
        "console.oidc = {{ issuer = 'http://localhost:{port}', client_id = 'helixflow', client_secret_file = '{secret}', groups = {groups} }}"
    ))?;
    use_console("use", &cluster)
}

/// Adds nodes with eight GPUs beyond those that `up` starts.
fn join_nodes(cluster: &TestCluster, count: u32) -> Result<Vec<TestProcess>> {
    let token = stdout_of(cluster.run(&[
        "token",
        "create",
        "--role=node",
        "--region=local",
        &format!("--uses={count}"),
    ])?)?;

    let join = |number| {
        let dir = cluster.data_dir().join(format!("further-{number}")).display().to_string();
        let port = free_ports()?.to_string();
        stdout_of(run(&[
            "join",
            &cluster.endpoints()?[0],
            "--token",
            token.trim(),
            "--dir",
            &dir,
            "--port",
            &port,
        ])?)?;

        let mut node = Command::new(binary()?);
        node.args(["node", "run", "--config", &format!("{dir}/node.toml")])
            .env("HELIXFLOW_CONFIG__SIMULATED__BOARDS", "8");
        TestProcess::start(node.stderr(Stdio::null()))
    };
    (0..count).map(join).collect()
}

#[tokio::test]
#[ignore = "needs Chromium: make verify-page"]
async fn the_views_of_a_large_cluster_are_timed() -> Result<()> {
    const RECORDS: u32 = 1_000_000;
    const PERIOD_MS: i64 = 28 * 24 * 3_600_000;

    let folder = new_data_dir()?;
    let model = write_tiny_model(folder.path())?;
    let age_ms = |number| PERIOD_MS * i64::from(RECORDS - number) / i64::from(RECORDS);
    write_records(&folder.path().join("coordinator-1"), RECORDS, age_ms, |number, entry| {
        // Each of 200 people has two keys, and a model for each.
        let key = number.wrapping_mul(2_654_435_761) % 400;
        entry.tenant = format!("tenant-{}", key % 10);
        entry.user = format!("user-{}", key % 200);
        entry.api_key = format!("{key:016x}");
        entry.model = format!("model-{}", key / 4);
        entry.cached_tokens = number % 1000;
        entry.first_token_us = Some(u64::from(key) * 3000);
    })
    .await?;

    let file = folder.path().join("models.json").display().to_string();
    let models: serde_json::Map<_, _> =
        (1..100).map(|number| (format!("model-{number}"), json!({ "model": model }))).collect();
    fs::write(&file, json!({ "deployments": models }).to_string())?;

    let cluster = TestCluster::start_in(
        folder,
        &["--coordinators=1", "--nodes=64", "--gpus=8", "--replicas=1", "--model", &model],
        &[],
    )?;

    let _further = join_nodes(&cluster, 36)?;
    cluster.wait_for("all nodes", |cluster| {
        cluster.status().is_ok_and(|status| status["nodes"][99]["health"] == "live")
    })?;
    stdout_of(cluster.run(&["apply", "--file", &file, "--wait"])?)?;
    use_console("time", &cluster)
}
