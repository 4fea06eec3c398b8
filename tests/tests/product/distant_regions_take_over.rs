//! Region failover with high latency: when one of three regions is lost, its clients continue elsewhere, no acknowledged
//! write is lost, and its replicas move only to permitted regions. Then the region returns.
//!
//! `HELIXFLOW_REGION_LOSSES` sets how often.

use std::collections::BTreeMap;
use std::os::unix::fs::symlink;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use helixflow_client::{Client, ClientError, ClientOptions};
use helixflow_env::Env;
use helixflow_proto::v1::cluster_service_client::ClusterServiceClient;
use helixflow_proto::v1::generate_request::Prompt;
use helixflow_proto::v1::{GenerateRequest, GetTenantRequest, Sampling};
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::fault_proxy::{FaultProxy, LinkFault};
use helixflow_tests::program::{run, stdout_of};
use helixflow_tests::{full_counts, model_file, think_time};
use serde_json::Value;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// The region of each coordinator and node, by its number.
const REGIONS: [&str; 3] = ["east", "west", "north"];
/// A model that runs anywhere, with the number of its replicas.
const ANYWHERE: (&str, usize) = ("smollm2-135m-instruct", 2);
/// A model that runs in the first two regions only.
const RESTRICTED: (&str, usize) = ("restricted", 1);
/// Clients whose own coordinator is in the lost region.
const CLIENTS: u64 = 4;
/// No request may fail when its region has been lost for this long.
const TAKEOVER: Duration = Duration::from_secs(2);
/// Between two writes: a cluster has room for a few thousand tenants.
const WRITE_PAUSE: Duration = Duration::from_millis(100);

/// What a client saw of a request.
struct Sent {
    ended: Instant,
    /// When another coordinator than the client's own first sent something.
    elsewhere: Option<Instant>,
    outcome: Result<(), ClientError>,
}

/// What the loss of a region led to.
struct Loss {
    /// The time until each client of the region got something from another one.
    takeovers: Vec<Duration>,
    requests: usize,
    failed: usize,
    writes: usize,
    replaced: Duration,
    returned: Duration,
}

/// Returns how long bytes take from one process to another, half a round trip.
fn distance(from: &str, to: &str) -> LinkFault {
    let region =
        |process: &str| Some((process.rsplit_once('-')?.1.parse::<usize>().ok()? - 1) % REGIONS.len());
    let round_trip = match (region(from), region(to)) {
        (Some(0), Some(1)) | (Some(1), Some(0)) => 30,
        (Some(0), Some(2)) | (Some(2), Some(0)) => 80,
        (Some(1), Some(2)) | (Some(2), Some(1)) => 120,
        _ => return LinkFault::None,
    };

    LinkFault::Delay {
        time: Duration::from_millis(round_trip / 2),
        jitter: Duration::from_millis(round_trip / 20),
    }
}

/// Sets the timings that the coordinators advise for these round trips.
fn set_timings(config: &mut toml::Table) {
    if config.contains_key("raft") {
        let timings = [("heartbeat_ms", 240), ("election_min_ms", 1200), ("election_max_ms", 1800)];
        let timings = timings.map(|(key, value)| (key.to_owned(), toml::Value::Integer(value)));
        config.insert("timings".to_owned(), toml::Table::from_iter(timings).into());
    }
}

async fn ask(client: &Client, home: &str, number: u64) -> Sent {
    let max_tokens = if full_counts() { 24 } else { 8 };
    let request = GenerateRequest {
        model: ANYWHERE.0.to_owned(),
        prompt: Some(Prompt::Text(format!("{number} times upon a time"))),
        sampling: Some(Sampling { max_tokens: Some(max_tokens), ignore_eos: true, ..Default::default() }),
        ..Default::default()
    };

    let mut elsewhere = None;
    let read = async {
        let mut stream = client.generate(request).await?;
        while stream.next().await?.is_some() {
            if stream.endpoint() != home {
                elsewhere.get_or_insert_with(Instant::now);
            }
        }

        Ok(())
    };
    let outcome = read.await;
    Sent { ended: Instant::now(), elsewhere, outcome }
}

/// Sends one request after the other, at first to the first coordinator.
async fn ask_until(stop: watch::Receiver<bool>, endpoints: Vec<String>) -> Result<Vec<Sent>> {
    let client = Client::new(&Env::real(), &endpoints, ClientOptions::default())?;
    let mut sent = Vec::new();
    while !*stop.borrow() {
        sent.push(ask(&client, &endpoints[0], sent.len() as u64).await);
        sleep(think_time()).await;
    }

    Ok(sent)
}

/// Puts one tenant after the other. Returns those that were acknowledged.
async fn write_until(stop: watch::Receiver<bool>, endpoints: Vec<String>, round: u64) -> Result<Vec<String>> {
    let client =
        Client::new(&Env::real(), &endpoints, ClientOptions { timeout: Some(Duration::from_secs(10)) })?;
    let mut session = None;
    let mut acknowledged = Vec::new();
    for number in 0.. {
        if *stop.borrow() {
            break;
        }

        if session.is_none() {
            session = client.open_session().await.ok();
        }

        let Some(open) = &mut session else { continue };
        let tenant = format!("loss-{round}-{number}");
        match open.put_tenant(&tenant, "", None).await {
            Ok(_) => acknowledged.push(tenant),
            // Whether the write has taken effect may be unknown.
            Err(_) => session = None,
        }

        sleep(WRITE_PAUSE).await;
    }

    Ok(acknowledged)
}

/// Returns the regions of the ready replicas of each model, as one coordinator knows them.
fn placed(endpoint: &str) -> Result<BTreeMap<String, Vec<String>>> {
    let status = stdout_of(run(&["status", "--json", "--timeout", "5", "--endpoint", endpoint])?)?;
    let status: Value = serde_json::from_str(&status)?;
    ensure!(status["violations"] == serde_json::json!([]), "{}", status["violations"]);

    let mut placed: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for node in status["nodes"].as_array().into_iter().flatten() {
        let ready =
            node["replicas"].as_array().into_iter().flatten().filter(|replica| replica["phase"] == "ready");
        for replica in ready {
            let region = node["region"].as_str().context("a region")?.to_owned();
            placed.entry(replica["model"].as_str().context("a model")?.to_owned()).or_default().push(region);
        }
    }

    Ok(placed)
}

/// Returns whether all replicas are ready outside a region.
fn is_complete(endpoint: &str, without: &str) -> bool {
    placed(endpoint).is_ok_and(|placed| {
        let elsewhere =
            |model| placed.get(model).into_iter().flatten().filter(|region| *region != without).count();
        [ANYWHERE, RESTRICTED].iter().all(|(model, replicas)| elsewhere(*model) == *replicas)
    })
}

fn region_status(endpoint: &str, region: &str) -> Result<String> {
    let listed = stdout_of(run(&["region", "list", "--json", "--timeout", "5", "--endpoint", endpoint])?)?;
    let regions: Vec<Value> = serde_json::from_str(&listed)?;
    let found =
        regions.iter().find(|listed| listed["region"] == region).context("the region is not listed")?;
    Ok(found["status"].as_str().context("a status")?.to_owned())
}

/// Loses the region of the restricted model under load, and lets it return.
async fn lose_region(cluster: &TestCluster, round: u64) -> Result<Loss> {
    let mut endpoints = cluster.endpoints()?;
    let lost = placed(&endpoints[0])?[RESTRICTED.0][0].clone();
    let number = REGIONS.iter().position(|region| *region == lost).context("a region")?;
    endpoints.rotate_left(number);
    let home = endpoints[0].clone();
    let survivor = endpoints[1].clone();
    let (stop, stopped) = watch::channel(false);
    let mut clients = JoinSet::new();
    for _ in 0..CLIENTS {
        clients.spawn(ask_until(stopped.clone(), endpoints.clone()));
    }
    let writer = tokio::spawn(write_until(stopped, endpoints, round));
    sleep(TAKEOVER).await;

    let processes = ["coordinator", "node"].map(|role| format!("{role}-{}", number + 1));
    processes.iter().try_for_each(|id| cluster.freeze(id, true))?;
    let began = Instant::now();
    cluster.wait_for("the replicas to be elsewhere", |_| is_complete(&survivor, &lost))?;
    let replaced = began.elapsed();
    let restricted = placed(&survivor)?.remove(RESTRICTED.0).unwrap_or_default();
    ensure!(!restricted.contains(&REGIONS[2].to_owned()), "the restricted model runs in {restricted:?}");
    processes.iter().try_for_each(|id| cluster.freeze(id, false))?;
    let back = Instant::now();
    let ask =
        ["generate", "Once upon a time", "--model", ANYWHERE.0, "--max-tokens", "4", "--endpoint", &home];
    cluster.wait_for("the region's coordinator to return", |_| {
        let confirmed = ["status", "--confirmed", "--timeout", "5", "--endpoint", &home];
        run(&confirmed).is_ok_and(|output| output.status.success())
    })?;
    stdout_of(run(&ask)?)?;
    let returned = back.elapsed();

    stop.send_replace(true);
    let mut loss = Loss { takeovers: Vec::new(), requests: 0, failed: 0, writes: 0, replaced, returned };
    while let Some(sent) = clients.join_next().await {
        let sent = sent??;
        let first = sent.iter().filter_map(|request| request.elsewhere).min().context("no takeover")?;
        loss.takeovers.push(first - began);
        loss.requests += sent.len();

        for request in sent {
            let Err(error) = request.outcome else { continue };
            ensure!(request.ended < began + TAKEOVER, "{:?} after the loss: {error}", request.ended - began);
            loss.failed += 1;
        }
    }
    let writes = writer.await??;
    loss.writes = writes.len();
    check_writes(&home, writes).await?;
    Ok(loss)
}

/// Checks that a coordinator has all these tenants.
async fn check_writes(endpoint: &str, acknowledged: Vec<String>) -> Result<()> {
    let mut client = ClusterServiceClient::connect(format!("http://{endpoint}")).await?;
    for tenant in acknowledged {
        let found = client.get_tenant(GetTenantRequest { tenant: tenant.clone(), consistency: 0 }).await?;
        ensure!(found.into_inner().tenant.is_some(), "the write of {tenant} is lost");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes two minutes: make verify-regions"]
async fn a_lost_region_costs_no_acknowledged_write_and_its_clients_go_on() -> Result<()> {
    let losses =
        std::env::var("HELIXFLOW_REGION_LOSSES").ok().and_then(|losses| losses.parse().ok()).unwrap_or(1);
    let regions = REGIONS.join(",");
    let cluster = TestCluster::start(&[
        "--coordinators",
        "3",
        "--nodes",
        "3",
        "--regions",
        &regions,
        "--threads",
        "1",
    ])?;
    let proxy = FaultProxy::between(&cluster, set_timings)?;
    proxy.set_faults(distance);
    let file = cluster.data_dir().join(format!("{}.gguf", RESTRICTED.0));
    symlink(model_file()?, &file)?;
    let file = file.to_str().context("the temporary path is not UTF-8")?;
    stdout_of(cluster.run(&["model", "scale", ANYWHERE.0, &ANYWHERE.1.to_string()])?)?;
    stdout_of(cluster.run(&["model", "add", file, "--regions", &REGIONS[..2].join(",")])?)?;
    let endpoint = cluster.endpoints()?.remove(0);

    let mut takeovers = Vec::new();
    let mut failed = 0;
    for round in 0..losses {
        cluster.wait_for("three healthy regions", |_| {
            let is_healthy =
                |region: &&str| region_status(&endpoint, region).is_ok_and(|status| status == "healthy");
            REGIONS.iter().all(is_healthy) && is_complete(&endpoint, "")
        })?;

        let Loss { takeovers: these, requests, failed: few, writes, replaced, returned } =
            lose_region(&cluster, round).await?;
        eprintln!(
            "{requests} requests, {few} failed; {writes} acknowledged writes, none lost; replicas elsewhere after {replaced:.1?}, the region serves again after {returned:.1?}"
        );
        takeovers.extend(these);
        failed += few;
    }
    takeovers.sort_unstable();
    let median = takeovers[takeovers.len() / 2];
    let longest = takeovers[takeovers.len() - 1];
    eprintln!(
        "{losses} lost regions: clients served elsewhere after {median:.2?} (median), {longest:.2?} (longest); {failed} requests failed"
    );
    Ok(())
}
