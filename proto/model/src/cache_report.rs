//! What nodes and gateways tell each other about prefix caches. It has hashes and lengths, and never a prompt's tokens or salt.

use std::time::Duration;

/// A prefix of a prompt, as a gateway has hashed it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PromptPrefix {
    /// The hash of the model, the tenant and the prefix.
    pub hash: u64,
    /// Its estimated length; 0 for the hash of a session's id.
    pub tokens: u32,
}

/// A prefix that a replica has used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UsedPrefix {
    /// As in [`PromptPrefix`].
    pub hash: u64,
    /// The time since its last use; zero while a request uses it.
    pub idle: Duration,
}

/// The latest eviction from a prefix cache. Engines evict the least recently used prompt from its end, so this describes all earlier ones too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Eviction {
    /// The time since the evicted prompt was last used.
    pub idle: Duration,
    /// The tokens of that prompt that are still cached.
    pub remaining: u32,
}

/// What an engine's prefix cache has lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheLosses {
    /// The time since the cache was last empty; `None` if that is unknown.
    pub age: Option<Duration>,
    /// Whether the engine reports its evictions.
    pub has_events: bool,
    /// The latest of them since then.
    pub eviction: Option<Eviction>,
}

/// The prefix cache of a replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CacheReport {
    /// The prefixes of running requests, and of those that have just ended.
    pub recent: Vec<UsedPrefix>,
    /// The estimated tokens of the last minute's prompts. A shared prefix counts once, and an idle one less the longer it is idle.
    pub working_set: u32,
    /// What it has lost.
    pub losses: CacheLosses,
}

impl CacheReport {
    /// The most prefixes in a report.
    pub const MAX_RECENT: usize = 256;

    /// Returns whether both are the same, except for the times that grow by themselves.
    pub fn is_like(&self, other: &Self) -> bool {
        let ageless = |Self { working_set, losses, .. }: &Self| {
            (*working_set, losses.has_events, losses.eviction.map(|eviction| eviction.remaining))
        };
        self.recent == other.recent && ageless(self) == ageless(other)
    }
}
