//! Shares the batch fairly between tenants: start-time fair queueing (Goyal, Vin and Cheng, 1996).
//!
//! A tenant's requests are spaced in virtual time by their size, however early they arrived. So a tenant with
//! occasional requests does not wait behind another tenant's backlog.

use std::collections::BTreeMap;

use crate::kv::CacheSalt;

/// A place in the order of requests. It rises with the tokens that the tenant has asked for.
pub(super) type Turn = u64;

/// The next turn of each tenant.
#[derive(Debug, Default)]
pub(super) struct Turns {
    /// The turn of the request that was admitted last.
    now: Turn,
    /// Only of tenants that are ahead of `now`.
    next: BTreeMap<CacheSalt, Turn>,
}

impl Turns {
    /// Returns the turn of a tenant's next request, which takes this many tokens.
    pub(super) fn take(&mut self, tenant: CacheSalt, tokens: usize) -> Turn {
        let next = self.next.entry(tenant).or_default();
        let turn = self.now.max(*next);
        *next = turn.saturating_add(tokens as u64);
        turn
    }

    /// Records that a request has been admitted.
    pub(super) fn admit(&mut self, turn: Turn) {
        if turn > self.now {
            self.now = turn;
            self.next.retain(|_, next| *next > turn);
        }
    }

    /// Records that nobody waits any more, so that the next requests are equal.
    pub(super) fn clear(&mut self) {
        self.now = self.next.values().copied().max().unwrap_or_default().max(self.now);
        self.next.clear();
    }
}
