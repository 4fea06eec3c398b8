//! With `engine_user`, an attached engine reads its model and writes its caches, but gets none of the node's privileges.
#![expect(clippy::disallowed_methods, reason = "a test reads the files of real processes")]

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use anyhow::{Context, Result};
use helixflow_tests::cluster::{TestCluster, write_tiny_model};
use helixflow_tests::program::{run_with, stdout_of};
use helixflow_tests::stand_in_facts::python_that_names_its_user;
use helixflow_tests::stand_in_hub::{COMMIT, StandInHub};
use helixflow_tests::tiny_repository::tiny_repository;
use serde_json::json;

/// Prints what the engine may do, and exits. The arguments are the port, the model and the node's directory.
const PROBE: &str = r#"
    can() { if eval "$2" >/dev/null 2>&1; then echo "can $1"; else echo "cannot $1"; fi; }
    echo "user $(id -un), root group $(id -G | grep -cw 0), secret [$AWS_SECRET_ACCESS_KEY], NCCL [$NCCL_DEBUG]"
    model=$1 node=$2
    can "read the model" 'cat $model/*'
    can "change the model" 'test -w $model/config.json'
    can "write caches" 'mkdir -p $HOME/.cache'
    can "read the key" 'cat $node/certificate.pem'
    can "list the data" 'ls $node'
    can "kill the guard" 'kill -0 $PPID'
    echo done
"#;
const EXPECTED: &str = "user nobody, root group 0, secret [], NCCL [WARN]\ncan read the model\ncannot change the model\n\
    can write caches\ncannot read the key\ncannot list the data\ncannot kill the guard\ndone\n";

#[test]
fn an_engine_reads_its_model_and_nothing_else_of_the_node() -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        eprintln!("skipped: only root can switch users");
        return Ok(());
    }
    let hub = StandInHub::start()?;
    let folder = tempfile::tempdir()?;
    hub.publish("owner/tiny", tiny_repository());
    fs::set_permissions(folder.path(), Permissions::from_mode(0o755))?;
    let root = folder.path().to_owned();
    let model = write_tiny_model(folder.path())?;
    let node = root.join("node-1");
    let file = root.join("engine.toml");
    let command = json!(["sh", "-c", PROBE, "{port}", "{model}", node]);
    let engine = json!({ "name": "probe", "dialect": "vllm", "command": command, "python": python_that_names_its_user(), "models": ["owner/tiny"] });
    fs::write(&file, toml::to_string(&json!({ "engines": [engine] }))?)?;
    let file = file.to_str().context("a path")?;
    let options = ["--coordinators", "1", "--nodes", "1", "--model", &model, "--engine", file];
    let cache = root.join("hub-cache").display().to_string();
    let variables = [
        ("HF_ENDPOINT", hub.endpoint.as_str()),
        ("HF_HUB_CACHE", &cache),
        ("AWS_SECRET_ACCESS_KEY", "secret"),
        ("NCCL_DEBUG", "WARN"),
    ];
    // As in the systemd unit. Each test has its own process.
    rustix::process::umask(0o077.into());
    // Only root can read its cache, so a link to this file would be of no use.
    let snapshot = Path::new(&cache).join("models--owner--tiny/snapshots").join(COMMIT);
    fs::create_dir_all(&snapshot)?;
    fs::write(snapshot.join("config.json"), &tiny_repository()["config.json"])?;
    let cluster = TestCluster::start_in(folder, &options, &variables)?;
    cluster.configure("node-1", "engine_user = \"nobody\"")?;
    assert!(node.join("certificate.pem").is_file());

    let add = ["model", "add", "owner/tiny", "--engine", "probe"];
    cluster.wait_for("the node", |cluster| cluster.run(&add).and_then(stdout_of).is_ok())?;
    cluster.wait_for("the engine's output", |_| log(&node).contains("done\n"))?;
    assert_eq!(log(&node).split_inclusive("done\n").next(), Some(EXPECTED));
    assert!(fs::read_to_string(node.join("engine-probe.json"))?.contains(r#""version":"nobody""#));
    let checked = run_with(&["check", &node.join("config.toml").to_string_lossy()], "", &variables)?;
    assert!(String::from_utf8_lossy(&checked.stdout).contains("engine probe: version nobody"), "{checked:?}");
    for file in fs::read_dir(root.join(format!("models/owner--tiny@{COMMIT}")))? {
        let file = file?.path().metadata()?;
        let checksum =
            fs::read_to_string(root.join(format!("models/checksums/{}-{}.json", file.dev(), file.ino())))?;
        assert!(
            checksum.contains(&format!("{},{}]", file.ctime(), file.ctime_nsec())),
            "the next start would hash the file again"
        );
    }
    Ok(())
}

fn log(node: &Path) -> String {
    fs::read_to_string(node.join("probe-owner-tiny.log")).unwrap_or_default()
}
