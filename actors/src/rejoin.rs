//! The readiness probe for rolling updates: asks a coordinator whether the models of this node have their replicas back.

use std::time::Duration;

use helixflow_control::{RejoinGate, UnreadyReplicas};
use helixflow_env::Env;
use helixflow_model::{ClusterId, NodeReport, ShardPhase};
use helixflow_proto::v1::operations_service_client::OperationsServiceClient;
use helixflow_proto::v1::{ListUnreadyModelsRequest, UnreadyModel};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tonic::Status;

use crate::channel::{self, internal_request};
use crate::coordinators::Coordinators;

/// Limit for a coordinator's answer, within the timeout of the chart's probe.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// The probe of one node.
pub struct RejoinProbe {
    pub(crate) gate: RejoinGate,
    pub(crate) env: Env,
    pub(crate) cluster: ClusterId,
    pub(crate) coordinators: watch::Receiver<Coordinators>,
    pub(crate) started: Instant,
    /// The number of failed calls, which selects the next coordinator.
    pub(crate) attempt: usize,
}

impl RejoinProbe {
    /// Returns why a rolling update must not stop the next node yet; `None` once it may.
    pub async fn waits_for(&mut self, report: &NodeReport) -> Option<String> {
        if self.gate.has_settled() {
            return None;
        }

        let mut models = match self.unready_models().await {
            Ok(models) => models,
            Err(status) => {
                self.attempt = self.attempt.wrapping_add(1);
                return Some(format!("no coordinator has listed the unready models: {}", status.message()));
            }
        };

        // The coordinator may still have the last report of this node's previous process.
        let own = report
            .replicas
            .iter()
            .filter(|shard| !matches!(shard.phase, ShardPhase::Ready | ShardPhase::Draining));
        models.extend(own.map(|shard| {
            let failed = u32::from(shard.phase == ShardPhase::Failed);
            UnreadyModel { model: shard.model.to_string(), starting: 1 - failed, failed }
        }));

        let assigned = report.replicas.iter().map(|shard| shard.model.clone());
        let unready = models.iter().map(|model| UnreadyReplicas {
            model: &model.model,
            starting: model.starting,
            failed: model.failed,
        });

        let UnreadyReplicas { model, starting, failed } =
            self.gate.observe(assigned, unready, self.started.elapsed())?;
        Some(format!(
            "model {model} lacks replicas: {starting} starting, {failed} failed; `helixflow status` shows why"
        ))
    }

    async fn unready_models(&self) -> Result<Vec<UnreadyModel>, Status> {
        let address = self.coordinators.borrow().for_attempt(self.attempt).cloned();
        let address = address.ok_or_else(|| Status::unavailable("none is known"))?;
        let channel = channel::open(&self.env, &self.cluster, &address);
        let mut client =
            OperationsServiceClient::new(channel.map_err(|error| Status::unavailable(error.to_string()))?);
        let call = client.list_unready_models(internal_request(&self.env, ListUnreadyModelsRequest {}));
        let answer = timeout(CALL_TIMEOUT, call).await;

        Ok(answer
            .map_err(|_| Status::unavailable(format!("{address} does not answer")))??
            .into_inner()
            .models)
    }
}
