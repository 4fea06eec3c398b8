//! The leader's observations of the deployments with autoscaling: soft state, which starts empty after an election.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_model::{
    CoordinatorId, Fence, MilliCelsius, ModelId, NodeReport, ShardReport, prefill_pool_id,
};

use super::pool::PoolTracker;
use super::tracker::{Placed, Sample, Tracker};
use crate::placement::{PlacementInputs, PlacementPlan};
use crate::state::{ClusterState, Command, ModelKey, Replica};

/// A gateway that has not reported for this long holds no requests.
const REPORT_LIFETIME: Duration = Duration::from_secs(3);

/// The requests for one model at one gateway.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GatewayDemand {
    /// The requests that have arrived since the previous report.
    pub arrived: u64,
    /// The requests that wait until a replica is ready.
    pub held: u32,
    /// How long the first of those has waited.
    pub longest_wait: Duration,
    /// The thousandths of replicas that batches need for their deadlines; 0 without a batch. Their requests are not in `arrived`.
    pub batch_need: u32,
}

/// The requests at one gateway.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DemandReport {
    /// The gateway's coordinator.
    pub coordinator: CoordinatorId,
    /// Models without requests are absent.
    pub models: BTreeMap<ModelId, GatewayDemand>,
}

/// Observes all deployments with autoscaling. Each round calls [`Self::observe`], plans placement, and calls [`Self::steps`]. Times
/// count from an origin that the caller chooses once.
#[derive(Clone, Debug, Default)]
pub struct ScalingMonitor {
    trackers: BTreeMap<ModelId, Tracker>,
    /// The prefill pools with autoscaling, by their models.
    pools: BTreeMap<ModelId, PoolTracker>,
    /// The latest report of each gateway with its time, and with the arrivals that no round has counted yet.
    gateways: BTreeMap<CoordinatorId, (Duration, BTreeMap<ModelId, GatewayDemand>)>,
}

impl ScalingMonitor {
    /// Records the report of a gateway.
    pub fn record(&mut self, DemandReport { coordinator, mut models }: DemandReport, now: Duration) {
        let (_, earlier) = self.gateways.remove(&coordinator).unwrap_or_default();
        for (name, GatewayDemand { arrived, .. }) in
            earlier.into_iter().filter(|(_, demand)| demand.arrived > 0)
        {
            let demand = models.entry(name).or_default();
            demand.arrived = demand.arrived.saturating_add(arrived);
        }

        self.gateways.insert(coordinator, (now, models));
    }

    /// Measures the demand, and adds it to the inputs of placement.
    pub fn observe<'r>(
        &mut self,
        state: &ClusterState,
        inputs: &mut PlacementInputs,
        reports: impl Iterator<Item = &'r NodeReport>,
        now: Duration,
    ) {
        let reports: Vec<_> = reports.filter(|report| inputs.live.contains(&report.node)).collect();
        self.observe_pools(state, &reports, now);

        let scaled =
            || state.deployments().iter().filter(|(_, deployment)| deployment.spec.autoscaling.is_some());
        let mut samples: BTreeMap<&ModelId, Sample<'_>> =
            scaled().map(|(name, _)| (name, Sample::default())).collect();
        self.take_requests(state, &mut samples, now);

        if !samples.is_empty() {
            add_replicas(state, inputs, &reports, &mut samples);
        }

        let mut known = std::mem::take(&mut self.trackers);
        for ((name, deployment), sample) in scaled().zip(samples.into_values()) {
            let tracker = known.remove(name).filter(|tracker| tracker.changed == deployment.changed);
            let mut tracker = tracker.unwrap_or_else(|| Tracker::new(deployment, &sample, now));
            inputs.demand.insert(name.clone(), tracker.observe(deployment, &sample, now));
            self.trackers.insert(name.clone(), tracker);
        }
    }

    fn observe_pools(&mut self, state: &ClusterState, reports: &[&NodeReport], now: Duration) {
        let mut known = std::mem::take(&mut self.pools);
        for (name, deployment) in
            state.deployments().iter().filter(|(_, deployment)| deployment.spec.prefill.autoscaling.is_some())
        {
            let mut tracker = known.remove(name).unwrap_or_default();
            let pool = prefill_pool_id(name);
            let shards = reports
                .iter()
                .flat_map(|report| &report.replicas)
                .filter(|shard| Some(&shard.model) == pool.as_ref());
            tracker.observe(deployment, &shards.collect::<Vec<_>>(), now);
            self.pools.insert(name.clone(), tracker);
        }
    }

    fn take_requests(
        &mut self,
        state: &ClusterState,
        samples: &mut BTreeMap<&ModelId, Sample<'_>>,
        now: Duration,
    ) {
        self.gateways.retain(|_, (at, _)| now.saturating_sub(*at) < REPORT_LIFETIME);
        for (id, (at, models)) in &mut self.gateways {
            let Some(coordinator) = state.coordinators().get(id) else { continue };
            for (name, demand) in models {
                let arrived = std::mem::take(&mut demand.arrived);
                let Some(sample) = samples.get_mut(name) else { continue };
                sample.arrivals.extend((arrived > 0).then(|| (coordinator.region.clone(), arrived)));
                sample.batch_need = sample.batch_need.saturating_add(demand.batch_need);
                sample.held = sample.held.saturating_add(demand.held);

                let waited = demand.longest_wait.saturating_add(now.saturating_sub(*at));
                sample.waited = sample.waited.max((demand.held > 0).then_some(waited));
            }
        }
    }

    /// Returns the commands that scale deployments. `plan` was made from the same state and from the inputs of the last observation.
    pub fn steps(&mut self, state: &ClusterState, plan: &PlacementPlan, now: Duration) -> Vec<Command> {
        let step = |(name, tracker): (&ModelId, &mut Tracker)| {
            let step = tracker.step(state, name, plan, now)?;
            Some(Command::Autoscale {
                name: name.clone(),
                expected: state.deployments().get(name)?.changed,
                step,
            })
        };

        let pools = self.pools.iter().filter_map(|(name, tracker)| tracker.step(name));
        self.trackers.iter_mut().filter_map(step).chain(pools).collect()
    }

    /// Returns why models cannot start, so that their requests need not wait.
    pub fn errors(&self) -> BTreeMap<ModelId, String> {
        self.trackers
            .iter()
            .filter_map(|(name, tracker)| Some((name.clone(), tracker.error.clone()?)))
            .collect()
    }

    /// Describes the replicas and the demand of each deployment in a sentence.
    pub fn describe(&self, state: &ClusterState) -> Vec<String> {
        let describe = |(name, tracker): (&ModelId, &Tracker)| {
            Some(format!("{name} {}", tracker.describe(state.deployments().get(name)?)))
        };
        self.trackers.iter().filter_map(describe).collect()
    }
}

/// Adds the replicas to the samples, and their thermal headroom to the inputs.
fn add_replicas<'r>(
    state: &ClusterState,
    inputs: &mut PlacementInputs,
    reports: &[&'r NodeReport],
    samples: &mut BTreeMap<&ModelId, Sample<'r>>,
) {
    let is_current = |key: &ModelKey| {
        state.deployments().get(&key.id).is_some_and(|deployment| deployment.version == key.version)
    };
    for (id, replica) in state.replicas() {
        let Some(sample) = samples.get_mut(&replica.model.id) else { continue };
        let fence = Fence { replica: *id, generation: replica.generation };
        let placed =
            Placed { is_ready: inputs.is_serving(*id, replica), is_current: is_current(&replica.model) };
        sample.placed.insert(fence, placed);
    }

    for failure in inputs.failures.iter().filter(|failure| is_current(&failure.model)) {
        if let Some(sample) = samples.get_mut(&failure.model.id) {
            sample.failures += 1;
        }
    }

    for report in reports {
        for shard in &report.replicas {
            let Some(sample) = samples.get_mut(&shard.model) else { continue };
            let head = state.replicas().get(&shard.fence.replica).and_then(Replica::head);
            sample.add(shard, head.is_none_or(|head| head == report.node));
            inputs.headroom.extend(headroom(report, shard).map(|least| ((shard.fence, report.node), least)));
        }
    }
}

/// Returns the least headroom of a shard's GPUs; of all GPUs for a shard that names none.
fn headroom(report: &NodeReport, shard: &ShardReport) -> Option<MilliCelsius> {
    let gpus = report.gpus.iter().filter(|gpu| shard.gpus.is_empty() || shard.gpus.contains(&gpu.info.gpu));
    gpus.filter_map(|gpu| gpu.assessment.headroom).min()
}
