//! Events, engine logs, diagnostics, test notifications, cached weights, power budgets, blocked requests, restarts, checks of replicas, forced drains and the removal of nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_proto::context::CallContext;
use helixflow_proto::v1::cluster_service_client::ClusterServiceClient;
use helixflow_proto::v1::operations_service_client::OperationsServiceClient;
use helixflow_proto::v1::{
    CapacityForecast, CheckReplicasRequest, DescribeProcessRequest, Duty, Fence, ForecastCapacityRequest,
    KillEngineRequest, LiftBlocksRequest, ListBlocksRequest, ListEventsRequest, ListEventsResponse,
    ListRestartsRequest, LogBatch, NodeWeights, ProcessDescription, ReadGpuRecordingRequest, ReadLogsRequest,
    RecheckGpusRequest, RecheckGpusResponse, RemoveNodeRequest, ReplicaCheck, RequestBlock,
    RestartModelRequest, SetPowerBudgetsRequest, SetSchedulingRequest, TestNotificationsRequest,
    TestNotificationsResponse, WeightsRequest,
};
use tokio::time::Instant;
use tonic::Streaming;

use crate::retry::CallKind;
use crate::{Client, ClientError};

/// The two minutes in which a coordinator ends the checks of replicas, and a margin.
const CHECKS_TIMEOUT: Duration = Duration::from_secs(135);
/// The most pages of a GPU's recording: twice as many as a node keeps.
const MAX_RECORDING_PAGES: usize = 64;

impl Client {
    /// Returns the most recent events whose serial number is higher than `after`, the oldest first.
    pub async fn events(&self, after: u64) -> Result<ListEventsResponse, ClientError> {
        let call = async |channel, request| OperationsServiceClient::new(channel).list_events(request).await;
        Ok(self.call(ListEventsRequest { after }, CallKind::ReadOnly, call).await?.0)
    }

    /// Reads the logs of the attached engines of a model or a node.
    pub async fn logs(&self, request: ReadLogsRequest) -> Result<LogStream, ClientError> {
        let call = async |channel, request| OperationsServiceClient::new(channel).read_logs(request).await;
        let (batches, endpoint) = self.call(request, CallKind::Download, call).await?;
        Ok(LogStream { batches, endpoint })
    }

    /// Returns the versions and the configuration of a node, or else of the coordinator that answers.
    pub async fn describe_process(&self, node: Option<u64>) -> Result<ProcessDescription, ClientError> {
        let call =
            async |channel, request| OperationsServiceClient::new(channel).describe_process(request).await;
        Ok(self.call(DescribeProcessRequest { node }, CallKind::ReadOnly, call).await?.0)
    }

    /// Kills the attached engine of a replica, as a crash would. Its node starts it again.
    pub async fn kill_engine(&self, replica: u64) -> Result<(), ClientError> {
        let call = async |channel, request| OperationsServiceClient::new(channel).kill_engine(request).await;
        self.call(KillEngineRequest { replica }, CallKind::UnnumberedWrite, call).await.map(drop)
    }

    /// Has a node read the health of one GPU or of all again. Each returns to service unless the driver still reports a fault.
    pub async fn recheck_gpus(
        &self,
        node: u64,
        gpu: Option<String>,
    ) -> Result<RecheckGpusResponse, ClientError> {
        let request = RecheckGpusRequest { node, gpu: gpu.unwrap_or_default() };
        let call = async |channel, request| OperationsServiceClient::new(channel).recheck_gpus(request).await;
        Ok(self.call(request, CallKind::UnnumberedWrite, call).await?.0)
    }

    /// Returns a GPU's readings of the last ten minutes with its node's decisions, as JSON lines.
    pub async fn gpu_recording(&self, node: u64, gpu: &str) -> Result<String, ClientError> {
        let call =
            async |channel, request| OperationsServiceClient::new(channel).read_gpu_recording(request).await;
        let mut text = String::new();
        let mut start = 0;

        for _ in 0..MAX_RECORDING_PAGES {
            let request = ReadGpuRecordingRequest { node, gpu: gpu.to_owned(), start };
            let (page, _) = self.call(request, CallKind::ReadOnly, call).await?;
            text.push_str(&page.text);

            let Some(next) = page.next else { break };
            start = next;
        }

        Ok(text)
    }

    /// Has the coordinator that answers send a test message to each of its webhooks, and ping its heartbeat URL.
    pub async fn test_notifications(&self) -> Result<TestNotificationsResponse, ClientError> {
        let call =
            async |channel, request| OperationsServiceClient::new(channel).test_notifications(request).await;
        Ok(self.call(TestNotificationsRequest {}, CallKind::UnnumberedWrite, call).await?.0)
    }

    /// Lists the weights on the disks of nodes.
    pub async fn list_weights(&self, request: WeightsRequest) -> Result<Vec<NodeWeights>, ClientError> {
        let call = async |channel, request| OperationsServiceClient::new(channel).list_weights(request).await;
        Ok(self.call(request, CallKind::ReadOnly, call).await?.0.nodes)
    }

    /// Starts to download a model's weights. [`Self::list_weights`] shows the progress.
    pub async fn fetch_weights(&self, request: WeightsRequest) -> Result<Vec<NodeWeights>, ClientError> {
        let call =
            async |channel, request| OperationsServiceClient::new(channel).fetch_weights(request).await;
        // A repetition joins the running downloads.
        Ok(self.call(request, CallKind::NumberedWrite, call).await?.0.nodes)
    }

    /// Deletes weights that no replica of their node uses.
    pub async fn prune_weights(&self, request: WeightsRequest) -> Result<Vec<NodeWeights>, ClientError> {
        let call =
            async |channel, request| OperationsServiceClient::new(channel).prune_weights(request).await;
        Ok(self.call(request, CallKind::UnnumberedWrite, call).await?.0.nodes)
    }

    /// Returns the power budgets in watts, by `REGION` or `REGION/ZONE`.
    pub async fn power_budgets(&self) -> Result<BTreeMap<String, u32>, ClientError> {
        let scopes = self.confirmed_status().await?.power.into_iter().filter(|power| !power.is_node);
        Ok(scopes.filter_map(|power| Some((power.scope, power.budget_watts?))).collect())
    }

    /// Sets these power budgets, and removes those of 0 watts; returns the log index of the change.
    pub async fn set_power_budgets(&self, watts: BTreeMap<String, u32>) -> Result<u64, ClientError> {
        let request = SetPowerBudgetsRequest { watts };
        let call =
            async |channel, request| OperationsServiceClient::new(channel).set_power_budgets(request).await;
        Ok(self.call(request, CallKind::UnnumberedWrite, call).await?.0.epoch)
    }

    /// Drains a node even if models are left with fewer replicas than desired; returns the log index of the change.
    pub async fn force_drain(&self, node: u64) -> Result<u64, ClientError> {
        let request = SetSchedulingRequest { node, duty: Duty::Drain.into(), write: None, force: true };
        let call = async |channel, request| ClusterServiceClient::new(channel).set_scheduling(request).await;
        Ok(self.call(request, CallKind::UnnumberedWrite, call).await?.0.epoch)
    }

    /// Removes a lost node and revokes its certificates; returns the log index of the change.
    pub async fn remove_node(&self, node: u64) -> Result<u64, ClientError> {
        let call = async |channel, request| OperationsServiceClient::new(channel).remove_node(request).await;
        // Ids are never reused, so a repetition changes nothing.
        Ok(self.call(RemoveNodeRequest { node }, CallKind::NumberedWrite, call).await?.0.epoch)
    }

    /// Stops the engines of these replicas, which a restored cluster has not adopted, or all such engines if the list is empty. Returns
    /// the replicas that stop.
    pub async fn stop_unknown_engines(&self, replicas: Vec<u64>) -> Result<Vec<u64>, ClientError> {
        let request = helixflow_proto::v1::StopUnknownEnginesRequest { replicas };
        let call = async |channel, request| {
            OperationsServiceClient::new(channel).stop_unknown_engines(request).await
        };

        // A repetition stops nothing else.
        Ok(self.call(request, CallKind::NumberedWrite, call).await?.0.replicas)
    }

    /// Returns the requests that are refused because they have crashed engines.
    pub async fn blocks(&self) -> Result<Vec<RequestBlock>, ClientError> {
        let call = async |channel, request| OperationsServiceClient::new(channel).list_blocks(request).await;
        Ok(self.call(ListBlocksRequest {}, CallKind::ReadOnly, call).await?.0.blocks)
    }

    /// Estimates how many people each model carries, from the last day's traffic.
    pub async fn forecast_capacity(
        &self,
        request: ForecastCapacityRequest,
    ) -> Result<Vec<CapacityForecast>, ClientError> {
        let call =
            async |channel, request| OperationsServiceClient::new(channel).forecast_capacity(request).await;
        Ok(self.call(request, CallKind::ReadOnly, call).await?.0.forecasts)
    }

    /// Orders restarts of a model's replicas, or withdraws them. Returns those replicas.
    pub async fn restart_model(&self, request: RestartModelRequest) -> Result<Vec<Fence>, ClientError> {
        let call =
            async |channel, request| OperationsServiceClient::new(channel).restart_model(request).await;
        Ok(self.call(request, CallKind::UnnumberedWrite, call).await?.0.replicas)
    }

    /// Returns the replicas that wait for their turn to restart.
    pub async fn pending_restarts(&self) -> Result<Vec<Fence>, ClientError> {
        let call =
            async |channel, request| OperationsServiceClient::new(channel).list_restarts(request).await;
        Ok(self.call(ListRestartsRequest {}, CallKind::ReadOnly, call).await?.0.replicas)
    }

    /// Sends the quick checks to each running replica of a model. A busy replica may take two minutes, whatever the client's timeout.
    pub async fn check_replicas(&self, model: &str) -> Result<Vec<ReplicaCheck>, ClientError> {
        let context = CallContext { deadline: Some(Instant::now() + CHECKS_TIMEOUT), ..self.context() };
        let request = CheckReplicasRequest { model: model.to_owned() };

        let call =
            async |channel, request| OperationsServiceClient::new(channel).check_replicas(request).await;
        Ok(self.call_within(&context, request, CallKind::ReadOnly, call).await?.0.checks)
    }

    /// Lifts the blocks with these ids, or all blocks if the list is empty. Returns the lifted blocks.
    pub async fn lift_blocks(&self, ids: Vec<String>) -> Result<Vec<RequestBlock>, ClientError> {
        let call = async |channel, request| OperationsServiceClient::new(channel).lift_blocks(request).await;
        Ok(self.call(LiftBlocksRequest { ids }, CallKind::UnnumberedWrite, call).await?.0.blocks)
    }
}

/// The lines of engine logs.
#[derive(Debug)]
pub struct LogStream {
    batches: Streaming<LogBatch>,
    endpoint: String,
}

impl LogStream {
    /// Waits for the next lines or warning; `None` after the last.
    pub async fn next(&mut self) -> Result<Option<LogBatch>, ClientError> {
        self.batches.message().await.map_err(|status| ClientError::from_stream(status, self.endpoint.clone()))
    }
}
