//! A leader that stops receiving reports from most nodes gets them from the other coordinators, and names the broken links.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::fault_proxy::{FaultProxy, LinkFault};
use helixflow_tests::recorded_load::start_cluster;

/// The time without a report after which a node is lost.
const LEASE: Duration = Duration::from_secs(4);
/// The nodes that the leader does not hear, of three.
const SILENT: [&str; 2] = ["node-1", "node-2"];

fn set_lease(config: &mut toml::Table) {
    if config.contains_key("raft") {
        let lease = toml::Value::Integer(LEASE.as_millis() as i64);
        config.insert(
            "timings".to_owned(),
            toml::Table::from_iter([("node_lease_ms".to_owned(), lease)]).into(),
        );
    }
}

/// Returns the number of nodes that the cluster considers lost.
fn lost(cluster: &TestCluster) -> Result<usize> {
    let status = cluster.status()?;
    let nodes = status["nodes"].as_array().context("nodes")?;
    ensure!(nodes.len() == 3, "{} nodes", nodes.len());
    Ok(nodes.iter().filter(|node| node["health"] == "lost").count())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_believes_what_others_hear_from_silent_nodes() -> Result<()> {
    let cluster = start_cluster(&[], &[])?;
    let proxy = FaultProxy::between(&cluster, set_lease)?;
    let leader = || cluster.status().ok()?["leader"].as_u64();
    cluster.wait_for("a leader and three nodes", |cluster| {
        leader().is_some() && lost(cluster).is_ok_and(|lost| lost == 0)
    })?;
    let deaf = Cell::new(None);
    cluster.wait_for("the status to name both broken links", |cluster| {
        // A busy machine may hold an election meanwhile.
        if let Some(leader) = leader().filter(|leader| deaf.get() != Some(*leader)) {
            deaf.set(Some(leader));
            proxy.set_faults(move |from, to| {
                let is_lost = SILENT.contains(&from) && to == format!("coordinator-{leader}");
                if is_lost { LinkFault::Lose } else { LinkFault::None }
            });
        }

        let Some((deaf, status)) = deaf.get().zip(cluster.status().ok()) else { return false };
        let links = status["warnings"]
            .to_string()
            .matches(&format!("the link between coordinator-{deaf} and"))
            .count();
        links == SILENT.len()
    })?;

    // A link counts as broken only after longer than this lease.
    assert_eq!(lost(&cluster)?, 0, "the leader gives nodes up that others hear");

    SILENT.iter().try_for_each(|node| cluster.freeze(node, true))?;
    cluster
        .wait_for("both nodes to be lost", |cluster| lost(cluster).is_ok_and(|lost| lost == SILENT.len()))?;
    SILENT.iter().try_for_each(|node| cluster.freeze(node, false))
}
