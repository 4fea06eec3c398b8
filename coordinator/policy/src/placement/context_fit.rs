//! The longest context with which a new model fits the free memory of the cluster.

use std::{collections::BTreeMap, fmt, sync::Arc};

use helixflow_model::{Bytes, ModelProfile, ModelSpec, NodeId};

use super::{
    Obstacle, PlacementInputs, ShortfallReason,
    capacity::FreeCapacity,
    gpu_needs::owned_memory,
    plan,
    search::{Search, can_be_split},
};
use crate::state::{ClusterState, ModelKey, VersionSettings};

/// A shortened context is a multiple of this many tokens.
const STEP: u32 = 1024;
/// A context is not shortened below this: less holds no conversation.
const SHORTEST: u32 = 2048;
/// From this context on, a replica on one node is worth more than a longer context on several, which is slower.
const AMPLE: u32 = 32_768;
/// Maximum number of nodes that a message names.
const MAX_NAMED_NODES: usize = 8;

/// Why a model fits nowhere, even with its shortest context.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct NoContextFits {
    /// The shortest context.
    pub context: u32,
    /// Why no replica can be placed with it.
    pub reason: ShortfallReason,
    /// What keeps each node from taking one; empty if the limit does.
    pub obstacles: BTreeMap<NodeId, Obstacle>,
    /// Whether only a single node's memory counts.
    needs_one_node: bool,
}

impl fmt::Display for NoContextFits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.reason {
            ShortfallReason::NotEnoughMemory { needed, free } if self.needs_one_node => write!(
                f,
                "even with a context of {} tokens, it needs {needed} on one node, but has room for {free}: \
                 choose a smaller model or quantization, or start a larger node",
                self.context
            ),
            reason @ ShortfallReason::NotEnoughMemory { .. } => {
                write!(f, "even with a context of {} tokens, {reason}", self.context)
            }
            reason => write!(f, "{reason}"),
        }?;
        self.obstacles.iter().take(MAX_NAMED_NODES).try_for_each(|(node, why)| write!(f, "; {node} {why}"))
    }
}

/// Returns the longest context with which the planner places the model where `settings` permit: the spec's own, or a
/// multiple of 1024 from 2048 on, for [`ModelSpec::with_context`].
///
/// It leaves room for all requested replicas if any context does, and else for one. A replica on one node is preferred to a split
/// one if it keeps 32,768 tokens. The memory of versions with the same id and hash counts as free, and with `replaces_versions`
/// that of all versions of the id. No replica needs more than `limit`.
pub fn longest_context(
    state: &ClusterState,
    observed: &PlacementInputs,
    spec: &ModelSpec,
    settings: &VersionSettings,
    replaces_versions: bool,
    limit: Option<Bytes>,
) -> Result<u32, NoContextFits> {
    let mut state = state.clone();
    // Models that wait for the next plan were there first.
    if let Some(command) = plan(&state, observed).into_command() {
        state.apply(state.epoch().0.saturating_add(1), command);
    }
    let is_replaced =
        |known: &ModelSpec| known.id == spec.id && (replaces_versions || known.sha256 == spec.sha256);
    state.replicas.retain(|_, replica| !state.models.get(&replica.model).is_some_and(is_replaced));
    // No served model has the empty version, so the trial inherits no replicas and no failures.
    let key = ModelKey { id: spec.id.clone(), version: String::new() };
    state.settings.versions.insert_mut(key.clone(), settings.clone());
    let mut trial = Trial { state, observed, key, spec, limit };
    let all = if spec.replicas > 1 { trial.longest(spec.replicas).ok() } else { None };
    all.map_or_else(|| trial.longest(1), Ok)
}

/// Returns the memory of the GPUs that a replica would own; `None` if it would own none on any live node. Without a request, these are
/// the fewest GPUs that hold a context of 32,768 tokens, so that a model does not take more GPUs only for a very long context.
pub(crate) fn gpu_memory_limit(
    state: &ClusterState,
    spec: &ModelSpec,
    settings: &VersionSettings,
) -> Option<Bytes> {
    let ample = spec.clone().within_context(Some(AMPLE));
    let nodes = state.nodes().values().filter(|node| !state.is_lost(node));
    let nodes = nodes.filter(|node| settings.selects(node));
    nodes.filter_map(|node| owned_memory(&node.inventory, &ample)).max()
}

/// Returns the longest context with which a replica needs at most `limit`; `None` if the shortest one needs more.
pub(crate) fn longest_context_within(spec: &ModelSpec, limit: Bytes) -> Option<u32> {
    if spec.memory <= limit {
        return Some(spec.context);
    }
    let contexts: Vec<u32> = (SHORTEST..spec.context).step_by(STEP as usize).collect();
    let fitting = contexts.partition_point(|context| spec.with_context(*context).memory <= limit);
    contexts[..fitting].last().copied()
}

/// A copy of the state in which the model is placed with one context after another.
struct Trial<'a> {
    state: ClusterState,
    observed: &'a PlacementInputs,
    key: ModelKey,
    spec: &'a ModelSpec,
    limit: Option<Bytes>,
}

impl Trial<'_> {
    fn longest(&mut self, replicas: u32) -> Result<u32, NoContextFits> {
        let whole = self.search(replicas, false);
        let is_enough = whole.as_ref().is_ok_and(|context| *context >= AMPLE.min(self.spec.context));
        if is_enough || !can_be_split(self.spec) { whole } else { self.search(replicas, true) }
    }

    /// A binary search: a shorter context never needs more memory.
    fn search(&mut self, replicas: u32, may_split: bool) -> Result<u32, NoContextFits> {
        let own = self.spec.context;
        match self.place(own, replicas, may_split) {
            Err(_) if own > SHORTEST => self.place(SHORTEST, replicas, may_split)?,
            placed => return placed.map(|()| own),
        }
        let (mut fits, mut too_long) = (SHORTEST / STEP, own.div_ceil(STEP));
        while too_long - fits > 1 {
            let middle = fits.midpoint(too_long);
            match self.place(middle * STEP, replicas, may_split) {
                Ok(()) => fits = middle,
                Err(_) => too_long = middle,
            }
        }
        Ok(fits * STEP)
    }

    fn place(&mut self, context: u32, replicas: u32, may_split: bool) -> Result<(), NoContextFits> {
        let mut spec =
            if context == self.spec.context { self.spec.clone() } else { self.spec.with_context(context) };
        if let Some(free) = self.limit.filter(|limit| spec.memory > *limit) {
            let reason = match spec.gpus {
                Some(_) => ShortfallReason::GpusTooSmall { needed: spec.memory, available: free },
                None => ShortfallReason::NotEnoughMemory { needed: spec.memory, free },
            };
            return Err(NoContextFits { context, reason, obstacles: BTreeMap::new(), needs_one_node: true });
        }
        spec.profile = Some(ModelProfile { can_be_split: may_split, ..spec.effective_profile() });
        Arc::make_mut(&mut self.state.models).insert(self.key.clone(), spec.clone());
        let mut capacity = FreeCapacity::of(&self.state, self.observed);
        for _ in 0..replicas {
            let search = Search::new(&capacity, &self.key, &spec);
            let shards = search.shards().map_err(|reason| {
                let obstacles = search.obstacles();
                NoContextFits { context, reason, obstacles, needs_one_node: !may_split }
            })?;
            capacity.reserve(&self.key, &shards);
        }
        Ok(())
    }
}
