//! The fit of a new model into the cluster: its longest context, the replicas that can be placed, and their memory.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
};

use helixflow_model::{Bytes, ModelProfile, ModelSpec, NodeId, NodeInventory};

use super::{
    MemoryEstimate, PlacementInputs, ShortfallReason, UnfitReason,
    capacity::FreeCapacity,
    gpu_needs::{owned_memory, sized_replicas},
    plan,
    search::{Search, can_be_split},
};
use crate::state::{ClusterState, ModelKey, VersionSettings};

/// A shortened context is a multiple of this many tokens.
const STEP: u32 = 1024;
/// A context is not shortened below this: less holds no conversation.
pub(super) const SHORTEST: u32 = 2048;
/// From this context on, a replica on one node is worth more than a longer context on several, which is slower.
pub(super) const AMPLE: u32 = 32_768;
/// Maximum number of nodes that a message names.
const MAX_NAMED_NODES: usize = 8;

/// Why a model fits nowhere, even with its shortest context.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct NoContextFits {
    /// The shortest context.
    pub context: u32,
    /// Why no replica can be placed with it.
    pub reason: ShortfallReason,
    /// Why each node is unfit; empty if the memory limit is the cause.
    pub unfit_nodes: BTreeMap<NodeId, UnfitReason>,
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

        self.unfit_nodes.iter().take(MAX_NAMED_NODES).try_for_each(|(node, why)| write!(f, "; {node} {why}"))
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
    let mut trial = Trial { limit, ..Trial::new(state, observed, spec, settings, replaces_versions) };
    let all = if spec.replicas > 1 { trial.longest(spec.replicas).ok() } else { None };
    all.map_or_else(|| trial.longest(1), Ok)
}

/// Returns how many of a model's replicas the planner would place, with the same memory counted as free as in [`longest_context`].
pub(crate) fn placeable_replicas(
    state: &ClusterState,
    observed: &PlacementInputs,
    spec: &ModelSpec,
    settings: &VersionSettings,
    replaces_versions: bool,
) -> u32 {
    let mut trial = Trial::new(state, observed, spec, settings, replaces_versions);
    let wanted = spec.replicas.max(1);
    trial.place_all(spec.clone(), wanted, false).map_or_else(|(placed, _)| placed, |()| wanted)
}

fn inventories<'a>(
    state: &'a ClusterState,
    settings: &'a VersionSettings,
) -> impl Iterator<Item = &'a NodeInventory> {
    let nodes = state.nodes().values().filter(|node| !state.is_lost(node) && settings.selects(node));
    nodes.map(|node| &*node.inventory)
}

/// Returns the memory of the GPUs that a replica would own; `None` if it would own none on any live node. Without a request, their
/// number suits the conversations of its sizing, or else 32,768 tokens, so that a model does not take more GPUs only for a very long context.
pub(crate) fn gpu_memory_limit(
    state: &ClusterState,
    spec: &ModelSpec,
    settings: &VersionSettings,
) -> Option<Bytes> {
    let ample = spec.sizing.as_ref().map_or(AMPLE, |sizing| sizing.conversation_tokens);
    let ample = spec.clone().within_context(Some(ample));
    let sized = inventories(state, settings).flat_map(|inventory| sized_replicas(inventory, &ample));
    let limits = sized.map(|(_, sized)| match sized.longest_context(spec.context) {
        context if context == spec.context => spec.memory,
        context if context >= SHORTEST => spec.with_context(context / STEP * STEP).memory,
        _ => sized.available(&spec.clone().within_context(Some(SHORTEST))),
    });

    limits.max().or_else(|| {
        inventories(state, settings).filter_map(|inventory| owned_memory(inventory, &ample)).max()
    })
}

/// Returns the memory of a replica on each kind of GPU on which it fits. A model that gets no GPUs by a sizing has one estimate.
pub fn memory_estimates(
    state: &ClusterState,
    spec: &ModelSpec,
    settings: &VersionSettings,
) -> Vec<MemoryEstimate> {
    let sized: Vec<_> =
        inventories(state, settings).flat_map(|inventory| sized_replicas(inventory, spec)).collect();
    if sized.is_empty() {
        return vec![MemoryEstimate::unsized_model(spec)];
    }

    let fitting = sized.into_iter().filter(|(_, sized)| sized.holds(1, spec.context));
    fitting
        .map(|(gpu, sized)| sized.estimate(gpu, spec.context))
        .collect::<BTreeSet<_>>()
        .into_iter()
        .collect()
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

impl<'a> Trial<'a> {
    fn new(
        state: &ClusterState,
        observed: &'a PlacementInputs,
        spec: &'a ModelSpec,
        settings: &VersionSettings,
        replaces_versions: bool,
    ) -> Self {
        let mut state = state.clone();

        // After a restore, the model must get the context with which it runs already.
        if let Some(recovery) = state.recovery_mut() {
            recovery.awaited.clear();
        }

        // Models that wait for the next plan were there first.
        if let Some(command) = plan(&state, observed).into_command() {
            state.apply(state.epoch().0.saturating_add(1), command);
        }

        let is_replaced =
            |stored: &ModelSpec| stored.id == spec.id && (replaces_versions || stored.sha256 == spec.sha256);
        state.replicas.retain(|_, replica| !state.models.get(&replica.model).is_some_and(is_replaced));

        if let Some(recovery) = state.recovery_mut() {
            recovery.unknown.retain(|replica| !is_replaced(&replica.spec));
        }

        // No served model has the empty version, so the trial inherits no replicas and no failures.
        let key = ModelKey { id: spec.id.clone(), version: String::new() };
        state.settings.versions.insert_mut(key.clone(), settings.clone());
        Self { state, observed, key, spec, limit: None }
    }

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

        let mut fits = SHORTEST / STEP;
        let mut too_long = own.div_ceil(STEP);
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
        let spec =
            if context == self.spec.context { self.spec.clone() } else { self.spec.with_context(context) };
        if let Some(free) = self.limit.filter(|limit| spec.memory > *limit) {
            let reason = match spec.gpus {
                Some(_) => ShortfallReason::GpusTooSmall { needed: spec.memory, available: free },
                None => ShortfallReason::NotEnoughMemory { needed: spec.memory, free },
            };
            return Err(NoContextFits {
                context,
                reason,
                unfit_nodes: BTreeMap::new(),
                needs_one_node: true,
            });
        }

        self.place_all(spec, replicas, may_split).map_err(|(_, why)| why)
    }

    /// The error has the number of replicas that were placed.
    fn place_all(
        &mut self,
        mut spec: ModelSpec,
        replicas: u32,
        may_split: bool,
    ) -> Result<(), (u32, NoContextFits)> {
        spec.profile = Some(ModelProfile { can_be_split: may_split, ..spec.effective_profile() });
        Arc::make_mut(&mut self.state.models).insert(self.key.clone(), spec.clone());

        let mut capacity = FreeCapacity::of(&self.state, self.observed);
        for placed in 0..replicas {
            let search = Search::new(&capacity, &self.key, &spec);
            let shards = search.shards().map_err(|reason| {
                let unfit_nodes = search.unfit_nodes();
                (
                    placed,
                    NoContextFits { context: spec.context, reason, unfit_nodes, needs_one_node: !may_split },
                )
            })?;
            capacity.reserve(&self.key, &shards);
        }

        Ok(())
    }
}
