//! A conversation's next turn is cached after a drain and after a rollout, at no cost to its tenant, and is right when a pull fails.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use helixflow_tests::cluster::{TestCluster, is_alive};
use helixflow_tests::{scrape, tool};
use serde_json::{Value, json};

use crate::cache_tiers_keep_prompts::{Subject, total_with};
use crate::stored_responses_belong_to_their_tenant::call;
use crate::vllm_runs_on_several_nodes::{engine_processes, start_with_cache};

const NODES: [&str; 2] = ["node-1", "node-2"];
/// The whole blocks of a conversation's first message.
const CACHED: u64 = 2048;

/// A chat of the tenant `acme`, after two turns.
struct Conversation<'a> {
    subject: &'a Subject,
    messages: Vec<Value>,
    /// The process of the node that has answered them.
    home: &'static str,
}

fn node_total(cluster: &TestCluster, node: &str, name: &str) -> Result<u64> {
    Ok(total_with(&scrape::metrics(&cluster.process(node)?.http.context("a metrics port")?)?, name, "m"))
}

impl<'a> Conversation<'a> {
    fn begin(subject: &'a Subject, topic: u64) -> Result<Self> {
        let letter = |position: u64| char::from(b'a' + (position * position / (7 + topic) % 26) as u8);
        let first: String = (0..CACHED + 10).map(letter).collect();
        let mut chat =
            Self { subject, messages: vec![json!({ "role": "user", "content": first })], home: "" };
        let cluster = &subject.groups.cluster;
        let served = || node_total(cluster, NODES[0], "helixflow_replica_prompt_tokens_total");
        ensure!(chat.ask(&subject.key)?.1 == 0);

        let before = served()?;
        ensure!(chat.next_turn()?.1 == CACHED);

        chat.home = NODES[usize::from(served()? == before)];
        Ok(chat)
    }

    /// Returns the greedy text and the cached tokens.
    fn ask(&self, key: &str) -> Result<(Value, u64)> {
        let request = json!({ "model": "m", "messages": self.messages, "max_tokens": 12, "temperature": 0, "ignore_eos": true });
        let answer =
            call(&self.subject.groups.cluster, "coordinator-1", key, "POST /v1/chat/completions", &request)?;
        let cached = answer["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64();
        Ok((answer["choices"][0]["message"]["content"].clone(), cached.with_context(|| answer.to_string())?))
    }

    fn next_turn(&mut self) -> Result<(Value, u64)> {
        self.messages.push(json!({ "role": "assistant", "content": "yes" }));
        self.messages.push(json!({ "role": "user", "content": "go" }));
        self.ask(&self.subject.key)
    }

    /// Returns the cached tokens of the next turn, whose text must be the one that a tenant without a cache gets.
    fn checked_turn(&mut self, other_tenant: &str) -> Result<u64> {
        let (text, cached) = self.next_turn()?;
        let other_key = self.subject.run(&format!("key create {other_tenant}"))?;
        ensure!(self.ask(&other_key)? == (text.clone(), 0), "{text}");
        self.subject.run(&format!("tenant erase {other_tenant} --yes"))?;
        Ok(cached)
    }
}

fn deploy(subject: &Subject, weights: u8, replicas: u32) -> Result<()> {
    subject
        .deploy(weights, json!({ "replicas": replicas, "context": 2304, "kv_cache": { "host": "256MiB" } }))
}

fn with_pulls(subject: Subject, replicas: u32) -> Result<Subject> {
    for node in NODES {
        subject.groups.cluster.configure(node, "kv_pull_network = \"127.0.0.1/32\"")?;
    }
    deploy(&subject, 0, replicas)?;
    Ok(subject)
}

/// Waits for the end of a handover, and returns its event.
fn ended(subject: &Subject, earlier: usize) -> Result<String> {
    subject.groups.cluster.wait_for_some("the end of a handover", |_| {
        let events = subject.run("events").ok()?;
        events.lines().filter(|line| line.contains("HandoverEnded")).nth(earlier).map(str::to_owned)
    })
}

fn drain(chat: &Conversation<'_>) -> Result<()> {
    let groups = &chat.subject.groups;
    let id =
        (1..=2).find(|id| groups.process_of(*id).is_ok_and(|name| name == chat.home)).context("a node")?;
    chat.subject.run(&format!("node drain {id}")).map(drop)
}

#[test]
fn a_drain_pulls_a_conversation_and_a_rollout_computes_it_in_the_background() -> Result<()> {
    let subject = with_pulls(Subject::on_nodes(2, 8192)?, 1)?;
    let cluster = &subject.groups.cluster;
    let mut chat = Conversation::begin(&subject, 0)?;
    std::thread::scope(|scope| {
        let draining = scope.spawn(|| drain(&chat));
        cluster.wait_for("its progress", |_| {
            subject.run("status").is_ok_and(|status| status.contains("1 of 1 conversations handed over"))
        })?;
        draining.join().ok().context("a panic")?
    })?;
    assert!(ended(&subject, 0)?.contains(&format!("({CACHED} from caches")));
    assert_eq!(chat.checked_turn("globex")?, CACHED);

    let old = engine_processes(cluster);
    deploy(&subject, 1, 1)?;
    cluster.wait_for("the end of the old version", |_| !old.iter().copied().any(is_alive))?;
    assert_eq!(chat.next_turn()?.1, CACHED, "with other weights");
    let records = cluster.json(&["usage", "--requests", "--tenant=acme", "--json"])?;
    assert_eq!(records.as_array().map(Vec::len), Some(4), "only its turns");
    let kept = |flag: &str| -> Result<String> {
        let table = subject.run(&format!("tenant erase acme {flag}"))?;
        let (_, counts) = table.split_once("recent conversations").with_context(|| table.clone())?;
        Ok(counts.lines().next().unwrap_or_default().trim().to_owned())
    };
    assert!(kept("--dry-run")? == "1" && kept("--yes")?.ends_with(" 0"));
    Ok(())
}

/// Lets the engines render the chats, as for a model without a chat template, and drains the conversation's node.
fn check_drain_with_engine_chats(subject: Subject) -> Result<()> {
    for node in NODES {
        let file = subject.groups.cluster.data_dir().join(node).join("config.toml");
        let mut config: Value = toml::from_str(&fs::read_to_string(&file)?)?;
        config["engines"][0]["chat_renderer"] = json!("engine");
        fs::write(&file, toml::to_string(&config)?)?;
    }

    let subject = with_pulls(subject, 1)?;
    let mut chat = Conversation::begin(&subject, 0)?;
    drain(&chat)?;

    let event = ended(&subject, 0)?;
    ensure!(event.contains("1 of 1") && !event.contains("(0 from caches"), event);
    ensure!(chat.checked_turn("globex")? == CACHED);

    Ok(())
}

#[test]
#[ignore = "a variant of the first test: make verify-faults"]
fn a_drain_pulls_a_chat_that_the_engine_renders() -> Result<()> {
    check_drain_with_engine_chats(Subject::on_nodes(2, 8192)?)
}

#[test]
#[ignore = "needs vLLM: make verify-vllm"]
fn vllm_pulls_a_chat_that_it_renders_itself() -> Result<()> {
    check_drain_with_engine_chats(Subject::new(start_with_cache(2, 128 << 20)?, tempfile::tempdir()?)?)
}

#[test]
fn a_conversation_stays_cached_while_all_replicas_restart_in_turn() -> Result<()> {
    let subject = Subject::on_nodes(2, CACHED * 2)?;
    deploy(&subject, 0, 2)?;
    let mut chat = Conversation::begin(&subject, 0)?;
    let engines = engine_processes(&subject.groups.cluster);

    subject.run("model restart m")?;
    assert!(engine_processes(&subject.groups.cluster).is_disjoint(&engines));
    assert_eq!(chat.next_turn()?.1, CACHED);

    Ok(())
}

#[test]
fn a_conversation_whose_warm_up_crashes_an_engine_reaches_no_further_one() -> Result<()> {
    let subject = Subject::on_nodes(3, CACHED * 2)?;
    let cluster = &subject.groups.cluster;
    deploy(&subject, 0, 3)?;

    let messages = vec![json!({ "role": "user", "content": "a".repeat(CACHED as usize) })];
    let mut chat = Conversation { subject: &subject, messages, home: "" };
    chat.ask(&subject.key)?;
    chat.next_turn()?;

    let has_served = |node: &&str| {
        node_total(cluster, node, "helixflow_replica_prompt_tokens_total")
            .is_ok_and(|tokens| tokens >= CACHED)
    };
    let home =
        ["node-1", "node-2", "node-3"].into_iter().find(has_served).context("the conversation's node")?;

    let crashes = subject.folder.path().join("settings.crashes");
    fs::write(&crashes, "")?;
    cluster.terminate(home)?;

    assert!(ended(&subject, 0)?.contains("0 of 1 conversations handed over"));
    assert_eq!(fs::read_to_string(crashes)?.lines().count(), 1);

    Ok(())
}

#[test]
#[ignore = "waits for a replica with room: make verify-faults"]
fn a_full_fleet_warms_nothing_up_that_would_evict_an_active_conversation() -> Result<()> {
    let subject = Subject::with_stand_in(CACHED * 2)?;
    let keys = json!({ "replicas": 2, "context": 2304 });
    subject.deploy(0, keys.clone())?;
    Conversation::begin(&subject, 0)?;
    Conversation::begin(&subject, 1)?;

    let forecast = subject.apply(1, keys.clone(), &["--dry-run"])?;
    assert!(forecast.contains("the capacity of m is halved for about"), "{forecast}");

    let [settings, log] = ["settings.json", "settings.log"].map(|name| subject.folder.path().join(name));
    fs::write(&settings, fs::read_to_string(&settings)?.replace('{', r#"{"start_seconds":1800,"#))?;
    subject.apply(1, keys, &[])?;
    assert!(ended(&subject, 0)?.ends_with("0 of 1 conversations handed over; 1 found no room or no time"));
    assert_eq!(fs::read_to_string(log)?.matches(r#""tokens": 20"#).count(), 4, "only the four turns");

    Ok(())
}

/// Stops a node whose engine hangs, and kills that engine while another one is pulling from it.
fn kill_source(chat: &Conversation<'_>) -> Result<()> {
    let cluster = &chat.subject.groups.cluster;
    let is_own = |pid: &u32| {
        fs::read_link(format!("/proc/{pid}/fd/2"))
            .is_ok_and(|log| log.starts_with(cluster.data_dir().join(chat.home)))
    };
    let source: Vec<u32> = engine_processes(cluster).into_iter().filter(is_own).collect();

    let port = source.iter().find_map(|pid| {
        let words = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
        let connector: Value =
            serde_json::from_str(words.split('\0').find(|word| word.contains("p2p"))?).ok()?;
        connector["kv_connector_extra_config"]["secondary_tiers"][0]["port"].as_u64()
    });

    // The columns are the local address, the remote one and the state.
    let address = format!("0100007F:{:04X}", port.context("a port for pulls")?);
    let has_socket =
        |columns: String| fs::read_to_string("/proc/net/tcp").is_ok_and(|all| all.contains(&columns));
    ensure!(has_socket(format!("{address} 00000000:0000 0A")), "it listens only in the named network");

    let signal = |name| {
        anyhow::Ok(Command::new(tool("kill")?).arg(name).args(source.iter().map(u32::to_string)).output()?)
    };
    signal("-STOP")?;
    cluster.terminate(chat.home)?;

    // A client that has sent its request and closed its side is in FIN_WAIT2.
    let pulling = cluster
        .wait_for("a pull", |_| ["01", "05"].iter().any(|state| has_socket(format!("{address} {state}"))));
    signal("-KILL")?;
    pulling
}

#[test]
#[ignore = "waits for a dead source: make verify-faults"]
fn a_turn_is_answered_after_its_source_is_killed_during_the_pull() -> Result<()> {
    let subject = with_pulls(Subject::on_nodes(2, 8192)?, 2)?;
    let mut chat = Conversation::begin(&subject, 0)?;
    kill_source(&chat)?;
    chat.checked_turn("globex").map(drop)
}

#[test]
#[ignore = "needs vLLM: make verify-vllm"]
fn vllm_pulls_a_conversation_in_a_drain_and_computes_it_if_the_source_is_killed() -> Result<()> {
    let subject = with_pulls(Subject::new(start_with_cache(2, 128 << 20)?, tempfile::tempdir()?)?, 1)?;
    let mut chat = Conversation::begin(&subject, 0)?;
    drain(&chat)?;
    let event = ended(&subject, 0)?;
    println!("{event}");
    assert!(event.contains(&format!("({CACHED} from caches")));
    assert_eq!(chat.checked_turn("globex")?, CACHED);

    subject.run("node uncordon 1 2")?;
    deploy(&subject, 0, 2)?;
    let mut chat = Conversation::begin(&subject, 1)?;
    kill_source(&chat)?;
    chat.checked_turn("initech").map(drop)
}
