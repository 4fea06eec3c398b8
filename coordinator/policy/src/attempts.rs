//! The retry budget of a request, and the requests that are suspected of crashing engines.

use std::collections::BTreeMap;

use helixflow_model::{ReplicaId, TenantId, UnixMillis};
use serde::{Deserialize, Serialize};

/// The attempts that may fail on an engine. Tokens in between do not count: a request may crash every engine after its first token.
pub const MAX_FAILURES: u32 = 5;
/// The connections that may close without a message in between. The request may be what ends their nodes, so few are tried.
const MAX_DISCONNECTIONS: u32 = 3;
/// The same for losses that no request causes. An overloaded network makes one node after another look silent.
const MAX_LOSSES: u32 = 11;
/// The bound on all failed attempts of a request together.
const MAX_FAILED_ATTEMPTS: u32 = 32;

/// The time for which a request that has crashed engines is refused.
pub const BLOCK_TIME_MS: u64 = 3_600_000;
/// The time for which a request stays a suspect. It outlasts the restart of a large model.
const SUSPECT_TIME_MS: u64 = 6 * 3_600_000;
/// Equal requests that fail on one replica within this time have seen the same crash.
const SAME_CRASH_MS: u64 = 1000;
/// The crashes of unknown cause after which a request counts as their cause.
const MAX_CRASHES: u32 = 4;
const MAX_SUSPECTS_OF_TENANT: usize = 2048;
const MAX_SUSPECTS: usize = 4 * MAX_SUSPECTS_OF_TENANT;

/// Why an attempt ended without an answer. A planned move to another replica is not a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttemptFailure {
    /// The node is silent, or its engine was full or down before the request came.
    Loss,
    /// The connection to the node has closed.
    Disconnection,
    /// The engine has failed the request, or has crashed under another one.
    Failure,
    /// The engine has crashed, and any of its requests may be the cause.
    Crash,
    /// The engine stopped producing tokens. Any running request may be the cause.
    Stall,
    /// The engine has crashed or stalled while the request was on probation.
    CrashOnProbation,
}

/// The failed attempts of one request. Hedging, failover, continuation and batches share it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AttemptBudget {
    failures: u32,
    disconnections: u32,
    losses: u32,
    total: u32,
}

impl AttemptBudget {
    /// Counts a failed attempt.
    pub const fn charge(&mut self, attempt_failure: AttemptFailure) {
        self.total += 1;
        *match attempt_failure {
            AttemptFailure::Loss => &mut self.losses,
            AttemptFailure::Disconnection => &mut self.disconnections,
            _ => &mut self.failures,
        } += 1;
    }

    /// Records a message for the client, after which earlier losses of machines no longer count.
    pub const fn record_progress(&mut self) {
        self.disconnections = 0;
        self.losses = 0;
    }

    /// Whether the request gets no further attempt.
    pub const fn is_spent(&self) -> bool {
        self.failures >= MAX_FAILURES
            || self.disconnections >= MAX_DISCONNECTIONS
            || self.losses >= MAX_LOSSES
            || self.total >= MAX_FAILED_ATTEMPTS
    }

    /// Returns the number of attempts that have failed on an engine.
    pub const fn failures(&self) -> u32 {
        self.failures
    }

    /// Returns the budget of a batch's line after one of its prompts has reached `used`. Only its deadline bounds its losses.
    #[must_use]
    pub fn carry_over(self, used: Self) -> Self {
        Self {
            failures: self.failures.max(used.failures),
            disconnections: used.disconnections,
            ..Self::default()
        }
    }
}

/// Identifies the messages of a chat, so that its later turns are recognised although no text is kept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConversationHash {
    /// The length of the messages in the gateway's encoding.
    pub bytes: u64,
    /// A hash of the tenant, the model and those bytes.
    pub hash: String,
}

/// A request, as far as the memory of crashes can ask about it.
pub trait RequestIdentity {
    /// Returns the request's tenant.
    fn tenant(&self) -> &TenantId;
    /// Returns a hash of its tenant, its model, its prompt and its parameters.
    fn hash(&self) -> &str;
    /// Returns the hash of its messages; `None` unless it is a chat with more than system messages.
    fn conversation(&self) -> Option<ConversationHash>;
    /// Whether the request begins with all messages of another one.
    fn continues(&self, conversation: &ConversationHash) -> bool;

    /// Whether the request is another one, or a later turn of it.
    fn repeats(&self, hash: &str, conversation: Option<&ConversationHash>) -> bool {
        self.hash() == hash || conversation.is_some_and(|conversation| self.continues(conversation))
    }
}

/// The requests that were on an engine when it crashed and have not succeeded since, by their tenants and their hashes.
#[derive(Debug, Default)]
pub struct Suspects(BTreeMap<TenantId, BTreeMap<String, Suspect>>);

#[derive(Debug, Default)]
struct Suspect {
    conversation: Option<ConversationHash>,
    crashes: u32,
    last_crash: (Option<ReplicaId>, UnixMillis),
    /// Whether an answer proves nothing, since its replica had the prompt in its cache.
    has_crashed_warm_up: bool,
}

/// An attempt that has failed on an engine.
#[derive(Clone, Copy, Debug)]
pub struct Incident {
    /// The replica.
    pub replica: ReplicaId,
    /// How the attempt has failed.
    pub failure: AttemptFailure,
    /// Whether the attempt was the warm-up of a handover.
    pub is_warm_up: bool,
}

impl Suspects {
    /// Whether a request is a suspect, or a later turn of one. Only the requests of a tenant with suspects are hashed.
    pub fn contains(&self, request: &impl RequestIdentity) -> bool {
        let mut own = self.0.get(request.tenant()).into_iter().flatten();
        own.any(|(hash, suspect)| request.repeats(hash, suspect.conversation.as_ref()))
    }

    /// Records the failed attempt of a request. Returns the end of its block if it now counts as the cause of the crashes.
    pub fn record(
        &mut self,
        request: &impl RequestIdentity,
        incident: Incident,
        now: UnixMillis,
    ) -> Option<UnixMillis> {
        let Incident { replica, failure, is_warm_up } = incident;
        let weight = match failure {
            AttemptFailure::Loss | AttemptFailure::Disconnection | AttemptFailure::Failure => return None,
            AttemptFailure::Crash => 1,
            // It holds up all requests of the engine until its time limit.
            AttemptFailure::Stall => MAX_CRASHES / 2,
            AttemptFailure::CrashOnProbation => MAX_CRASHES,
        };

        let tenant = request.tenant();
        if !self.0.get(tenant).is_some_and(|own| own.contains_key(request.hash())) {
            self.make_room(tenant);
        }

        let new_suspect = || Suspect { conversation: request.conversation(), ..Suspect::default() };
        let own = self.0.entry(tenant.clone()).or_default();
        let suspect = own.entry(request.hash().to_owned()).or_insert_with(new_suspect);
        suspect.has_crashed_warm_up |= is_warm_up;

        let (last_replica, at) = std::mem::replace(&mut suspect.last_crash, (Some(replica), now));
        let is_known = last_replica == Some(replica) && now.0.saturating_sub(at.0) < SAME_CRASH_MS;
        if !is_known || failure == AttemptFailure::CrashOnProbation {
            suspect.crashes += weight;
        }

        if suspect.crashes < MAX_CRASHES {
            return None;
        }

        suspect.crashes = 0;
        Some(UnixMillis(now.0.saturating_add(BLOCK_TIME_MS)))
    }

    /// Clears a request that has succeeded, and the earlier turns of its conversation.
    pub fn acquit(&mut self, request: &impl RequestIdentity) {
        let Some(own) = self.0.get_mut(request.tenant()) else { return };
        own.retain(|hash, suspect| {
            suspect.has_crashed_warm_up || !request.repeats(hash, suspect.conversation.as_ref())
        });

        if own.is_empty() {
            self.0.remove(request.tenant());
        }
    }

    /// Forgets the requests whose last crash is long ago.
    pub fn expire(&mut self, now: UnixMillis) {
        self.0.retain(|_, own| {
            own.retain(|_, suspect| now.0.saturating_sub(suspect.last_crash.1.0) < SUSPECT_TIME_MS);
            !own.is_empty()
        });
    }

    fn remove(&mut self, tenant: &TenantId, hash: &str) {
        if self.0.get_mut(tenant).is_some_and(|own| own.remove(hash).is_some() && own.is_empty()) {
            self.0.remove(tenant);
        }
    }

    /// Forgets the oldest suspect of a tenant at its limit, or of the tenant with the most.
    fn make_room(&mut self, tenant: &TenantId) {
        let is_full = self.0.values().map(BTreeMap::len).sum::<usize>() >= MAX_SUSPECTS;
        let own = self.0.get_key_value(tenant).filter(|(_, own)| own.len() >= MAX_SUSPECTS_OF_TENANT);
        let largest = || self.0.iter().filter(|_| is_full).max_by_key(|(_, own)| own.len());
        let oldest = own.or_else(largest).and_then(|(tenant, own)| {
            let (hash, _) = own.iter().min_by_key(|(_, suspect)| suspect.last_crash.1)?;
            Some((tenant.clone(), hash.clone()))
        });

        if let Some((tenant, hash)) = oldest {
            self.remove(&tenant, &hash);
        }
    }
}
