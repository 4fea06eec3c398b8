//! The progress of a handover, in which a replica's conversations are cached on other replicas before it stops. It has only counts.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The conversations of a replica that is about to stop.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HandoverProgress {
    /// The conversations that are not yet cached on another replica.
    pub pending: u32,
    /// The conversations that are.
    pub warm: u32,
    /// The conversations that move without their caches.
    pub cold: u32,
    /// The tokens of the warm conversations, which their next turns need not compute.
    pub tokens: u64,
    /// The part of those tokens that was computed in the background. The rest was pulled, or was cached already.
    pub computed_tokens: u64,
}

impl HandoverProgress {
    /// Returns the number of all conversations.
    pub const fn total(self) -> u32 {
        self.pending.saturating_add(self.warm).saturating_add(self.cold)
    }

    /// Returns the sums of both.
    #[must_use]
    pub const fn plus(self, other: Self) -> Self {
        Self {
            pending: self.pending.saturating_add(other.pending),
            warm: self.warm.saturating_add(other.warm),
            cold: self.cold.saturating_add(other.cold),
            tokens: self.tokens.saturating_add(other.tokens),
            computed_tokens: self.computed_tokens.saturating_add(other.computed_tokens),
        }
    }

    /// Returns the progress of a handover that ends now.
    #[must_use]
    pub const fn ended(self) -> Self {
        Self { pending: 0, cold: self.cold.saturating_add(self.pending), ..self }
    }
}

impl fmt::Display for HandoverProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { warm, cold, tokens, computed_tokens, .. } = *self;
        write!(f, "{warm} of {} conversations handed over", self.total())?;
        if tokens > 0 {
            let copied = tokens.saturating_sub(computed_tokens);
            write!(f, ", which saves their next turns {tokens} tokens")?;
            write!(f, " ({copied} from caches, {computed_tokens} computed in the background)")?;
        }

        if cold > 0 { write!(f, "; {cold} found no room or no time") } else { Ok(()) }
    }
}
