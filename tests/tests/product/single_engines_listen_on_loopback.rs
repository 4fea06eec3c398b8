//! Real vLLM with two workers on one machine opens no port that another machine reaches.
#![expect(clippy::disallowed_methods, reason = "a test reads the sockets of real processes")]

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Result, ensure};
use serde_json::json;

use crate::vllm_runs_on_several_nodes::{deploy, engine_processes, greedy_text, remove, start_with_cache};

/// 127.0.0.1, ::1 and ::ffff:127.0.0.1, as the kernel's tables write them.
const LOOPBACK: [&str; 3] =
    ["0100007F", "00000000000000000000000001000000", "0000000000000000FFFF00000100007F"];
const LISTEN: &str = "0A";

/// Returns the addresses on which these processes listen, as the kernel's tables write them.
fn listening_addresses(processes: &BTreeSet<u32>) -> Result<Vec<String>> {
    let files = processes.iter().filter_map(|pid| fs::read_dir(format!("/proc/{pid}/fd")).ok()).flatten();
    let targets = files.filter_map(|file| fs::read_link(file.ok()?.path()).ok());
    let sockets: BTreeSet<String> = targets.map(|target| target.to_string_lossy().into_owned()).collect();

    // A kernel without IPv6 has no table for it.
    let tables =
        fs::read_to_string("/proc/net/tcp")? + &fs::read_to_string("/proc/net/tcp6").unwrap_or_default();
    let mut addresses = Vec::new();
    for line in tables.lines() {
        let columns: Vec<&str> = line.split_whitespace().collect();
        if let [_, local, _, LISTEN, _, _, _, _, _, inode, ..] = columns[..]
            && sockets.contains(&format!("socket:[{inode}]"))
        {
            addresses.push(local.to_owned());
        }
    }

    Ok(addresses)
}

#[test]
#[ignore = "needs vLLM: make verify-vllm"]
fn vllm_listens_only_on_loopback_with_tensor_and_pipeline_parallelism() -> Result<()> {
    let groups = start_with_cache(1, 128 << 20)?;
    let mut open = Vec::new();

    // On a CPU, each data-parallel rank of a machine would need a NUMA node of its own.
    for [tensor, pipeline] in [[2, 1], [1, 2]] {
        let sizes = json!({ "nodes": 1, "tensor_parallel_size": tensor, "pipeline_parallel_size": pipeline });
        deploy(&groups, sizes.clone())?;
        ensure!(!greedy_text(&groups)?.is_empty(), "{sizes} answers");

        let addresses = listening_addresses(&engine_processes(&groups.cluster))?;
        ensure!(addresses.len() > 1, "the ports of the workers are among {addresses:?}");

        let is_open =
            |address: &&String| !LOOPBACK.iter().any(|host| address.starts_with(&format!("{host}:")));
        let own: Vec<&String> = addresses.iter().filter(is_open).collect();
        println!("{sizes}: {} ports, and these are not on loopback: {own:?}", addresses.len());
        open.extend(own.into_iter().cloned());

        remove(&groups)?;
    }

    ensure!(open.is_empty(), "other machines reach {open:?}");
    Ok(())
}
