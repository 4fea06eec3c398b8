//! Power budgets as this coordinator sees them: its inputs for the policy, the status and the gauges.

use std::collections::BTreeMap;

use helixflow_gateway::telemetry::NodeReports;
use helixflow_policy::power::{self, PowerUsage, PoweredNode};
use helixflow_policy::state::{ClusterState, Command};
use helixflow_proto::v1::PowerStatus;
use metrics::gauge;
use tokio::time::Instant;
use tonic::Status;

/// Returns the command that sets the watts of these scopes.
pub(crate) fn set_budgets(watts: &BTreeMap<String, u32>) -> Result<Command, Status> {
    let invalid =
        |error| Status::invalid_argument(format!("a power budget is for REGION or REGION/ZONE: {error}"));
    let budgets = watts.iter().map(|(scope, watts)| scope.parse().map(|scope| (scope, *watts)));
    Ok(Command::SetPowerBudgets { watts: budgets.collect::<Result<_, _>>().map_err(invalid)? })
}

pub(crate) fn nodes<'a>(
    state: &ClusterState,
    reports: &'a NodeReports,
    now: Instant,
) -> Vec<PoweredNode<'a>> {
    PoweredNode::all(state, |id| Some((reports.get(id)?.report.as_ref(), reports.age(id, now)?)))
}

pub(crate) fn usage(state: &ClusterState, reports: &NodeReports, now: Instant) -> Vec<PowerUsage> {
    power::usage(state.power(), &nodes(state, reports, now))
}

pub(crate) fn to_wire(usage: PowerUsage) -> PowerStatus {
    PowerStatus {
        scope: usage.scope,
        is_node: usage.is_node,
        nodes: usage.nodes,
        budget_watts: usage.budget,
        draw_watts: usage.draw,
        reserved_watts: usage.reserved,
        floor_watts: usage.floor,
        joules_per_token: usage.joules_per_token,
    }
}

pub(crate) fn set_gauges(usage: &PowerUsage) {
    let labels = [("scope", usage.scope.clone())];
    gauge!("helixflow_power_draw_watts", &labels).set(usage.draw);
    gauge!("helixflow_power_joules_per_token", &labels).set(usage.joules_per_token.unwrap_or(0.0));
    if let Some(budget) = usage.budget {
        gauge!("helixflow_power_budget_watts", &labels).set(budget);
        gauge!("helixflow_power_floor_watts", &labels).set(usage.floor);
    }
}
