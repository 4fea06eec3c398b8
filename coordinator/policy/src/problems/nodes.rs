//! The problems of nodes, regions and power budgets.

use helixflow_model::{Bytes, NodeId, NodeReport, RegionStatus};

use super::coordinators::LOW_DISK_BYTES;
use super::{ClusterProblem, DuplicateClaim, ProblemInputs, ProblemKind};
use crate::power::PowerUsage;
use crate::state::{ClusterState, Node, NodeHealth};

pub(super) fn problems(inputs: &ProblemInputs<'_>) -> Vec<ClusterProblem> {
    let state = inputs.state;
    let mut problems: Vec<ClusterProblem> = inputs.fresh_reports().filter_map(out_of_files).collect();

    for (id, node) in state.nodes() {
        problems.extend(expired_node(inputs, *id, node).or_else(|| lost_node(state, *id, node)));

        if node.health == NodeHealth::Live && inputs.unreachable.contains(id) && !state.is_drained(*id) {
            problems.push(unreachable_node(*id, node));
        }
    }

    problems.extend(broken_links(inputs));
    problems.extend(lost_regions(state));
    problems.extend(inputs.duplicates.iter().map(duplicate_node));
    problems.extend(inputs.fresh_reports().filter_map(low_disk));
    problems.extend(inputs.power.iter().filter_map(PowerUsage::problem));
    problems
}

fn out_of_files(report: &NodeReport) -> Option<ClusterProblem> {
    let id = report.node;

    report.replicas.iter().any(|shard| shard.is_out_of_files).then(|| {
        let cause = format!("{id} has no free file descriptor, so it cannot call its engines");
        ClusterProblem::of_node(ProblemKind::NodeOutOfFiles, id, cause, "raise its limit of open files")
    })
}

fn lost_node(state: &ClusterState, id: NodeId, node: &Node) -> Option<ClusterProblem> {
    // A lost region speaks for all its nodes.
    let is_region_lost = state.region(&node.region).status == RegionStatus::Failed;
    if node.health != NodeHealth::Lost || is_region_lost || state.is_drained(id) {
        return None;
    }

    let cause = format!("{id} at {} is lost: it has not reported for a whole lease", node.advertise);
    let next_step = format!(
        "start it, or run `helixflow node remove {id}` if it is gone for good. Its models wait five minutes or more before they \
         displace others, unless you run `helixflow node drain {id} --force`"
    );
    Some(ClusterProblem::of_node(ProblemKind::NodeLost, id, cause, next_step))
}

/// Describes a node that is lost because coordinators refuse its certificate.
fn expired_node(inputs: &ProblemInputs<'_>, id: NodeId, node: &Node) -> Option<ClusterProblem> {
    let (witness, _) = inputs.healths().find(|(_, health)| health.expired_nodes.contains(&node.uuid))?;
    let coordinator =
        inputs.state.coordinators().get(&witness).filter(|_| node.health == NodeHealth::Lost)?;

    let cause = format!(
        "{id} at {} is lost, because its certificate has expired; its engines keep running",
        node.advertise
    );
    let next_step = format!(
        "get a token with `helixflow token create --role node`, and run `helixflow join {} --token TOKEN` on its machine",
        coordinator.grpc
    );
    Some(ClusterProblem::of_node(ProblemKind::NodeLost, id, cause, next_step))
}

fn unreachable_node(id: NodeId, node: &Node) -> ClusterProblem {
    let cause = format!("cannot connect to {id} at {}, so it gets no replicas", node.advertise);
    ClusterProblem::of_node(
        ProblemKind::NodeUnreachable,
        id,
        cause,
        "correct grpc.advertise in its configuration",
    )
}

fn broken_links(inputs: &ProblemInputs<'_>) -> Vec<ClusterProblem> {
    let mut problems = Vec::new();

    for (coordinator, health) in inputs.healths() {
        for id in &health.relayed_nodes {
            let Some(node) = inputs.state.nodes().get(id) else { continue };

            let cause = format!(
                "the link between {coordinator} and {id} at {} is broken, so their traffic goes through another coordinator",
                node.advertise
            );
            let next_step = "check the network and the firewall between the two machines";
            let problem = ClusterProblem::of_node(ProblemKind::LinkBroken, *id, cause, next_step);
            problems.push(ClusterProblem { subject: format!("{coordinator} and {id}"), ..problem });
        }
    }

    problems
}

fn lost_regions(state: &ClusterState) -> impl Iterator<Item = ClusterProblem> {
    let unhealthy = state.unhealthy_regions();
    let lost = unhealthy.filter(|(_, record)| record.status == RegionStatus::Failed && !record.by_operator);

    lost.map(|(region, _)| {
        let cause = format!("region {region} has been failed over, because its coordinators are silent");
        let next_step = format!("bring them back, or run `helixflow region drain {region}`");
        ClusterProblem::new(ProblemKind::RegionLost, region, cause, next_step)
    })
}

fn duplicate_node(DuplicateClaim { node, accepted, refused }: &DuplicateClaim) -> ClusterProblem {
    let cause = format!(
        "two machines are {node}, as after cloning a disk: the one at {accepted} serves, and the one at {refused} is refused"
    );
    let next_step = "stop the clone, delete its data_dir and its configuration, and join it with a new token";
    ClusterProblem::of_node(ProblemKind::DuplicateNode, *node, cause, next_step)
}

fn low_disk(report: &NodeReport) -> Option<ClusterProblem> {
    let free = report.process.disk_free_bytes.filter(|free| *free < LOW_DISK_BYTES)?;
    let cause = format!("{} has only {} of free disk space", report.node, Bytes(free));
    let next_step = "free some, or it will be unable to start and stop replicas";
    Some(ClusterProblem::of_node(ProblemKind::DiskLow, report.node, cause, next_step))
}
