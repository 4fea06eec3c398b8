//! A cluster migrates to mTLS with a rolling restart, and no request fails during the migration.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, ensure};
use helixflow_client::{Client, ClientOptions};
use helixflow_env::Env;
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::program::{check_refusal, run_with, stderr_of, stdout_of};
use helixflow_tests::stream::Answer;
use serde_json::Value;

fn is_healthy(cluster: &TestCluster) -> bool {
    let is_ready = |node: &Value| node["health"] == "live" && node["replicas"][0]["phase"] == "ready";
    cluster.status().is_ok_and(|status| {
        status["leader"].is_u64()
            && status["nodes"].as_array().is_some_and(|nodes| nodes.iter().all(is_ready))
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_closed_by_restarts_and_no_request_fails() -> Result<()> {
    let cluster = TestCluster::start(&["--no-tls", "--threads", "1", "--nodes", "2"])?;
    let endpoints = cluster.endpoints()?;
    let home = tempfile::tempdir()?;
    let home = home.path().to_string_lossy().into_owned();
    let run = |arguments: &[&str]| run_with(arguments, "", &[("XDG_CONFIG_HOME", &home)]);
    let secure = ["cluster", "secure", "--endpoint", &endpoints[0]];
    let client = Client::new(&Env::real(), &endpoints, ClientOptions::default())?;
    let stop = Arc::new(AtomicBool::new(false));
    let load = tokio::spawn(Answer::read_many(client, Arc::clone(&stop)));

    let first = run(&secure)?;
    check_refusal(&first, 1, &[])?;
    let listed = String::from_utf8_lossy(&first.stdout).into_owned();
    for process in cluster.record()?.processes {
        ensure!(listed.contains(&process.grpc), "{} is not named: {listed}{}", process.id, stderr_of(&first));

        let certificate = cluster.data_dir().join(&process.id).join("certificate.pem");
        cluster.wait_for("a first certificate", |_| certificate.exists())?;
        cluster.terminate(&process.id)?;
        cluster.wait_for("a restart", |cluster| {
            cluster.process(&process.id).is_ok_and(|now| now.pid != process.pid) && is_healthy(cluster)
        })?;
    }
    stop.store(true, Ordering::Relaxed);
    ensure!(load.await?? > 0, "no request was sent");

    stdout_of(run(&secure)?)?;
    stdout_of(run(&["status"])?).context("with a certificate")?;
    let open = run_with(&["status", "--endpoint", &endpoints[1]], "", &[])?;
    check_refusal(&open, 1, &["accepts only encrypted connections"])
}
