//! The load generator for both clusters: closed-loop writers, each with its own connection.

use std::time::Duration;

use anyhow::{Context, Result};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Request, Status};
use tonic_prost::ProstCodec;

use super::cluster::{Cluster, MEMBERS, Side};
use super::{etcd, helixflow};

/// The size of a value.
const VALUE_BYTES: usize = 256;
/// The number of keys: the maximum number of tenants in our state.
const KEYS: usize = 4096;
/// The time before the measurement during which writers already write.
const WARM_UP: Duration = Duration::from_millis(500);

/// Which members the writers are connected to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    /// All writers connect to the leader.
    Leader,
    /// The writers are spread evenly over all members.
    All,
}

/// The results of the writers.
#[derive(Debug)]
pub(crate) struct Measured {
    /// The rate of writes that began and were acknowledged during the measurement.
    pub(crate) writes_per_second: f64,
    /// The latencies of these writes, in ascending order.
    latencies: Vec<Duration>,
    /// The number of all acknowledged writes, including the warm-up.
    pub(crate) acknowledged: usize,
}

impl Measured {
    /// Returns a percentile of the latency in milliseconds, for example `permille` 990 for the 99th.
    pub(crate) fn latency_ms(&self, permille: usize) -> Result<f64> {
        let last = self.latencies.len().checked_sub(1).context("no write was acknowledged in time")?;
        let latency = self.latencies.get(last * permille / 1000).context("permille must be at most 1000")?;
        Ok(latency.as_secs_f64() * 1000.0)
    }
}

/// Runs the writers for the given time. The first failed write ends the measurement with an error.
pub(crate) async fn load(
    cluster: &Cluster,
    to: Target,
    writers: usize,
    measured: Duration,
) -> Result<Measured> {
    let leader = cluster.leader().await?;
    let mut connections = Vec::new();
    for writer in 0..writers {
        let member = if to == Target::Leader { leader } else { writer % MEMBERS };
        connections.push(cluster.connect(member).await?);
    }

    let begin = Instant::now() + WARM_UP;
    let end = begin + measured;
    let mut running = JoinSet::new();
    for (writer, grpc) in connections.into_iter().enumerate() {
        running.spawn(write_until(end, cluster.side, grpc, writer, writers));
    }

    let mut writes = Vec::new();
    while let Some(done) = running.join_next().await {
        writes.extend(done?.with_context(|| format!("a write to {:?} failed", cluster.side))?);
    }

    if cluster.leader().await? != leader {
        eprintln!("NOTE: {:?} elected another leader during the measurement", cluster.side);
    }

    let acknowledged = writes.len();
    let counting = writes.into_iter().filter(|(began, took)| *began >= begin && *began + *took <= end);
    let mut latencies: Vec<Duration> = counting.map(|(_, took)| took).collect();
    latencies.sort();

    Ok(Measured {
        writes_per_second: latencies.len() as f64 / measured.as_secs_f64(),
        latencies,
        acknowledged,
    })
}

/// Writes until `end` and returns the start and the duration of each write.
async fn write_until(
    end: Instant,
    side: Side,
    mut grpc: Grpc<Channel>,
    writer: usize,
    writers: usize,
) -> Result<Vec<(Instant, Duration)>, Status> {
    let value = "v".repeat(VALUE_BYTES);
    let mut writes = Vec::new();
    let mut next = writer;
    while Instant::now() < end {
        let key = format!("t{:07}", next % KEYS);
        next += writers;
        let began = Instant::now();
        match side {
            Side::Helixflow => helixflow::put(&mut grpc, &key, &value).await?,
            Side::Etcd => etcd::put(&mut grpc, &key, &value).await?,
        }

        writes.push((began, began.elapsed()));
    }

    Ok(writes)
}

/// Sends a unary gRPC request.
pub(crate) async fn unary<Q, R>(grpc: &mut Grpc<Channel>, call: &'static str, request: Q) -> Result<R, Status>
where
    Q: prost::Message + 'static,
    R: prost::Message + Default + 'static,
{
    grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
    let codec = ProstCodec::<Q, R>::default();
    let path = PathAndQuery::from_static(call);
    Ok(grpc.unary(Request::new(request), path, codec).await?.into_inner())
}
