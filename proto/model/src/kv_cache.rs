//! KV cache offloading: the tiers in host memory and on disk, in which an engine keeps the blocks that its GPUs evict.

use serde::{Deserialize, Serialize};

use crate::{Bytes, InvalidSetting, LaunchOptions, ModelSpec};

/// A smaller size is a number without its unit.
const MIN_SIZE: Bytes = Bytes(1 << 20);
const MAX_SIZE: Bytes = Bytes(1 << 50);
/// The flags of vLLM and SGLang that would replace the tiers, or leave them unused.
const CONFLICTING_FLAGS: [&str; 6] = [
    "--kv-offloading-size",
    "--no-enable-prefix-caching",
    "--enable-hierarchical-cache",
    "--hicache-size",
    "--hicache-ratio",
    "--disable-radix-cache",
];

/// The sizes of the tiers. Blocks reach the disk through host memory, so there is always a host tier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvCacheOptions {
    /// The host memory of a replica on each of its nodes; `None` for `auto`. Nodes always get a size.
    pub host: Option<Bytes>,
    /// The model's disk quota on each node.
    pub disk: Option<Bytes>,
}

impl KvCacheOptions {
    pub(crate) fn check_limits(self) -> Result<(), InvalidSetting> {
        let is_invalid = |(_, size): &(&str, Option<Bytes>)| {
            size.is_some_and(|size| !(MIN_SIZE..=MAX_SIZE).contains(&size))
        };
        match [("kv_cache.host", self.host), ("kv_cache.disk", self.disk)].into_iter().find(is_invalid) {
            Some((key, _)) => {
                Err(InvalidSetting::new(key, "use a size from 1MiB to 1024TiB with its unit, such as 200GiB"))
            }
            None => Ok(()),
        }
    }
}

impl LaunchOptions {
    pub(crate) fn check_cache_flags(&self) -> Result<(), InvalidSetting> {
        let arguments = self.engine_args.iter().chain(self.prefill.iter().flat_map(|pool| &pool.engine_args));
        let mut flags = arguments.filter_map(|argument| Some(argument.split('=').next()?.replace('_', "-")));
        match flags.find(|flag| self.kv_cache.is_some() && CONFLICTING_FLAGS.contains(&flag.as_str())) {
            Some(flag) => Err(InvalidSetting::new(
                "kv_cache",
                format!("{flag} would override the tiers: remove it from `engine_args`"),
            )),
            None => Ok(()),
        }
    }
}

impl ModelSpec {
    /// Returns the size of the host tier, unless there is none or placement has yet to choose the size.
    pub fn host_tier(&self) -> Option<Bytes> {
        self.launch.kv_cache?.host
    }

    /// Returns the quota of this pool's disk tier. Decode replicas have none, since the wrong blocks of a late transfer must not
    /// outlive their engine.
    pub fn disk_tier(&self) -> Option<Bytes> {
        self.launch.kv_cache?.disk.filter(|_| self.launch.prefill.is_none() || self.launch.is_prefill)
    }
}
