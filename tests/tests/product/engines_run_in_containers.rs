//! An engine in a real container of Docker or Podman serves requests, sees only its model, keeps its caches, outlives a restart of its node, and is never left behind.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use anyhow::{Context, Result};
use helixflow_tests::cluster::{TestCluster, write_tiny_model};
use helixflow_tests::program::{run, stdout_of};
use helixflow_tests::sse::EventStream;
use helixflow_tests::stand_in_facts::python_that_names_its_user;
use helixflow_tests::stand_in_hub::StandInHub;
use helixflow_tests::tiny_repository::tiny_repository;
use helixflow_tests::workspace_root;
use serde_json::json;

use crate::engines_outlive_their_node::stream_through;

/// Prints what the engine sees, and starts it. The arguments are the port and the model.
const ENGINE: &str = r#"
    can() { if (eval "$2") >/dev/null 2>&1; then echo "can $1"; else echo "cannot $1"; fi; }
    model=$1
    echo "user $USER, GPUs $CUDA_VISIBLE_DEVICES, secret [$AWS_SECRET_ACCESS_KEY], key of ${#VLLM_API_KEY}"
    can "read the model" 'cat $model || cat $model/*'
    can "change the model" 'test -w $model'
    can "see the node" 'test -e $HOME/../certificate.pem'
    can "find its kernels" 'cat $HOME/kernels'
    : > $HOME/kernels
    exec /usr/bin/python3 /stand_in_engine.py $0 $HOME 8 vllm --enable-prompt-tokens-details
"#;
/// Options with which a container also works in a virtual machine without privileges to raise limits.
pub(crate) const OPTIONS: [&str; 3] =
    ["--runtime=runc", "--ulimit=nofile=4096:4096", "--ulimit=nproc=4096:4096"];

pub(crate) const RUNTIMES: [&str; 2] = ["docker", "podman"];

/// An image of this test. Its containers go with it.
pub(crate) struct Image {
    pub(crate) runtime: &'static str,
    pub(crate) name: String,
}

impl Image {
    pub(crate) fn import(runtime: &'static str, purpose: &str) -> Result<Self> {
        let image = Self { runtime, name: format!("localhost/helixflow-{purpose}-{}", std::process::id()) };
        let script = workspace_root().join("tests/scripts/stand_in_image.sh");
        stdout_of(Command::new(script).args([runtime, &image.name]).output()?).map(|_| image)
    }

    fn run(&self, arguments: &[&str]) -> Result<String> {
        stdout_of(Command::new(self.runtime).args(arguments).output()?)
    }

    fn containers(&self) -> Vec<String> {
        let listed = self.run(&["ps", "--all", "--quiet", "--filter", &format!("ancestor={}", self.name)]);
        listed.map_or_else(|error| vec![error.to_string()], |ids| ids.lines().map(str::to_owned).collect())
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        let _ = self.run(&["rmi", "--force", &self.name]);
    }
}

fn start(image: &Image, hub: &StandInHub) -> Result<TestCluster> {
    let folder = tempfile::tempdir()?;
    let model = write_tiny_model(folder.path())?;
    let file = folder.path().join("engine.toml");
    fs::set_permissions(&model, Permissions::from_mode(0o666))?;

    let engine = json!({
        "name": "boxed", "dialect": "vllm", "command": ["/bin/sh", "-c", ENGINE, "{port}", "{model}"], "models": ["tiny"],
        "image": image.name, "container_runtime": image.runtime, "container_arguments": OPTIONS, "python": python_that_names_its_user(),
    });
    fs::write(&file, toml::to_string(&json!({ "engines": [engine] }))?)?;

    let options = [
        "--coordinators=1",
        "--nodes=1",
        "--gpus=2",
        "--allow-faults",
        "--model",
        &model,
        "--engine",
        file.to_str().context("a path")?,
    ];

    let cache = folder.path().join("hub-cache").display().to_string();
    let variables = [
        ("HF_ENDPOINT", hub.endpoint.as_str()),
        ("HF_HUB_CACHE", &cache),
        ("AWS_SECRET_ACCESS_KEY", "secret"),
    ];
    TestCluster::start_in(folder, &options, &variables)
}

fn wait_for_answer(cluster: &TestCluster) -> Result<()> {
    let request = ["generate", "abc", "--model=tiny", "--max-tokens=8"];
    cluster.wait_for("an answer", |cluster| {
        cluster.run(&request).and_then(stdout_of).is_ok_and(|text| text.trim().len() >= 8)
    })
}

/// Kills the guards among the children of the node.
fn kill_guards(cluster: &TestCluster) -> Result<()> {
    let node = cluster.process("node-1")?.pid;
    let children = fs::read_dir(format!("/proc/{node}/task"))?
        .flatten()
        .filter_map(|task| fs::read_to_string(task.path().join("children")).ok());

    let is_guard = |pid: &&str| {
        fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.contains("run-engine"))
    };
    stdout_of(
        Command::new("kill")
            .arg("-9")
            .args(children.collect::<String>().split_whitespace().filter(is_guard))
            .output()?,
    )
    .map(drop)
}

#[test]
#[ignore = "needs root, Docker and Podman: make verify-containers"]
fn a_container_outlives_its_killed_node_but_not_its_guard() -> Result<()> {
    RUNTIMES.into_iter().try_for_each(|runtime| serve_and_kill(runtime).context(runtime))
}

fn check_adoption(cluster: &TestCluster, image: &Image) -> Result<()> {
    let before = image.containers();
    let prompt = "harbour ".repeat(100);
    let request = json!({ "model": "tiny", "prompt": prompt });
    stream_through(cluster, request.clone(), |node| cluster.kill(node).map(drop))?;

    let (_, next_turn) =
        EventStream::open(cluster, "/v1/completions", &request, &[])?.completion(|_| Ok(()))?;
    assert!(
        next_turn["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64() >= Some(780),
        "{next_turn}"
    );
    assert_eq!(image.containers(), before);

    Ok(())
}

fn serve_and_kill(runtime: &'static str) -> Result<()> {
    let image = Image::import(runtime, "test")?;
    let hub = StandInHub::start()?;
    hub.publish("owner/tiny", tiny_repository());
    let cluster = start(&image, &hub)?;
    let log = |model: &str| {
        fs::read_to_string(cluster.data_dir().join(format!("node-1/boxed-{model}.log"))).unwrap_or_default()
    };
    wait_for_answer(&cluster)?;
    assert!(
        log("tiny").contains(
            "can read the model\ncannot change the model\ncannot see the node\ncannot find its kernels"
        ),
        "{}",
        log("tiny")
    );

    let first = image.containers();
    kill_guards(&cluster)?;
    cluster
        .wait_for("another container", |_| image.containers().len() == 1 && image.containers() != first)?;
    wait_for_answer(&cluster)?;
    assert!(log("tiny").contains("can find its kernels"), "{}", log("tiny"));

    cluster.configure("node-1", "engine_user = \"nobody\"")?;
    cluster.wait_for("the node", |cluster| cluster.add_model(&["owner/tiny", "--engine=boxed"]).is_ok())?;
    cluster.wait_for("the second engine", |_| log("owner-tiny").contains("its kernels"))?;
    let seen = log("owner-tiny");
    assert!(
        seen.starts_with("user nobody, GPUs sim")
            && seen.contains("secret [], key of 68\ncan read the model\ncannot change"),
        "{seen}"
    );
    assert!(
        fs::read_to_string(cluster.data_dir().join("node-1/engine-boxed.json"))?
            .contains(r#""version":"nobody""#)
    );
    stdout_of(cluster.run(&["model", "remove", "owner/tiny"])?)?;
    cluster.wait_for("the end of a removed replica's container", |_| image.containers().len() == 1)?;

    wait_for_answer(&cluster)?;
    check_adoption(&cluster, &image)?;

    let adopted = image.containers();
    cluster.kill_with_engines("node-1")?;
    assert!(!image.containers().contains(&adopted[0]), "`node stop-engines` has left the container");

    wait_for_answer(&cluster)?;
    cluster.hold_restarts(true)?;
    cluster.freeze("node-1", true)?;
    kill_guards(&cluster)?;
    cluster.kill("node-1")?;
    let config = cluster.data_dir().join("node-1/config.toml").display().to_string();
    assert_eq!(image.containers().len(), 1, "nothing is left that could remove it");
    cluster.wait_for("the node's lock", |_| {
        run(&["node", "remove-containers", "--config", &config]).and_then(stdout_of).is_ok()
    })?;
    assert_eq!(image.containers(), [""; 0]);
    Ok(())
}
