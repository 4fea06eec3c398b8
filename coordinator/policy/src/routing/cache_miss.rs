//! The reason why a replica has computed prompt tokens instead of finding them in its cache.

use std::fmt;
use std::time::Duration;

use helixflow_model::{DataRank, ModelId, Usage};

use super::{PromptHistory, RoutingTable};

/// Engines cache whole blocks, and those of a hybrid model have about this many tokens.
const BLOCK_SLACK: u32 = 1024;

/// The reason for a cache miss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MissReason {
    /// No known request had these tokens.
    New,
    /// The replica has evicted the conversation from all its tiers.
    Evicted,
    /// The previous turn ran on this other replica.
    Moved(DataRank),
    /// The replica's engine has restarted or slept.
    Restarted,
    /// The prompt differs from the previous turn, from this message on. Without a message, only the rendered prompt differs.
    Changed(Option<u32>),
}

impl MissReason {
    /// Returns the name in metrics and usage records.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::New => "new",
            Self::Evicted => "evicted",
            Self::Moved(_) => "moved",
            Self::Restarted => "restarted",
            Self::Changed(_) => "changed",
        }
    }
}

/// The computed tokens of a prompt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CacheMiss {
    /// The reason for the recomputed tokens; [`MissReason::New`] if there are none.
    pub reason: MissReason,
    /// The estimated tokens that the previous turn had too.
    pub recomputed: u32,
    /// The other computed tokens.
    pub new: u32,
}

/// The facts about a prompt from the moment at which it was sent.
#[derive(Clone, Debug)]
pub struct SentPrompt {
    /// The pool that is to compute it.
    pub pool: ModelId,
    /// The replica of that pool.
    pub rank: DataRank,
    /// The gateway's estimate of the length.
    pub tokens: u32,
    /// The relation to earlier prompts.
    pub history: PromptHistory,
}

impl SentPrompt {
    /// Explains the usage of the finished request; `None` if an attached engine may not report its cached tokens.
    pub fn explain(
        &self,
        usage: &Usage,
        is_attached: bool,
        table: &RoutingTable,
        now: Duration,
    ) -> Option<CacheMiss> {
        let computed = usage.prompt.saturating_sub(usage.cached);
        let all_new = CacheMiss { reason: MissReason::New, recomputed: 0, new: computed };
        let (PromptHistory::Extends { tokens, .. } | PromptHistory::Rewrites { tokens, .. }) = self.history
        else {
            return Some(all_new);
        };

        let earlier = (u64::from(usage.prompt) * u64::from(tokens.min(self.tokens))
            / u64::from(self.tokens.max(1))) as u32;
        let recomputed = earlier.saturating_sub(usage.cached);

        // Lengths are estimated from bytes, so the new part may have twice the expected tokens.
        if recomputed <= (usage.prompt - earlier).saturating_add(BLOCK_SLACK).min(earlier / 2) {
            return Some(all_new);
        }

        let reason = match self.history {
            PromptHistory::None => MissReason::New,
            PromptHistory::Rewrites { message, .. } => MissReason::Changed(Some(message)),
            PromptHistory::Extends { rank, .. } if rank != self.rank => MissReason::Moved(rank),
            PromptHistory::Extends { rank, used, .. } => {
                let cache = table.candidate(&self.pool, rank)?.cache;
                let idle = now.saturating_sub(used);
                if cache.was_reset_within(idle) {
                    MissReason::Restarted
                } else if is_attached && !cache.has_events() && usage.cached == 0 {
                    return None;
                } else if cache.may_have_evicted(idle) {
                    MissReason::Evicted
                } else {
                    MissReason::Changed(None)
                }
            }
        };
        Some(CacheMiss { reason, recomputed, new: computed - recomputed })
    }
}

impl fmt::Display for CacheMiss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { reason, recomputed, new } = self;
        write!(f, "{new} were new")?;
        if *recomputed > 0 {
            write!(f, ", and about {recomputed} were computed again because ")?;
        }

        match reason {
            MissReason::New => Ok(()),
            MissReason::Evicted => f.write_str("the replica has evicted them"),
            MissReason::Moved(from) => write!(f, "the conversation has moved from {from}"),
            MissReason::Restarted => f.write_str("the engine has restarted or slept"),
            MissReason::Changed(Some(0)) => f.write_str("the client has changed the tools"),
            MissReason::Changed(Some(message)) => write!(f, "the client has changed message {message}"),
            MissReason::Changed(None) => {
                f.write_str("the rendered prompt has changed, as it does when earlier reasoning is dropped")
            }
        }
    }
}
