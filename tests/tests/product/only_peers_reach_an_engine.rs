//! With `engine_firewall`, only the peers of a replica reach the ports of its engine, through moves and through restarts of the node.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]
#![expect(clippy::print_stdout, reason = "the counts of ports are the evidence")]

mod rack;

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use helixflow_tests::cluster::{TIMEOUT, write_tiny_model};
use helixflow_tests::program::stdout_of;
use helixflow_tests::tiny_repository::tiny_repository;
use helixflow_tests::{python, scrape, tool, workspace_root};
use serde_json::{Value, json};

use crate::vllm_runs_on_several_nodes::{REPOSITORY, engine_keys};
use rack::{BYSTANDER_PORT, NODE_PORT, NODES, Rack, STRANGER};

/// Checks that a machine reaches no port of a node's engines, but the ports of other programs. Returns the number of the engines' ports.
fn check_closed(rack: &Rack, from: usize, node: usize, others: &[u16]) -> Result<usize> {
    let engine_ports = rack.engine_ports(node)?;
    ensure!(engine_ports.len() > 1, "node {node} has only the ports {engine_ports:?}");

    let others: BTreeSet<u16> = others.iter().copied().collect();
    let reached = rack.reachable(from, node, &engine_ports.union(&others).copied().collect())?;
    ensure!(
        reached == others,
        "machine {from} reaches {reached:?} of node {node}, whose engines have {engine_ports:?}"
    );

    Ok(engine_ports.len())
}

fn count_reached(rack: &Rack, from: usize, node: usize) -> Result<usize> {
    Ok(rack.reachable(from, node, &rack.engine_ports(node)?)?.len())
}

fn wait_for_answer(rack: &Rack) -> Result<()> {
    rack.wait_for("an answer", || Ok(!rack.answer("The tide is low, and")?.is_empty()))
}

fn wait_for_no_rules(rack: &Rack, nodes: &[usize]) -> Result<()> {
    nodes
        .iter()
        .try_for_each(|node| rack.wait_for("the end of the rules", || Ok(rack.rules(*node)?.is_empty())))
}

fn start_stand_ins() -> Result<Rack> {
    let mut rack = Rack::new(TIMEOUT, 1)?;

    let notes = rack.folder().join("notes");
    fs::create_dir(&notes)?;
    fs::set_permissions(&notes, Permissions::from_mode(0o777))?;
    fs::write(notes.join("open-ports"), "")?;

    let script = workspace_root().join("tests/scripts/stand_in_rank.py");
    let command =
        json!([python()?, script, "{port}", notes, "8", "vllm", "--tensor-parallel-size", "{gpus}"]);
    let environment = json!({ "VLLM_TARGET_DEVICE": "cpu", "PYTHONDONTWRITEBYTECODE": "1" });

    rack.start(json!({ "command": command, "environment": environment }), [2, 2, 2])?;
    Ok(rack)
}

#[test]
fn the_rules_follow_a_group_through_a_killed_node_and_a_move() -> Result<()> {
    if !rustix::process::geteuid().is_root() {
        eprintln!("skipped: only root can create network namespaces");
        return Ok(());
    }

    let mut rack = start_stand_ins()?;
    let model = write_tiny_model(rack.folder())?;
    let group = json!({ "model": model, "engine": "vllm", "nodes": 2, "tensor_parallel_size": 2, "pipeline_parallel_size": 1 });

    let [first, second] = rack.deploy(&group, 2)?[..].try_into()?;
    let spare = NODES.into_iter().find(|node| ![first, second].contains(node)).context("a third node")?;
    let head = if rack.engine_ports(first)?.len() > 1 { first } else { second };
    let follower = first + second - head;
    rack.start_bystander(head)?;
    wait_for_answer(&rack)?;

    let others = [NODE_PORT, BYSTANDER_PORT];
    rack.wait_for("the bystander", || {
        Ok(!rack.reachable(spare, head, &[BYSTANDER_PORT].into())?.is_empty())
    })?;
    check_closed(&rack, STRANGER, head, &others)?;
    check_closed(&rack, spare, head, &others)?;
    rack.wait_for("the head to reach its follower", || Ok(count_reached(&rack, head, follower)? == 1))?;

    assert!(rack.check(head)?.contains("firewall: only the peers"), "{}", rack.check(head)?);
    assert!(rack.violations("encryption")?.contains("other members of its group"));
    assert_eq!(rack.violations("access")?, "[]");

    // The machine's own firewall is restarted while the node is away.
    let ports = rack.engine_ports(head)?;
    rack.kill(head);
    check_closed(&rack, STRANGER, head, &[BYSTANDER_PORT])?;
    rack.run(head, &tool("nft")?, &["flush", "ruleset"])?;
    assert_eq!(count_reached(&rack, STRANGER, head)?, 1, "without rules, the worker's port is open");

    rack.start_daemon(head)?;
    rack.wait_for("the rules", || Ok(check_closed(&rack, STRANGER, head, &others).is_ok()))?;
    wait_for_answer(&rack)?;
    assert_eq!(rack.engine_ports(head)?, ports, "the engine has started again");

    rack.admin(&["node", "drain", &follower.to_string()])?;
    rack.wait_for("the new group", || Ok(rack.ready_nodes()?.contains(&spare)))?;
    wait_for_answer(&rack)?;
    wait_for_no_rules(&rack, &[follower])?;
    rack.wait_for("the end of the old group", || Ok(count_reached(&rack, follower, head)? == 0))?;
    rack.wait_for("the head to reach the new member", || Ok(count_reached(&rack, head, spare)? == 1))?;

    rack.kill(spare);
    rack.stop_engines(spare)?;
    assert_eq!(rack.rules(spare)?, "");

    rack.admin(&["model", "remove", "m"])?;
    wait_for_no_rules(&rack, &[head])
}

fn start_vllm() -> Result<Rack> {
    let mut engine = engine_keys(128 << 20)?;
    engine["environment"]["UCX_NET_DEVICES"] = json!("eth0");

    let mut rack = Rack::new(Duration::from_mins(8), 120)?;
    rack.start(engine, [2, 1, 1])?;
    Ok(rack)
}

/// Returns the folder of a real model. The machines do not reach the hub.
fn download_model(rack: &Rack) -> Result<String> {
    let model = rack.folder().join("model").to_string_lossy().into_owned();
    let hub = std::env::var("HF_ENDPOINT").unwrap_or_else(|_| "https://huggingface.co".to_owned());

    for file in ["config.json", "tokenizer.json", "tokenizer_config.json", "model.safetensors"] {
        let mut curl = Command::new(tool("curl")?);
        curl.args(["--fail", "--silent", "--show-error", "--location", "--max-time", "900", "--create-dirs"]);
        curl.arg("--output")
            .arg(format!("{model}/{file}"))
            .arg(format!("{hub}/{REPOSITORY}/resolve/main/{file}"));
        stdout_of(curl.output()?)?;
    }
    stdout_of(Command::new("chmod").args(["-R", "a+rX", &model]).output()?)?;

    Ok(model)
}

/// Deploys a shape on real vLLM, and tries its ports before and after a restart of its nodes. Returns its nodes.
fn check_shape(rack: &mut Rack, deployment: &Value, shards: usize) -> Result<Vec<usize>> {
    let nodes = rack.deploy(deployment, shards)?;
    ensure!(BTreeSet::from_iter(&nodes).len() == shards, "the shards share a machine: {nodes:?}");
    wait_for_answer(rack)?;

    let before = rack.answer("The tide is low, and")?;
    let ports = nodes.iter().map(|node| rack.engine_ports(*node)).collect::<Result<Vec<_>>>()?;

    for node in &nodes {
        let count = check_closed(rack, STRANGER, *node, &[NODE_PORT])?;
        println!(
            "node {node}: another machine reaches 0 of the engine's {count} ports, and the node's own port"
        );

        rack.kill(*node);
        check_closed(rack, STRANGER, *node, &[])?;
        rack.start_daemon(*node)?;
    }

    rack.wait_for("the adoption", || Ok(rack.ready_nodes()? == nodes))?;
    wait_for_answer(rack)?;
    ensure!(rack.answer("The tide is low, and")? == before, "the answer has changed");

    for (node, ports) in nodes.iter().zip(ports) {
        ensure!(rack.engine_ports(*node)? == ports, "the engine of node {node} has started again");
        rack.wait_for("the node's port", || {
            Ok(!rack.reachable(STRANGER, *node, &[NODE_PORT].into())?.is_empty())
        })?;
        check_closed(rack, STRANGER, *node, &[NODE_PORT])?;
    }

    println!("the same after kill -9 and a restart of each node; the answer is {before:?}");
    Ok(nodes)
}

/// Shows that the closed ports were ones that another machine could have reached.
fn check_peers_reach_each_other(rack: &Rack, nodes: &[usize]) -> Result<()> {
    for (node, peer) in nodes.iter().zip(nodes.iter().rev()) {
        let count = count_reached(rack, *peer, *node)?;
        println!("node {node}: its peer reaches {count} ports");
        ensure!(count > 0, "node {peer} reaches no port of node {node}");
    }

    Ok(())
}

#[test]
#[ignore = "needs root and vLLM: make verify-engine-firewall"]
fn no_other_machine_reaches_vllm_with_two_workers() -> Result<()> {
    let mut rack = start_vllm()?;
    let model = download_model(&rack)?;
    let deployment =
        json!({ "model": model, "engine": "vllm", "context": 512, "nodes": 1, "tensor_parallel_size": 2 });

    let nodes = check_shape(&mut rack, &deployment, 1)?;

    rack.admin(&["model", "remove", "m"])?;
    wait_for_no_rules(&rack, &nodes)
}

#[test]
#[ignore = "needs root and vLLM: make verify-engine-firewall"]
fn no_other_machine_reaches_a_group_of_vllm() -> Result<()> {
    let mut rack = start_vllm()?;
    let model = download_model(&rack)?;
    let deployment = json!({ "model": model, "engine": "vllm", "context": 512, "nodes": 2, "tensor_parallel_size": 2, "pipeline_parallel_size": 1 });

    let nodes = check_shape(&mut rack, &deployment, 2)?;
    check_peers_reach_each_other(&rack, &nodes)
}

#[test]
#[ignore = "needs root and vLLM: make verify-engine-firewall"]
fn no_other_machine_reaches_a_prefill_pool_of_vllm() -> Result<()> {
    let mut rack = start_vllm()?;
    let model = download_model(&rack)?;
    let deployment = json!({
        "model": model, "engine": "vllm", "context": 512, "gpus": 1, "node_selector": { "gpus": "1" }, "prefill": { "min_tokens": 100 },
    });

    let nodes = check_shape(&mut rack, &deployment, 2)?;
    rack.answer(&"The tide is low. ".repeat(60))?;

    let mut transferred = 0.0;
    for node in &nodes {
        let port = &rack.engine_records(*node)?[0]["port"];
        let read = format!(
            "import urllib.request as web; print(web.urlopen('http://127.0.0.1:{port}/metrics').read().decode())"
        );
        let metrics = rack.run(*node, &python()?, &["-c", &read])?;

        let lines: Vec<&str> = metrics.lines().filter(|line| line.contains("external_kv_transfer")).collect();
        transferred += scrape::total(&lines.join("\n"), "vllm:prompt_tokens_by_source_total");
    }

    println!("{transferred} tokens were transferred");
    assert!(transferred > 200.0, "the decode replica has computed the prompt itself");
    check_peers_reach_each_other(&rack, &nodes)
}

#[test]
#[ignore = "needs root and vLLM: make verify-engine-firewall"]
fn vllm_pulls_a_conversation_from_a_drained_machine_through_both_firewalls() -> Result<()> {
    let rack = start_vllm()?;

    let model = rack.folder().join("model");
    fs::create_dir(&model)?;
    for (name, content) in tiny_repository() {
        fs::write(model.join(name), content)?;
    }
    fs::write(
        model.join("chat_template.jinja"),
        "{% for message in messages %}{{ message.content }}{% endfor %}",
    )?;

    let deployment = json!({
        "model": model, "engine": "vllm", "context": 2304, "gpus": 1, "kv_cache": { "host": "256MiB" }, "engine_args": ["--enforce-eager"],
    });
    let [source] = rack.deploy(&deployment, 1)?[..].try_into()?;
    wait_for_answer(&rack)?;

    check_closed(&rack, STRANGER, source, &[NODE_PORT])?;
    assert!(rack.violations("encryption")?.contains("pull its KV cache"));

    rack.chat(&format!("{}\ngo\n", "abcdefg".repeat(295)))?;
    rack.admin(&["node", "drain", &source.to_string()])?;
    rack.wait_for("the end of the handover", || Ok(rack.admin(&["events"])?.contains("HandoverEnded")))?;

    let events = rack.admin(&["events"])?;
    let event = events.lines().find(|line| line.contains("HandoverEnded")).unwrap_or_default();
    println!("{event}");
    assert!(event.contains("1 of 1") && event.contains("(2048 from caches"), "{events}");

    wait_for_no_rules(&rack, &[source])
}
