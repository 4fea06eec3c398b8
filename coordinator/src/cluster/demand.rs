//! Reports this gateway's requests for models with autoscaling to the leader, and learns which of those models cannot start.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use helixflow_gateway::WakeQueue;
use helixflow_model::{CoordinatorId, ModelId};
use helixflow_policy::autoscale::{DemandReport, GatewayDemand};
use helixflow_policy::state::MAX_MODELS;
use helixflow_proto::v1::{ModelDemand, ReportDemandRequest};
use tokio::time::{Instant, sleep, timeout};

use super::leader_plan::{Leader, LeaderPlan};

/// The time between two reports while there are requests.
const INTERVAL: Duration = Duration::from_millis(500);
/// The shortest time between two reports, however many models get their first request.
const MIN_INTERVAL: Duration = Duration::from_millis(50);
/// Time limit for the leader's answer.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// Without a leader for this long, which outlasts any election, requests no longer wait for a replica to be placed.
const MAX_WITHOUT_LEADER: Duration = Duration::from_secs(30);

/// Runs for as long as it is polled, and sends nothing while there are no requests.
pub(crate) async fn report_demand(plan: LeaderPlan, queue: Arc<WakeQueue>) {
    let mut leader = None;
    let mut failing_since = None;
    queue.wait_for_news().await;
    loop {
        let report = DemandReport { coordinator: plan.raft.status().id, models: queue.take_demand() };
        let is_last = report.models.is_empty();
        match send(&plan, &mut leader, report).await {
            Ok(errors) => {
                failing_since = None;
                queue.set_errors(|model| errors.get(model.as_str()).cloned());
            }
            Err(error) if failing_since.get_or_insert_with(Instant::now).elapsed() >= MAX_WITHOUT_LEADER => {
                let state = Arc::clone(&plan.raft.state().borrow());
                let is_placed =
                    |model: &ModelId| state.replicas().values().any(|replica| replica.model.id == *model);
                queue.set_errors(|model| (!is_placed(model)).then(|| error.clone()));
            }
            Err(error) => tracing::debug!(error, "the demand was not reported"),
        }

        sleep(MIN_INTERVAL).await;
        if is_last {
            failing_since = None;
            queue.wait_for_news().await;
        } else {
            let _ = timeout(INTERVAL, queue.wait_for_news()).await;
        }
    }
}

/// Returns the leader's errors by model. `known` keeps the connection for as long as the leader answers.
async fn send(
    plan: &LeaderPlan,
    known: &mut Option<Leader>,
    report: DemandReport,
) -> Result<BTreeMap<String, String>, String> {
    match known.take().map_or_else(|| plan.leader(), Ok)? {
        Leader::This => Ok(plan.receive_demand(report)),
        Leader::Other(id, mut client) => {
            let answer = timeout(LEADER_TIMEOUT, client.report_demand(to_wire(report))).await;
            let answer = answer.ok().and_then(Result::ok);
            let answer = answer
                .ok_or_else(|| format!("the leader, {id}, does not answer: call another coordinator"))?;
            *known = Some(Leader::Other(id, client));
            Ok(answer.into_inner().errors)
        }
    }
}

fn to_wire(DemandReport { coordinator, models }: DemandReport) -> ReportDemandRequest {
    let convert =
        |(model, GatewayDemand { arrived, held, longest_wait, batch_need }): (ModelId, GatewayDemand)| {
            (
                model.to_string(),
                ModelDemand { arrived, held, batch_need, longest_wait_ms: longest_wait.as_millis() as u64 },
            )
        };
    ReportDemandRequest { coordinator: coordinator.0, models: models.into_iter().map(convert).collect() }
}

pub(super) fn from_wire(ReportDemandRequest { coordinator, models }: ReportDemandRequest) -> DemandReport {
    let convert =
        |(model, ModelDemand { arrived, held, longest_wait_ms, batch_need }): (String, ModelDemand)| {
            Some((
                ModelId::new(model).ok()?,
                GatewayDemand {
                    arrived,
                    held,
                    batch_need,
                    longest_wait: Duration::from_millis(longest_wait_ms),
                },
            ))
        };
    DemandReport {
        coordinator: CoordinatorId(coordinator),
        models: models.into_iter().take(MAX_MODELS).filter_map(convert).collect(),
    }
}
