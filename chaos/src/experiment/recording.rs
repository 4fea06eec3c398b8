//! The recorded history of an experiment, as clients and coordinators observed it. Times are durations since its start.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use helixflow_linearizability::Operation;
use helixflow_model::Fence;
use helixflow_proto::v1::{Duty, ModelStatus, NodeStatus, RegionStatus, ReplicaPhase, StatusResponse};

use super::SteadyState;
use crate::load::{CompleteAnswer, RequestRecord};

/// Everything that was observed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Recording {
    /// The answer to each prompt before any fault.
    pub(crate) references: Vec<CompleteAnswer>,
    pub(crate) requests: Vec<RequestRecord>,
    /// When a replica took a request, also one that continues a stream. Only simulated nodes tell.
    pub(crate) served: Vec<(Duration, Fence)>,
    /// Reads and writes of a tenant's display name, in microseconds.
    pub(crate) operations: Vec<Operation<&'static str, String>>,
    pub(crate) failed_writes: usize,
    pub(crate) samples: Vec<Sample>,
    /// In the order of their beginning.
    pub(crate) faults: Vec<FaultRecord>,
    /// How often a process was started again.
    pub(crate) restarts: usize,
    /// The CPU time of the threads that have put pressure on the machine.
    pub(crate) pressure_cpu: Duration,
    /// The calls of floods that have found a queue full.
    pub(crate) flood_refusals: usize,
    /// Why the faults were ended early.
    pub(crate) aborted: Option<String>,
}

#[derive(Clone, Debug)]
pub(crate) struct FaultRecord {
    pub(crate) description: String,
    /// It ends at [`Duration::MAX`] while it is active.
    pub(crate) during: Range<Duration>,
}

/// The cluster at one moment, as the coordinator with the latest state sees it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sample {
    /// When the last coordinator had answered.
    pub(crate) at: Duration,
    /// In the steady state: the time of the oldest report that shows it.
    pub(crate) steady_since: Option<Duration>,
    /// The gRPC address of the leader.
    pub(crate) leader: Option<String>,
    pub(crate) term: u64,
    pub(crate) applied: u64,
    pub(crate) nodes: BTreeMap<u64, NodeSample>,
    pub(crate) shards: Vec<PlacedShard>,
    pub(crate) failed_regions: BTreeSet<String>,
    /// Whether any GPUs draw more than their budget.
    pub(crate) is_over_budget: bool,
    /// What any coordinator finds wrong with its state.
    pub(crate) violations: Vec<String>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct NodeSample {
    pub(crate) address: String,
    pub(crate) region: String,
    pub(crate) is_lost: bool,
    /// Its report was made no earlier than this.
    pub(crate) reported: Option<Duration>,
    /// Its replicas in any phase, and those that are ready.
    pub(crate) running: BTreeSet<Fence>,
    pub(crate) ready: BTreeSet<Fence>,
    pub(crate) is_busy: bool,
    /// Whether a GPU is cordoned, draining or quarantined, or has lost half its weight in routing.
    pub(crate) is_restricted: bool,
    pub(crate) celsius: Option<f64>,
    pub(crate) clock_mhz: Option<u32>,
}

#[derive(Clone, Debug)]
pub(crate) struct PlacedShard {
    pub(crate) fence: Fence,
    pub(crate) node: u64,
    /// The memory of a whole replica; 0 for a part of a split one, whose layers differ in size.
    pub(crate) memory: u64,
    /// Where its model may run; anywhere if empty.
    pub(crate) regions: Vec<String>,
}

impl Sample {
    /// Combines what each coordinator has answered within this time; `None` if none has.
    pub(super) fn of(
        answers: &[Option<StatusResponse>],
        time: Range<Duration>,
        steady: SteadyState,
    ) -> Option<Self> {
        let latest = answers.iter().flatten().max_by_key(|status| (status.term, status.applied_index))?;
        let mut members = latest.coordinators.iter().filter_map(|coordinator| coordinator.member.as_ref());
        let failed = latest.regions.iter().filter(|region| region.status() == RegionStatus::Failed);
        Some(Self {
            at: time.end,
            steady_since: answers
                .iter()
                .map(|status| steady_since(status.as_ref()?, time.start, steady))
                .min()?,
            leader: members.find(|member| member.id == latest.leader).map(|member| member.grpc.clone()),
            term: latest.term,
            is_over_budget: latest
                .power
                .iter()
                .any(|power| power.budget_watts.is_some_and(|watts| power.draw_watts > watts)),
            applied: latest.applied_index,
            nodes: latest.nodes.iter().map(|node| (node.node, NodeSample::of(node, time.start))).collect(),
            shards: latest.models.iter().flat_map(shards).collect(),
            failed_regions: failed.map(|region| region.region.clone()).collect(),
            violations: answers.iter().flatten().flat_map(|status| status.violations.clone()).collect(),
        })
    }
}

/// Returns the time of the oldest fact by which a coordinator shows the steady state; `None` if it does not.
fn steady_since(status: &StatusResponse, asked: Duration, steady: SteadyState) -> Option<Duration> {
    let nodes = status.nodes.iter().map(|node| (node.node, NodeSample::of(node, asked)));
    let live: BTreeMap<u64, NodeSample> = nodes.filter(|(_, node)| !node.is_lost).collect();
    let is_ready =
        |shard: PlacedShard| live.get(&shard.node).is_some_and(|node| node.ready.contains(&shard.fence));
    let is_served = |model: &ModelStatus| {
        model.model.as_ref().is_some_and(|spec| model.replicas.len() == spec.replicas as usize)
            && shards(model).all(is_ready)
    };

    let holds = status.leader != 0
        && status.nodes.len() - live.len() <= steady.lost_nodes
        && !status.models.is_empty()
        && status.models.iter().all(is_served);
    let quorum = status.quorum_age_ms.map(|age| asked.saturating_sub(Duration::from_millis(age)));
    live.values().map(|node| node.reported).chain([quorum]).min()?.filter(|_| holds)
}

fn shards(model: &ModelStatus) -> impl Iterator<Item = PlacedShard> {
    model.replicas.iter().flat_map(move |replica| {
        let whole = model.model.as_ref().filter(|_| replica.parts.len() == 1);
        replica.parts.iter().map(move |part| PlacedShard {
            fence: replica.fence.unwrap_or_default().into(),
            node: part.node,
            memory: whole.map_or(0, |spec| spec.memory_bytes),
            regions: model.regions.clone(),
        })
    })
}

impl NodeSample {
    fn of(node: &NodeStatus, asked: Duration) -> Self {
        let ready = node.replicas.iter().filter(|replica| replica.phase() == ReplicaPhase::Ready);
        let readings = || node.boards.iter().filter_map(|gpu| gpu.reading.as_ref());
        let mut standings = node.boards.iter().filter_map(|gpu| gpu.standing.as_ref());
        let age = node.report_age_ms.map(|age| Duration::from_millis(age + node.report_own_age_ms));
        Self {
            address: node.advertise.clone(),
            region: node.region.clone(),
            is_lost: node.health == "lost",
            reported: age.map(|age| asked.saturating_sub(age)),
            running: node.replicas.iter().filter_map(|replica| replica.fence).map(Fence::from).collect(),
            ready: ready.filter_map(|replica| replica.fence).map(Fence::from).collect(),
            is_busy: node.replicas.iter().any(|replica| replica.load.is_some_and(|load| load.active > 0)),
            is_restricted: standings
                .any(|standing| standing.duty() != Duty::Full || standing.weight_permille <= 500),
            celsius: readings()
                .filter_map(|reading| reading.core_millicelsius)
                .max()
                .map(|milli| f64::from(milli) / 1e3),
            clock_mhz: readings().filter_map(|reading| reading.core_clock_mhz).min(),
        }
    }
}

/// The time from a fault until the cluster is steady again, with all faults that begin meanwhile.
pub(super) struct Disruption {
    pub(super) faults: Range<Duration>,
    pub(super) recovered: Option<Duration>,
}

impl Recording {
    pub(super) fn disruptions(&self) -> Vec<Disruption> {
        let mut all: Vec<Disruption> = Vec::new();
        for FaultRecord { during, .. } in &self.faults {
            let open = all.pop_if(|last| last.recovered.is_none_or(|at| at > during.start));
            let faults =
                open.map_or(during.clone(), |open| open.faults.start..open.faults.end.max(during.end));
            let steady = self.samples.iter().find(|sample| sample.steady_since > Some(faults.end));
            all.push(Disruption { faults, recovered: steady.map(|sample| sample.at) });
        }

        all
    }

    /// When a replica is known to have got a request.
    pub(super) fn services(&self) -> impl Iterator<Item = (Duration, Fence)> {
        let begun = self.requests.iter().filter_map(|request| Some((request.start, request.stream.fence?)));
        self.served.iter().copied().chain(begun)
    }

    /// The time of the last sample.
    pub(super) fn end(&self) -> Duration {
        self.samples.last().map(|sample| sample.at).unwrap_or_default()
    }

    /// The longest time without a fault in which the cluster was not steady again, and when it began.
    pub(super) fn longest_recovery(&self) -> (Duration, Duration) {
        let recovery = |fault: &FaultRecord| {
            let ended = fault.during.end;
            let others = self.faults.iter().filter(|other| other.during.end > ended);
            let steady = self.samples.iter().find(|sample| sample.steady_since > Some(ended));
            let until = steady.map_or(self.end(), |sample| sample.at);
            (others.map(|other| other.during.start).fold(until, Duration::min).saturating_sub(ended), ended)
        };
        self.faults.iter().map(recovery).max().unwrap_or_default()
    }
}
