//! A partitioned coordinator keeps serving, but never routes to a replica that the majority has replaced in the meantime.

use anyhow::{Context, Result, ensure};
use helixflow_client::{Client, ClientOptions};
use helixflow_env::Env;
use helixflow_proto::v1::generate_request::Prompt;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::{GenerateRequest, Sampling};
use helixflow_tests::cluster::TestCluster;
use helixflow_tests::fault_proxy::{FaultProxy, LinkFault};
use helixflow_tests::key_client::KeyClient;
use helixflow_tests::program::{check_refusal, run, stdout_of};
use serde_json::Value;

const MODEL: &str = "smollm2-135m-instruct";
/// Tokens of an answer that lasts longer than a replica takes to move.
const LONG: u32 = 500;

/// A replica at one generation, and its node.
type Placed = (u64, u64, u64);

/// Returns the status that one coordinator knows.
fn status(endpoint: &str) -> Result<Value> {
    let status = stdout_of(run(&["status", "--json", "--timeout", "5", "--endpoint", endpoint])?)?;
    Ok(serde_json::from_str(&status)?)
}

fn leader(endpoint: &str) -> Result<u64> {
    status(endpoint)?["leader"].as_u64().context("no leader")
}

/// Returns the coordinator from which the first node gets its orders.
fn watched(cluster: &TestCluster) -> Result<u64> {
    let status = cluster.status()?;
    let actors = cluster.json(&["node", "inspect", "--json"])?.to_string();
    let is_watched = |coordinator: &&Value| {
        coordinator["grpc"].as_str().is_some_and(|at| actors.contains(&format!("desired state at {at}")))
    };
    let found = status["coordinators"].as_array().into_iter().flatten().find(is_watched);
    found.and_then(|coordinator| coordinator["id"].as_u64()).context("no node watches a coordinator")
}

/// Returns the replicas that nodes report to a coordinator.
fn replicas(endpoint: &str) -> Result<Vec<Placed>> {
    let status = status(endpoint)?;
    let nodes = status["nodes"].as_array().context("nodes")?.iter();
    let of_node = |node: &Value| {
        let replicas = node["replicas"].as_array().into_iter().flatten();
        let placed = |replica: &Value| {
            Some((replica["id"].as_u64()?, replica["generation"].as_u64()?, node["id"].as_u64()?))
        };
        replicas.filter_map(placed).collect::<Vec<_>>()
    };
    Ok(nodes.flat_map(of_node).collect())
}

/// Reads an answer. Returns the replica and the generation that began it, and its number of tokens.
async fn answer(endpoint: &str, max_tokens: u32) -> Result<(u64, u64, usize)> {
    let client = Client::new(&Env::real(), &[endpoint.to_owned()], ClientOptions::default())?;
    let sampling = Sampling { max_tokens: Some(max_tokens), ignore_eos: true, ..Default::default() };
    let request = GenerateRequest {
        model: MODEL.to_owned(),
        prompt: Some(Prompt::Text("Once upon a time".to_owned())),
        sampling: Some(sampling),
        ..Default::default()
    };

    let mut stream = client.generate(request).await?;
    let mut replica = None;
    let mut tokens = 0;
    while let Some(event) = stream.next().await? {
        match event {
            Event::Start(start) => replica = Some((start.replica, start.generation)),
            Event::Chunk(chunk) => tokens += chunk.token_ids.len(),
            _ => {}
        }
    }

    let (replica, generation) = replica.context("a start")?;
    Ok((replica, generation, tokens))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a further fault variant: make verify-faults"]
async fn a_replaced_replica_answers_nobody() -> Result<()> {
    let cluster = TestCluster::start(&["--nodes", "2", "--threads", "1"])?;
    let proxy = FaultProxy::between(&cluster, |_| ())?;
    cluster.wait_for("the nodes to follow a coordinator", |cluster| watched(cluster).is_ok())?;
    let watched = watched(&cluster)?;
    let [cut_off, other] = [watched, watched % 3 + 1].map(|id| cluster.process(&format!("coordinator-{id}")));
    let cut_off = cut_off?;
    let other = other?.grpc;
    stdout_of(cluster.run(&["model", "scale", MODEL, "1"])?)?;
    cluster.wait_for("one replica", |_| replicas(&other).is_ok_and(|all| all.len() == 1))?;
    let (old, generation, node) = replicas(&other)?[0];
    let begun = tokio::spawn({
        let cut_off = cut_off.grpc.clone();
        async move { answer(&cut_off, LONG).await }
    });
    ensure!(answer(&cut_off.grpc, 1).await? == (old, generation, 1));

    let bounded = KeyClient::new(&cluster, "acme", &["--max-staleness", "3"])?;
    let request = ["generate", "Once upon a time", "--max-tokens", "1"];
    stdout_of(bounded.run(&request, &cut_off.grpc)?)?;
    let id = cut_off.id.clone();
    proxy.set_faults(move |from, to| {
        let are_coordinators = [from, to].iter().all(|name| name.starts_with("coordinator-"));
        if are_coordinators && [from, to].contains(&id.as_str()) { LinkFault::Lose } else { LinkFault::None }
    });
    cluster
        .wait_for("the others to elect a leader", |_| leader(&other).is_ok_and(|leads| leads != watched))?;
    stdout_of(run(&["node", "drain", &format!("node-{node}"), "--endpoint", &other])?)?;
    let [(new, generation, _)] = replicas(&other)?[..] else { anyhow::bail!("not one replica") };
    ensure!(new != old);
    for _ in 0..5 {
        assert_eq!(answer(&cut_off.grpc, 1).await?, (new, generation, 1));
    }
    check_refusal(
        &bounded.run(&request, &cut_off.grpc)?,
        1,
        &["no contact with the others for more than the 3 s"],
    )?;
    stdout_of(bounded.run(&request, &other)?)?;
    assert_eq!(begun.await??.2, LONG as usize, "the stream that began at the old replica");
    Ok(())
}
