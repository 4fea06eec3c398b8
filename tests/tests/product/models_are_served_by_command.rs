//! Admins add, scale, replace and remove models in a running cluster, and drain nodes, using only the CLI.
#![expect(clippy::disallowed_methods, reason = "a test controls real processes in real time")]

use std::os::unix::fs::symlink;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use helixflow_tests::cluster::{TINY_MODEL, TestCluster};
use helixflow_tests::program::{check_refusal, stdout_of};
use helixflow_tests::{model_file, think_time};

/// Waits until exactly this many nodes run a ready replica of a model.
fn wait_for_replicas(cluster: &TestCluster, model: &str, expected: usize) -> Result<()> {
    cluster.wait_for(&format!("{expected} ready replicas of {model}"), |cluster| {
        let Ok(status) = cluster.status() else { return false };
        let nodes = status["nodes"].as_array().into_iter().flatten();
        let replicas = nodes.flat_map(|node| node["replicas"].as_array().into_iter().flatten());
        let of_model: Vec<_> = replicas.filter(|replica| replica["model"] == model).collect();
        of_model.len() == expected && of_model.iter().all(|replica| replica["phase"] == "ready")
    })
}

/// The model that the cluster serves from its start.
const MODEL: &str = "smollm2-135m-instruct";

#[test]
fn a_model_is_added_scaled_and_removed_while_another_one_is_served() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let file = folder.path().join("second.gguf");
    symlink(model_file()?, &file)?;
    let file = file.to_str().context("the temporary path is not UTF-8")?;
    let cluster = TestCluster::start(&["--coordinators", "1", "--nodes", "2"])?;
    let succeed = |arguments: &[&str]| stdout_of(cluster.run(arguments)?);

    let added = succeed(&["model", "add", file])?;
    assert!(added.starts_with("second version ") && added.contains("helixflow model list"), "{added}");
    wait_for_replicas(&cluster, "second", 1)?;
    let planned = succeed(&["model", "scale", "second", "3", "--dry-run"])?;
    assert!(
        planned.contains("place second") && planned.contains("node-1, node-2 has a replica"),
        "{planned}"
    );
    succeed(&["model", "scale", "second", "2"])?;
    wait_for_replicas(&cluster, "second", 2)?;
    let generate = ["generate", "The capital of France is", "--model", "second", "--max-tokens", "4"];
    assert!(succeed(&generate)?.contains("Paris"));

    succeed(&["model", "remove", "second"])?;
    wait_for_replicas(&cluster, "second", 0)?;
    check_refusal(&cluster.run(&generate)?, 1, &["second"])?;
    for change in [&["model", "scale", "second", "1"][..], &["model", "remove", "second"]] {
        check_refusal(&cluster.run(change)?, 1, &["second is not served", "helixflow model list"])?;
    }
    wait_for_replicas(&cluster, MODEL, 2)
}

/// Sends one request after the other until told to stop. Returns when each began, and the version that answered.
fn ask_until(stop: &AtomicBool, cluster: &TestCluster) -> Result<Vec<(Instant, String)>> {
    let mut answers = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let began = Instant::now();
        let answer =
            cluster.json(&["generate", "The capital of France is", "--max-tokens", "4", "--json"])?;
        answers.push((began, answer["version"].as_str().context("no version")?.to_owned()));
        thread::sleep(think_time());
    }

    Ok(answers)
}

#[test]
#[ignore = "a further fault variant: make verify-faults"]
fn a_rollout_under_load_fails_no_request_and_ends_the_old_version() -> Result<()> {
    let cluster = TestCluster::start(&["--coordinators", "3", "--nodes", "2"])?;
    let succeed = |arguments: &[&str]| stdout_of(cluster.run(arguments)?);
    let stop = AtomicBool::new(false);
    let switch = || {
        let trial = succeed(&[
            "model",
            "rollout",
            "smollm2-135m-instruct@1",
            "--context",
            "1024",
            "--traffic",
            "50",
        ])?;
        ensure!(trial.contains("gets 50 % of the requests"), "{trial}");

        succeed(&["model", "rollout", "smollm2-135m-instruct@1", "--context", "1024"])?;
        let rolled_out = Instant::now();
        thread::sleep(Duration::from_secs(1));

        let returning = Instant::now();
        succeed(&["model", "rollback", MODEL])?;

        let rolled_back = Instant::now();
        thread::sleep(Duration::from_secs(1));
        Ok([rolled_out, returning, rolled_back])
    };

    let (switched, answers) = thread::scope(|scope| {
        let workers = [(); 2].map(|()| scope.spawn(|| ask_until(&stop, &cluster)));
        let switched = switch();
        stop.store(true, Ordering::Relaxed);
        (switched, workers.map(thread::ScopedJoinHandle::join))
    });

    let [rolled_out, returning, rolled_back] = switched?;
    let mut counts = [0; 2];
    for worker in answers {
        for (began, version) in worker.map_err(|_| anyhow::anyhow!("a worker panicked"))?? {
            let is_new = version.ends_with("-context-1024");
            ensure!(
                is_new || !(rolled_out..returning).contains(&began),
                "{version} answered after the rollout"
            );
            ensure!(!is_new || began < rolled_back, "{version} answered after the rollback");

            counts[usize::from(is_new)] += 1;
        }
    }

    ensure!(counts.iter().all(|count| *count > 0), "each version answers some requests: {counts:?}");
    Ok(())
}

#[test]
fn a_node_is_emptied_for_maintenance_and_takes_replicas_again() -> Result<()> {
    let cluster = TestCluster::start_tiny(&["--coordinators", "1", "--nodes", "2"])?;
    let succeed = |arguments: &[&str]| stdout_of(cluster.run(arguments)?);
    check_refusal(
        &cluster.run(&["node", "drain", "node-2"])?,
        1,
        &["cannot leave node-2", "has a replica already"],
    )?;
    succeed(&["node", "uncordon", "node-2"])?;

    succeed(&["model", "scale", TINY_MODEL, "1"])?;
    wait_for_replicas(&cluster, TINY_MODEL, 1)?;
    let status = cluster.status()?;
    let holder = &status["models"][0]["replicas"][0]["nodes"][0];
    let drained = succeed(&["node", "drain", &format!("node-{holder}")])?;
    assert!(drained.contains("can be stopped"), "{drained}");
    assert_ne!(cluster.status()?["models"][0]["replicas"][0]["nodes"][0], *holder);

    succeed(&["model", "scale", TINY_MODEL, "2"])?;
    cluster.wait_for("the plan to name the drained node", |cluster| {
        let plan = cluster.run(&["plan"]).and_then(stdout_of).unwrap_or_default();
        plan.contains(&format!("node-{holder} is restricted: drain"))
    })?;
    succeed(&["node", "uncordon", &holder.to_string()])?;
    wait_for_replicas(&cluster, TINY_MODEL, 2)?;
    check_refusal(&cluster.run(&["node", "cordon", "node-9"])?, 1, &["there is no node-9"])
}
