//! Shares the running batch between tenants: its slots, and the rows for prompts.
//!
//! The turns order the queue, but one tenant may already hold every slot with long answers, or go first with resumed streams.

use std::collections::BTreeMap;

use super::plan::Span;
use super::scheduler::Scheduler;
use super::sequence::SequenceKey;
use crate::kv::CacheSalt;

impl Scheduler {
    fn tenant(&self, key: SequenceKey) -> CacheSalt {
        self.requests.get(&key.request).map(|request| request.salt).unwrap_or_default()
    }

    /// Admits the sequences of tenants that have at least two slots fewer than another tenant, which loses a slot if the batch is
    /// full. Returns false if such a sequence waits for memory, which no other sequence may take then.
    pub(super) fn admit_smaller_tenants(&mut self) -> bool {
        let Some(priority) = self.waiting.keys().next().map(|first| first.priority) else { return true };
        let keys: Vec<SequenceKey> =
            self.waiting.keys().copied().take_while(|key| key.priority == priority).collect();
        let mut slots: BTreeMap<CacheSalt, usize> = BTreeMap::new();
        self.running.keys().for_each(|key| *slots.entry(self.tenant(*key)).or_default() += 1);

        for key in keys {
            let Some((&largest, &most)) = slots.iter().max_by_key(|(_, count)| **count) else { break };
            let tenant = self.tenant(key);
            let own = slots.get(&tenant).copied().unwrap_or(0);
            if own + 1 >= most || self.finish(key).is_some() || self.waits_for_prompt(key) {
                continue;
            }

            if self.running.len() >= self.budget.sequences {
                let Some(victim) = self.victim(largest, key) else { continue };
                self.preempt(victim);
                slots.insert(largest, most - 1);
            }

            if !self.try_admit(key) {
                return false;
            }

            slots.insert(tenant, own + 1);
        }

        true
    }

    /// Returns the last sequence of a tenant that may yield its slot to `key`. It has just got a token, so no batch that is under
    /// way has a result for it, and its pages stay in the prefix cache until it returns. A sequence that has only recomputed its
    /// history keeps its slot: otherwise two of them could yield in turns for ever, to a sequence that waits for their memory.
    fn victim(&self, tenant: CacheSalt, key: SequenceKey) -> Option<SequenceKey> {
        let candidates = self.running.iter().rev().take_while(|(other, _)| other.priority >= key.priority);
        let mut decoding =
            candidates.filter(|(_, running)| running.pending() == 1 && running.has_progressed());
        decoding.find(|(other, _)| self.tenant(**other) == tenant).map(|(other, _)| *other)
    }

    /// Orders sequences so that tenants take turns at the rows for prompts.
    pub(super) fn order_prompts(&self, pending: &mut [(SequenceKey, usize)]) {
        let last_turn = |key| self.prefilled.iter().position(|tenant| *tenant == self.tenant(key));
        pending.sort_by_cached_key(|(key, _)| (key.priority, last_turn(*key)));
    }

    /// Records whose prompt comes first in a step.
    pub(super) fn record_prefill(&mut self, spans: &[Span<SequenceKey>]) {
        let Some(first) = spans.iter().find(|span| span.rows > 1 || !span.complete) else { return };
        let served = self.tenant(first.key);
        let mut order = std::mem::take(&mut self.prefilled);
        order.retain(|tenant| {
            *tenant != served && self.running.keys().any(|key| self.tenant(*key) == *tenant)
        });
        order.push(served);
        self.prefilled = order;
    }
}
