//! Pulls: the engine fetches the cached part of a prompt from another replica's host tier. A gateway suggests the source, and the node
//! decides.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use helixflow_model::{KvPeer, Permille};
use ipnet::IpNet;
use serde_json::Value;

use crate::attached::dialect::offload::pull_members;
use crate::backend::BackendRequest;

/// Numbers the pulls of this process.
static PULLS: AtomicU64 = AtomicU64::new(0);

/// An engine's part in pulls.
#[derive(Clone, Copy)]
pub(crate) struct PullSite {
    pub(crate) own: KvPeer,
    /// The only network in which it connects to others.
    pub(crate) network: IpNet,
}

/// The pull of one prompt.
pub(crate) struct Pull {
    pub(super) source: SocketAddr,
    /// The tokens that the source is expected to add to those of the engine's own cache.
    pub(crate) tokens: u32,
    /// The time after which the engine gets the prompt again without the source.
    pub(crate) timeout: Duration,
    /// Whether the engine has got the prompt, so that further calls find it in the prefix cache.
    is_spent: AtomicBool,
}

impl PullSite {
    pub(crate) fn of_rank(mut self, rank: u32) -> Self {
        self.own.address.set_port(self.own.address.port().saturating_add(rank as u16));
        self
    }

    /// Returns the members of a request that make the engine pull from a source.
    pub(super) fn members(self, source: SocketAddr) -> Value {
        pull_members(source, &format!("{}-{}", self.own.address, PULLS.fetch_add(1, Relaxed)))
    }

    /// Returns the source of a request and the tokens that it has, if this engine may use them.
    pub(crate) fn source(self, request: &BackendRequest) -> Option<(SocketAddr, u32)> {
        let (KvPeer { address, layout }, Permille(share)) = request.cache_hint.source?;
        let is_usable = layout == self.own.layout
            && address != self.own.address
            && self.network.contains(&address.ip())
            // The tokens of a continued chat take the same member of the request.
            && (request.chat.is_none() || request.continuation.is_none())
            && request.adapter.is_none()
            && request.sampling.prompt_logprobs.is_none();

        let tokens = u64::from(request.prompt_tokens()) * u64::from(share) / u64::from(Permille::WHOLE.0);
        is_usable.then_some((address, tokens as u32))
    }
}

impl Pull {
    pub(crate) const fn new(source: SocketAddr, tokens: u32, timeout: Duration) -> Self {
        Self { source, tokens, timeout, is_spent: AtomicBool::new(false) }
    }

    /// Returns the members that make the engine pull, for the first call that asks.
    pub(crate) fn take_members(&self, own: PullSite) -> Option<Value> {
        (!self.is_spent.swap(true, Relaxed)).then(|| own.members(self.source))
    }
}

#[cfg(test)]
mod tests {
    use helixflow_model::TokenId;

    use super::*;
    use crate::backend::CacheHint;

    #[test]
    fn only_a_source_with_the_same_layout_in_the_private_network_is_used() {
        let peer = |address: &str, layout| KvPeer { address: address.parse().unwrap(), layout };
        let site = PullSite { own: peer("10.1.0.1:7", 1), network: "10.1.0.0/16".parse().unwrap() };
        let tokens = |address, layout| {
            let cache_hint =
                CacheHint { source: Some((peer(address, layout), Permille(500))), ..Default::default() };
            let request = BackendRequest { prompt: vec![TokenId(1); 4000], cache_hint, ..Default::default() };
            site.of_rank(1).source(&request).map(|(_, tokens)| tokens)
        };

        assert_eq!([tokens("10.1.0.2:7", 1), tokens("10.1.0.1:7", 1)], [Some(2000); 2]);
        assert_eq!([tokens("10.1.0.2:7", 2), tokens("10.2.0.2:7", 1), tokens("10.1.0.1:8", 1)], [None; 3]);
    }
}
