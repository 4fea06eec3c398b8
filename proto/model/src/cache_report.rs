//! What nodes and gateways tell each other about prefix caches. It has hashes and lengths, and never a prompt's tokens or salt.

use std::net::SocketAddr;
use std::time::Duration;

use crate::Permille;

/// A prompt with at most so many uncached tokens is quick, whatever is cached: one step of vLLM on a large GPU.
const QUICK_TOKENS: u32 = 8192;
/// A longer one is quick if it has so many cached tokens for each uncached one.
const QUICK_CACHED_RATIO: u32 = 4;

/// Returns whether a node lets a prompt pass those that take long to compute. Routing counts on the same rule.
pub const fn is_quick_prefill(cached: u32, uncached: u32) -> bool {
    uncached <= QUICK_TOKENS || uncached <= cached / QUICK_CACHED_RATIO
}

/// A prefix of a prompt, as a gateway has hashed it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PromptPrefix {
    /// The hash of the model, the tenant and the prefix.
    pub hash: u64,
    /// The estimated length of the prefix, or 0 if the hash is that of an affinity key.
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

/// A tier of a prefix cache, the fastest first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum CacheTier {
    /// The memory in which the engine computes.
    #[default]
    Gpu,
    /// Host memory.
    Host,
    /// Files.
    Disk,
}

/// The state of one tier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TierReport {
    /// The time since the tier was last empty.
    pub age: Duration,
    /// The latest eviction since then.
    pub eviction: Option<Eviction>,
    /// The time to load a token, in thousandths of the time to compute one.
    pub load_permille: u32,
}

/// What an engine's prefix cache has lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheLosses {
    /// The time since the GPUs' cache was last empty; `None` if that is unknown.
    pub age: Option<Duration>,
    /// Whether the engine reports its evictions.
    pub has_events: bool,
    /// The latest eviction from the GPUs since then.
    pub eviction: Option<Eviction>,
    /// The host tier, once it has stored a block.
    pub host: Option<TierReport>,
    /// The disk tier, once it has stored a block.
    pub disk: Option<TierReport>,
    /// The share of the recently computed tokens that had been evicted before.
    pub recomputed: Permille,
}

impl CacheLosses {
    /// Returns the tiers, the fastest first.
    pub fn tiers(&self) -> impl Iterator<Item = (CacheTier, TierReport)> {
        let gpu =
            TierReport { age: self.age.unwrap_or(Duration::MAX), eviction: self.eviction, load_permille: 0 };
        let tiers = [(CacheTier::Gpu, Some(gpu)), (CacheTier::Host, self.host), (CacheTier::Disk, self.disk)];
        tiers.into_iter().filter_map(|(tier, report)| Some((tier, report?)))
    }

    /// Returns the idle time beyond which every tier has evicted a prompt; `None` while a tier has room. A tier that loads more slowly
    /// than the engine computes is no room.
    pub fn evicted_idle(&self) -> Option<Duration> {
        let mut useful = self.tiers().filter(|(_, tier)| tier.load_permille < Permille::WHOLE.0.into());
        useful.try_fold(Duration::ZERO, |longest, (_, tier)| Some(longest.max(tier.eviction?.idle)))
    }
}

/// An engine that sends blocks of its KV cache to other engines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KvPeer {
    /// The address at which it listens.
    pub address: SocketAddr,
    /// A hash of all that the content of the blocks depends on.
    pub layout: u64,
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
    /// Whether the replica caches prompts in the background, and so takes part in handovers.
    pub can_warm_up: bool,
    /// Present if other engines can pull from this cache.
    pub peer: Option<KvPeer>,
    /// Whether cached turns pass the uncached prompts in the replica's queue.
    pub serves_cached_first: bool,
    /// The tokens that the GPUs' cache holds, as an attached engine has reported them; 0 if it has not.
    pub gpu_tokens: u64,
    /// The prompt tokens that the engine computes in a second; 0 until the node has measured that.
    pub prefill_rate: u32,
}

impl CacheReport {
    /// The most prefixes in a report.
    pub const MAX_RECENT: usize = 256;

    /// Returns whether both are the same, except for the times that grow by themselves.
    pub fn is_like(&self, other: &Self) -> bool {
        let ageless = |Self { working_set, losses, .. }: &Self| {
            let remaining = |eviction: Option<Eviction>| eviction.map(|last| last.remaining);
            let lower = [losses.host, losses.disk].map(|tier| tier.map(|tier| remaining(tier.eviction)));
            (*working_set, losses.has_events, remaining(losses.eviction), lower)
        };
        self.recent == other.recent && ageless(self) == ageless(other)
    }
}
