//! The replicas that have a prompt in their caches, across the versions of a model. They tell where a conversation is, how long it has
//! been idle, and from where an engine can pull it.

use std::time::Duration;

use helixflow_model::{DataRank, KvPeer, ModelId, Permille, PromptPrefix};

use super::table::Version;
use super::{Candidate, ExpectedHit, KnownPrefix, PERMILLE, RoutingTable};

/// A source must have reported within this time, since an engine waits for seconds before it gives a dead one up.
const MAX_SOURCE_AGE: Duration = Duration::from_secs(3);
/// The uses of one request differ by less, whatever the delays of their reports.
const SAME_USE: Duration = Duration::from_secs(2);

/// A candidate with a part of a prompt.
#[derive(Clone, Copy)]
pub(super) struct Holder<'a> {
    pub(super) version: &'a Version,
    pub(super) candidate: &'a Candidate,
    pub(super) hit: ExpectedHit,
}

/// A replica from which an engine may pull a part of a prompt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KvSource {
    /// The replica.
    pub rank: DataRank,
    /// The address and the block layout of the replica's engine.
    pub peer: KvPeer,
    /// The estimated part of the prompt that it has.
    pub cached: Permille,
}

impl Version {
    /// Returns a rank that is ready or awaits a handover.
    pub(super) fn find(&self, rank: DataRank) -> Option<&Candidate> {
        let ready = self.index_of(rank).and_then(|index| self.ready.get(index));
        ready.or_else(|| self.leaving.iter().find(|candidate| candidate.rank == rank))
    }
}

impl KnownPrefix<'_> {
    /// Returns a holder for each use of each prefix.
    pub(super) fn holders(self, versions: &[Version]) -> impl Iterator<Item = Holder<'_>> {
        self.0.into_iter().flat_map(move |(memory, prompt, now)| {
            prompt.earlier_prompts().chain(prompt.fixed()).flat_map(move |PromptPrefix { hash, tokens }| {
                memory.users(hash, now).filter_map(move |(rank, idle)| {
                    let (version, candidate) =
                        versions.iter().find_map(|version| Some((version, version.find(rank)?)))?;
                    let kept = candidate.cache.retained(tokens, idle)?;
                    let hit = ExpectedHit {
                        cached: kept.tokens,
                        prompt: prompt.tokens(),
                        continues_conversation: true,
                        tier: kept.tier,
                        loading: kept.loading,
                    };
                    Some(Holder { version, candidate, hit })
                })
            })
        })
    }

    /// Returns the hash of the prompt's conversation, if a replica has had one of its last turns.
    pub(super) fn known_conversation(self) -> Option<u64> {
        let (memory, prompt, now) = self.0?;
        prompt
            .conversation()
            .filter(|_| prompt.turn_hashes().any(|hash| memory.users(hash, now).next().is_some()))
    }

    /// Returns the time since a replica has used the prompt. Returns `None` if that is unknown, or if a longer prompt has followed
    /// there, as when another gateway has served the next turn.
    pub fn idle_at(self, rank: DataRank) -> Option<Duration> {
        let (memory, prompt, now) = self.0?;
        let idle = |hash| memory.users(hash, now).find(|(user, _)| *user == rank).map(|(_, idle)| idle);
        let whole = idle(prompt.end().hash)?;
        let longest = prompt.fixed().next_back().and_then(|prefix| idle(prefix.hash));
        longest.is_none_or(|idle| idle + SAME_USE >= whole).then_some(whole)
    }
}

/// Returns the replica with the longest part of a prompt whose blocks the chosen one can use, if that is more than it has itself.
pub fn pick_source(
    table: &RoutingTable,
    model: &ModelId,
    prefix: KnownPrefix<'_>,
    chosen: &Candidate,
    own: ExpectedHit,
) -> Option<KvSource> {
    let layout = chosen.cache.peer?.layout;
    let is_usable = |Holder { candidate, hit, .. }: &Holder<'_>| {
        candidate.cache.peer.is_some_and(|peer| peer.layout == layout)
            && candidate.rank != chosen.rank
            && candidate.region() == chosen.region()
            && candidate.age <= MAX_SOURCE_AGE
            && hit.cached > own.cached
    };

    let Holder { candidate, hit, .. } =
        prefix.holders(table.versions(model)?).filter(is_usable).max_by_key(|holder| holder.hit.cached)?;
    let cached = (u64::from(hit.cached) * PERMILLE).checked_div(hit.prompt.into())?;
    Some(KvSource {
        rank: candidate.rank,
        peer: candidate.cache.peer?,
        cached: Permille::clamped(cached as u32),
    })
}
