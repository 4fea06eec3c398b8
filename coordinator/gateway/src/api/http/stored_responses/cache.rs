//! The stored responses of each tenant, within one limit of memory. Pure.
//!
//! The tenant with the most bytes makes room, so no tenant can evict another below an equal share. It loses its superseded responses
//! first, since their successors have the whole conversation, and then its oldest.

use std::collections::BTreeMap;

use bytes::Bytes;
use helixflow_model::TenantId;
use helixflow_proto::v1::StoredResponse;
use tokio::time::Instant;

/// The memory of a response besides its JSON.
const OVERHEAD_BYTES: usize = 512;
/// One input may take this fraction of the memory.
const MAX_SHARE: usize = 4;

/// Whether a response is the latest of its conversation, and its serial number. The lowest is evicted first.
type Rank = (bool, u64);

struct Entry {
    /// Its object is empty while it is being generated.
    response: StoredResponse,
    rank: Rank,
    expires: Instant,
}

impl Entry {
    fn bytes(&self) -> usize {
        self.response.input.len() + self.response.object.len() + OVERHEAD_BYTES
    }
}

#[derive(Default)]
struct TenantCache {
    entries: BTreeMap<String, Entry>,
    by_rank: BTreeMap<Rank, String>,
    bytes: usize,
}

pub(super) struct ResponseCache {
    by_tenant: BTreeMap<TenantId, TenantCache>,
    bytes: usize,
    limit: usize,
    serial_number: u64,
}

impl ResponseCache {
    pub(super) const fn new(limit: usize) -> Self {
        Self { by_tenant: BTreeMap::new(), bytes: 0, limit, serial_number: 0 }
    }

    /// Adds a response that has no output yet. Returns false if it is too large.
    pub(super) fn insert(&mut self, tenant: &TenantId, id: String, input: Bytes, expires: Instant) -> bool {
        self.serial_number += 1;

        let entry = Entry {
            response: StoredResponse { input, object: Bytes::new() },
            rank: (true, self.serial_number),
            expires,
        };

        let fits = entry.bytes() <= self.limit / MAX_SHARE;
        if fits {
            self.put(tenant, id, entry);
        }

        fits
    }

    /// Adds the output, unless the response was evicted or erased meanwhile.
    pub(super) fn finish(&mut self, tenant: &TenantId, id: &str, object: Bytes) {
        if let Some(mut entry) = self.take(tenant, id) {
            entry.response.object = object;
            self.put(tenant, id.to_owned(), entry);
        }
    }

    pub(super) fn supersede(&mut self, tenant: &TenantId, id: &str) {
        if let Some(mut entry) = self.take(tenant, id) {
            entry.rank.0 = false;
            self.put(tenant, id.to_owned(), entry);
        }
    }

    /// Returns a finished response that has not expired.
    pub(super) fn get(&self, tenant: &TenantId, id: &str, now: Instant) -> Option<StoredResponse> {
        let entry = self.by_tenant.get(tenant)?.entries.get(id)?;
        (now < entry.expires && !entry.response.object.is_empty()).then(|| entry.response.clone())
    }

    pub(super) fn responses_of(&self, tenant: &TenantId) -> Vec<StoredResponse> {
        let entries =
            self.by_tenant.get(tenant).into_iter().flat_map(|tenant_cache| tenant_cache.entries.values());
        entries.map(|entry| entry.response.clone()).collect()
    }

    pub(super) fn remove(&mut self, tenant: &TenantId, id: &str) {
        self.take(tenant, id);
    }

    /// Returns the number of removed responses.
    pub(super) fn erase(&mut self, tenant: &TenantId) -> usize {
        let tenant_cache = self.by_tenant.remove(tenant).unwrap_or_default();
        self.bytes -= tenant_cache.bytes;
        tenant_cache.entries.len()
    }

    pub(super) fn expire(&mut self, now: Instant) {
        let entries = self
            .by_tenant
            .iter()
            .flat_map(|(tenant, tenant_cache)| tenant_cache.entries.iter().map(move |entry| (tenant, entry)));
        let expired = entries.filter(|(_, (_, entry))| entry.expires <= now);
        for (tenant, id) in expired.map(|(tenant, (id, _))| (tenant.clone(), id.clone())).collect::<Vec<_>>()
        {
            self.remove(&tenant, &id);
        }
    }

    fn put(&mut self, tenant: &TenantId, id: String, entry: Entry) {
        let tenant_cache = self.by_tenant.entry(tenant.clone()).or_default();
        tenant_cache.bytes += entry.bytes();
        self.bytes += entry.bytes();
        tenant_cache.by_rank.insert(entry.rank, id.clone());
        tenant_cache.entries.insert(id, entry);

        while self.bytes > self.limit
            && let Some((tenant, tenant_cache)) =
                self.by_tenant.iter().max_by_key(|(_, tenant_cache)| tenant_cache.bytes)
            && let Some(id) = tenant_cache.by_rank.values().next()
        {
            self.remove(&tenant.clone(), &id.clone());
        }
    }

    fn take(&mut self, tenant: &TenantId, id: &str) -> Option<Entry> {
        let tenant_cache = self.by_tenant.get_mut(tenant)?;
        let entry = tenant_cache.entries.remove(id)?;
        tenant_cache.by_rank.remove(&entry.rank);
        tenant_cache.bytes -= entry.bytes();
        self.bytes -= entry.bytes();

        if tenant_cache.entries.is_empty() {
            self.by_tenant.remove(tenant);
        }

        Some(entry)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::{prop, proptest};

    use super::*;

    const LIMIT: usize = 20_000;

    fn tenant(number: u8) -> TenantId {
        TenantId::new(format!("t{number}")).unwrap()
    }

    fn add(cache: &mut ResponseCache, number: u8, id: &str, bytes: usize) {
        cache.insert(
            &tenant(number),
            id.to_owned(),
            vec![0; bytes].into(),
            Instant::now() + Duration::from_secs(3600),
        );
        cache.finish(&tenant(number), id, "{}".into());
    }

    #[test]
    fn superseded_responses_go_first_and_then_the_oldest() {
        let mut cache = ResponseCache::new(LIMIT);
        ["a", "b", "c", "d"].into_iter().for_each(|id| add(&mut cache, 0, id, 4000));
        cache.supersede(&tenant(0), "c");
        ["e", "f"].into_iter().for_each(|id| add(&mut cache, 0, id, 4000));
        add(&mut cache, 0, "too large", LIMIT / MAX_SHARE);
        assert!(cache.by_tenant[&tenant(0)].entries.keys().eq(["b", "d", "e", "f"]));

        cache.expire(Instant::now() + Duration::from_secs(3600));
        assert_eq!((cache.bytes, cache.by_tenant.len()), (0, 0));
    }

    proptest! {
        #[test]
        fn memory_stays_bounded_and_a_modest_tenant_loses_nothing(steps in prop::collection::vec((1..3_u8, 0..6000_usize, 0..9_u8), 0..60)) {
            let mut cache = ResponseCache::new(LIMIT);
            add(&mut cache, 0, "modest", 4000);

            for (id, (number, bytes, action)) in steps.into_iter().enumerate() {
                match action {
                    0 => drop(cache.erase(&tenant(number))),
                    1 => cache.supersede(&tenant(number), &(id / 2).to_string()),
                    _ => add(&mut cache, number, &id.to_string(), bytes),
                }

                let bytes: usize = cache.by_tenant.values().flat_map(|tenant_cache| tenant_cache.entries.values()).map(Entry::bytes).sum();
                assert!(bytes == cache.bytes && bytes <= LIMIT);
            }

            assert!(cache.get(&tenant(0), "modest", Instant::now()).is_some());
            assert!(cache.get(&tenant(1), "modest", Instant::now()).is_none());
        }
    }
}
