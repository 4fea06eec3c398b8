//! Region drain and failover: other regions take over from a drained or lost region, and requests continue.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use helixflow_tests::cluster::{TINY_MODEL, TestCluster};
use helixflow_tests::key_client::KeyClient;
use helixflow_tests::program::{check_refusal, run, stdout_of};
use serde_json::Value;
use tokio::time::Instant;

const REQUEST: [&str; 7] =
    ["generate", "Once upon a time", "--max-tokens", "12", "--temperature", "0.9", "--seed=5"];

/// Returns the status of a region and its number of replicas.
fn region(cluster: &TestCluster, name: &str) -> Result<(String, u64)> {
    // The first coordinator may be in the lost region.
    let endpoints = cluster.endpoints()?.split_off(1).join(",");
    let listed = stdout_of(run(&["region", "list", "--json", "--timeout", "5", "--endpoint", &endpoints])?)?;
    let regions: Vec<Value> = serde_json::from_str(&listed)?;
    let found = regions.iter().find(|region| region["region"] == name).context("the region is not listed")?;
    let status = found["status"].as_str().context("a status")?.to_owned();
    Ok((status, found["replicas"].as_u64().context("replicas")?))
}

fn wait_for(cluster: &TestCluster, name: &str, status: &str, replicas: u64) -> Result<()> {
    let expected = (status.to_owned(), replicas);
    cluster.wait_for(&format!("{name} to be {status} with {replicas} replicas"), |cluster| {
        region(cluster, name).is_ok_and(|found| found == expected)
    })
}

#[test]
fn other_regions_take_over_and_requests_go_on() -> Result<()> {
    let options = ["--coordinators", "3", "--nodes", "3", "--regions", "east,west,north", "--threads", "1"];
    let cluster = TestCluster::start_tiny(&options)?;
    let succeed = |arguments: &[&str]| stdout_of(cluster.run(arguments)?);
    succeed(&["model", "scale", TINY_MODEL, "2"])?;
    cluster.wait_for("two replicas", |cluster| {
        ["east", "west", "north"]
            .iter()
            .filter_map(|name| region(cluster, name).ok())
            .map(|found| found.1)
            .sum::<u64>()
            == 2
    })?;
    let expected = succeed(&REQUEST)?;

    let drained = succeed(&["region", "drain", "east"])?;
    ensure!(drained.contains("the nodes of east can be stopped: no replica is left"), "{drained}");
    assert_eq!(region(&cluster, "east")?, ("evacuating".to_owned(), 0));
    succeed(&["region", "restore", "east"])?;
    let drill = succeed(&["region", "drill", "west"])?;
    ensure!(drill.contains("without west, the other regions served all its replicas (1)"), "{drill}");
    wait_for(&cluster, "west", "healthy", 0)?;
    check_refusal(&cluster.run(&["region", "failover", "south"])?, 1, &["region south", "region list"])?;

    // The first region has both a coordinator and, after the drill, a replica.
    assert_eq!(region(&cluster, "east")?.1, 1);
    let acme = KeyClient::new(&cluster, "acme", &["--regions", "east"])?;
    let mut others = cluster.endpoints()?;
    let here = others.remove(0);
    assert_eq!(stdout_of(acme.run(&REQUEST, &here)?)?, expected);
    let is_refused =
        |endpoint: &String| check_refusal(&acme.run(&REQUEST, endpoint)?, 1, &["served only in east"]);
    others.iter().try_for_each(is_refused)?;
    ["coordinator-1", "node-1"].iter().try_for_each(|id| cluster.freeze(id, true))?;
    let lost = Instant::now();
    let mut longest = Duration::ZERO;
    while region(&cluster, "east")?.0 != "failed" {
        for endpoint in &others {
            let began = Instant::now();
            let answer = stdout_of(run(&[&REQUEST[..], &["--endpoint", endpoint]].concat())?)?;
            assert_eq!(answer, expected, "{:?} after the loss", lost.elapsed());
            longest = longest.max(began.elapsed());
        }
        ensure!(lost.elapsed() < Duration::from_secs(90), "the region is never declared lost");
    }
    wait_for(&cluster, "east", "failed", 0)?;
    others.iter().try_for_each(is_refused)?;
    eprintln!(
        "{:.1?} after the loss, its replica is elsewhere; the slowest answer took {longest:.1?}",
        lost.elapsed()
    );
    ["coordinator-1", "node-1"].iter().try_for_each(|id| cluster.freeze(id, false))?;
    wait_for(&cluster, "east", "returning", 0)?;
    assert_eq!(succeed(&REQUEST)?, expected);
    wait_for(&cluster, "east", "healthy", 0)
}
