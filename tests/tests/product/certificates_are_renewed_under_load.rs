//! Certificate renewal and CA rotation under load: no request or write fails.
//!
//! `make verify-certificates` runs it for three minutes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use helixflow_client::{Client, ClientOptions};
use helixflow_env::Env;
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::full_counts;
use helixflow_tests::program::stdout_of;
use helixflow_tests::stream::Answer;
use tokio::time::sleep;

/// How often each process must have renewed its certificate, and how long certificates live: a small sample, and all of it.
const SAMPLE: (usize, u64) = (2, 10);
const FULL: (usize, u64) = (14, 20);

async fn write(client: Client, stop: Arc<AtomicBool>) -> Result<usize> {
    let mut done = 0;
    let mut session = client.open_session().await?;
    while !stop.load(Ordering::Relaxed) {
        session.put_tenant("acme", "Acme", None).await.context("a write")?;
        done += 1;
        sleep(Duration::from_millis(20)).await;
    }

    Ok(done)
}

/// Returns how often a process has renewed its certificate.
fn renewals(cluster: &TestCluster, process: &str) -> Result<usize> {
    let log = Env::real().disk.read(&cluster.data_dir().join(format!("logs/{process}.log")))?;
    Ok(String::from_utf8_lossy(&log).matches("certificate renewed").count())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_request_and_no_write_fails_while_certificates_and_their_authority_change() -> Result<()> {
    let (wanted, life) = if full_counts() { FULL } else { SAMPLE };
    let life = life.to_string();
    let cluster = TestCluster::start(&["--threads", "1", "--nodes", "2", "--certificate-life", &life])?;
    let certificate = cluster.certificate()?;
    let env = Env::real().with_tls(Arc::clone(&certificate));
    let client = Client::new(&env, &cluster.endpoints()?, ClientOptions::default())?;
    tokio::spawn(async move { certificate.keep_current().await });

    let stop = Arc::new(AtomicBool::new(false));
    let reading = [(); 2].map(|()| tokio::spawn(Answer::read_many(client.clone(), Arc::clone(&stop))));
    let writing = tokio::spawn(write(client.clone(), Arc::clone(&stop)));
    let processes: Vec<String> = cluster.record()?.processes.into_iter().map(|process| process.id).collect();
    let has_renewed = |cluster: &TestCluster, times| {
        processes.iter().all(|process| renewals(cluster, process).is_ok_and(|count| count >= times))
    };
    cluster.wait_for("the first renewals", |cluster| has_renewed(cluster, wanted / 2))?;

    let before = stdout_of(cluster.run(&["certificate", "authorities"])?)?;
    stdout_of(cluster.run(&["certificate", "rotate"])?)?;
    cluster.wait_for("all renewals", |cluster| has_renewed(cluster, wanted))?;
    cluster.wait_for("the old authority to be removed", |cluster| {
        let known = cluster.run(&["certificate", "authorities"]).and_then(stdout_of);
        known.is_ok_and(|text| text.matches("BEGIN").count() == 1 && text != before)
    })?;

    stop.store(true, Ordering::Relaxed);
    let mut requests = 0;
    for reader in reading {
        requests += reader.await??;
    }

    let writes = writing.await??;
    ensure!(requests > 0 && writes > 0, "{requests} requests, {writes} writes");

    eprintln!("{requests} requests and {writes} writes, none failed");
    Ok(())
}
