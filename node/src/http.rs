//! The HTTP server: Prometheus metrics, and liveness and readiness probes.
//!
//! `/healthz` succeeds when the process answers; `/readyz` when the node has joined, can serve and is not shutting down;
//! `/readyz/rejoined` when its models also have their replicas back since its start;
//! `/actors` returns the supervision tree as JSON ([`helixflow_actors::ActorReport`]). With simulated GPUs, `/simulated`
//! shows and changes them.

use std::io;
use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::get;
use axum::{Json, Router};
use helixflow_actors::{ActorReport, ActorState, ActorTree, NodeActors, RejoinProbe, Reports};
use helixflow_env::exposition::Exposition;
use helixflow_env::net::Listener;
use helixflow_model::{NodeReport, ShardPhase};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::gauges::{NodeMetrics, export_mailbox_depths};
use crate::shard::ShardLoader;

/// What the handlers read.
#[derive(Clone)]
pub(crate) struct HttpState {
    metrics: PrometheusHandle,
    exposition: Exposition,
    reports: Reports,
    tree: ActorTree,
    conflict: watch::Receiver<Option<String>>,
    rejoin: Arc<Mutex<RejoinProbe>>,
    meter: NodeMetrics,
}

impl HttpState {
    pub(crate) fn new(
        metrics: PrometheusHandle,
        exposition: Exposition,
        actors: &NodeActors<ShardLoader>,
        rejoin: RejoinProbe,
    ) -> Self {
        Self {
            metrics,
            exposition,
            reports: actors.reports(),
            tree: actors.tree(),
            conflict: actors.conflict(),
            rejoin: Arc::new(Mutex::new(rejoin)),
            meter: NodeMetrics::default(),
        }
    }
}

/// Serves until `stop` is cancelled, with the additional routes of `extra`, and keeps the counters of `meter` current.
pub(crate) async fn serve(
    listener: Listener,
    state: HttpState,
    extra: Router,
    stop: CancellationToken,
) -> io::Result<()> {
    let meter = state.meter.clone();
    let reports = state.reports.clone().stream();
    let router = Router::new()
        .route("/metrics", get(metrics_text))
        .route("/healthz", get(async || "ok\n"))
        .route("/readyz", get(readiness))
        .route("/readyz/rejoined", get(rejoined))
        .route("/actors", get(actor_tree))
        .with_state(state)
        .merge(extra);
    let serving = axum::serve(listener, router).with_graceful_shutdown(stop.cancelled_owned());

    let counting = async {
        meter.count_all(reports).await;
        // The reports end before the port closes, and must not end the server.
        std::future::pending().await
    };
    tokio::select! {
        served = async { serving.await } => served,
        never = counting => never,
    }
}

async fn metrics_text(State(state): State<HttpState>) -> String {
    let report = state.reports.latest();

    // A recorder for this scrape alone, so that the series of a replica end with it.
    let current = PrometheusBuilder::new().build_recorder();
    metrics::with_local_recorder(&current, || {
        if let Some(report) = &report {
            state.meter.export(report, Instant::now());
        }
        export_mailbox_depths(&state.tree.latest());
    });

    let replicas = report.map(|report| report.replicas).unwrap_or_default();
    let is_served = |model: &str| replicas.iter().any(|replica| replica.model.as_str() == model);
    state.exposition.render(&current.handle().render(), &state.metrics.render(), is_served)
}

async fn readiness(State(state): State<HttpState>) -> (StatusCode, String) {
    let conflict = state.conflict.borrow().clone();
    match conflict.or_else(|| not_ready_because(state.tree.latest().state, state.reports.latest().as_ref())) {
        None => (StatusCode::OK, "ok\n".to_owned()),
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
    }
}

/// Like `/readyz`, but only once the node's models have their replicas back: a rolling update may then stop the next node.
async fn rejoined(State(state): State<HttpState>) -> (StatusCode, String) {
    let reason = match state.reports.latest() {
        Some(report) => state.rejoin.lock().await.waits_for(&report).await,
        None => None,
    };
    match reason {
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
        None => readiness(State(state)).await,
    }
}

async fn actor_tree(State(state): State<HttpState>) -> Json<ActorReport> {
    Json(state.tree.latest())
}

/// Returns why the node cannot serve, or `None` when it can: a replica that failed does not keep others from serving.
fn not_ready_because(supervisor: ActorState, report: Option<&NodeReport>) -> Option<String> {
    if supervisor == ActorState::Draining {
        return Some("the node is shutting down".to_owned());
    }
    let Some(report) = report else {
        return Some("the node has not joined a cluster yet: no coordinator has accepted it".to_owned());
    };
    if report.replicas.iter().any(|replica| replica.phase == ShardPhase::Ready) {
        return None;
    }

    let unready = report.replicas.first()?;
    Some(format!("{} is not ready ({:?}) {}", unready.fence.replica, unready.phase, unready.detail))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gauges::tests::report;

    #[test]
    fn a_node_that_shuts_down_is_not_ready_even_after_its_last_replica_has_ended() {
        let serving = report(1, Vec::new());
        let empty = NodeReport { replicas: Vec::new(), ..serving.clone() };
        for report in [serving, empty] {
            assert_eq!(not_ready_because(ActorState::Running, Some(&report)), None);
            assert!(not_ready_because(ActorState::Draining, Some(&report)).is_some());
        }
    }
}
