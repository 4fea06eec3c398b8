//! Keeps tenants apart in an engine whose prefix cache takes no salt, as that of llama-server.

use helixflow_engine::kv::CacheSalt;
use parking_lot::Mutex;

/// Lets requests use the cache for as long as all of them come from one tenant.
#[derive(Default)]
pub(super) struct PrefixIsolation(Mutex<Tenants>);

/// Whose prompts the engine has seen.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Tenants {
    #[default]
    None,
    One(CacheSalt),
    Several,
}

impl PrefixIsolation {
    /// Records a request, and returns whether every cached prefix is its tenant's own.
    pub(super) fn admit(&self, salt: CacheSalt) -> bool {
        let mut tenants = self.0.lock();
        // Health probes have no salt, and their prompt is no secret.
        if salt != CacheSalt::default() && *tenants != Tenants::One(salt) {
            *tenants = if *tenants == Tenants::None { Tenants::One(salt) } else { Tenants::Several };
        }
        *tenants != Tenants::Several
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_uses_the_cache_once_a_second_tenant_has_sent_a_prompt() {
        let isolation = PrefixIsolation::default();
        let admitted = [0, 1, 0, 1, 2, 1, 2].map(|salt| isolation.admit(CacheSalt(salt)));
        assert_eq!(admitted, [true, true, true, true, false, false, false]);
    }
}
