//! The health of adapters, from the loads that the replicas of their bases report.

use std::collections::BTreeMap;

use helixflow_model::{AdapterFailure, Fence, ModelId, NodeId, NodeReport, ShardPhase, ShardReport};

use super::health::PartsHealth;
use super::step::bounded;
use crate::state::{Adapter, AdapterHealth, ClusterState, Command, ModelKey};

/// The most adapters whose health one round records.
const MAX_RECORDS: usize = 16;

/// The head of a replica that takes adapters.
struct Head<'a> {
    pool: &'a ModelKey,
    node: NodeId,
    /// `None` unless it is ready.
    report: Option<&'a ShardReport>,
}

impl<'a> Head<'a> {
    fn outcome(&self, adapter: &Adapter) -> Option<Result<(), &'a AdapterFailure>> {
        self.report?.adapter_load(adapter.weights.id())
    }

    fn has_loaded(&self, adapter: &Adapter) -> bool {
        self.outcome(adapter) == Some(Ok(()))
    }
}

/// The replicas of each base, without those whose nodes are lost or report no loads.
pub(super) struct AdapterLoads<'a> {
    state: &'a ClusterState,
    heads: BTreeMap<&'a ModelId, Vec<Head<'a>>>,
}

impl<'a> AdapterLoads<'a> {
    pub(super) fn observe(
        state: &'a ClusterState,
        reports: impl Fn(NodeId) -> Option<&'a NodeReport>,
    ) -> Self {
        let mut heads = BTreeMap::<_, Vec<_>>::new();
        let is_needed = !state.adapters().is_empty();
        for (id, replica) in state.replicas().iter().take_while(|_| is_needed) {
            let pool = state.pool(&replica.model).filter(|pool| pool.spec.launch.lora.is_some());
            let Some((pool, node)) = pool.zip(replica.head().filter(|node| !state.is_node_lost(*node)))
            else {
                continue;
            };

            let fence = Fence { replica: *id, generation: replica.generation };
            let mut shards = reports(node).into_iter().flat_map(|report| &report.replicas);
            let report = shards.find(|shard| shard.fence == fence && shard.phase == ShardPhase::Ready);
            if report.is_none_or(|report| report.adapter_loads.is_some()) {
                heads.entry(&pool.version.id).or_default().push(Head { pool: pool.key, node, report });
            }
        }

        Self { state, heads }
    }

    fn heads(&self, adapter: &Adapter) -> impl Iterator<Item = &Head<'a>> + Clone {
        self.heads.get(&adapter.base).into_iter().flatten()
    }

    /// Returns the replicas of a version in whose pools no replica has loaded the adapter.
    fn lacking(&self, adapter: &Adapter, version: &str) -> impl Iterator<Item = &Head<'a>> {
        let own = self.heads(adapter).filter(move |head| head.pool.version == version);
        own.clone().filter(move |head| {
            !own.clone().any(|other| other.pool == head.pool && other.has_loaded(adapter))
        })
    }

    /// Judges the new version of a base by the adapters in use.
    pub(super) fn judge(&self, base: &ModelId) -> PartsHealth {
        let mut health = PartsHealth::Sound;
        for adapter in self.state.adapters().values().filter(|adapter| adapter.base == *base) {
            let Some(version) = self.state.untried_version(adapter) else { continue };
            for head in self.lacking(adapter, version) {
                if let Some(Err(AdapterFailure { error, is_refusal: true })) = head.outcome(adapter) {
                    return PartsHealth::Defective(format!(
                        "cannot load the adapter {} on {}: {error}",
                        adapter.name, head.node
                    ));
                }
                health = PartsHealth::Pending;
            }
        }

        health
    }

    /// Returns the commands that record changes of health.
    pub(super) fn records(&self) -> impl Iterator<Item = Command> {
        let record = |adapter: &Adapter| {
            let health = AdapterHealth { works_on: self.works_on(adapter), failure: self.failure(adapter) };
            (health != adapter.health).then(|| Command::RecordAdapter {
                name: adapter.name.clone(),
                expected: adapter.changed,
                health,
            })
        };
        self.state.adapters().values().filter_map(record).take(MAX_RECORDS)
    }

    fn works_on(&self, adapter: &Adapter) -> Option<String> {
        let mut loaded =
            self.heads(adapter).filter(|head| head.has_loaded(adapter)).map(|head| &head.pool.version);
        let Some(known) = &adapter.health.works_on else { return loaded.next().cloned() };

        let base = self.state.deployments().get(&adapter.base)?;
        let is_whole = !base.is_unproven() || self.lacking(adapter, &base.version).next().is_none();
        if is_whole && loaded.any(|version| *version == base.version) {
            return Some(base.version.clone());
        }

        // An adapter that has stopped working must not hold up the rollouts of its base.
        let mut own = self.heads(adapter).filter(|head| head.pool.version == *known).peekable();
        let is_broken = own.peek().is_some() && own.all(|head| matches!(head.outcome(adapter), Some(Err(_))));
        (!is_broken).then(|| known.clone())
    }

    /// The first error stays until the adapter works, so that changing messages cause no writes.
    fn failure(&self, adapter: &Adapter) -> Option<String> {
        let describe =
            |head: &Head<'_>| Some(format!("on {}: {}", head.node, head.outcome(adapter)?.err()?.error));
        let error = self.heads(adapter).find_map(describe);
        let has_recovered = error.is_none()
            && self.heads(adapter).any(|head| head.has_loaded(adapter))
            && self.heads(adapter).all(|head| head.report.is_some());
        adapter.health.failure.clone().filter(|_| !has_recovered).or(error.map(bounded))
    }
}
