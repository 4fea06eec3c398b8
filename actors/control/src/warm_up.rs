//! A warm-up caches a conversation in the background: whether the cache has room for it, and the slices in which the engine gets it.

use std::time::Duration;

use helixflow_model::{CacheLosses, Permille};

/// A prompt that was used within this time is active: most tool calls of an agent take less.
const ACTIVE: Duration = Duration::from_secs(60);
/// The percentage of the GPUs' cache that active prompts may fill. Their answers and their next turns need the rest.
const MAX_PERCENT: u64 = 85;
/// One step of vLLM on a large GPU. An engine finishes a prompt before it begins the next, so a live request waits for one slice.
const SLICE_TOKENS: u32 = 8192;

/// The room for one conversation in a replica's cache.
#[derive(Clone, Copy, Debug)]
pub struct WarmUpRoom {
    /// Prompts that were used within this time must stay.
    pub protected: Duration,
}

impl WarmUpRoom {
    /// Protects the active prompts, and those that were used later than a conversation with this idle time.
    pub fn for_idle(idle: Duration) -> Self {
        Self { protected: idle.max(ACTIVE) }
    }

    /// Returns whether protected prompts are leaving the cache.
    pub fn is_exhausted(self, losses: &CacheLosses) -> bool {
        losses.evicted_idle().is_some_and(|idle| idle < self.protected)
    }

    /// Returns whether the cache holds so many tokens: the protected ones, and those that the conversation adds. The size of a tier
    /// below the GPUs shows only when it evicts.
    pub fn holds(self, tokens: u64, gpu_capacity: u64, losses: &CacheLosses) -> bool {
        let mut tiers = [losses.host, losses.disk].into_iter().flatten();
        let is_offloaded = tiers.any(|tier| {
            tier.load_permille < Permille::WHOLE.0.into()
                && tier.eviction.is_none_or(|last| last.idle >= self.protected)
        });
        !self.is_exhausted(losses) && (is_offloaded || tokens * 100 <= gpu_capacity * MAX_PERCENT)
    }
}

/// The prefixes of a prompt that an engine gets one after the other.
#[derive(Clone, Copy, Debug)]
pub struct WarmUpSlices {
    prompt: u32,
    done: u32,
    step: u32,
    /// The tokens that the engine has computed so far.
    pub computed: u32,
}

impl WarmUpSlices {
    /// Begins after the tokens that the engine has in its cache.
    pub fn new(prompt: u32, cached: u32) -> Self {
        Self { prompt, done: cached.min(prompt), step: SLICE_TOKENS, computed: 0 }
    }

    /// Returns the length of the next prefix and its new tokens; `None` once the prompt is cached.
    pub fn peek(&self) -> Option<(u32, u32)> {
        let added = self.step.min(self.prompt - self.done);
        (added > 0).then_some((self.done + added, added))
    }

    /// Records the cached tokens that the engine has found of that prefix, and returns whether it has loaded most of the new ones.
    /// Loads delay no other request, so the slices grow while they succeed.
    pub fn advance(&mut self, cached: u32) -> bool {
        let Some((length, added)) = self.peek() else { return false };
        let computed = length.saturating_sub(cached);
        let was_loaded = computed <= added / 2;
        self.step = if was_loaded { self.step.saturating_mul(2) } else { SLICE_TOKENS };
        self.done = length;
        self.computed = self.computed.saturating_add(computed.min(added));
        was_loaded
    }
}

#[cfg(test)]
mod tests {
    use helixflow_model::{Eviction, TierReport};
    use proptest::prelude::*;

    use super::*;

    fn evicted(seconds: u64) -> Option<Eviction> {
        Some(Eviction { idle: Duration::from_secs(seconds), remaining: 0 })
    }

    #[test]
    fn a_conversation_displaces_only_prompts_that_have_been_idle_for_longer() {
        let holds = |idle, tokens, gpu, host: Option<_>| {
            let host = host.map(|eviction| TierReport { eviction, ..TierReport::default() });
            let losses = CacheLosses { eviction: gpu, host, ..CacheLosses::default() };
            WarmUpRoom::for_idle(Duration::from_secs(idle)).holds(tokens, 1000, &losses)
        };

        assert_eq!([850, 851].map(|tokens| holds(0, tokens, None, None)), [true, false]);
        assert_eq!([59, 60].map(|idle| holds(0, 1, evicted(idle), None)), [false, true]);
        assert!(!holds(200, 1, evicted(100), None));
        assert_eq!([None, evicted(30)].map(|host| holds(0, 5000, evicted(1), Some(host))), [true, false]);
    }

    proptest! {
        #[test]
        fn no_slice_computes_more_than_one_step_beyond_what_was_pulled(
            prompt in 0..300_000_u32, own in 0..50_000_u32, source in 0..300_000_u32,
        ) {
            let mut slices = WarmUpSlices::new(prompt, own);
            let mut count = 0;
            while let Some((length, added)) = slices.peek() {
                let cached = source.clamp(length - added, length);
                prop_assert!(length - cached <= SLICE_TOKENS + 2 * source.saturating_sub(own));
                slices.advance(cached);
                count += 1;
            }

            prop_assert_eq!(slices.computed, prompt.saturating_sub(own.max(source)));
            prop_assert!(source < prompt || count <= 6);
        }
    }
}
