//! Pipeline parallelism: a model too large for any single node runs on several nodes and generates the same tokens as on one
//! node.

use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use helixflow_tests::cluster::{TINY_MODEL, TestCluster};
use helixflow_tests::model_file;
use helixflow_tests::program::stdout_of;
use helixflow_tests::tiny_repository::tiny_repository_with_experts;
use serde_json::Value;
use tempfile::TempDir;

/// What each node offers for models, in MiB.
const MEMORY: &str = "100";
/// With this context, the default model fits into one node.
const WHOLE: &str = "128";
/// With these, it needs the memory of two, three and five nodes.
const SPLIT: [(usize, &str); 3] = [(2, "1024"), (3, "4096"), (5, "8192")];
/// Requests that run at the same time.
const REQUESTS: usize = 6;

/// Waits until a model has a ready replica, and returns the nodes that it runs on.
fn nodes_of(cluster: &TestCluster, model: &str) -> Result<Vec<u64>> {
    let served = |cluster: &TestCluster| -> Option<Vec<u64>> {
        let status = cluster.status().ok()?;
        let models = status["models"].as_array()?;
        let replica = &models.iter().find(|served| served["id"] == model)?["replicas"][0];
        let placed: Vec<u64> = replica["nodes"].as_array()?.iter().filter_map(Value::as_u64).collect();
        let nodes = status["nodes"].as_array()?;
        let is_ready = nodes.iter().all(|node| {
            let replicas = node["replicas"].as_array().into_iter().flatten();
            replicas.into_iter().all(|replica| replica["model"] != model || replica["phase"] == "ready")
        });

        let runs_it = |node: &&Value| {
            let replicas = node["replicas"].as_array().into_iter().flatten();
            replicas.into_iter().any(|replica| replica["model"] == model)
        };
        (is_ready && !placed.is_empty() && nodes.iter().filter(runs_it).count() == placed.len())
            .then_some(placed)
    };
    cluster.wait_for_some(&format!("a ready replica of {model}"), served)
}

/// Kills the last node of a model's replica as soon as it is placed.
fn kill_while_loading(cluster: &TestCluster, model: &str) -> Result<()> {
    let last = |cluster: &TestCluster| {
        let status = cluster.status().ok()?;
        let replica =
            &status["models"].as_array()?.iter().find(|served| served["id"] == model)?["replicas"][0];
        replica["nodes"].as_array()?.last()?.as_u64()
    };
    let last = cluster.wait_for_some(&format!("a place for {model}"), last)?;
    cluster.kill(&format!("node-{last}"))?;
    Ok(())
}

/// Sends different requests at the same time and returns their texts.
fn answers(cluster: &TestCluster, model: &str) -> Result<Vec<String>> {
    let ask = |number: usize| {
        let prompt = "one two three four five ".repeat(1 + number) + "the capital of france is";
        let seed = number.to_string();
        let options = ["--max-tokens", "16", "--temperature", "0.8", "--seed", &seed];
        stdout_of(cluster.run(&[&["generate", "--model", model, &prompt], &options[..]].concat())?)
    };

    thread::scope(|scope| {
        let threads: Vec<_> = (0..REQUESTS).map(|number| scope.spawn(move || ask(number))).collect();
        let join = |thread: thread::ScopedJoinHandle<'_, Result<String>>| {
            thread.join().map_err(|_| anyhow::anyhow!("a panic"))?
        };
        threads.into_iter().map(join).collect()
    })
}

#[test]
fn a_split_model_gives_the_tokens_of_a_whole_one_and_survives_the_loss_of_a_shard() -> Result<()> {
    let model = model_file()?;
    let model = model.to_str().context("the model's path is not UTF-8")?;
    let options = ["--coordinators", "1", "--nodes", "6", "--threads", "1", "--memory", MEMORY];
    let cluster = TestCluster::start(&[&options[..], &["--model", model, "--context", WHOLE]].concat())?;
    let succeed = |arguments: &[&str]| stdout_of(cluster.run(arguments)?);
    let whole = "smollm2-135m-instruct";
    succeed(&["model", "scale", whole, "1"])?;
    cluster
        .wait_for("one whole replica", |_| nodes_of(&cluster, whole).is_ok_and(|nodes| nodes.len() == 1))?;

    let expected = answers(&cluster, whole)?;
    for (count, context) in SPLIT {
        let add = ["model", "add", model, "--name", "split", "--context", context];
        let planned = succeed(&[&add[..], &["--dry-run"]].concat())?;
        ensure!(planned.contains("(layers 0 to ") && planned.contains("no node has enough"), "{planned}");

        succeed(&add)?;
        if count == 2 {
            kill_while_loading(&cluster, "split")?;
        }

        let nodes = nodes_of(&cluster, "split")?;
        ensure!(nodes.len() == count, "it runs on {nodes:?}");
        assert_eq!(answers(&cluster, "split")?, expected, "on {count} nodes");

        if count == 3 {
            cluster.kill(&format!("node-{}", nodes[2]))?;
            cluster.wait_for("answers after the loss of a shard", |_| answers(&cluster, "split").is_ok())?;
            assert_eq!(answers(&cluster, "split")?, expected, "after the loss of a shard");
        }

        succeed(&["model", "remove", "split"])?;
    }

    Ok(())
}

/// Writes a model with experts into a folder.
#[expect(clippy::disallowed_methods, reason = "the nodes read real files")]
fn folder_with_experts() -> Result<(TempDir, String)> {
    let folder = tempfile::tempdir()?;
    tiny_repository_with_experts()
        .into_iter()
        .try_for_each(|(path, content)| fs::write(folder.path().join(path), content))?;
    let path = folder.path().to_str().context("the model's path is not UTF-8")?.to_owned();
    Ok((folder, path))
}

#[test]
fn a_model_with_experts_gives_the_same_tokens_on_two_nodes_and_after_one_is_killed() -> Result<()> {
    let (_folder, model) = folder_with_experts()?;

    // Its full context needs 64 MiB for the KV cache.
    let cluster = TestCluster::start_tiny(&[
        "--coordinators",
        "1",
        "--nodes",
        "3",
        "--threads",
        "1",
        "--memory",
        "56",
    ])?;
    stdout_of(cluster.run(&["model", "remove", TINY_MODEL])?)?;

    let add = |name, context| {
        stdout_of(cluster.run(&["model", "add", &model, "--name", name, "--context", context])?)?;
        nodes_of(&cluster, name)
    };
    assert_eq!(add("whole", "256")?.len(), 1);

    let expected = answers(&cluster, "whole")?;
    assert_ne!(expected[0], expected[1]);

    let nodes = add("split", "16384")?;
    assert_eq!((nodes.len(), answers(&cluster, "split")?), (2, expected.clone()));

    cluster.kill(&format!("node-{}", nodes[1]))?;
    cluster.wait_for("answers after the loss of a shard", |_| answers(&cluster, "split").is_ok())?;
    assert_eq!(answers(&cluster, "split")?, expected);

    Ok(())
}

#[test]
fn a_model_with_experts_is_refused_before_placement_if_all_nodes_compute_on_gpus() -> Result<()> {
    let (_folder, model) = folder_with_experts()?;
    let cluster =
        TestCluster::start_tiny(&["--coordinators", "1", "--nodes", "1", "--processor", "emulated"])?;
    let refused = cluster.run(&["model", "add", &model, "--name", "experts"])?;
    let error = String::from_utf8_lossy(&refused.stderr);
    assert!(
        !refused.status.success() && error.contains("no GPU kernels for the experts of qwen3moe"),
        "{error}"
    );
    assert_eq!(cluster.status()?["models"].as_array().map(Vec::len), Some(1));

    Ok(())
}
