//! GPUs that have failed, are suspect or too hot, or have had a harmless event.

use helixflow_model::{GpuCauseKind, GpuFinding, GpuReport, NodeId, SchedulingState};

use super::{ClusterProblem, ProblemInputs, ProblemKind};

pub(super) fn problems(inputs: &ProblemInputs<'_>) -> Vec<ClusterProblem> {
    let mut problems = Vec::new();

    for report in inputs.fresh_reports() {
        let gpus = report.gpus.iter().enumerate();
        problems.extend(gpus.filter_map(|(index, gpu)| gpu_problem(report.node, index, gpu)));
    }

    problems
}

fn gpu_problem(node: NodeId, index: usize, gpu: &GpuReport) -> Option<ClusterProblem> {
    let finding = gpu.assessment.finding?;
    let scheduling = gpu.assessment.scheduling;
    let id = &gpu.info.gpu;

    let effect = match scheduling {
        SchedulingState::Active => "is in service",
        SchedulingState::Probation | SchedulingState::Cordoned => "gets no new replicas",
        SchedulingState::Draining => "serves only until its replicas can move",
        SchedulingState::Quarantined => "is out of service",
    };
    let cause = format!("GPU {index} of {node} ({id}) {effect}: {finding}");
    let next_step = finding.next_step(&node.to_string(), id);

    let problem = ClusterProblem::of_node(kind_of(&finding, scheduling), node, cause, next_step);
    Some(ClusterProblem { subject: format!("{id} of {node}"), since: finding.since, ..problem })
}

fn kind_of(finding: &GpuFinding, scheduling: SchedulingState) -> ProblemKind {
    match finding.cause.kind {
        _ if scheduling == SchedulingState::Quarantined => ProblemKind::GpuFailed,
        _ if finding.is_over && scheduling.keeps_shards() => ProblemKind::GpuNotice,
        GpuCauseKind::HarmlessXid | GpuCauseKind::Hot => ProblemKind::GpuNotice,
        GpuCauseKind::Overheated => ProblemKind::GpuOverheated,
        _ => ProblemKind::GpuSuspect,
    }
}
