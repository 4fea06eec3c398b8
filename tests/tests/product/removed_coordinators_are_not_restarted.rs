//! `helixflow up` does not restart a coordinator that was removed from its cluster, not even after `up` itself restarts.

use anyhow::Result;
use helixflow_env::Disk;
use helixflow_env::disk::RealDisk;
use helixflow_tests::cluster::{TestCluster, is_alive};
use helixflow_tests::program::stdout_of;

const REMOVED_MESSAGE: &str = "coordinator-2 is no longer a member of the cluster";

/// Returns the coordinators in `cluster.json`.
fn coordinators(cluster: &TestCluster) -> Result<Vec<String>> {
    let processes = cluster.record()?.processes.into_iter();
    Ok(processes.filter(|process| process.role == "coordinator").map(|process| process.id).collect())
}

/// Checks that the other coordinators run and serve requests.
fn check_remaining(cluster: &TestCluster) -> Result<()> {
    assert_eq!(coordinators(cluster)?, ["coordinator-1", "coordinator-3"]);
    let text = stdout_of(cluster.run(&["generate", "The capital of France is", "--max-tokens", "8"])?)?;
    assert!(text.contains("Paris"), "{text}");
    Ok(())
}

#[test]
fn up_restarts_all_coordinators_except_a_removed_one() -> Result<()> {
    let options = ["--nodes", "1"];
    let cluster = TestCluster::start(&options)?;
    let removed = cluster.process("coordinator-2")?;
    stdout_of(cluster.run(&["coordinator", "remove", "2"])?)?;
    cluster.wait_for("coordinator-2 to be removed", |c| {
        coordinators(c).is_ok_and(|remaining| remaining.len() == 2) && c.output().contains(REMOVED_MESSAGE)
    })?;
    assert!(!is_alive(removed.pid));
    check_remaining(&cluster)?;

    // Other processes are still restarted.
    cluster.kill("coordinator-3")?;
    cluster.wait_for("coordinator-3 to run again", |c| c.output().contains("coordinator-3 ended with"))?;
    let (_, data_dir) = cluster.stop()?;
    let log = String::from_utf8(RealDisk.read(&data_dir.path().join("up.log"))?)?;
    assert_eq!(
        (log.matches(REMOVED_MESSAGE).count(), log.matches("coordinator-2 ended").count()),
        (1, 0),
        "{log}"
    );

    let cluster = TestCluster::start_in(data_dir, &options, &[])?;
    assert_eq!(cluster.output().matches(REMOVED_MESSAGE).count(), 1, "{}", cluster.output());
    check_remaining(&cluster)
}
