//! In-memory backend of the semantic cache, local to one coordinator. Each tenant and scope has its own index, so a search
//! cannot find another tenant's or scope's answer.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use helixflow_model::TenantId;

use crate::{CacheError, CachedAnswer, Question, VectorIndex};

/// Every insertion visits all scopes to keep the memory limit.
const MAX_SCOPES: usize = 1024;

type ScopeKey = (TenantId, u128);

pub(crate) struct MemoryStore {
    scopes: BTreeMap<ScopeKey, Scope>,
    max_bytes: usize,
    is_quantized: bool,
    /// The key of the newest answer.
    last_key: u64,
}

struct Scope {
    index: VectorIndex,
    /// The oldest first.
    answers: BTreeMap<u64, CachedAnswer>,
    answer_bytes: usize,
}

fn bytes_of(answer: &CachedAnswer) -> usize {
    let texts = [&answer.model, &answer.model_version, &answer.numerics_class, &answer.text, &answer.stop];
    // The nodes of a tree that grows at its end are half empty.
    2 * size_of::<CachedAnswer>()
        + texts.iter().map(|text| text.capacity()).sum::<usize>()
        + answer.token_ids.capacity() * size_of::<u32>()
}

impl Scope {
    /// Removes the oldest answer, and those that the index drops with it.
    fn remove_oldest(&mut self) {
        while let Some((key, answer)) = self.answers.pop_first() {
            self.index.remove(key);
            self.answer_bytes -= bytes_of(&answer);
            if !self.answers.keys().next().is_some_and(|next| self.index.has_dropped(*next)) {
                break;
            }
        }
    }

    fn remove_expired(&mut self, now_unix_ms: i64) {
        while self.answers.values().next().is_some_and(|oldest| oldest.expires_unix_ms <= now_unix_ms) {
            self.remove_oldest();
        }
    }
}

impl MemoryStore {
    pub(crate) const fn new(max_bytes: usize, is_quantized: bool) -> Self {
        Self { scopes: BTreeMap::new(), max_bytes, is_quantized, last_key: 0 }
    }

    pub(crate) fn nearest(
        &mut self,
        question: &Question,
        now_unix_ms: i64,
    ) -> Result<Option<(f32, CachedAnswer)>, CacheError> {
        let Some(scope) = self.scopes.get_mut(&(question.tenant.clone(), question.scope)) else {
            return Ok(None);
        };
        scope.remove_expired(now_unix_ms);
        if scope.answers.is_empty() {
            self.scopes.retain(|_, scope| !scope.answers.is_empty());
            return Ok(None);
        }
        let nearest = scope.index.nearest(&question.embedding)?;
        Ok(nearest.and_then(|(key, similarity)| Some((similarity, scope.answers.get(&key)?.clone()))))
    }

    pub(crate) fn insert(&mut self, question: Question, answer: CachedAnswer) -> Result<(), CacheError> {
        let Question { tenant, scope, embedding } = question;
        let scope = match self.scopes.entry((tenant, scope)) {
            Entry::Occupied(scope) => scope.into_mut(),
            Entry::Vacant(place) => {
                let index = VectorIndex::new(embedding.len(), self.is_quantized);
                place.insert(Scope { index, answers: BTreeMap::new(), answer_bytes: 0 })
            }
        };
        self.last_key += 1;
        let inserted = scope.index.insert(self.last_key, &embedding);
        if inserted.is_ok() {
            scope.answer_bytes += bytes_of(&answer);
            scope.answers.insert(self.last_key, answer);
        }
        self.keep_bounds();
        inserted
    }

    /// Removes the scope that has had no new answer for the longest time if there are too many, and the oldest answers if memory is short.
    fn keep_bounds(&mut self) {
        if self.scopes.len() > MAX_SCOPES {
            let idle = self.scopes.iter().min_by_key(|(_, scope)| scope.answers.keys().next_back().copied());
            if let Some(key) = idle.map(|(key, _)| key.clone()) {
                self.scopes.remove(&key);
            }
        }
        while self.bytes() > self.max_bytes {
            let oldest = self.scopes.values_mut().min_by_key(|scope| scope.answers.keys().next().copied());
            oldest.into_iter().for_each(Scope::remove_oldest);
            self.scopes.retain(|_, scope| !scope.answers.is_empty());
        }
    }

    pub(crate) fn remove_expired(&mut self, now_unix_ms: i64) {
        self.scopes.retain(|_, scope| {
            scope.remove_expired(now_unix_ms);
            !scope.answers.is_empty()
        });
    }

    pub(crate) fn answers_of(&self, tenant: &TenantId) -> Vec<CachedAnswer> {
        let own = self.scopes.iter().filter(|((owner, _), _)| owner == tenant);
        own.flat_map(|(_, scope)| scope.answers.values().cloned()).collect()
    }

    pub(crate) fn erase(&mut self, tenant: &TenantId) -> u64 {
        let own = self.scopes.extract_if(.., |(owner, _), _| owner == tenant);
        own.map(|(_, scope)| scope.answers.len() as u64).sum()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.scopes.values().map(|scope| scope.index.bytes() + scope.answer_bytes).sum()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn question(tenant: u8, scope: u8, direction: u32) -> Question {
        let tenant = TenantId::new(format!("t{tenant}")).unwrap();
        let embedding = (1..=32).map(|place| (direction as f32 * place as f32 * 1.7 + 0.3).sin()).collect();
        Question { tenant, scope: scope.into(), embedding }
    }

    fn answer(text: String, expires_unix_ms: i64) -> CachedAnswer {
        CachedAnswer { text, expires_unix_ms, ..CachedAnswer::default() }
    }

    proptest! {
        #[test]
        fn an_answer_is_found_only_by_its_tenant_in_its_scope_until_it_expires_or_is_erased(
            steps in prop::collection::vec((0..8_u8, 0..3_u8, 0..2_u8, 0..4_u32), 1..120), is_quantized: bool,
        ) {
            let (mut store, mut kept) = (MemoryStore::new(usize::MAX, is_quantized), BTreeMap::<(u8, u8, u32), i64>::new());
            for (now, (action, tenant, scope, direction)) in (0..).zip(steps) {
                let (asked, owner) = (question(tenant, scope, direction), format!("{tenant} {scope}"));
                kept.retain(|_, expires| *expires > now);
                match action {
                    0 => {
                        store.erase(&asked.tenant);
                        kept.retain(|(owner, ..), _| *owner != tenant);
                    }
                    1 => store.remove_expired(now),
                    2..5 => {
                        store.insert(asked, answer(owner, now + 30)).unwrap();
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
        let mut store = MemoryStore::new(1 << 20, true);
        for number in 0..1000 {
            store.insert(question(0, 0, number), answer(format!("{number:5000}"), 1)).unwrap();
            assert!(store.bytes() <= 1 << 20);
        }
        let kept = store.answers_of(&question(0, 0, 0).tenant);
        assert!(kept.len() > 80 && kept[0].text.trim() == (1000 - kept.len()).to_string(), "{}", kept.len());
        assert_eq!(store.nearest(&question(0, 0, 999), 0).unwrap().unwrap().1.text.trim(), "999");
    }

    #[test]
    fn the_memory_of_a_burst_is_freed_although_a_few_answers_follow_it() {
        let mut store = MemoryStore::new(usize::MAX, true);
        for number in 0..2000 {
            store
                .insert(question(0, 0, number), answer(String::new(), 1 + i64::from(number >= 1990)))
                .unwrap();
        }
        store.remove_expired(1);
        assert_eq!(store.bytes(), 0);
    }

    #[test]
    fn scopes_that_are_used_once_do_not_displace_a_busy_one() {
        let mut store = MemoryStore::new(usize::MAX, true);
        for scope in 1..=2 * MAX_SCOPES as u32 {
            store
                .insert(Question { scope: scope.into(), ..question(0, 0, 0) }, answer(String::new(), 1))
                .unwrap();
            if scope % 128 == 0 {
                store.insert(question(1, 0, scope), answer(String::new(), 1)).unwrap();
            }
        }
        assert_eq!((store.scopes.len(), store.erase(&question(1, 0, 0).tenant)), (MAX_SCOPES, 16));
    }

    #[test]
    fn an_embedding_of_another_length_or_without_numbers_is_refused() {
        let mut store = MemoryStore::new(usize::MAX, true);
        store.insert(question(0, 0, 1), answer(String::new(), 1)).unwrap();
        for embedding in [vec![], vec![1.0; 3], vec![f32::NAN; 32]] {
            let wrong = Question { embedding, ..question(0, 0, 0) };
            assert!(
                store.nearest(&wrong, 0).is_err() && store.insert(wrong, answer(String::new(), 1)).is_err()
            );
        }
    }
}
