//! Decides which idle conversations a gateway keeps for a handover, and which of them get their warm-ups first.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_model::{DataRank, ModelId, TenantId};

use super::RoutingTable;
use crate::state::ClusterState;

/// A conversation is kept for this long even if its replica has evicted it, since its next turn is still likely.
const RECENT: Duration = Duration::from_mins(5);
/// No conversation is kept for longer, since gateways should not hold prompts for ever. The disk tier has the same default.
const MAX_IDLE: Duration = Duration::from_hours(24);
/// After a finished answer, a person has to read it and to type. After a tool call, the agent goes on by itself: in recorded
/// conversations of Claude Code, 72 % and 11 % of those pauses exceed a minute.
const PERSONS_PAUSE: Duration = Duration::from_mins(2);

/// A conversation between two turns.
#[derive(Clone, Copy, Debug)]
pub struct PausedConversation<'a> {
    /// The tenant that has sent it.
    pub tenant: &'a TenantId,
    /// The model that answers it.
    pub model: &'a ModelId,
    /// The replica that had its last turn, or its last warm-up.
    pub home: DataRank,
    /// The estimated length of its prompt.
    pub tokens: u32,
    /// The time since its last turn.
    pub idle: Duration,
    /// The time since its last turn or warm-up, by which its replica evicts it.
    pub idle_at_home: Duration,
    /// Whether its last answer has ended without a tool call.
    pub awaits_person: bool,
}

impl PausedConversation<'_> {
    /// Whether a handover would still be of use: the conversation is recent, or a tier of its replica has most of it.
    pub fn is_worth_keeping(&self, state: &ClusterState, table: &RoutingTable) -> bool {
        if self.idle < RECENT {
            return true;
        }
        if self.idle >= MAX_IDLE {
            return false;
        }

        let versions = table.versions(self.model).unwrap_or_default();
        let Some(home) = versions.iter().find_map(|version| version.find(self.home)) else {
            // The replica may only be silent, as while its node restarts.
            return state.replicas().contains_key(&self.home.replica);
        };

        home.cache.retained(self.tokens, self.idle_at_home).is_some_and(|kept| kept.tokens > self.tokens / 2)
    }

    /// Returns a measure of the time to its next turn. The longer a pause has lasted, the longer it tends to go on.
    fn expected_pause(&self) -> Duration {
        if self.awaits_person { self.idle.saturating_add(PERSONS_PAUSE) } else { self.idle }
    }
}

/// Sorts conversations for their warm-ups. Tenants take turns, and each begins with the conversations that are most likely to go on.
pub fn sort_for_warm_ups<T>(
    mut conversations: Vec<T>,
    describe: impl Fn(&T) -> PausedConversation<'_>,
) -> Vec<T> {
    conversations.sort_by_key(|conversation| describe(conversation).expected_pause());

    let mut counts: BTreeMap<TenantId, usize> = BTreeMap::new();
    let mut with_turns = Vec::new();

    for conversation in conversations {
        let turn = counts.entry(describe(&conversation).tenant.clone()).or_default();
        *turn += 1;
        with_turns.push((*turn, conversation));
    }

    // The sort is stable, so the likeliest conversation of each turn stays first.
    with_turns.sort_by_key(|(turn, _)| *turn);
    with_turns.into_iter().map(|(_, conversation)| conversation).collect()
}
