//! The gate of a rolling update: a restarted node waits until its models have their replicas back, on this node or on others.

use std::collections::BTreeSet;
use std::time::Duration;

use helixflow_model::ModelId;

/// Time for which the models must have been back before the gate stays open. Placement needs a moment to use a node that has returned.
const SETTLE_TIME: Duration = Duration::from_secs(20);

/// The replicas of a model, in the whole cluster, that do not serve.
#[derive(Clone, Copy, Debug)]
pub struct UnreadyReplicas<'a> {
    /// The model.
    pub model: &'a str,
    /// The number that fetch or load their weights.
    pub starting: u32,
    /// The number that have failed.
    pub failed: u32,
}

/// The state of the gate. Times count from the start of the process.
#[derive(Clone, Debug)]
pub struct RejoinGate {
    /// The models from before the restart, and those that were assigned since.
    models: BTreeSet<ModelId>,
    /// Whether the node has lost its ledger or is new, so that any model may have been its own.
    is_unknown: bool,
    /// The first and the latest time of the current run of observations without a missing replica.
    complete: Option<(Duration, Duration)>,
}

impl RejoinGate {
    /// Returns the gate of a node that ran these models before its start; `None` if that is unknown.
    pub fn new(earlier: Option<BTreeSet<ModelId>>) -> Self {
        Self { is_unknown: earlier.is_none(), models: earlier.unwrap_or_default(), complete: None }
    }

    /// Whether the gate is open for good. Later starts and failures have nothing to do with the update.
    pub fn has_settled(&self) -> bool {
        self.complete.is_some_and(|(first, latest)| latest.saturating_sub(first) >= SETTLE_TIME)
    }

    /// Records the node's present models and the cluster's unready replicas. Returns those that the update must wait for. A failed
    /// replica counts, since the update may be its cause.
    pub fn observe<'a>(
        &mut self,
        assigned: impl IntoIterator<Item = ModelId>,
        unready: impl IntoIterator<Item = UnreadyReplicas<'a>>,
        now: Duration,
    ) -> Option<UnreadyReplicas<'a>> {
        self.models.extend(assigned);
        let is_own = |name: &str| self.models.iter().any(|model| model.as_str() == name);
        let missing = unready
            .into_iter()
            .find(|replicas| is_own(replicas.model) || (self.is_unknown && replicas.starting > 0));
        self.complete = missing.is_none().then(|| (self.complete.map_or(now, |(first, _)| first), now));
        missing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(names: &[&str]) -> BTreeSet<ModelId> {
        names.iter().map(|name| ModelId::new(*name).unwrap()).collect()
    }

    #[test]
    fn a_node_waits_for_its_earlier_and_present_models_and_without_a_ledger_for_all_that_start() {
        for (earlier, model, starting, waits) in [
            (Some(ids(&["moved"])), "moved", 1, true),
            (Some(ids(&["moved"])), "moved", 0, true),
            (Some(ids(&["moved"])), "assigned", 1, true),
            (Some(ids(&["moved"])), "other", 1, false),
            (None, "other", 1, true),
            (None, "other", 0, false),
        ] {
            let unready = UnreadyReplicas { model, starting, failed: 1 - starting };
            let missing = RejoinGate::new(earlier).observe(ids(&["assigned"]), [unready], Duration::ZERO);
            assert_eq!(missing.is_some(), waits, "{unready:?}");
        }
    }

    #[test]
    fn the_gate_settles_only_after_an_unbroken_time_without_missing_replicas() {
        let mut gate = RejoinGate::new(Some(ids(&["m"])));
        let starting = UnreadyReplicas { model: "m", starting: 1, failed: 0 };
        let settled = [(0, None), (1, Some(starting)), (2, None), (3, None)].map(|(step, unready)| {
            gate.observe([], unready, SETTLE_TIME * step);
            gate.has_settled()
        });
        assert_eq!(settled, [false, false, false, true]);
    }
}
