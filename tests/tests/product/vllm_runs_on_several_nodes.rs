//! Real vLLM on the CPU divides one model between two nodes, and its group survives the death of either.

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Context, Result, ensure};
use helixflow_tests::cluster::{TestCluster, is_alive};
use helixflow_tests::program::stdout_of;
use helixflow_tests::sse::EventStream;
use helixflow_tests::workspace_root;
use serde_json::{Value, json};

use crate::engines_outlive_their_node::stream_through;
use crate::groups_start_and_fail_together::Groups;

/// Its heads divide between two ranks.
pub(crate) const REPOSITORY: &str = "openai-community/gpt2";
/// The waits for a start, each with the usual time limit. Two ranks on two cores take minutes.
const WAITS: usize = 4;

pub(crate) fn start() -> Result<Groups> {
    start_with_cache(2, 128 << 20)
}

/// Starts nodes whose workers have a KV cache of so many bytes.
pub(crate) fn start_with_cache(nodes: u32, bytes: u64) -> Result<Groups> {
    Groups::start_real(nodes, engine_keys(bytes)?)
}

/// Returns the keys that make the shipped engine `vllm` run on a CPU.
pub(crate) fn engine_keys(bytes: u64) -> Result<Value> {
    let python = std::env::var("HELIXFLOW_TEST_VLLM")
        .context("HELIXFLOW_TEST_VLLM is not set: use make verify-vllm")?;
    let command = json!([
        python,
        workspace_root().join("tests/scripts/vllm_command.py"),
        "serve",
        "{model}",
        "--served-model-name",
        "{name}",
        "--host",
        "127.0.0.1",
        "--port",
        "{port}",
        "--max-model-len",
        "{context}",
        "--max-num-seqs",
        "{sequences}",
        "--tensor-parallel-size",
        "{gpus}",
        "--dtype",
        "float32",
        "--kv-cache-memory-bytes",
        bytes.to_string(),
        "--enable-prompt-tokens-details",
        // Without a compilation mode, the CPU worker skips the warm-up that gives a later stage its input buffer.
        "--compilation-config",
        r#"{"mode":2,"backend":"eager"}"#,
    ]);

    let environment = json!({
        "VLLM_TARGET_DEVICE": "cpu", "VLLM_CPU_OMP_THREADS_BIND": "nobind", "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1",
        "UCX_TLS": "tcp", "UCX_NET_DEVICES": "lo",
    });

    // The allocator of sleep mode needs a GPU.
    Ok(json!({ "command": command, "environment": environment, "sequences": 4, "sleep_arguments": [] }))
}

/// Waits for a generation after this one, and returns it.
fn wait_until_ready(groups: &Groups, after: u64) -> Result<u64> {
    let generation =
        || groups.ready().pop().map(|(generation, _)| generation).filter(|generation| *generation > after);
    let is_ready =
        (0..WAITS).any(|_| groups.cluster.wait_for("the group", |_| generation().is_some()).is_ok());
    ensure!(is_ready, "{}", stdout_of(groups.cluster.run(&["status"])?)?);
    generation().context("the group has ended again")
}

pub(crate) fn greedy_text(groups: &Groups) -> Result<String> {
    let request = json!({ "model": "m", "prompt": "The tide is low, and", "max_tokens": 32, "ignore_eos": true, "temperature": 0, "stream": true });
    Ok(EventStream::open(&groups.cluster, "/v1/completions", &request, &[])?.completion(|_| Ok(()))?.0)
}

/// Returns the processes that log into the cluster's engine logs: the guards, the engines and their workers.
pub(crate) fn engine_processes(cluster: &TestCluster) -> BTreeSet<u32> {
    let of_engine = |entry: fs::DirEntry| {
        let log = fs::read_link(entry.path().join("fd/2")).ok()?;
        let is_engine = log.starts_with(cluster.data_dir())
            && matches!(log.file_name()?.to_str()?.split_once('-')?.0, "vllm" | "sglang");
        entry.file_name().to_str()?.parse().ok().filter(|_| is_engine)
    };
    fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(of_engine).collect()
}

pub(crate) fn deploy(groups: &Groups, mut sizes: Value) -> Result<u64> {
    sizes["model"] = json!(REPOSITORY);
    sizes["context"] = json!(512);
    stdout_of(groups.apply(sizes)?)?;
    wait_until_ready(groups, 0)
}

pub(crate) fn remove(groups: &Groups) -> Result<()> {
    stdout_of(groups.cluster.run(&["model", "remove", "m"])?)?;
    groups.cluster.wait_for("the end of all engines", |_| engine_processes(&groups.cluster).is_empty())
}

#[test]
#[ignore = "needs vLLM: make verify-vllm"]
fn a_stream_and_its_cache_outlive_the_killed_nodes_of_one_engine_and_of_a_group() -> Result<()> {
    let groups = start()?;
    let cluster = &groups.cluster;
    let pipeline = json!({ "nodes": 2, "tensor_parallel_size": 1, "pipeline_parallel_size": 2 });

    for sizes in [json!({ "gpus": 1 }), pipeline] {
        deploy(&groups, sizes.clone())?;
        let engines = engine_processes(cluster);
        let before = groups.ready();
        let nodes = before[0].1.iter().map(|node| groups.process_of(*node)).collect::<Result<Vec<_>>>()?;

        // The head first, and then all nodes at once.
        for count in 1..=nodes.len() {
            let prompt = format!("Log {count}.{}", " The tide is low, and the boats rest.".repeat(30));
            let kill = |_: &str| nodes[..count].iter().try_for_each(|node| cluster.kill(node).map(drop));
            stream_through(cluster, json!({ "model": "m", "prompt": prompt }), kill)?;

            let next_turn = json!({ "model": "m", "prompt": prompt + " Then", "max_tokens": 1 });
            let (_, answer) =
                EventStream::open(cluster, "/v1/completions", &next_turn, &[])?.completion(|_| Ok(()))?;
            let usage = &answer["usage"];
            println!("{sizes}: after kill -9 of {count} nodes, the next turn has {usage}");

            assert!(usage["prompt_tokens_details"]["cached_tokens"].as_u64() >= Some(256), "{usage}");
            assert_eq!(engine_processes(cluster), engines);
            cluster.wait_for("the same generation", |_| groups.ready() == before)?;
        }

        remove(&groups)?;
    }

    Ok(())
}

#[test]
#[ignore = "needs vLLM: make verify-vllm"]
fn each_kind_of_parallelism_gives_the_tokens_of_one_engine_also_after_a_node_is_killed() -> Result<()> {
    let groups = start()?;
    deploy(&groups, json!({ "gpus": 1 }))?;

    let expected = greedy_text(&groups)?;
    println!("one engine: {expected:?}");

    // The pipeline loses its follower, and the tensor-parallel group its head.
    for ([tensor, pipeline, data], victim) in [([1, 2, 1], Some(2)), ([2, 1, 1], Some(1)), ([1, 1, 2], None)]
    {
        remove(&groups)?;
        let sizes = json!({ "nodes": 2, "tensor_parallel_size": tensor, "pipeline_parallel_size": pipeline, "data_parallel_size": data });
        let generation = deploy(&groups, sizes.clone())?;

        // Several requests, so that each data-parallel rank is likely to get one.
        for _ in 0..2 * data * data {
            assert_eq!(greedy_text(&groups)?, expected, "{sizes}");
        }

        println!("{sizes}: the same text in generation {generation}");
        let Some(victim) = victim else { continue };

        let before = engine_processes(&groups.cluster);
        groups.cluster.kill_with_engines(&groups.process_of(victim)?)?;

        let next = wait_until_ready(&groups, generation)?;
        assert!(before.len() >= 4 && !before.iter().any(|pid| is_alive(*pid)), "{before:?}");
        assert_eq!(greedy_text(&groups)?, expected, "{sizes}");

        println!(
            "after the death of node-{victim}: none of {} processes is left, and generation {next} gives the same text",
            before.len()
        );
    }

    remove(&groups)
}
