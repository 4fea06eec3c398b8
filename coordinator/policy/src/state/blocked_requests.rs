//! The requests that have crashed engines, so that every gateway refuses them. The state has only their hashes.

use std::collections::BTreeSet;

use helixflow_model::{TenantId, UnixMillis};
use serde::{Deserialize, Serialize};

use super::{ClusterEvent, ClusterState, CommandOutcome, ModelKey, retain};
use crate::attempts::ConversationHash;

/// Beyond these numbers, the block that ends first is dropped. Each took two crashes, so they are far away.
const MAX_OF_TENANT: usize = 64;
const MAX_BLOCKED: usize = 1024;
/// The characters of a hash that name its block.
const ID_LENGTH: usize = 12;

/// A request that one version of a model refuses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockedRequest {
    /// The request's tenant.
    pub tenant: TenantId,
    /// A hash of its tenant, its model, its prompt and its parameters.
    pub hash: String,
    /// The version whose engines it has crashed.
    pub model: ModelKey,
    /// The end of the block.
    pub until: UnixMillis,
    /// The messages of a chat, whose later turns are refused too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conversation: Option<ConversationHash>,
}

impl BlockedRequest {
    /// Returns the name by which errors and admins know the block.
    pub fn id(&self) -> &str {
        self.hash.get(..ID_LENGTH).unwrap_or(&self.hash)
    }

    fn key(&self) -> String {
        format!("{}/{}", self.hash, self.model.version)
    }
}

impl ClusterState {
    /// The blocked requests, including those whose block has just ended.
    pub fn blocked_requests(&self) -> impl Iterator<Item = &BlockedRequest> {
        self.blocked_requests.values()
    }

    pub(super) fn lift_blocks(&mut self, hashes: &BTreeSet<String>) -> CommandOutcome {
        let before = self.blocked_requests.size();
        retain(&mut self.blocked_requests, |request| !hashes.contains(&request.hash));

        if self.blocked_requests.size() < before {
            CommandOutcome::Applied
        } else {
            CommandOutcome::Unchanged
        }
    }

    /// Returns the events of [`Self::lift_blocks`].
    pub(super) fn lift_events(&self, hashes: &BTreeSet<String>) -> Vec<ClusterEvent> {
        let event = |request: &BlockedRequest| {
            let message = format!("an admin lifted the block {}", request.id());
            ClusterEvent::of_model("RequestUnblocked", &request.model.id, message)
        };

        self.blocked_requests().filter(|request| hashes.contains(&request.hash)).map(event).collect()
    }

    pub(super) fn block_request(
        &mut self,
        request: Option<BlockedRequest>,
        now: UnixMillis,
    ) -> CommandOutcome {
        let before = self.blocked_requests.size();
        let blocked = &mut self.blocked_requests;
        retain(blocked, |entry| entry.until > now);

        let Some(request) = request else {
            return if blocked.size() < before { CommandOutcome::Applied } else { CommandOutcome::Unchanged };
        };

        self.trace_crashes(&request);

        let blocked = &mut self.blocked_requests;
        let own = || blocked.values().filter(|entry| entry.tenant == request.tenant);
        let dropped = if own().count() >= MAX_OF_TENANT {
            own().min_by_key(|entry| entry.until)
        } else {
            blocked.values().filter(|_| blocked.size() >= MAX_BLOCKED).min_by_key(|entry| entry.until)
        };

        if let Some(key) = dropped.map(BlockedRequest::key) {
            blocked.remove_mut(&key);
        }

        blocked.insert_mut(request.key(), request);
        CommandOutcome::Applied
    }
}
