//! One model runs on several nodes: its members start together and fail together, and streams go on at another group.
//!
//! The stand-in engine fails as vLLM does; `vllm_runs_on_several_nodes` has the real one.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use helixflow_tests::cluster::{ClusterProcess, TestCluster, is_alive, write_tiny_model};
use helixflow_tests::program::{check_refusal, run, stderr_of, stdout_of};
use helixflow_tests::sse::EventStream;
use helixflow_tests::{http, python, scrape, workspace_root};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::idle_models_return_quickly::put_to_sleep;

/// A cluster whose engine has the shipped arguments of vLLM.
pub(crate) struct Groups {
    pub(crate) cluster: TestCluster,
    folder: TempDir,
}

/// A replica's generation, and its nodes with the head first.
type Group = (u64, Vec<u64>);
/// A fault that hits the nodes of a group.
type Fault<'a> = &'a dyn Fn(&[u64]) -> Result<()>;

fn write_engine(folder: &Path, mut keys: Value) -> Result<PathBuf> {
    keys["extends"] = json!("vllm");
    let file = folder.join("engine.toml");
    fs::write(&file, toml::to_string(&json!({ "engines": [keys] }))?)?;
    Ok(file)
}

fn stand_in(folder: &Path, mut keys: Value) -> Result<PathBuf> {
    fs::write(folder.join("deterministic"), "")?;
    let script = workspace_root().join("tests/scripts/stand_in_rank.py");
    keys["command"] =
        json!([python()?, script, "{port}", folder, "8", "vllm", "--tensor-parallel-size", "{gpus}"]);
    keys["environment"] = json!({ "VLLM_TARGET_DEVICE": "cpu", "PYTHONDONTWRITEBYTECODE": "1" });
    write_engine(folder, keys)
}

impl Groups {
    fn start(nodes: u32, keys: Value) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let engine = stand_in(folder.path(), keys)?;
        Self::start_with(folder, nodes, &engine)
    }

    pub(crate) fn start_real(nodes: u32, keys: Value) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let engine = write_engine(folder.path(), keys)?;
        Self::start_with(folder, nodes, &engine)
    }

    fn start_with(folder: TempDir, nodes: u32, engine: &Path) -> Result<Self> {
        let options = [format!("--nodes={nodes}"), format!("--engine={}", engine.display())];
        let cluster = TestCluster::start_tiny(&[
            "--coordinators=1",
            "--threads=1",
            "--replicas=1",
            "--gpus=2",
            "--memory=16000",
            "--allow-faults",
            &options[0],
            &options[1],
        ])?;
        stdout_of(cluster.run(&["model", "remove", "tiny"])?)?;
        Ok(Self { cluster, folder })
    }

    /// Applies the deployment `m`, of the tiny model unless the keys name another.
    pub(crate) fn apply(&self, mut keys: Value) -> Result<std::process::Output> {
        keys["engine"] = json!("vllm");
        if keys["model"].is_null() {
            keys["model"] = json!(write_tiny_model(self.folder.path())?);
        }

        let file = self.folder.path().join("models.json");
        fs::write(&file, json!({ "deployments": { "m": keys } }).to_string())?;
        self.cluster.run(&["apply", "-f", &file.to_string_lossy()])
    }

    fn order(&self, fault: &str) -> Result<()> {
        Ok(fs::write(self.folder.path().join(fault), "")?)
    }

    /// Returns the groups whose members are all ready.
    pub(crate) fn ready(&self) -> Vec<Group> {
        let status = self.cluster.status().unwrap_or_default();
        let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
        let ready = |placed: Value| {
            let nodes: Vec<u64> = list(&placed["nodes"]).iter().filter_map(Value::as_u64).collect();
            let is_own = |shard: &Value| {
                (&shard["id"], &shard["generation"]) == (&placed["id"], &placed["generation"])
                    && shard["phase"] == "ready"
            };
            let is_ready = nodes
                .iter()
                .all(|node| list(&status["nodes"][*node as usize - 1]["replicas"]).iter().any(is_own));
            Some((placed["generation"].as_u64()?, nodes)).filter(|_| is_ready)
        };
        list(&status["models"]).iter().flat_map(|model| list(&model["replicas"])).filter_map(ready).collect()
    }

    fn wait_for(&self, what: &str, holds: impl Fn(&[Group]) -> bool) -> Result<Vec<Group>> {
        let found = std::cell::RefCell::new(Vec::new());
        let waited = self.cluster.wait_for(what, |_| {
            found.replace(self.ready());
            holds(&found.borrow())
        });
        waited.with_context(|| self.cluster.run(&["status"]).and_then(stdout_of).unwrap_or_default())?;
        Ok(found.into_inner())
    }

    /// Returns the process id and the note of each member that runs.
    fn members(&self) -> Vec<(u32, Value)> {
        let rank = |entry: fs::DirEntry| {
            let pid = entry
                .file_name()
                .to_str()?
                .strip_prefix("rank-")?
                .parse()
                .ok()
                .filter(|pid| is_alive(*pid))?;
            Some((pid, serde_json::from_slice(&fs::read(entry.path()).ok()?).ok()?))
        };
        fs::read_dir(self.folder.path()).into_iter().flatten().flatten().filter_map(rank).collect()
    }

    fn signal_engine(&self, node: u64, signal: &str) -> Result<()> {
        let (pid, _) = self
            .members()
            .into_iter()
            .find(|(_, note)| note["node"] == format!("node-{node}"))
            .context("an engine")?;
        ensure!(Command::new("kill").args([signal, &pid.to_string()]).status()?.success());

        Ok(())
    }

    /// Returns the process of a node as `up` names it.
    pub(crate) fn process_of(&self, node: u64) -> Result<String> {
        let address = self.cluster.status()?["nodes"][node as usize - 1]["grpc"].clone();
        Ok(self
            .cluster
            .record()?
            .processes
            .into_iter()
            .find(|process| address == process.grpc)
            .context("a node")?
            .id)
    }

    fn log_of(&self, node: u64) -> Result<String> {
        Ok(fs::read_to_string(self.cluster.data_dir().join(format!("logs/{}.log", self.process_of(node)?)))?)
    }

    fn stream(&self, prompt: &str, tokens: u32) -> Result<EventStream> {
        let request = json!({ "model": "m", "prompt": prompt, "max_tokens": tokens, "ignore_eos": true, "seed": 1, "stream": true });
        EventStream::open(&self.cluster, "/v1/completions", &request, &[])
    }

    /// Reads a stream, during which `fault` hits the nodes of its group. Returns the text, the group and the longest pause.
    fn stream_through(&self, fault: impl Fn(&[u64]) -> Result<()>) -> Result<(String, Group, Duration)> {
        let groups = self.wait_for("two groups", |ready| ready.len() == 2)?;
        let busy = || {
            let status = self.cluster.status().ok()?;
            let is_busy = |(_, nodes): &&Group| {
                status["nodes"][nodes[0] as usize - 1]["replicas"][0]["active"].as_u64() > Some(0)
            };
            let busy: Vec<&Group> = groups.iter().filter(is_busy).collect();
            (busy.len() == 1).then(|| busy[0].clone())
        };

        self.order("hold-ranks")?;
        let mut stream = self.stream("a", TOKENS)?;
        let hit = std::cell::RefCell::new(None);
        self.cluster
            .wait_for("one busy group", |_| hit.replace(busy()).is_some() && hit.borrow().is_some())?;

        let hit = hit.into_inner().context("a busy group")?;
        fault(&hit.1)?;
        fs::remove_file(self.folder.path().join("hold-ranks"))?;

        let mut longest = Duration::ZERO;
        let mut last = Instant::now();
        let (text, _) = stream.completion(|_| {
            longest = longest.max(std::mem::replace(&mut last, Instant::now()).elapsed());
            Ok(())
        })?;
        Ok((text, hit, longest))
    }
}

const TOKENS: u32 = 40;

#[test]
fn a_group_starts_again_after_a_member_never_joins_or_dies_while_loading() -> Result<()> {
    let groups = Groups::start(2, json!({ "start_stall_limit_s": 4 }))?;
    check_refusal(&groups.apply(json!({ "nodes": 2, "gpus": 2 }))?, 1, &["tensor_parallel_size"])?;
    check_refusal(&groups.apply(json!({ "nodes": 1, "tensor_parallel_size": 4 }))?, 1, &["up to 2 GPUs"])?;
    groups.order("never-joins-1")?;
    groups.order("dies-loading-1")?;
    stdout_of(groups.apply(json!({ "tensor_parallel_size": 4, "pipeline_parallel_size": 1 }))?)?;
    let ready = groups.wait_for("the group", |ready| ready.len() == 1)?;
    assert!(ready[0].0 >= 3, "{ready:?}");
    let log = groups.log_of(ready[0].1[0])?;
    let follower = format!("member 1 on node-{}", ready[0].1[1]);
    assert!(
        ["has not joined", "has ended"].iter().all(|how| log.contains(&format!("{follower} {how}"))),
        "{log}"
    );
    assert!(log.contains("CUDA out of memory"), "{log}");

    let members = groups.members();
    assert_eq!(members.len(), 2, "{members:?}");
    assert!(
        members.iter().all(|(_, note)| note["arguments"][1] == "4" && note["interface"] == "lo"),
        "{members:?}"
    );
    assert_eq!(groups.stream("a", 5)?.completion(|_| Ok(()))?.0.len(), 5);
    let status = stdout_of(groups.cluster.run(&["status"])?)?;
    assert!(status.contains("member 0") && status.contains("member 1"), "{status}");
    assert!(
        stdout_of(groups.cluster.run(&["logs", "m"])?)?
            .contains(&format!("[node-{} vllm-m-rank1", ready[0].1[1]))
    );

    // The follower keeps its engine until the head has finished its streams.
    groups.order("hold-ranks")?;
    let mut stream = groups.stream("a", TOKENS)?;
    stream.next_event()?;
    stdout_of(groups.cluster.run(&["model", "remove", "m"])?)?;
    std::thread::sleep(Duration::from_secs(3));
    fs::remove_file(groups.folder.path().join("hold-ranks"))?;
    stream.completion(|_| Ok(()))?;
    groups.cluster.wait_for("the end of all members", |_| groups.members().is_empty())
}

/// Checks that the loss of a node has stopped no engine of two groups, and then ends the wait for it as an admin.
fn give_up(groups: &Groups, node: u64) -> Result<()> {
    let is_lost = |status: Value| status["nodes"][node as usize - 1]["health"] == "lost";
    groups.cluster.wait_for("the loss of the node", |cluster| cluster.status().is_ok_and(is_lost))?;
    ensure!(groups.members().len() == 4, "silence has stopped an engine: {:?}", groups.members());

    stdout_of(groups.cluster.run(&["node", "drain", &format!("node-{node}"), "--force"])?).map(drop)
}

#[test]
fn a_stream_goes_on_at_the_other_group_and_only_a_lost_node_is_exchanged() -> Result<()> {
    let groups = Groups::start(5, json!({ "stall_limit_s": 5 }))?;
    stdout_of(
        groups.apply(json!({ "replicas": 2, "tensor_parallel_size": 2, "pipeline_parallel_size": 2 }))?,
    )?;

    let (expected, ..) = groups.stream_through(|_| Ok(()))?;
    let engine = |node: u64, signal| {
        groups.signal_engine(groups.process_of(node)?.trim_start_matches("node-").parse()?, signal)
    };

    let cut_off =
        |node: u64| groups.cluster.freeze(&groups.process_of(node)?, true).and(engine(node, "-STOP"));
    let faults: [(&str, Fault); 4] = [
        ("a follower exits", &|nodes| engine(nodes[1], "-KILL")),
        ("a follower freezes", &|nodes| engine(nodes[1], "-STOP")),
        ("the head's machine reboots", &|nodes| {
            groups.cluster.kill_with_engines(&groups.process_of(nodes[0])?).map(drop)
        }),
        ("a follower's machine vanishes", &|nodes| cut_off(nodes[1])),
    ];

    for (number, (name, fault)) in faults.into_iter().enumerate() {
        let (text, (generation, nodes), pause) = groups.stream_through(fault)?;
        println!("{name}: the stream paused for {pause:.1?}");
        assert_eq!(text, expected, "{name}");

        if number == 3 {
            give_up(&groups, nodes[1])?;
        }

        let is_next = |(next, now): &Group| *next > generation && now.iter().any(|node| nodes.contains(node));
        let ready = groups.wait_for(name, |ready| ready.len() == 2 && ready.iter().any(is_next))?;
        let (_, now) = ready.into_iter().find(is_next).context("the group")?;
        match number {
            0 | 1 => assert_eq!(now, nodes, "{name}"),
            // The node may be back before its lease ends.
            2 => assert_eq!(now[1], nodes[1], "{name}"),
            _ => {
                assert!(now[0] == nodes[0] && now[1] != nodes[1], "{nodes:?} became {now:?}");
                groups.cluster.freeze(&groups.process_of(nodes[1])?, false)?;
            }
        }

        groups.cluster.wait_for("the end of the old members", |_| groups.members().len() == 4)?;
    }

    Ok(())
}

/// Whether the successor of a killed node runs, and has its replicas back.
fn has_rejoined(cluster: &TestCluster, killed: &ClusterProcess) -> bool {
    let successor = cluster.process(&killed.id).ok().filter(|process| process.pid != killed.pid);
    let Some(address) = successor.and_then(|process| process.http) else {
        return false;
    };

    http::get(&address, "/readyz/rejoined").is_ok_and(|(status, _)| status == 200)
}

#[test]
fn a_group_outlives_the_restarts_of_its_nodes_awake_and_asleep() -> Result<()> {
    let groups = Groups::start(2, json!({}))?;
    let cluster = &groups.cluster;
    stdout_of(
        groups.apply(json!({ "tensor_parallel_size": 2, "pipeline_parallel_size": 2, "sleep": true }))?,
    )?;

    let before = groups.wait_for("the group", |ready| ready.len() == 1)?;
    let engines = || groups.members().into_iter().map(|(pid, _)| pid).collect::<BTreeSet<_>>();
    let first_engines = engines();

    for victims in [&["node-1"][..], &["node-2"], &["node-1", "node-2"]] {
        groups.order("hold-ranks")?;
        let mut stream = groups.stream("a", TOKENS)?;
        stream.next_event()?;

        let killed = victims.iter().map(|node| cluster.kill(node)).collect::<Result<Vec<_>>>()?;
        cluster.wait_for("their end", |_| !killed.iter().any(|node| is_alive(node.pid)))?;
        fs::remove_file(groups.folder.path().join("hold-ranks"))?;

        let (_, last) = stream.completion(|_| Ok(()))?;
        assert_eq!(last["choices"][0]["finish_reason"], "length", "{victims:?}");

        // The status alone may still show the last report of a killed process.
        cluster.wait_for("their return", |_| killed.iter().all(|node| has_rejoined(cluster, node)))?;
        groups.wait_for("the same generation", |ready| ready == before)?;
    }

    put_to_sleep(cluster, "m")?;
    ["node-1", "node-2"].into_iter().try_for_each(|node| cluster.restart(node))?;
    stdout_of(cluster.run(&["model", "scale", "m", "1"])?)?;
    groups.wait_for("the woken group", |ready| ready.len() == 1)?;

    ["node-1", "node-2"].into_iter().try_for_each(|node| cluster.restart(node))?;
    assert_eq!(groups.stream("a", 5)?.completion(|_| Ok(()))?.0.len(), 5);
    assert_eq!(engines(), first_engines);

    Ok(())
}

#[test]
#[ignore = "waits a minute for the restarts: make verify-vllm"]
fn a_node_whose_member_always_fails_is_exchanged() -> Result<()> {
    let groups = Groups::start(3, json!({}))?;
    stdout_of(groups.apply(json!({ "tensor_parallel_size": 2, "pipeline_parallel_size": 2 }))?)?;

    let (_, before) = groups.wait_for("the group", |ready| ready.len() == 1)?.remove(0);
    let broken = groups.process_of(before[1])?;
    groups.order(&format!("broken-{broken}"))?;
    groups.signal_engine(broken.trim_start_matches("node-").parse()?, "-KILL")?;

    let is_exchanged = |ready: &[Group]| ready.first().is_some_and(|(_, now)| now[1] != before[1]);
    assert_eq!(groups.wait_for("another follower", is_exchanged)?[0].1[0], before[0]);

    Ok(())
}

#[test]
fn data_parallel_ranks_keep_their_conversations_and_each_is_probed() -> Result<()> {
    let groups = Groups::start(2, json!({ "stall_limit_s": 3 }))?;
    stdout_of(groups.apply(json!({ "data_parallel_size": 4, "tensor_parallel_size": 1 }))?)?;
    let before = groups.wait_for("the group", |ready| ready.len() == 1)?;
    let ask = |conversation: u32, length: usize| {
        let request = json!({ "model": "m", "prompt": vec![100 + conversation; length], "max_tokens": 1, "stream": true });
        EventStream::open(&groups.cluster, "/v1/completions", &request, &[])?.completion(|_| Ok(()))?;

        let notes = fs::read_to_string(groups.folder.path().join("requests"))?;
        notes
            .lines()
            .rev()
            .find_map(|line| line.strip_suffix(&format!(" {length}")))
            .map(str::to_owned)
            .context("a note")
    };
    let turn = |length| (0..10).map(|conversation| ask(conversation, length)).collect::<Result<Vec<_>>>();
    // A short prompt is not worth a rank that has just seemed slower.
    let ranks = turn(20_000)?;
    assert!(ranks.iter().any(|rank| *rank != ranks[0]), "{ranks:?}");
    assert_eq!(turn(20_000)?, ranks);
    let head = groups.cluster.process(&groups.process_of(before[0].1[0])?)?.http.context("metrics")?;
    let metrics = scrape::metrics(&head)?;
    for name in
        ["queue_depth", "active_sequences", "kv_pages_free", "prefill_backlog_tokens", "working_set_tokens"]
    {
        assert_eq!(metrics.matches(&format!("\nhelixflow_rank_{name}{{")).count(), 4, "{name}");
        assert!(metrics.contains(&format!("# HELP helixflow_rank_{name} ")), "{name}");
    }

    groups.order("wedged-rank-3")?;
    groups
        .cluster
        .wait_for("the probe", |_| groups.log_of(1).is_ok_and(|log| log.contains("data-parallel rank 3")))?;
    fs::remove_file(groups.folder.path().join("wedged-rank-3"))?;
    groups
        .wait_for("the next generation", |ready| ready.first().is_some_and(|now| now.0 > before[0].0))
        .map(drop)
}

#[test]
fn the_chaos_experiment_is_skipped_with_an_engine_that_runs_no_groups() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let output = folder.path().to_string_lossy();
    let ran = run(&["chaos", "run", "ranks-lost", "--engine=llama-server", "--output", &output, "--json"])?;
    let results: Value = serde_json::from_slice(&ran.stdout).with_context(|| stderr_of(&ran))?;
    assert!(results[0]["skipped"].as_str().is_some_and(|why| why.contains("--engine vllm")), "{results}");
    Ok(())
}

#[test]
fn the_chaos_experiment_with_lost_ranks_passes() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let model = write_tiny_model(folder.path())?;
    let engine = stand_in(folder.path(), json!({}))?;
    let engine = engine.to_string_lossy();
    let output = folder.path().to_string_lossy();
    let ran = run(&[
        "chaos",
        "run",
        "ranks-lost",
        "--runs=1",
        "--model",
        &model,
        "--engine",
        &engine,
        "--output",
        &output,
        "--json",
    ])?;

    let results: Value = serde_json::from_slice(&ran.stdout).with_context(|| stderr_of(&ran))?;
    println!("{}", results[0]["runs"][0]["measures"]);
    assert_eq!(results[0]["runs"][0]["failures"], json!({}), "{}", results[0]["skipped"]);

    Ok(())
}
