//! The view model of the cluster status, shared by `status`, `top`, the HTTP API and the web page.
//!
//! As JSON, keys are added, never renamed.

mod gpu;
mod power;
mod problem;

use helixflow_model::{Band, RegionStatus, SchedulingState};
use serde::Serialize;

pub use self::gpu::{ShownDevice, ShownFinding, ShownGpu, ShownLimits};
pub use self::power::ShownPower;
pub use self::problem::ShownProblem;
use crate::v1::{self, Consistency, ReplicaPhase};

/// The status from one coordinator.
#[derive(Debug, Serialize)]
pub struct ShownStatus {
    pub cluster: String,
    /// The coordinator that answered.
    pub coordinator: u64,
    /// Null when no leader is known.
    pub leader: Option<u64>,
    pub term: u64,
    pub applied_index: u64,
    pub quorum_age_ms: Option<u64>,
    /// "confirmed" by a majority, or "stale": the state that the coordinator has applied, at most `age_ms` old.
    pub consistency: &'static str,
    /// Null when the coordinator has not contacted a majority since its start.
    pub age_ms: Option<u64>,
    pub coordinators: Vec<ShownCoordinator>,
    pub nodes: Vec<ShownNode>,
    pub models: Vec<ShownModel>,
    pub regions: Vec<ShownRegion>,
    pub power: Vec<ShownPower>,
    pub batches: Vec<ShownBatches>,
    pub violations: Vec<String>,
    pub shortfalls: Vec<String>,
    /// The rollouts, rollbacks, restarts and drains that do not advance now.
    pub waits: Vec<v1::Wait>,
    /// One sentence for each problem except `BackupsOnOneMachine`.
    pub warnings: Vec<String>,
    /// The most severe first.
    pub problems: Option<Vec<ShownProblem>>,
}

#[derive(Debug, Serialize)]
pub struct ShownCoordinator {
    pub id: u64,
    pub region: String,
    pub role: String,
    pub grpc: String,
    pub raft: String,
    /// The free space in its data directory; null if it is unknown.
    pub disk_free_bytes: Option<u64>,
}

/// The unfinished batches of one model that run, or that wait for the same reason.
#[derive(Debug, Serialize)]
pub struct ShownBatches {
    /// Null until their files are validated.
    pub model: Option<String>,
    /// Why they do not run; null if they do.
    pub reason: Option<String>,
    pub batches: u32,
    /// The number of requests without a result.
    pub requests: u64,
}

#[derive(Debug, Serialize)]
pub struct ShownRegion {
    pub region: String,
    pub status: &'static str,
    pub set_by_operator: bool,
}

#[derive(Debug, Serialize)]
pub struct ShownNode {
    pub id: u64,
    /// The machine's host name, once it has registered one.
    pub host: Option<String>,
    pub region: String,
    /// The part of the region that it is in; null if its configuration names none.
    pub zone: Option<String>,
    pub health: String,
    pub grpc: String,
    /// Time since its last report arrived; null when there was none.
    pub report_age_ms: Option<u64>,
    /// Age of the data in that report, including its age on arrival.
    #[serde(rename = "told_age_ms")]
    pub data_age_ms: Option<u64>,
    /// The recorded heat of its GPUs; null if the coordinator does not report it.
    #[serde(rename = "recorded")]
    pub recorded_heat: Option<RecordedHeat>,
    /// The scheduling state that an operator has set: "full" for none.
    pub operator_duty: &'static str,
    /// The free space in its data directory; null if it is unknown.
    pub disk_free_bytes: Option<u64>,
    /// Its sleeping engines.
    pub sleepers: Vec<helixflow_model::Sleeper>,
    /// Its downloads of weights for which it has no replica yet.
    pub prefetches: Vec<helixflow_model::Prefetch>,
    #[serde(rename = "boards")]
    pub gpus: Vec<ShownGpu>,
    pub replicas: Vec<ShownReplica>,
}

#[derive(Debug, Serialize)]
pub struct ShownReplica {
    pub id: u64,
    pub generation: u64,
    pub model: String,
    pub version: String,
    /// The index of this member, 0 for the head; null unless the replica is a group.
    pub rank: Option<u32>,
    /// The number of members in that group.
    pub ranks: Option<u32>,
    pub phase: &'static str,
    pub detail: String,
    /// The attempts that have failed since it was last ready.
    pub failed_attempts: u32,
    /// The error of the last of these attempts.
    pub last_error: Option<String>,
    pub numerics_class: String,
    /// The version that its attached engine reports.
    pub engine_version: Option<String>,
    pub queued: u32,
    pub active: u32,
    /// Maximum number of sequences in its batch; 0 if the node does not report it.
    pub sequences: u32,
    pub kv_pages_free: u32,
    pub kv_pages_total: u32,
    pub prefill_backlog_tokens: u32,
    /// The smoothed token rate while it is busy; an idle replica keeps its last value.
    pub tokens_per_second: f64,
    /// Queued and active requests, smoothed over some seconds.
    pub busy: f64,
    /// The progress of the handover of its conversations; null if there is none.
    pub handover: Option<helixflow_model::HandoverProgress>,
    /// Ids of its GPUs.
    #[serde(rename = "boards")]
    pub gpus: Vec<String>,
}

#[derive(Debug, Serialize)]
pub struct ShownModel {
    pub id: String,
    pub version: String,
    pub layers: u32,
    pub context: u32,
    /// Whether the context may turn out shorter, because no replica has run yet.
    pub context_is_estimate: bool,
    pub replicas_wanted: u32,
    /// The replicas that answer requests; null if the coordinator runs an earlier release.
    pub ready_replicas: Option<u32>,
    /// The percentage of the requests without a version that it gets; null if the coordinator does not report it.
    pub traffic_percent: Option<u32>,
    /// The regions where it may run; everywhere if empty.
    pub regions: Vec<String>,
    pub replicas: Vec<PlacedReplica>,
}

impl ShownNode {
    /// What an operator has set, unless the node takes all work.
    pub fn set_by_operator(&self) -> Option<&'static str> {
        match self.operator_duty {
            duty if duty == SchedulingState::Cordoned.as_str() => Some("cordoned"),
            duty if duty == SchedulingState::Draining.as_str() => Some("draining"),
            _ => None,
        }
    }
}

#[derive(Debug, Serialize)]
pub struct PlacedReplica {
    pub id: u64,
    pub generation: u64,
    pub nodes: Vec<u64>,
    pub reason: String,
    /// Whether the replica is out of the routing, because it has failed its checks.
    pub withdrawn: bool,
    /// The replica's phase and conditions; null if the coordinator runs an earlier release.
    pub status: Option<v1::ReplicaStatus>,
}

impl PlacedReplica {
    /// Whether the coordinator says that the replica answers requests.
    pub fn is_ready(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.is_ready)
    }
}

impl v1::ReplicaStatus {
    /// Whether a node has given up on the replica's engine.
    pub fn has_failed(&self) -> bool {
        self.phase == "failed"
    }

    /// Whether the replica's engines run, or did so when its nodes were last heard.
    pub fn has_started(&self) -> bool {
        matches!(self.phase.as_str(), "running" | "unknown")
    }

    /// Describes the first condition that keeps requests from the replica, as the rest of a sentence about it.
    pub fn obstacle(&self) -> Option<&str> {
        let condition = self.conditions.iter().find(|condition| condition.blocks_requests)?;
        Some(&condition.message)
    }
}

impl ShownReplica {
    /// Returns the model, and in a group the member, such as `kimi (member 1)`.
    pub fn title(&self) -> String {
        self.rank.map_or_else(|| self.model.clone(), |rank| format!("{} (member {rank})", self.model))
    }

    /// Describes the phase of a replica that is not ready, with its progress and its last error.
    pub fn progress(&self) -> String {
        let Self { phase, detail, failed_attempts, .. } = self;
        let attempts = if *failed_attempts == 1 { "attempt" } else { "attempts" };
        match &self.last_error {
            None if detail.is_empty() => (*phase).to_owned(),
            None => format!("{phase}: {detail}"),
            Some(error) => {
                let state = match *phase {
                    "failed" => "failed".to_owned(),
                    _ if detail.is_empty() || detail.starts_with(error) => "restarting".to_owned(),
                    _ => format!("restarting ({detail})"),
                };
                format!("{state} after {failed_attempts} failed {attempts}: {error}")
            }
        }
    }

    /// The current token rate: 0 for an idle replica.
    pub const fn current_tokens_per_second(&self) -> f64 {
        if self.active > 0 || self.queued > 0 { self.tokens_per_second } else { 0.0 }
    }
}

impl From<v1::StatusResponse> for ShownStatus {
    fn from(wire: v1::StatusResponse) -> Self {
        let freshness = wire.freshness.unwrap_or_default();
        let consistency = match freshness.consistency() {
            Consistency::Confirmed => "confirmed",
            Consistency::Stale | Consistency::Unspecified => "stale",
        };
        Self {
            cluster: wire.cluster,
            coordinator: wire.coordinator,
            leader: (wire.leader != 0).then_some(wire.leader),
            term: wire.term,
            applied_index: wire.applied_index,
            quorum_age_ms: wire.quorum_age_ms,
            consistency,
            age_ms: freshness.age_ms,
            coordinators: wire.coordinators.into_iter().map(Into::into).collect(),
            nodes: wire.nodes.into_iter().map(Into::into).collect(),
            models: wire.models.into_iter().map(Into::into).collect(),
            regions: wire.regions.into_iter().map(Into::into).collect(),
            power: wire.power.into_iter().map(Into::into).collect(),
            batches: wire.batches.into_iter().map(Into::into).collect(),
            violations: wire.violations,
            shortfalls: wire.shortfalls,
            waits: wire.waits,
            warnings: wire.warnings,
            problems: wire.problems.map(|list| list.problems.into_iter().map(Into::into).collect()),
        }
    }
}

impl From<v1::CoordinatorStatus> for ShownCoordinator {
    fn from(wire: v1::CoordinatorStatus) -> Self {
        let v1::CoordinatorMember { id, region, grpc, raft } = wire.member.unwrap_or_default();
        let disk_free_bytes = wire.storage.and_then(|storage| storage.disk_free_bytes);
        Self { id, region, role: wire.role, grpc, raft, disk_free_bytes }
    }
}

impl From<v1::BatchBacklog> for ShownBatches {
    fn from(v1::BatchBacklog { model, reason, batches, requests }: v1::BatchBacklog) -> Self {
        let [model, reason] = [model, reason].map(|text| Some(text).filter(|text| !text.is_empty()));
        Self { model, reason, batches, requests }
    }
}

impl From<v1::RegionState> for ShownRegion {
    fn from(wire: v1::RegionState) -> Self {
        let status = RegionStatus::try_from(wire.status()).map_or("unknown", RegionStatus::as_str);
        Self { status, region: wire.region, set_by_operator: wire.by_operator }
    }
}

impl From<v1::NodeStatus> for ShownNode {
    fn from(wire: v1::NodeStatus) -> Self {
        let data_age_ms = wire.report_age_ms.map(|age| age.saturating_add(wire.report_own_age_ms));
        let operator_duty = SchedulingState::try_from(wire.set_duty()).unwrap_or_default().as_str();
        let standby: helixflow_model::StandbyReport =
            wire.standby.and_then(|report| report.try_into().ok()).unwrap_or_default();
        Self {
            id: wire.node,
            host: Some(wire.host).filter(|host| !host.is_empty()),
            region: wire.region,
            zone: wire.zone,
            health: wire.health,
            grpc: wire.advertise,
            report_age_ms: wire.report_age_ms,
            data_age_ms,
            operator_duty,
            disk_free_bytes: wire.disk_free_bytes,
            sleepers: standby.sleepers,
            prefetches: standby.prefetches,
            recorded_heat: wire.heat.map(Into::into),
            gpus: wire.boards.into_iter().map(|gpu| ShownGpu::from_report(gpu, data_age_ms)).collect(),
            replicas: wire.replicas.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<v1::ReplicaReport> for ShownReplica {
    fn from(wire: v1::ReplicaReport) -> Self {
        let phase = match wire.phase() {
            ReplicaPhase::Fetching => "fetching",
            ReplicaPhase::Loading => "loading",
            ReplicaPhase::Ready => "ready",
            ReplicaPhase::Draining => "draining",
            ReplicaPhase::Failed => "failed",
            ReplicaPhase::Unspecified => "unknown",
        };

        let load = wire.load.unwrap_or_default();
        let fence = wire.fence.unwrap_or_default();
        Self {
            id: fence.replica,
            generation: fence.generation,
            model: wire.model,
            version: wire.version,
            rank: wire.rank.map(|report| report.rank),
            ranks: wire.rank.map(|report| report.ranks),
            phase,
            detail: wire.detail,
            failed_attempts: wire.failures.as_ref().map_or(0, |failures| failures.count),
            last_error: wire.failures.map(|failures| failures.last_error),
            numerics_class: wire.numerics_class,
            engine_version: Some(wire.engine_version).filter(|version| !version.is_empty()),
            queued: load.queued,
            active: load.active,
            sequences: load.sequences,
            kv_pages_free: load.kv_pages_free,
            kv_pages_total: load.kv_pages_total,
            prefill_backlog_tokens: load.prefill_backlog,
            tokens_per_second: load.millitokens_per_second as f64 / 1000.0,
            busy: f64::from(load.busy_milli) / 1000.0,
            handover: wire.handover.map(Into::into),
            gpus: wire.boards,
        }
    }
}

impl From<v1::ModelStatus> for ShownModel {
    fn from(wire: v1::ModelStatus) -> Self {
        let spec = wire.model.unwrap_or_default();
        let placed = |replica: v1::PlacedReplica| {
            let fence = replica.fence.unwrap_or_default();
            let nodes = replica.parts.iter().map(|part| part.node).collect();
            PlacedReplica {
                id: fence.replica,
                generation: fence.generation,
                nodes,
                reason: replica.reason,
                withdrawn: replica.withdrawn,
                status: replica.status,
            }
        };

        Self {
            id: spec.id,
            version: spec.version,
            layers: spec.layers,
            context: wire.measured_context.unwrap_or(spec.context),
            context_is_estimate: wire.context_is_estimate,
            replicas_wanted: spec.replicas,
            ready_replicas: wire.ready_replicas,
            traffic_percent: wire.traffic_percent,
            regions: wire.regions,
            replicas: wire.replicas.into_iter().map(placed).collect(),
        }
    }
}

/// The scheduling state and thermal band that are recorded for a node in the Raft log, from its worst GPU. Placement
/// uses them.
#[derive(Debug, Serialize)]
pub struct RecordedHeat {
    #[serde(rename = "duty")]
    pub scheduling: &'static str,
    pub band: &'static str,
    /// Log index of the last change; 0 when there was none.
    pub since_epoch: u64,
}

impl RecordedHeat {
    /// The scheduling state, unless it is full.
    pub fn restriction(&self) -> Option<&'static str> {
        (self.scheduling != SchedulingState::Active.as_str()).then_some(self.scheduling)
    }
}

impl From<v1::NodeHeat> for RecordedHeat {
    /// Values of a newer version are "unknown".
    fn from(wire: v1::NodeHeat) -> Self {
        Self {
            scheduling: SchedulingState::try_from(wire.duty()).map_or("unknown", SchedulingState::as_str),
            band: Band::try_from(wire.band()).map_or("unknown", Band::as_str),
            since_epoch: wire.since_epoch,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restricted_node_shows_its_scheduling_state() {
        let heat =
            v1::NodeHeat { duty: v1::Duty::NoNewShards.into(), band: v1::Band::Hot.into(), since_epoch: 9 };
        let recorded = RecordedHeat::from(heat);
        assert_eq!(
            (recorded.scheduling, recorded.band, recorded.restriction()),
            ("no-new-shards", "hot", Some("no-new-shards"))
        );

        let full = v1::NodeHeat { duty: v1::Duty::Full.into(), band: v1::Band::Warm.into(), since_epoch: 9 };
        assert_eq!(RecordedHeat::from(full).restriction(), None);
        assert_eq!(RecordedHeat::from(v1::NodeHeat::default()).band, "unknown");
    }
}
