//! DigestService: receives digests and heartbeats from other coordinators.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use helixflow_gateway::telemetry::Telemetry;
use helixflow_model::{CoordinatorId, NodeId, NodeReport, Region};
use helixflow_policy::failover::condense;
use helixflow_policy::state::{ClusterState, MAX_NODES};
use helixflow_proto::error::{Reason, status};
use helixflow_proto::v1::digest_service_server::DigestService;
use helixflow_proto::v1::{
    ListSilenceRequest, ListSilenceResponse, NodeSilence, RegionDigest, RegionDigestAck,
};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::PeerLiveness;

/// The largest digest, 64 MiB: four kibibytes for each node of the largest cluster. One with eight GPUs and four
/// replicas on all of them takes three.
pub(crate) const MAX_DIGEST_BYTES: usize = MAX_NODES << 12;

/// An older report is not passed on, since this coordinator does not hear the node either.
const MAX_RELAYED_AGE: Duration = Duration::from_secs(3);

/// Serves the other coordinators.
pub(crate) struct Service {
    region: Region,
    telemetry: Telemetry,
    liveness: PeerLiveness,
    state: watch::Receiver<Arc<ClusterState>>,
}

impl Service {
    /// Receives messages in `region`; `state` says which region each sender belongs to.
    pub(crate) fn new(
        region: Region,
        telemetry: Telemetry,
        liveness: PeerLiveness,
        state: watch::Receiver<Arc<ClusterState>>,
    ) -> Self {
        Self { region, telemetry, liveness, state }
    }

    /// Returns the region of a coordinator, the only one that it may send digests of.
    fn region_of(&self, id: CoordinatorId) -> Result<Region, Status> {
        let known = self.state.borrow().coordinators().get(&id).map(|coordinator| coordinator.region.clone());
        let text =
            || format!("{id} is not a registered coordinator of this cluster, as far as this one knows");
        known.ok_or_else(|| status(Reason::Refused, text()))
    }
}

#[tonic::async_trait]
impl DigestService for Service {
    async fn tell(&self, request: Request<RegionDigest>) -> Result<Response<RegionDigestAck>, Status> {
        let now = Instant::now();
        let RegionDigest { coordinator, region, nodes, way_ms, unreachable } = request.into_inner();
        let id = CoordinatorId(coordinator);
        let sender_region = self.region_of(id)?;
        if sender_region.as_str() != region {
            let text = format!(
                "{id} sends a digest of {region} but is registered in {sender_region}: its record is not updated yet"
            );
            return Err(status(Reason::Refused, text));
        }

        if sender_region == self.region {
            self.liveness.record(id, now);
            return Ok(Response::new(RegionDigestAck::default()));
        }

        self.liveness.record_digest(sender_region.clone(), now);
        let delay = Duration::from_millis(way_ms);
        let readable = nodes.into_iter().filter_map(|wire| {
            let node = wire.node;
            let report = NodeReport::try_from(wire);
            report
                .inspect_err(
                    |error| tracing::debug!(node, %error, "unreadable node report in a digest is skipped"),
                )
                .ok()
        });

        let reports: Vec<NodeReport> = readable.filter(|report| report.region == sender_region).collect();
        let unreachable: BTreeSet<u64> = unreachable.into_iter().collect();
        let contact = |report: &NodeReport| (report.node, !unreachable.contains(&report.node.0));
        self.telemetry.record_contacts(reports.iter().map(contact));

        let nodes = self
            .telemetry
            .record_relayed(reports, delay, now)
            .map_err(|error| status(Reason::QueueFull, error.to_string()))?;
        Ok(Response::new(RegionDigestAck { nodes: u32::try_from(nodes).unwrap_or(u32::MAX) }))
    }

    async fn list_silence(
        &self,
        request: Request<ListSilenceRequest>,
    ) -> Result<Response<ListSilenceResponse>, Status> {
        let now = Instant::now();
        let reports = Arc::clone(&self.telemetry.watch().borrow());
        let ListSilenceRequest { nodes, reports_for_region } = request.into_inner();

        let silence = |node: u64| {
            let id = NodeId(node);
            let silence = reports.age(id, now)?;
            let silent_ms = u64::try_from(silence.as_millis()).unwrap_or(u64::MAX);

            // The caller does not try the node's address, so it must not learn of a node that no request can reach.
            let is_of_use = silence < MAX_RELAYED_AGE && !reports.unreachable().contains(&id);
            let region = reports_for_region.as_deref().filter(|_| is_of_use);
            let report = region.zip(reports.get(id));
            let report = report.map(|(region, received)| relayed(&received.report, silence, region).into());

            Some(NodeSilence { node, silent_ms, report })
        };

        let nodes = nodes.into_iter().take(MAX_NODES).filter_map(silence).collect();
        Ok(Response::new(ListSilenceResponse { nodes }))
    }
}

/// Returns a report that has been held for some time as a coordinator of a region may get it. The hashes of prompts stay in their own.
fn relayed(report: &NodeReport, held: Duration, region: &str) -> NodeReport {
    if report.region.as_str() != region {
        return condense(report, held);
    }

    NodeReport { age: report.age.saturating_add(held), ..report.clone() }
}

#[cfg(test)]
mod tests {
    use helixflow_model::{
        Band, Bytes, ClockControl, ClockReasons, DeviceKind, Epoch, Fence, Generation, GpuAssessment, GpuId,
        GpuInfo, GpuLimits, GpuReading, GpuReport, LoadReport, MegaHertz, MilliCelsius, MilliWatts, ModelId,
        NodeId, NumericsClass, Permille, ReplicaId, SchedulingState, SensorValue, ShardPhase, ShardReport,
    };
    use helixflow_policy::state::MAX_REPLICAS;
    use helixflow_proto::v1;
    use prost::Message;

    use super::*;

    fn id(number: u32) -> GpuId {
        GpuId::new(format!("GPU-5fd4e2b6-3c0a-9d1e-7a55-{number:012x}")).expect("a valid name")
    }

    fn gpu(number: u32) -> GpuReport {
        let info = GpuInfo {
            gpu: id(number),
            name: "NVIDIA H100 80GB HBM3".to_owned(),
            kind: DeviceKind::Nvidia,
            limits: GpuLimits::default(),
        };

        let celsius = MilliCelsius(87_000);
        let reading = GpuReading {
            core: SensorValue::Live(celsius),
            memory: SensorValue::Live(celsius),
            power: SensorValue::Live(MilliWatts(700_000)),
            core_clock: SensorValue::Live(MegaHertz(1980)),
            reasons: SensorValue::Live(ClockReasons(u32::MAX)),
            ..GpuReading::default()
        };

        let assessment = GpuAssessment {
            band: Band::Critical,
            scheduling: SchedulingState::Quarantined,
            control: ClockControl::Governed,
            target_clock: Some(MegaHertz(1980)),
            withheld_clock: None,
            forecast: Some(celsius),
            headroom: Some(MilliCelsius(-1)),
            speed: Permille(1000),
            weight: Permille(1000),
            is_occupied: false,
            finding: None,
        };
        GpuReport { info, reading, age: Duration::from_secs(60), assessment }
    }

    fn replica(number: u64) -> ShardReport {
        let load = LoadReport {
            queued: 1000,
            active: 256,
            kv_pages_free: 100_000,
            kv_pages_total: 100_000,
            prefill_backlog: 1_000_000,
            millitokens_per_second: 10_000_000,
            busy_milli: 1_000_000,
            sequences: 256,
        };

        ShardReport {
            role: Default::default(),
            adapters: Some(vec![helixflow_model::WeightsId(1); 256]),
            was_woken: false,
            awaits_handover: true,
            handover: None,
            start_time: Some(Duration::from_secs(1800)),
            loading_for: Some(Duration::from_secs(900)),
            awaits_member: true,
            changed_settings: vec!["command".to_owned()],
            lacks_disk_tier: true,
            is_out_of_files: true,
            context: Some(1 << 20),
            engine_version: Some("0.36.0".to_owned()),
            decode: Some(helixflow_model::DecodeSample {
                sequences: 256,
                context_tokens: 4_000_000,
                token_micros: 100_000,
            }),
            reasoning_efforts: Some(helixflow_model::RecipeChat::EFFORTS.map(str::to_owned).into()),
            adapter_loads: None,
            data_ranks: Vec::new(),
            fence: Fence { replica: ReplicaId(number), generation: Generation(u64::from(u32::MAX)) },
            epoch: Epoch(u64::from(u32::MAX)),
            model: ModelId::new("a-model-with-a-name-of-thirty-2b").expect("a valid name"),
            version: "2026-11-28".to_owned(),
            phase: ShardPhase::Ready,
            detail: String::new(),
            numerics: NumericsClass("nvidia-h100-80gb-hbm3-cuda-12.8-bf16".to_owned()),
            requests: Default::default(),
            load,
            gpus: (0..8).map(id).collect(),
            rank: None,
            cache: helixflow_model::CacheReport {
                recent: vec![helixflow_model::UsedPrefix { hash: 1, idle: Duration::ZERO }; 256],
                ..Default::default()
            },
            failures: Default::default(),
        }
    }

    #[test]
    fn a_relayed_report_has_the_hashes_of_prompts_only_within_its_region() {
        let report = NodeReport {
            replicas: vec![replica(1)],
            ..NodeReport::fixture(NodeId(1), Region::new("a").expect("a valid name"))
        };

        let hashes = |region| relayed(&report, Duration::ZERO, region).replicas[0].cache.recent.len();
        assert_eq!(hashes("a"), 256);
        assert_eq!(hashes("b"), 0);
    }

    #[test]
    fn a_digest_of_the_largest_cluster_is_within_the_message_limit() {
        let each = (MAX_REPLICAS / MAX_NODES) as u64;
        let report = NodeReport {
            crashes: Vec::new(),
            certificate: Some(helixflow_model::CertificateValidity {
                from_unix_s: 1_800_000_000,
                until_unix_s: 1_800_600_000,
            }),
            standby: None,
            power: None,
            zone: None,
            weight_rate: Bytes(1 << 44),
            node: NodeId(u64::from(u32::MAX)),
            region: Region::new("europe-west-12").expect("a valid name"),
            advertise: "node-16384.europe-west-12.example.org:50051".to_owned(),
            sequence: u64::from(u32::MAX),
            age: Duration::from_secs(60),
            gpus: (0..8).map(gpu).collect(),
            replicas: (MAX_REPLICAS as u64..).take(each as usize).map(replica).collect(),
            process: Default::default(),
        };

        let encoded = |nodes| RegionDigest { nodes, ..RegionDigest::default() }.encoded_len();
        let bytes = encoded(vec![v1::NodeReport::from(condense(&report, Duration::from_secs(30)))]);
        assert!(bytes * MAX_NODES <= MAX_DIGEST_BYTES, "{bytes} bytes a node");
    }
}
