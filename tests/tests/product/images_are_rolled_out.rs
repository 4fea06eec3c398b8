//! Three full nodes move to another image and back, with real Docker and a registry on this machine. The engine is a stand-in.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]
#![expect(clippy::print_stderr, reason = "the counts are told, not asserted")]

use std::fs;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use anyhow::{Context, Result, ensure};
use helixflow_tests::fleet::{Fleet, FleetSetup};
use helixflow_tests::http;
use helixflow_tests::program::{check_refusal, stdout_of};
use serde_json::json;
use tempfile::TempDir;

use crate::engines_run_in_containers::{Image, OPTIONS};

/// The registry's address. The test has a network of its own.
const REGISTRY: &str = "localhost:5000";
/// Notes its start, and runs the stand-in. The argument is the port.
const ENGINE: &str =
    r#"echo "$ENGINE_VERSION" >> /notes/starts; exec /usr/bin/python3 /stand_in_engine.py $0 $HOME 8 vllm"#;

struct Registry {
    process: Child,
    _folder: TempDir,
}

impl Registry {
    fn start() -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let file = folder.path().join("config.yml");
        let config = json!({ "version": "0.1", "storage": { "filesystem": { "rootdirectory": folder.path() } }, "http": { "addr": REGISTRY } });
        fs::write(&file, config.to_string())?;

        let process = Command::new("docker-registry")
            .arg("serve")
            .arg(file)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        Ok(Self { process, _folder: folder })
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

fn docker(arguments: &[&str]) -> Result<String> {
    Ok(stdout_of(Command::new("docker").args(arguments).output()?)?.trim().to_owned())
}

fn image(tag: &str) -> String {
    format!("{REGISTRY}/engine:{tag}")
}

/// Pushes an image whose engine has a version, and leaves no copy on the machine. Returns its id.
fn publish(base: &Image, tag: &str, version: &str) -> Result<String> {
    let container = docker(&["create", &base.name, "/bin/sh"])?;
    let id = docker(&["commit", &format!("--change=ENV ENGINE_VERSION={version}"), &container, &image(tag)])?;

    docker(&["rm", &container])?;
    docker(&["push", &image(tag)])?;
    docker(&["rmi", &image(tag)])?;
    Ok(id)
}

fn has_image(id: &str) -> bool {
    docker(&["image", "inspect", id]).is_ok()
}

fn start() -> Result<Fleet> {
    let setup = FleetSetup::new()?;
    let facts = json!({ "version": "%s", "flags": {}, "architectures": [], "config_types": [], "transformers_types": [], "paths": [] });
    let notes = format!("--volume={}:/notes", setup.folder().display());

    setup.set_engines(&[json!({
        "name": "boxed", "dialect": "vllm", "models": ["tiny"], "image": image("1"),
        "command": ["/bin/sh", "-c", ENGINE, "{port}"],
        "python": ["/bin/sh", "-c", r#"printf "HELIXFLOW_ENGINE_FACTS $0\n" "$ENGINE_VERSION""#, facts.to_string()],
        "container_arguments": [OPTIONS[0], OPTIONS[1], OPTIONS[2], &notes],
    })])?;

    let fleet = setup.start(&["--coordinators=1", "--nodes=3", "--gpus=1", "--threads=1"])?;
    stdout_of(fleet.apply(
        &json!({ "tiny": { "model": fleet.model, "engine": "boxed", "replicas": 3, "gpus": 1 } }),
        &[],
    )?)?;
    Ok(fleet)
}

/// Returns the versions of the engines that have started since the last call.
fn take_starts(fleet: &Fleet) -> Result<Vec<String>> {
    let file = fleet.folder().join("starts");
    let starts = fs::read_to_string(&file)?.lines().map(str::to_owned).collect();

    fs::write(file, "")?;
    Ok(starts)
}

/// Runs one command under load, and checks that it takes three starts and fails no request.
fn move_to(fleet: &Fleet, version: &str, command: &[&str]) -> Result<()> {
    let is_done = AtomicBool::new(false);
    let send_requests = || {
        let mut answers = 0;
        while !is_done.load(Ordering::Relaxed) {
            let (status, answer) = fleet.complete(
                &json!({ "model": "tiny", "prompt": format!("question {answers}"), "max_tokens": 16 }),
            )?;
            ensure!(status == 200, "a request has failed: {answer}");
            answers += 1;
        }
        Ok(answers)
    };

    let answers: u32 = thread::scope(|scope| {
        let clients = [(); 2].map(|()| scope.spawn(send_requests));
        let output = fleet.cluster.run(command);

        is_done.store(true, Ordering::Relaxed);
        stdout_of(output?)?;
        clients.into_iter().map(|client| client.join().ok().context("a client")?).sum::<Result<_>>()
    })?;

    assert!(answers > 0);
    assert_eq!(take_starts(fleet)?, [version; 3]);

    let status = stdout_of(fleet.cluster.run(&["model", "list"])?)?;
    assert_eq!(status.matches(&format!("engine {version}")).count(), 3, "{status}");

    eprintln!("{}: 3 starts, {answers} answers, none failed", command.join(" "));
    Ok(())
}

#[test]
#[ignore = "needs root, Docker and a registry: make verify-containers"]
fn three_full_nodes_move_to_another_image_and_back() -> Result<()> {
    let registry = Registry::start()?;
    let base = Image::import("docker", "rollout")?;
    ensure!(http::is_open(REGISTRY), "the registry has not started");

    let configured = publish(&base, "1", "0.34.0")?;
    let second = publish(&base, "nightly", "0.35.0")?;
    docker(&["pull", &image("1")])?;

    let fleet = start()?;
    take_starts(&fleet)?;
    let roll_out = |image: &str| fleet.cluster.run(&["model", "rollout", "tiny", "--image", image]);

    check_refusal(&roll_out(&format!("{REGISTRY}/other:1"))?, 1, &["not permitted", "allowed_images"])?;
    check_refusal(&roll_out(&image("missing"))?, 1, &["cannot be pulled"])?;
    assert_eq!(take_starts(&fleet)?, [""; 0]);

    move_to(&fleet, "0.35.0", &["model", "rollout", "tiny", "--image", &image("nightly")])?;

    // The tag moves on in the registry. The version keeps its digest until the next rollout names the tag.
    let third = publish(&base, "nightly", "0.36.0")?;
    let unchanged = stdout_of(fleet.cluster.run(&["model", "add", "tiny"])?)?;
    assert!(unchanged.contains("is unchanged"), "{unchanged}");
    move_to(&fleet, "0.36.0", &["model", "rollout", "tiny", "--image", &image("nightly")])?;

    drop(registry);
    move_to(&fleet, "0.35.0", &["model", "rollback", "tiny"])?;
    move_to(&fleet, "0.34.0", &["model", "rollout", "tiny", "--no-image"])?;

    fleet.cluster.wait_for("the removal of the image that no version has", |_| !has_image(&third))?;
    assert_eq!([&configured, &second, &base.name].map(|id| has_image(id)), [true; 3]);
    Ok(())
}
