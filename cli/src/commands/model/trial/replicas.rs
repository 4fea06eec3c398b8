//! The checks that also read the cluster's status.

use std::time::Duration;

use helixflow_client::{Client, ClientError};
use helixflow_proto::shown::{ShownModel, ShownNode, ShownReplica, ShownStatus};
use helixflow_proto::v1::{ApplyDeploymentsRequest, Deployment, DeploymentStatus, MemoryEstimate};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::answers::filler;
use super::api::{Api, user};
use super::caller::Caller;
use super::{Miss, Outcome, failed, skipped};

const POLL: Duration = Duration::from_millis(100);
/// The time in which an engine's metrics reach the status.
const METRICS_TIMEOUT: Duration = Duration::from_secs(15);
/// The tokens of a page in a replica's report.
const PAGE_TOKENS: u64 = helixflow_node::PAGE_POSITIONS as u64;
/// A KV cache below this percentage of the estimate holds clearly fewer conversations than `apply --dry-run` has promised.
const LEAST_PERCENT: u64 = 85;
/// The sizes of the request that is cancelled. Its answer outlasts the check on any engine.
const CANCELLED_PROMPT: u32 = 4000;
const CANCELLED_ANSWER: u32 = 32_000;

/// The replicas of the tested model.
pub(super) struct Replicas<'a> {
    pub(super) client: &'a Client,
    pub(super) caller: &'a Caller,
}

impl From<ClientError> for Miss {
    fn from(error: ClientError) -> Self {
        match error.status().map(tonic::Status::code) {
            Some(Code::PermissionDenied | Code::Unauthenticated) => {
                skipped("it needs an admin's certificate")
            }
            _ => failed(error.to_string(), "look at `helixflow status`"),
        }
    }
}

/// Returns the ready replicas of a deployment's version, each with the node of its head.
pub(super) fn ready<'a>(
    status: &'a ShownStatus,
    served: &'a Served,
) -> impl Iterator<Item = (&'a ShownNode, &'a ShownReplica)> {
    let is_served =
        |model: &&ShownModel| model.id == served.deployment.name && model.version == served.version;
    let placed = status.models.iter().filter(is_served).flat_map(|model| &model.replicas);

    placed.filter(|replica| replica.is_ready()).filter_map(|replica| {
        let head = status.nodes.iter().find(|node| replica.nodes.first() == Some(&node.id))?;
        let is_own =
            |report: &&ShownReplica| report.id == replica.id && report.generation == replica.generation;

        Some((head, head.replicas.iter().find(is_own)?))
    })
}

/// The deployment that answers for the model: for an adapter, that of its base.
pub(super) struct Served {
    pub(super) deployment: Deployment,
    pub(super) version: String,
    pub(super) is_rolling_out: bool,
}

impl Replicas<'_> {
    pub(super) async fn served(&self) -> Result<Served, Miss> {
        let all = self.client.deployments().await?;
        let find = |name: &str| {
            all.iter().find_map(|DeploymentStatus { deployment, version, rollout, .. }| {
                let deployment = deployment.clone().filter(|candidate| {
                    candidate.name == name || candidate.aliases.iter().any(|alias| alias == name)
                })?;
                Some(Served { deployment, version: version.clone(), is_rolling_out: *rollout != 0 })
            })
        };

        let own = find(&self.caller.model)
            .ok_or_else(|| failed("the model is no longer served", "look at `helixflow events`"))?;
        Ok(find(&own.deployment.base).unwrap_or(own))
    }

    pub(super) async fn status(&self) -> Result<ShownStatus, Miss> {
        Ok(self.client.status().await?.into())
    }

    /// Polls the status until `find` returns a value or the limit passes. Errors are ignored, since a leader may change meanwhile.
    pub(super) async fn watch<T>(
        &self,
        limit: Duration,
        find: impl Fn(&ShownStatus) -> Option<T>,
    ) -> Option<T> {
        let poll = async {
            loop {
                if let Some(found) = self.status().await.ok().as_ref().and_then(&find) {
                    return found;
                }
                sleep(POLL).await;
            }
        };
        timeout(limit, poll).await.ok()
    }

    /// Returns a request whose answer goes on for a long time.
    async fn endless_request(&self) -> Result<Value, Miss> {
        let notes = filler(self.caller, 3, CANCELLED_PROMPT.min(self.caller.context / 4)).await?;
        let tokens = CANCELLED_ANSWER.min(self.caller.context / 3 * 2);
        let mut request =
            Api::ChatCompletions.request(&[user(&format!("{notes}Write a long story."))], tokens);
        request["ignore_eos"] = json!(true);
        Ok(request)
    }

    /// The node forgets a cancelled request at once, so the evidence is the KV usage that the engine itself reports.
    pub(super) async fn cancellation(&self) -> Outcome {
        let served = self.served().await?;
        let request = self.endless_request().await?;
        let usage = |status: &ShownStatus| {
            let each = ready(status, &served).map(|(_, replica)| {
                (replica.active + replica.queued, replica.kv_pages_total - replica.kv_pages_free)
            });
            each.fold((0, 0), |(open, pages), load| (open + load.0, pages + load.1))
        };

        let is_idle = |status: &ShownStatus| (usage(status) == (0, 0)).then_some(());
        self.watch(METRICS_TIMEOUT, is_idle)
            .await
            .ok_or_else(|| skipped("other requests are running, which would hide the result"))?;

        let mut stream = self.caller.in_time(self.caller.open(Api::ChatCompletions, request)).await?;
        let read = self.caller.in_time(async {
            while stream.advance().await? {}
            Ok(())
        });

        let is_running =
            |status: &ShownStatus| Some(usage(status)).filter(|(open, pages)| *open > 0 && *pages > 0);
        tokio::select! {
            ended = read => return ended.and(Err(skipped("the answer ended before the engine had reported it"))),
            seen = self.watch(METRICS_TIMEOUT, is_running) => seen.ok_or_else(|| skipped("the engine does not report its KV usage"))?,
        };
        drop(stream);

        let limit = METRICS_TIMEOUT.min(self.caller.timeout);
        match (self.watch(limit, is_idle).await, usage(&self.status().await?)) {
            (Some(()), _) => Ok("the engine freed the KV cache of a cancelled answer".to_owned()),
            (None, (0, _)) => Err(failed(
                format!(
                    "the engine still held the KV cache of a cancelled answer after {} s",
                    limit.as_secs()
                ),
                "update the engine, and remove any proxy before it that hides closed connections",
            )),
            (None, _) => Err(failed(
                "a request was still running after the client had left",
                "repeat the test while nobody else uses the model, and with --url of a coordinator instead of a proxy",
            )),
        }
    }

    pub(super) async fn kv_capacity(&self) -> Outcome {
        let served = self.served().await?;
        let request = ApplyDeploymentsRequest {
            deployments: vec![served.deployment.clone()],
            dry_run: true,
            ..Default::default()
        };

        let applied = self.client.apply_deployments(request).await?;
        let status = self.status().await?;
        let estimates: Vec<_> = applied.deployments.iter().flat_map(|change| &change.estimates).collect();
        let sized = ready(&status, &served)
            .filter(|(_, replica)| ![0, helixflow_node::UNKNOWN_KV_PAGES].contains(&replica.kv_pages_total));
        let compared = sized.filter_map(|(node, replica)| {
            let is_own = |estimate: &&&MemoryEstimate| {
                estimate.gpu.is_empty() || node.gpus.iter().any(|gpu| gpu.name == estimate.gpu)
            };

            let own = estimates.iter().find(is_own)?;
            let estimated = if own.is_measured { own.estimated_kv_tokens } else { own.kv_tokens };
            Some((u64::from(replica.kv_pages_total) * PAGE_TOKENS, estimated.max(1), node.id))
        });

        let worst = compared.min_by_key(|(real, estimate, _)| real * 1000 / estimate);
        let (real, estimate, node) =
            worst.ok_or_else(|| skipped("no replica reports the size of its KV cache"))?;
        let percent = real * 100 / estimate;
        let detail =
            format!("node-{node} has room for {real} tokens, {percent} % of the estimate of {estimate}");
        if percent >= LEAST_PERCENT {
            return Ok(detail);
        }

        Err(failed(
            detail,
            "look for other processes on the GPUs and for `engine_args` that limit the memory; else the estimate is wrong, so please report it",
        ))
    }
}
