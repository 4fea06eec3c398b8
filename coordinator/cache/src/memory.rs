//! In-memory backend of the semantic cache, local to one coordinator. Each tenant and scope has its own index and lock, so a
//! lookup can neither find nor wait for another scope's answers. Its methods block.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use helixflow_base::TenantId;
use parking_lot::{Mutex, RwLock};

use crate::scope::{Scope, Serial};
use crate::{CacheError, CachedAnswer, Question};

/// Every insertion visits all scopes to keep the memory limit.
const MAX_SCOPES: usize = 1024;

type ScopeKey = (TenantId, u128);
type SharedScope = Arc<RwLock<Scope>>;

pub(crate) struct MemoryStore {
    /// Never held while waiting for the lock of a scope that is being changed or scanned.
    scopes: RwLock<BTreeMap<ScopeKey, SharedScope>>,
    /// The serial number of the newest answer. Each change holds this lock throughout, so a change can read any scope without waiting.
    writer: Mutex<Serial>,
    /// The memory of all scopes after the last change.
    bytes: AtomicUsize,
    max_bytes: usize,
    is_quantized: bool,
}

impl MemoryStore {
    pub(crate) fn new(max_bytes: usize, is_quantized: bool) -> Self {
        Self {
            scopes: Default::default(),
            writer: Default::default(),
            bytes: Default::default(),
            max_bytes,
            is_quantized,
        }
    }

    pub(crate) fn nearest(
        &self,
        question: &Question,
        now_unix_ms: i64,
    ) -> Result<Option<(f32, CachedAnswer)>, CacheError> {
        let scope = self.scopes.read().get(&(question.tenant.clone(), question.scope)).cloned();
        scope.map_or(Ok(None), |scope| scope.read().nearest(&question.embedding, now_unix_ms))
    }

    pub(crate) fn insert(&self, question: &Question, answer: CachedAnswer) -> Result<(), CacheError> {
        let mut serial = self.writer.lock();
        *serial += 1;

        let new = || Arc::new(RwLock::new(Scope::new(question.embedding.len(), self.is_quantized)));
        let key = (question.tenant.clone(), question.scope);
        let scope = Arc::clone(self.scopes.write().entry(key).or_insert_with(new));
        let inserted = scope.write().insert(*serial, question, answer);
        self.evict();
        inserted
    }

    pub(crate) fn remove_expired(&self, now_unix_ms: i64) {
        let _writer = self.writer.lock();
        for scope in self.select(|_| true) {
            scope.write().remove_expired(now_unix_ms);
        }
        self.evict();
    }

    pub(crate) fn answers_of(&self, tenant: &TenantId) -> Vec<CachedAnswer> {
        let answers = |scope: SharedScope| scope.read().answers().cloned().collect::<Vec<_>>();
        self.select(|owner| owner == tenant).into_iter().flat_map(answers).collect()
    }

    pub(crate) fn erase(&self, tenant: &TenantId) -> u64 {
        let _writer = self.writer.lock();
        let erased: Vec<_> = self.scopes.write().extract_if(.., |(owner, _), _| owner == tenant).collect();
        self.evict();
        erased.iter().map(|(_, scope)| scope.read().answers().len() as u64).sum()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns the scopes of the tenants that pass the filter.
    fn select(&self, filter: impl Fn(&TenantId) -> bool) -> Vec<SharedScope> {
        let scopes = self.scopes.read();
        scopes.iter().filter(|((tenant, _), _)| filter(tenant)).map(|(_, scope)| Arc::clone(scope)).collect()
    }

    /// Evicts the oldest answers down to the memory limit, and drops empty and surplus scopes. The caller holds `writer`.
    fn evict(&self) {
        let scopes = self.select(|_| true);
        let total = || scopes.iter().map(|scope| scope.read().bytes()).sum::<usize>();
        while total() > self.max_bytes {
            let oldest = scopes.iter().filter_map(|scope| Some((scope.read().oldest()?, scope)));
            let Some((serial, scope)) = oldest.min_by_key(|(serial, _)| *serial) else { break };
            scope.write().remove(serial);
        }

        // `scopes` keeps the dropped ones alive, so their memory is freed after this lock is released.
        let mut kept = self.scopes.write();
        kept.retain(|_, scope| scope.read().newest().is_some());
        if kept.len() > MAX_SCOPES {
            let idlest = kept.values().filter_map(|scope| scope.read().newest()).min();
            kept.retain(|_, scope| scope.read().newest() != idlest);
        }

        self.bytes.store(kept.values().map(|scope| scope.read().bytes()).sum(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn question(tenant: u8, scope: u8, direction: u32) -> Question {
        let tenant = TenantId::new(format!("t{tenant}")).unwrap();
        let embedding = (1..=32).map(|place| (direction as f32 * place as f32 * 1.7 + 0.3).sin()).collect();
        Question { tenant, scope: scope.into(), id: direction.into(), embedding }
    }

    fn answer(text: String, expires_unix_ms: i64) -> CachedAnswer {
        CachedAnswer { text, expires_unix_ms, ..CachedAnswer::default() }
    }

    proptest! {
        #[test]
        fn an_answer_is_found_only_by_its_tenant_in_its_scope_until_it_expires_or_is_erased(
            steps in prop::collection::vec((0..8_u8, 0..3_u8, 0..2_u8, 0..4_u32), 1..120), is_quantized: bool,
        ) {
            let store = MemoryStore::new(usize::MAX, is_quantized);
            let mut kept = BTreeMap::<(u8, u8, u32), i64>::new();
            for (now, (action, tenant, scope, direction)) in (0..).zip(steps) {
                let asked = question(tenant, scope, direction);
                let owner = format!("{tenant} {scope}");
                kept.retain(|_, expires| *expires > now);
                match action {
                    0 => {
                        store.erase(&asked.tenant);
                        kept.retain(|(owner, ..), _| *owner != tenant);
                    }
                    1 => store.remove_expired(now),
                    2..5 => {
                        store.insert(&asked, answer(owner, now + 30)).unwrap();
                        kept.insert((tenant, scope, direction), now + 30);
                    }
                    _ => {
                        let found = store.nearest(&asked, now).unwrap();
                        prop_assert!(found.iter().all(|(_, answer)| answer.text == owner));
                        let is_hit = found.is_some_and(|(similarity, _)| similarity > 0.999);
                        prop_assert_eq!(is_hit, kept.contains_key(&(tenant, scope, direction)));
                    }
                }
            }
        }
    }

    #[test]
    fn the_oldest_answers_make_room() {
        let store = MemoryStore::new(1 << 20, true);
        for number in 0..1000 {
            store.insert(&question(0, 0, number), answer(format!("{number:5000}"), 1)).unwrap();
            assert!(store.bytes() <= 1 << 20);
        }

        let kept = store.answers_of(&question(0, 0, 0).tenant);
        assert!(kept.len() > 80 && kept[0].text.trim() == (1000 - kept.len()).to_string(), "{}", kept.len());
        assert_eq!(store.nearest(&question(0, 0, 999), 0).unwrap().unwrap().1.text.trim(), "999");
    }

    #[test]
    fn the_memory_of_a_burst_is_freed_and_the_answers_after_it_stay() {
        let store = MemoryStore::new(usize::MAX, true);
        for number in 0..2000 {
            store
                .insert(&question(0, 0, number), answer(String::new(), 1 + i64::from(number >= 1990)))
                .unwrap();
        }

        let full = store.bytes();
        store.remove_expired(1);
        assert_eq!(store.answers_of(&question(0, 0, 0).tenant).len(), 10);
        assert!(store.bytes() < full / 150, "{} of {full}", store.bytes());

        store.remove_expired(2);
        assert_eq!(store.bytes(), 0);
    }

    #[test]
    fn a_repeated_question_is_stored_once_with_its_latest_answer() {
        let store = MemoryStore::new(usize::MAX, true);
        for (direction, text) in [(1, "old"), (2, "other"), (1, "new")] {
            store.insert(&question(0, 0, direction), answer(text.to_owned(), 1)).unwrap();
        }

        let kept = store.answers_of(&question(0, 0, 0).tenant);
        assert_eq!(kept.iter().map(|answer| &answer.text).collect::<Vec<_>>(), ["other", "new"]);
        assert_eq!(store.nearest(&question(0, 0, 1), 0).unwrap().unwrap().1.text, "new");
    }

    #[test]
    fn a_lookup_does_not_wait_for_a_change_of_another_scope() {
        let store = MemoryStore::new(usize::MAX, true);
        for tenant in 0..2 {
            store.insert(&question(tenant, 0, 1), answer(String::new(), 1)).unwrap();
        }

        let busy = store.select(|tenant| *tenant == question(0, 0, 1).tenant);
        let _change = (store.writer.lock(), busy[0].write());
        assert!(store.nearest(&question(1, 0, 1), 0).unwrap().is_some());
    }

    #[test]
    fn scopes_that_are_used_once_do_not_displace_a_busy_one() {
        let store = MemoryStore::new(usize::MAX, true);
        for scope in 1..=2 * MAX_SCOPES as u32 {
            store
                .insert(&Question { scope: scope.into(), ..question(0, 0, 0) }, answer(String::new(), 1))
                .unwrap();
            if scope % 128 == 0 {
                store.insert(&question(1, 0, scope), answer(String::new(), 1)).unwrap();
            }
        }

        assert_eq!((store.select(|_| true).len(), store.erase(&question(1, 0, 0).tenant)), (MAX_SCOPES, 16));
    }

    #[test]
    fn an_embedding_of_another_length_or_without_numbers_is_refused() {
        let store = MemoryStore::new(usize::MAX, true);
        store.insert(&question(0, 0, 1), answer(String::new(), 1)).unwrap();
        for embedding in [vec![], vec![1.0; 3], vec![f32::NAN; 32]] {
            let wrong = Question { embedding, ..question(0, 0, 0) };
            assert!(
                store.nearest(&wrong, 0).is_err() && store.insert(&wrong, answer(String::new(), 1)).is_err()
            );
        }
    }
}
