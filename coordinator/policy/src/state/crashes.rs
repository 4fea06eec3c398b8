//! The crashes of a version that its rollout has yet to prove.
//!
//! The first crash halts the rollout, and a second one rolls it back. A tenant's request may be the cause, though. Gateways find such a
//! request by its next crash, and block it. Each block therefore excuses the crashes so far.

use std::collections::BTreeMap;

use helixflow_model::NodeId;
use serde::{Deserialize, Serialize};

use super::{BlockedRequest, ClusterState};

/// The identity of a crash, by which a new leader knows that it is recorded already.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CrashId {
    /// The node of the engine.
    pub node: NodeId,
    /// The start time of the node's process, which numbers its crashes anew.
    pub process: u64,
    /// The number of the crash in that process.
    pub number: u32,
}

/// The crashes of the new version since its rollout began.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RolloutCrashes {
    /// The last recorded crash of each node.
    latest: BTreeMap<NodeId, CrashId>,
    /// The number of crashes.
    pub count: u32,
    /// The number of crashes that blocked requests explain. A block may be recorded before its crashes.
    pub traced: u32,
    /// The description of the last crash, until an admin resumes the rollout.
    pub halt_reason: Option<String>,
}

impl RolloutCrashes {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns whether a crash is recorded. The crashes of a node are recorded in their order.
    pub fn has(&self, crash: CrashId) -> bool {
        let latest = self.latest.get(&crash.node);
        latest.is_some_and(|latest| latest.process == crash.process && latest.number >= crash.number)
    }

    /// Returns the number of crashes that no request explains.
    pub const fn untraced(&self) -> u32 {
        self.count.saturating_sub(self.traced)
    }

    pub(super) fn record(&mut self, crash: CrashId, description: String) {
        if self.has(crash) {
            return;
        }

        self.latest.insert(crash.node, crash);
        self.count = self.count.saturating_add(1);
        self.halt_reason = Some(description);
    }
}

impl ClusterState {
    /// Excuses the crashes that a request has caused before its block. Call this before the block is stored.
    pub(super) fn trace_crashes(&mut self, request: &BlockedRequest) {
        let name = &request.model.id;
        let unproven = self.deployments.get(name).filter(|deployment| deployment.is_unproven());
        let Some(mut deployment) = unproven.filter(|_| self.traces_crashes()).cloned() else { return };

        let earlier = || self.blocked_requests().filter(|block| block.hash == request.hash);

        // The crash that made the request a suspect may have hit any version. The one that convicted it has hit the version of the block.
        let is_first_block = earlier().next().is_none();
        let is_new_conviction = request.model.version == deployment.version
            && earlier().all(|block| block.model != request.model);

        let explained = u32::from(is_first_block) + u32::from(is_new_conviction);
        if explained == 0 {
            return;
        }

        // A tenant may have sent the request to several replicas at once.
        let crashes = &mut deployment.findings.crashes;
        crashes.traced = crashes.traced.saturating_add(explained).max(crashes.count);
        self.deployments.insert_mut(name.clone(), deployment);
    }
}
