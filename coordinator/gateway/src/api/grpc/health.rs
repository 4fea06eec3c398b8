//! gRPC health checking (`grpc.health.v1`): reports whether requests can be served, not whether a port is open.
//!
//! Nodes report a replica as ready only while it produces tokens; the gateway is ready while it has a recent report of one.
//! The library's own service ends the watch of an unknown service name, but the specification wants it to stay open: hence
//! this service over the library's types.

use std::collections::BTreeMap;
use std::pin::Pin;

use futures::{Stream, StreamExt};
use helixflow_proto::error::{Reason, status};
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;
use tonic::{Code, Request, Response, Status};
use tonic_health::ServingStatus;
use tonic_health::pb::health_check_response::ServingStatus as WireStatus;
use tonic_health::pb::health_server::Health;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

/// Services that need a ready replica; the empty name is the whole server.
const READY_NAMES: [&str; 4] =
    ["", "readiness", "helixflow.v1.InferenceService", "inference.GRPCInferenceService"];
/// Services that need only the process.
const LIVE_NAMES: [&str; 3] = ["liveness", "helixflow.v1.ClusterService", "helixflow.v1.TelemetryService"];

/// The status of each service name.
pub(crate) type Statuses = BTreeMap<&'static str, ServingStatus>;

/// Returns the statuses by whether there is a ready replica and whether the process is shutting down.
pub(crate) fn statuses(has_replica: bool, draining: bool) -> Statuses {
    let serving = |yes: bool| if yes { ServingStatus::Serving } else { ServingStatus::NotServing };
    let ready = READY_NAMES.map(|name| (name, serving(has_replica && !draining)));
    let live = LIVE_NAMES.map(|name| (name, serving(!draining)));
    ready.into_iter().chain(live).collect()
}

/// Whether the whole server is serving.
pub(crate) fn is_serving(statuses: &Statuses) -> bool {
    statuses.get("") == Some(&ServingStatus::Serving)
}

/// Whether the process is not shutting down.
pub(crate) fn is_live(statuses: &Statuses) -> bool {
    statuses.get("liveness") == Some(&ServingStatus::Serving)
}

/// Serves Check and Watch from the latest statuses.
#[derive(Clone, Debug)]
pub(crate) struct HealthService {
    statuses: watch::Receiver<Statuses>,
}

impl HealthService {
    pub(crate) fn new(statuses: watch::Receiver<Statuses>) -> Self {
        Self { statuses }
    }
}

#[tonic::async_trait]
impl Health for HealthService {
    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        let name = request.into_inner().service;
        match self.statuses.borrow().get(name.as_str()) {
            Some(status) => Ok(Response::new(reply((*status).into()))),
            None => {
                let known: Vec<&str> =
                    READY_NAMES.iter().chain(&LIVE_NAMES).copied().filter(|n| !n.is_empty()).collect();
                Err(Status::new(
                    Code::NotFound,
                    format!("unknown service {name:?}: use one of {}", known.join(", ")),
                ))
            }
        }
    }

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let name = request.into_inner().service;
        let of = move |statuses: &Statuses| {
            statuses.get(name.as_str()).map_or(WireStatus::ServiceUnknown, |serving| (*serving).into())
        };

        let mut last = None;
        let changes = WatchStream::new(self.statuses.clone()).filter_map(move |statuses| {
            let now = of(&statuses);
            let is_same = last.replace(now) == Some(now);
            std::future::ready((!is_same).then(|| Ok(reply(now))))
        });

        // The statuses end when the process stops.
        let shutdown = futures::stream::once(async {
            Err(status(Reason::Draining, "this coordinator is shutting down: watch another one"))
        });
        Ok(Response::new(Box::pin(changes.chain(shutdown))))
    }
}

fn reply(status: WireStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(name: &str) -> Request<HealthCheckRequest> {
        Request::new(HealthCheckRequest { service: name.to_owned() })
    }

    #[tokio::test]
    async fn readiness_follows_the_replicas_and_liveness_does_not() {
        let (_keep, statuses) = watch::channel(statuses(false, false));
        let health = HealthService::new(statuses);
        let check = async |name| {
            health
                .check(request(name))
                .await
                .map(|reply| reply.into_inner().status())
                .map_err(|error| error.code())
        };
        assert_eq!(check("").await, Ok(WireStatus::NotServing));
        assert_eq!(check("liveness").await, Ok(WireStatus::Serving));
        assert_eq!(check("no.such.Service").await, Err(Code::NotFound));
    }

    #[tokio::test]
    async fn a_watch_reports_each_change_once_and_stays_open_for_an_unknown_name() {
        let (sender, receiver) = watch::channel(statuses(false, false));
        let health = HealthService::new(receiver);
        let mut ready = health.watch(request("readiness")).await.expect("a watch").into_inner();
        let mut unknown = health.watch(request("no.such.Service")).await.expect("a watch").into_inner();
        let mut next = async || ready.next().await.and_then(Result::ok).map(|reply| reply.status());
        assert_eq!(next().await, Some(WireStatus::NotServing));

        sender.send_replace(statuses(false, false));
        sender.send_replace(statuses(true, false));
        assert_eq!(next().await, Some(WireStatus::Serving));

        let first = unknown.next().await.and_then(Result::ok).map(|reply| reply.status());
        assert_eq!(first, Some(WireStatus::ServiceUnknown));
        assert!(futures::poll!(unknown.next()).is_pending());
    }
}
