//! Routing as the production gateway does it: nodes report, a routing table is built from the reports, and each request
//! is routed by the table.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use helixflow_model::{
    Band, ClockControl, DataRank, DeviceKind, GpuAssessment, GpuId, GpuInfo, GpuReading, GpuReport,
    InvalidName, ModelId, NodeId, NodeReport, NumericsClass, Permille, PrefillScaling, Region, ReplicaId,
    ReplicaRole, SchedulingState, ShardReport, prefill_pool_id,
};
use helixflow_physics::Parameters;
use helixflow_policy::routing::{
    ExpectedHit, InFlight, KnownPrefix, PickContext, PrefillQuery, RoutingTable, TimedReport, pick,
    pick_prefill,
};
use helixflow_policy::state::ClusterState;

use crate::inlet_air::GPUS_PER_SERVER;

/// The nodes' reports and the routing table that is built from them.
pub(crate) struct ProductionRouting {
    state: ClusterState,
    reports: BTreeMap<NodeId, TimedReport>,
    table: RoutingTable,
    model: ModelId,
    region: Region,
}

impl ProductionRouting {
    /// Routing for this many GPUs of a product, with a replica on each of them.
    pub(crate) fn new(gpus: usize, product: &Parameters) -> Result<Self, InvalidName> {
        let model = ModelId::new("simulated")?;
        let region = Region::new("room")?;
        let mut reports = BTreeMap::new();
        for first in (0..gpus).step_by(GPUS_PER_SERVER) {
            let node = NodeId((first / GPUS_PER_SERVER) as u64);
            let numbers = first..(first + GPUS_PER_SERVER).min(gpus);
            let report = Arc::new(first_report(node, numbers, product, &model, &region)?);
            reports.insert(node, TimedReport { report, age: Duration::ZERO });
        }

        let state = ClusterState::default();
        Ok(Self { state, reports, table: RoutingTable::default(), model, region })
    }

    /// Rebuilds the routing table from reports of this age. `update` brings the report of each GPU and of its replica
    /// up to date; `own` returns the gateway's requests on a GPU that the report contains.
    pub(crate) fn update_reports(
        &mut self,
        age: Duration,
        own: impl Fn(usize) -> u32,
        mut update: impl FnMut(usize, &mut GpuReport, &mut ShardReport),
    ) {
        // The old table shares the reports: once it is dropped, they are updated in place instead of copied.
        self.table = RoutingTable::default();

        for timed in self.reports.values_mut() {
            timed.age = age;
            let report = Arc::make_mut(&mut timed.report);
            report.sequence += 1;

            let first = report.node.0 as usize * GPUS_PER_SERVER;
            for (number, (gpu, replica)) in (first..).zip(report.gpus.iter_mut().zip(&mut report.replicas)) {
                update(number, gpu, replica);
            }
        }

        self.table = RoutingTable::build(&self.state, &self.reports, |rank, _| own(rank.replica.0 as usize));
    }

    /// Makes the first replicas compute prompts for the others.
    pub(crate) fn assign_roles(&mut self, prefill: usize) {
        let Some(pool) = prefill_pool_id(&self.model) else { return };
        self.update_reports(
            Duration::ZERO,
            |_| 0,
            |number, _, replica| {
                replica.role = Some(ReplicaRole::Decode);
                if number < prefill {
                    replica.model = pool.clone();
                    replica.role = Some(ReplicaRole::Prefill);
                }
            },
        );
    }

    /// Returns the prefill replica for an uncached prompt of this length, if one is to compute it.
    pub(crate) fn pick_prefill(
        &self,
        decoder: usize,
        tokens: u32,
        in_flight: impl Fn(usize) -> InFlight,
        random: u64,
    ) -> Option<usize> {
        let decoder =
            self.table.ready(&self.model).find(|candidate| candidate.fence.replica.0 == decoder as u64)?;
        let query = PrefillQuery {
            adapter: None,
            decoder,
            tokens,
            uncached: tokens,
            settings: PrefillScaling::default(),
            is_repeated: false,
            is_plain: true,
            prefix: KnownPrefix::default(),
            random,
        };
        let picks = pick_prefill(&self.table, &query, |rank| in_flight(rank.replica.0 as usize)).ok()?;
        Some(picks.first()?.candidate.fence.replica.0 as usize)
    }

    pub(crate) fn reports(&self) -> impl Iterator<Item = &NodeReport> {
        self.reports.values().map(|timed| &*timed.report)
    }

    pub(crate) fn pick(
        &self,
        prefix: KnownPrefix<'_>,
        in_flight: impl Fn(usize) -> InFlight,
        random: u64,
    ) -> Option<(usize, ExpectedHit)> {
        let context = PickContext { prefix, ..PickContext::new(&self.region, random) };
        let in_flight = |rank: DataRank| in_flight(rank.replica.0 as usize);
        let picked = pick(&self.table, &self.model, None, &context, in_flight).ok()?;
        Some((usize::try_from(picked.candidate.fence.replica.0).ok()?, picked.hit))
    }
}

/// The first report of a node, with a replica of the model on each of its GPUs.
fn first_report(
    node: NodeId,
    numbers: std::ops::Range<usize>,
    product: &Parameters,
    model: &ModelId,
    region: &Region,
) -> Result<NodeReport, InvalidName> {
    let mut report = NodeReport {
        advertise: format!("node-{}:50051", node.0),
        sequence: 0,
        ..NodeReport::fixture(node, region.clone())
    };

    for number in numbers {
        let gpu = GpuId::new(format!("simulated-{number}"))?;
        report.replicas.push(ShardReport {
            numerics: NumericsClass("simulated".to_owned()),
            gpus: vec![gpu.clone()],
            ..ShardReport::fixture(model.clone(), ReplicaId(number as u64))
        });

        report.gpus.push(GpuReport {
            info: GpuInfo {
                gpu,
                name: product.name.to_owned(),
                kind: DeviceKind::Simulated,
                limits: product.limits(),
            },
            reading: GpuReading::default(),
            age: Duration::ZERO,
            assessment: GpuAssessment {
                band: Band::Cool,
                scheduling: SchedulingState::Active,
                control: ClockControl::Governed,
                target_clock: None,
                withheld_clock: None,
                forecast: None,
                headroom: None,
                speed: Permille(1000),
                weight: Permille(1000),
                is_occupied: false,
                finding: None,
            },
        });
    }

    Ok(report)
}
