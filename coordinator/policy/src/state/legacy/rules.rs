//! The rules of `apply` that have changed between releases.
//!
//! A log must replay to the state that it gave when it was written, so each rule holds from the moment at which all coordinators
//! had registered its level. Only `apply` may ask. New entries always get all of these rules.

use helixflow_model::FeatureLevel;

use crate::state::ClusterState;

/// A level between 0.1.2 and 0.1.3, from which a cluster refuses a coordinator of a lower level.
const NAMED_FIELDS: FeatureLevel = FeatureLevel(5);
/// A later level between those releases.
const EVENTS: FeatureLevel = FeatureLevel(9);
const RELEASE_0_1_4: FeatureLevel = FeatureLevel(11);
const RELEASE_0_1_5: FeatureLevel = FeatureLevel(12);
const RELEASE_0_1_6: FeatureLevel = FeatureLevel(13);

impl ClusterState {
    pub(in crate::state) fn refuses_older_coordinators(&self) -> bool {
        self.feature_level() >= NAMED_FIELDS
    }

    pub(in crate::state) fn records_events(&self) -> bool {
        self.feature_level() >= EVENTS
    }

    /// Whether a stopped model keeps its rollout, a rollout follows scaling, and starts are recorded.
    pub(in crate::state) fn scales_rollouts(&self) -> bool {
        self.feature_level() >= RELEASE_0_1_4
    }

    /// Whether the parts of batch files in the object store have the cluster's mark.
    pub(in crate::state) fn marks_batch_files(&self) -> bool {
        self.feature_level() >= RELEASE_0_1_5
    }

    /// Whether the block of a request excuses the crashes that it has caused in a rollout.
    pub(in crate::state) fn traces_crashes(&self) -> bool {
        self.feature_level() >= RELEASE_0_1_6
    }

    /// Whether people are known by their accounts, and a revocation cancels batches.
    pub(in crate::state) fn knows_accounts(&self) -> bool {
        self.feature_level() >= RELEASE_0_1_6
    }

    /// Whether each tenant has a reserve of the monthly counts.
    pub(in crate::state) fn reserves_monthly_counts(&self) -> bool {
        self.feature_level() >= RELEASE_0_1_6
    }

    /// Whether the state's clock can be set back.
    pub(in crate::state) fn corrects_clock(&self) -> bool {
        self.feature_level() >= RELEASE_0_1_6
    }

    /// Whether an event names the evidence for stopping a replica.
    pub(in crate::state) fn names_evidence(&self) -> bool {
        self.feature_level() >= RELEASE_0_1_6
    }
}
