//! The HTTP port: metrics in Prometheus form, and probes.
//!
//! `/healthz` succeeds when the process answers; `/readyz` when it is a member of a cluster and can serve from its copy of
//! the state, with or without a quorum. While the process ends its last requests, it is alive but not ready.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::get;
use helixflow_env::exposition::Exposition;
use helixflow_env::net::Listener;
use helixflow_raft::Handle;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use tokio_util::sync::CancellationToken;

use crate::gauges::{Gauges, open_counters};

/// The gateway's label for the models that the cluster does not have.
const OTHER_MODEL: &str = "other";

/// What the handlers read.
#[derive(Clone)]
pub(crate) struct HttpState {
    pub(crate) raft: Handle,
    pub(crate) metrics: PrometheusHandle,
    pub(crate) gauges: Gauges,
    pub(crate) exposition: Exposition,
    /// Cancelled when the process accepts no more requests.
    pub(crate) stop: CancellationToken,
}

/// Serves until `drained` is cancelled.
pub(crate) async fn serve(
    listener: Listener,
    state: HttpState,
    drained: CancellationToken,
) -> io::Result<()> {
    open_counters();

    let router = Router::new()
        .route("/metrics", get(metrics_text))
        .route("/healthz", get(async || "ok\n"))
        .route("/readyz", get(readiness))
        .route("/readyz/rejoined", get(rejoined))
        .with_state(state);
    axum::serve(listener, router).with_graceful_shutdown(drained.cancelled_owned()).await
}

/// Like `/readyz`, but only once a majority has answered since the start: a rolling update may then stop the next coordinator.
async fn rejoined(State(state): State<HttpState>) -> (StatusCode, String) {
    let has_met_quorum = state.raft.status().quorum_age.is_some();
    match readiness(State(state)).await {
        (StatusCode::OK, _) if !has_met_quorum => {
            let reason = "no majority has answered since the start: start the other coordinators\n";
            (StatusCode::SERVICE_UNAVAILABLE, reason.to_owned())
        }
        answer => answer,
    }
}

async fn readiness(State(state): State<HttpState>) -> (StatusCode, String) {
    const NOT_A_MEMBER: &str =
        "not a member of a cluster yet: run `helixflow cluster bootstrap` or `helixflow coordinator add`";

    if state.stop.is_cancelled() {
        return (StatusCode::SERVICE_UNAVAILABLE, "this coordinator is shutting down\n".to_owned());
    }
    if state.raft.state().borrow().has_added(state.raft.identity().0) {
        return (StatusCode::OK, "ok\n".to_owned());
    }

    let reason = state.raft.status().misdirected_message.unwrap_or_else(|| NOT_A_MEMBER.to_owned());
    (StatusCode::SERVICE_UNAVAILABLE, reason + "\n")
}

async fn metrics_text(State(state): State<HttpState>) -> String {
    let cluster = Arc::clone(&state.raft.state().borrow());
    let current = PrometheusBuilder::new().build_recorder();
    metrics::with_local_recorder(&current, || state.gauges.set(&state.raft.status(), &cluster));
    let models: BTreeSet<&str> = cluster.pools().map(|pool| pool.key.id.as_str()).collect();
    let is_served = |model: &str| model == OTHER_MODEL || models.contains(model);
    state.exposition.render(&current.handle().render(), &state.metrics.render(), is_served)
}
