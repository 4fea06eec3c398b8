//! Admins can create a cluster from running coordinators, add and remove a coordinator, serve models and restore a backup,
//! using only the CLI.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use helixflow_env::Env;
use helixflow_env::net::pick_free_ports;
use helixflow_tests::program::{TestProcess, check_refusal, run, stderr_of, stdout_of};
use helixflow_tests::{binary, model_file};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

/// The time limit for a coordinator to start or to end.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The interval between two attempts.
const POLL: Duration = Duration::from_millis(100);
/// The exit code of a coordinator that was removed.
const REMOVED: i32 = 3;

/// A coordinator's configuration and, while it runs, its process.
struct Coordinator {
    config: PathBuf,
    grpc: String,
    raft: String,
    process: Option<TestProcess>,
}

/// Starts a process of the cluster; the kernel kills it if this test ends early.
fn start(kind: &str, config: &Path) -> Result<TestProcess> {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL"]).arg(binary()?);
    command.args([kind, "run", "--config"]).arg(config);
    TestProcess::start(command.stdout(Stdio::null()))
}

/// Starts a node with weights of its own.
async fn start_node(folder: &Path, name: &str, coordinators: &[Coordinator]) -> Result<TestProcess> {
    let ports = pick_free_ports(&Env::real(), 2)?;
    let [grpc, http] = [0, 1].map(|port: usize| ports[port].to_string());
    let coordinators: Vec<&str> = coordinators.iter().map(|coordinator| coordinator.grpc.as_str()).collect();
    let text = format!(
        "cluster = \"example\"\nregion = \"eu-1\"\nzone = \"rack-of-{name}\"\ncoordinators = {coordinators:?}\ndata_dir = {:?}\n\
         threads = 1\n\
         [grpc]\nlisten = {grpc:?}\n[http]\nlisten = {http:?}\n",
        folder.join(name),
    );

    let config = folder.join(format!("{name}.toml"));
    Env::real().disk.write_durably(&config, text.as_bytes())?;
    start("node", &config)
}

impl Coordinator {
    /// Chooses free ports and writes the configuration.
    async fn configure(folder: &Path, id: u64) -> Result<Self> {
        let ports = pick_free_ports(&Env::real(), 3)?;
        let [grpc, raft, http] = [0, 1, 2].map(|port: usize| ports[port].to_string());
        let text = format!(
            "cluster = \"example\"\nid = {id}\nregion = \"eu-1\"\ndata_dir = {:?}\n\
             [grpc]\nlisten = {grpc:?}\n[raft]\nlisten = {raft:?}\n[http]\nlisten = {http:?}\n",
            folder.join(id.to_string()),
        );

        let config = folder.join(format!("{id}.toml"));
        Env::real().disk.write_durably(&config, text.as_bytes())?;
        Ok(Self { config, grpc, raft, process: None })
    }

    fn config(&self) -> Result<&str> {
        self.config.to_str().context("the temporary path is not UTF-8")
    }

    fn start(&mut self) -> Result<()> {
        self.process = Some(start("coordinator", &self.config)?);
        Ok(())
    }

    async fn exit_code(&mut self) -> Result<Option<i32>> {
        let mut process = self.process.take().context("a process")?;
        let began = Instant::now();
        while began.elapsed() < TIMEOUT {
            if let Some(status) = process.0.try_wait()? {
                return Ok(status.code());
            }
            sleep(POLL).await;
        }

        anyhow::bail!("the coordinator did not end within {TIMEOUT:?}")
    }
}

/// Runs a command at a coordinator until it succeeds: a coordinator that has just started may not answer yet.
async fn run_until_success(at: &Coordinator, arguments: &[&str]) -> Result<String> {
    let began = Instant::now();
    loop {
        let output = run(&[arguments, &["--endpoint", &at.grpc]].concat())?;
        if output.status.success() || began.elapsed() > TIMEOUT {
            return stdout_of(output);
        }
        sleep(POLL).await;
    }
}

/// Returns the members and their roles, with `voter` for the leader.
async fn members(at: &Coordinator) -> Result<Vec<(u64, String)>> {
    let list: serde_json::Value =
        serde_json::from_str(&run_until_success(at, &["coordinator", "list", "--json"]).await?)?;
    let member = |member: &serde_json::Value| {
        Some((member["id"].as_u64()?, member["role"].as_str()?.replace("leader", "voter")))
    };
    list["members"]
        .as_array()
        .context("members")?
        .iter()
        .map(|listed| member(listed).context("a member"))
        .collect()
}

fn voters(ids: &[u64]) -> Vec<(u64, String)> {
    ids.iter().map(|id| (*id, "voter".to_owned())).collect()
}

/// Starts three coordinators and bootstraps a cluster from them.
async fn start_cluster(folder: &TempDir) -> Result<Vec<Coordinator>> {
    let mut all = Vec::new();
    for id in 1..=3 {
        let mut coordinator = Coordinator::configure(folder.path(), id).await?;
        coordinator.start()?;
        all.push(coordinator);
    }

    let rafts: Vec<&str> = all.iter().map(|c| c.raft.as_str()).collect();
    let bootstrap = [&["cluster", "bootstrap"], rafts.as_slice()].concat();
    for _ in 0..2 {
        let output = run_until_success(&all[1], &bootstrap).await?;
        assert!(output.contains("coordinator-3 in eu-1") && output.contains("are one cluster"), "{output}");
    }

    let two = run(&[&["cluster", "bootstrap", "--endpoint", &all[0].grpc], &rafts[..2]].concat())?;
    check_refusal(&two, 1, &["coordinator-1 has a log already, with the members"])?;
    Ok(all)
}

#[tokio::test]
async fn a_cluster_is_created_and_coordinators_are_added_and_removed() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut all = start_cluster(&folder).await?;
    assert_eq!(members(&all[2]).await?, voters(&[1, 2, 3]));
    let other_port = run(&["coordinator", "list", "--endpoint", &all[2].raft])?;
    check_refusal(&other_port, 1, &[&all[2].raft, "give the address of its gRPC port"])?;

    let mut fourth = Coordinator::configure(folder.path(), 4).await?;
    fourth.start()?;
    let early = run_until_success(&fourth, &["coordinator", "list"]).await?;
    assert!(
        early.contains("belongs to no cluster yet; make one with helixflow cluster bootstrap"),
        "{early}"
    );
    let output = run_until_success(&all[0], &["coordinator", "add", &fourth.raft]).await?;
    assert!(output.contains("coordinator-4 is a member (voter)"), "{output}");
    assert_eq!(members(&fourth).await?, voters(&[1, 2, 3, 4]));

    let output = run_until_success(&fourth, &["coordinator", "remove", "1"]).await?;
    assert!(output.contains("coordinator-1 is removed"), "{output}");
    assert_eq!(all[0].exit_code().await?, Some(REMOVED));
    assert_eq!(members(&fourth).await?, voters(&[2, 3, 4]));

    // Two of the three remaining members still accept writes.
    drop(all.remove(1));
    run_until_success(&fourth, &["coordinator", "prefer", "eu-1"]).await?;
    Ok(())
}

/// Waits until a model has this number of replicas, all of them ready.
async fn wait_for_replicas(at: &Coordinator, model: &str, expected: usize) -> Result<()> {
    let began = Instant::now();
    loop {
        let status: serde_json::Value =
            serde_json::from_str(&run_until_success(at, &["status", "--json"]).await?)?;
        let nodes = status["nodes"].as_array().into_iter().flatten();
        let replicas = nodes.flat_map(|node| node["replicas"].as_array().into_iter().flatten());
        let replicas: Vec<_> = replicas.filter(|replica| replica["model"] == model).collect();
        if replicas.len() == expected && replicas.iter().all(|replica| replica["phase"] == "ready") {
            return Ok(());
        }

        ensure!(began.elapsed() < TIMEOUT, "{model} has not {expected} ready replicas: {status:#}");
        sleep(POLL).await;
    }
}

#[tokio::test]
async fn a_created_cluster_serves_models_by_command() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let all = start_cluster(&folder).await?;
    let _nodes =
        [start_node(folder.path(), "node-1", &all).await?, start_node(folder.path(), "node-2", &all).await?];
    let at = &all[1];
    let first = folder.path().join("assistant.gguf");
    let second = folder.path().join("tuned.gguf");
    let disk = Env::real().disk;
    disk.write_durably(&first, &disk.read(&model_file()?)?)?;
    std::os::unix::fs::symlink(model_file()?, &second)?;
    let path = |path: &Path| path.to_str().map(str::to_owned).context("the temporary path is not UTF-8");
    let first = path(&first)?;
    let second = path(&second)?;

    let added = run_until_success(at, &["model", "add", &first]).await?;
    assert!(added.starts_with("assistant version "), "{added}");
    wait_for_replicas(at, "assistant", 1).await?;
    let listed = run_until_success(at, &["model", "list", "--served"]).await?;
    assert!(listed.contains("assistant"), "{listed}");
    let generate = ["generate", "The capital of France is", "--model", "assistant", "--max-tokens", "4"];
    assert!(run_until_success(at, &generate).await?.contains("Paris"));

    // The second node gets the file from the first one.
    disk.remove_file(first.as_ref())?;
    run_until_success(at, &["model", "scale", "assistant", "2"]).await?;
    wait_for_replicas(at, "assistant", 2).await?;
    let status = run_until_success(at, &["status"]).await?;
    assert!(status.contains("rack-of-node-2"), "{status}");

    let rollout = ["model", "rollout", &second, "--name", "assistant", "--context", "1024"];
    let switched = run_until_success(at, &rollout).await?;
    assert!(switched.contains("-context-1024 is serving"), "{switched}");
    run_until_success(at, &["model", "rollback", "assistant"]).await?;
    assert!(run_until_success(at, &generate).await?.contains("Paris"));
    run_until_success(at, &["model", "remove", "assistant"]).await?;
    wait_for_replicas(at, "assistant", 0).await?;
    check_refusal(&run(&[&generate[..], &["--endpoint", &at.grpc]].concat())?, 1, &["assistant"])
}

#[tokio::test]
async fn a_backup_can_be_restored_as_a_new_cluster() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let all = start_cluster(&folder).await?;
    let file = folder.path().join("state.backup");
    let file = file.to_str().context("the temporary path is not UTF-8")?;
    let output = run_until_success(&all[0], &["cluster", "backup", file]).await?;
    assert!(output.contains("cluster example") && output.contains("3 coordinators"), "{output}");
    drop(all);

    let mut first = Coordinator::configure(folder.path(), 4).await?;
    let restore = ["cluster", "restore", file, "--config", first.config()?].map(str::to_owned);
    let restore: Vec<&str> = restore.iter().map(String::as_str).collect();
    stdout_of(run(&restore)?)?;
    let again = run(&restore)?;
    assert!(!again.status.success() && stderr_of(&again).contains("data_dir"), "{}", stderr_of(&again));
    first.start()?;
    assert_eq!(members(&first).await?, voters(&[4]));
    Ok(())
}
