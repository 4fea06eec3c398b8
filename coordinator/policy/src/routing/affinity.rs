//! The cost of a prompt at each replica, in prompt tokens: those that it computes or loads, those that they evict, and the room that a new
//! conversation will need.

use std::time::Duration;

use helixflow_model::{CacheTier, DataRank, PromptPrefix, is_quick_prefill};

use super::cache_state::Retained;
use super::prefix_memory::ENTRIES;
use super::table::Version;
use super::{Candidate, InFlight, PERMILLE, PrefixHashes, PrefixMemory};

/// The most replicas with a part of the prompt that a pick compares.
const MAX_HOLDERS: usize = 8;
/// A prefix that so many replicas have used may be missing from the memory for others, and counts as cached everywhere.
const COMMON_USERS: usize = ENTRIES - 2;
/// A token that is computed again counts as this many: it stalls the streams of its new replica, and leaves a useless copy behind.
const LOST_TOKEN_WEIGHT: u64 = 2;
/// A request waits for so many prompt tokens of others for each one that it finds cached. Unlike a full batch or a slow GPU, that
/// backlog is gone at its next turn, and waiting for it costs the fleet no work.
const BACKLOG_PATIENCE: u64 = 16;
/// A shared prefix that was used within this time is popular, so a further copy of it will serve later requests.
const POPULAR_IDLE: Duration = Duration::from_secs(2);
/// A replica with twice the mean working set costs a new conversation this many times its prompt. Above 1, an empty replica is worth
/// computing a shared system prompt again.
const ROOM_WEIGHT: u64 = 2;
/// The bound of a cache's crowding, in thousandths.
const MAX_CROWDING: u64 = 4 * PERMILLE;
/// The replica of an affinity key counts as having this part of the prompt more. Many users may share a key, so it only breaks ties.
const HINT_DIVISOR: u64 = 4;

/// A prompt, and the gateway's memory of earlier ones. The default is a call without a prompt.
#[derive(Clone, Copy, Debug, Default)]
pub struct KnownPrefix<'a>(pub(super) Option<(&'a PrefixMemory, &'a PrefixHashes, Duration)>);

impl<'a> KnownPrefix<'a> {
    /// Looks a prompt up at this time of the memory.
    pub const fn new(memory: &'a PrefixMemory, prompt: &'a PrefixHashes, now: Duration) -> Self {
        Self(Some((memory, prompt, now)))
    }
}

/// The part of a prompt that a replica probably has in its cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExpectedHit {
    /// Its estimated tokens.
    pub cached: u32,
    /// Those of the whole prompt.
    pub prompt: u32,
    /// Whether it is an earlier turn of the same conversation.
    pub continues_conversation: bool,
    /// The slowest tier from which the replica has to load a part.
    pub tier: CacheTier,
    /// The time of that load, in computed tokens.
    pub loading: u32,
}

impl ExpectedHit {
    /// Returns the tokens that are left to compute, by another estimate of the prompt's length.
    pub fn uncached(self, tokens: u32) -> u32 {
        let cached = (u64::from(tokens) * u64::from(self.cached)).checked_div(self.prompt.into());
        tokens.saturating_sub(cached.unwrap_or(0) as u32)
    }
}

/// Where a prompt is cached among some candidates, which are given by their indexes.
#[derive(Default)]
pub(super) struct Affinity {
    prompt: u32,
    holders: [Option<(usize, ExpectedHit)>; MAX_HOLDERS],
    /// The tokens that every replica has.
    common: u32,
    /// The last replica of the affinity key.
    hinted: Option<usize>,
    /// The longest cached prefix.
    longest: u32,
    /// Whether that is popular, and no earlier turn of this conversation.
    is_popular: bool,
    /// The wait for other prompts at the replica with the longest prefix, unless that is popular. At an overloaded replica, only a
    /// conversation waits.
    backlog: Duration,
    /// Whether the prompt passes that backlog there, as the cached turn of a conversation.
    passes_backlog: bool,
    /// Whether it needs a new home: it has no prefix of its own anywhere, or only at overloaded replicas.
    needs_room: bool,
    /// As in [`PrefixMemory`].
    recurrence: u64,
}

impl Affinity {
    pub(super) fn find(
        known: KnownPrefix<'_>,
        version: &Version,
        is_eligible: impl Fn(usize) -> bool,
        own: impl Fn(DataRank) -> InFlight,
    ) -> Self {
        let Some((memory, prompt, now)) = known.0 else { return Self::default() };
        let users = |hash| {
            let users = memory.users(hash, now).filter_map(|(id, idle)| Some((version.index_of(id)?, idle)));
            users.filter(|(index, _)| is_eligible(*index))
        };

        let mut found = Self { prompt: prompt.tokens(), recurrence: memory.recurrence(), ..Self::default() };
        found.hinted = prompt
            .affinity_key()
            .and_then(|hash| users(hash).min_by_key(|(_, idle)| *idle))
            .map(|(index, _)| index);

        let turns = prompt.earlier_prompts().map(|prefix| (prefix, true));
        for (PromptPrefix { hash, tokens }, is_turn) in
            turns.chain(prompt.fixed().rev().map(|prefix| (prefix, false)))
        {
            let mut count = 0;
            for (index, idle) in users(hash) {
                let Some(retained) =
                    version.ready.get(index).and_then(|candidate| candidate.cache.retained(tokens, idle))
                else {
                    continue;
                };

                let cached = retained.tokens;
                found.add(index, retained, is_turn && cached > tokens / 2);
                if cached >= found.longest {
                    found.is_popular = idle < POPULAR_IDLE || (found.is_popular && cached == found.longest);
                    found.longest = cached;
                }

                count += usize::from(cached == tokens);
            }

            if count >= COMMON_USERS && !is_turn {
                found.common = tokens;
                break;
            }
        }

        found.is_popular &= !found.holders.iter().flatten().any(|(_, hit)| hit.continues_conversation);

        let homes = found
            .holders
            .iter()
            .flatten()
            .filter(|(_, hit)| hit.cached == found.longest && !found.is_popular);
        let homes = homes.filter_map(|(index, hit)| Some((version.ready.get(*index)?, hit)));
        found.needs_room =
            homes.clone().all(|(home, _)| home.is_overloaded()) && prompt.fixed().next().is_some();

        found.passes_backlog = homes.clone().any(|(home, hit)| {
            home.cache.serves_cached_first
                && hit.continues_conversation
                && is_quick_prefill(hit.cached, hit.prompt.saturating_sub(hit.cached))
        });

        // In a crowded fleet, a few long prompts form a queue at one replica after the other. A conversation that left each such queue
        // would be computed again, and cause the next one.
        let awaited = homes.filter(|(home, hit)| hit.continues_conversation || !home.is_overloaded());
        found.backlog = awaited.map(|(home, _)| home.backlog_time(own(home.rank))).min().unwrap_or_default();
        found
    }

    fn add(&mut self, index: usize, retained: Retained, continues_conversation: bool) {
        let Some(slot) =
            self.holders.iter_mut().find(|slot| slot.is_none_or(|(holder_index, _)| holder_index == index))
        else {
            return;
        };

        let (_, hit) =
            slot.get_or_insert((index, ExpectedHit { prompt: self.prompt, ..ExpectedHit::default() }));
        if retained.tokens > hit.cached {
            hit.cached = retained.tokens;
            hit.loading = retained.loading;
            hit.tier = retained.tier;
        }

        hit.continues_conversation |= continues_conversation;
    }

    /// The candidates that a pick compares beside those that it draws.
    pub(super) fn preferred(&self) -> impl Iterator<Item = usize> {
        self.holders.iter().flatten().map(|(index, _)| *index).chain(self.hinted)
    }

    pub(super) fn hit(&self, index: usize) -> ExpectedHit {
        let own = self.holders.iter().flatten().find(|(holder, _)| *holder == index);
        let hit = own.map(|(_, hit)| *hit).unwrap_or_default();
        ExpectedHit { cached: hit.cached.max(self.common), prompt: self.prompt, ..hit }
    }

    /// Returns the time that the prompt costs at a candidate, beyond that at an idle one with its longest cached prefix.
    pub(super) fn cost(&self, index: usize, candidate: &Candidate, own: InFlight) -> Duration {
        let hit = self.hit(index);
        let prompt = u64::from(self.prompt);
        let cached = u64::from(hit.cached);
        let lost = u64::from(self.longest).saturating_sub(cached);
        let time = |tokens: u64| candidate.prefill_time(u32::try_from(tokens).unwrap_or(u32::MAX));

        // The backlog is a part of the home's expected time. Adding it to the other candidates takes it out of the comparison.
        let patience = match lost {
            1.. if self.passes_backlog => self.backlog,
            _ => self.backlog.min(time(lost * BACKLOG_PATIENCE)),
        };
        let lost = lost * if self.is_popular { 1 } else { LOST_TOKEN_WEIGHT } * PERMILLE;

        // Where prompts do not come again, an eviction costs nothing.
        let evicted =
            prompt.saturating_sub(cached) * candidate.cache.eviction_cost() * self.recurrence / PERMILLE;
        let crowding = candidate.cache.crowding(own.prompt_tokens, self.prompt).min(MAX_CROWDING);
        let room =
            if self.needs_room { prompt * ROOM_WEIGHT * crowding * self.recurrence / PERMILLE } else { 0 };

        let unhinted = if self.hinted.is_some_and(|hinted| hinted != index) {
            prompt * PERMILLE / HINT_DIVISOR
        } else {
            0
        };
        time((lost + evicted + room + unhinted) / PERMILLE + u64::from(hit.loading)) + patience
    }
}
