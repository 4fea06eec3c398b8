//! Admission control: admits waiting sequences to the batch in order, as long as there are free slots and KV pages.

use helixflow_base::FinishReason;

use super::request::positions;
use super::scheduler::{Deliver, Scheduler, count};
use super::sequence::{Running, SequenceKey};

impl Scheduler {
    /// Moves waiting sequences into the batch. Must be called before each step.
    ///
    /// A continued choice that already has all its tokens ends here.
    pub fn admit(&mut self, deliver: Deliver<'_>) {
        self.extend_reservations();
        if !self.admit_smaller_tenants() {
            return;
        }

        let keys: Vec<SequenceKey> = self.waiting.keys().copied().collect();
        for key in keys {
            if let Some(finish) = self.finish(key) {
                self.end_choice(key, finish, deliver);
            } else if self.waits_for_prompt(key) {
                continue;
            } else if self.running.len() >= self.budget.sequences || !self.try_admit(key) {
                break;
            }
        }
    }

    /// Gives a page to each sequence that has outgrown its reservation, or else returns the sequence to the queue.
    fn extend_reservations(&mut self) {
        let mut preempted = Vec::new();
        for (key, running) in &mut self.running {
            if !self.pool.reserve(&mut running.table, running.history.tokens().len()) {
                preempted.push(*key);
            }
        }

        for key in preempted {
            let Some(running) = self.running.get_mut(&key) else { continue };
            // The pages of the sequences before it may be enough for this one.
            if !self.pool.reserve(&mut running.table, running.history.tokens().len()) {
                self.preempt(key);
            }
        }
    }

    /// Returns a running sequence to the queue, and frees its pages.
    pub(super) fn preempt(&mut self, key: SequenceKey) {
        let Some(mut running) = self.running.remove(&key) else { return };
        self.pool.release(running.table);
        running.history.is_preempted = true;
        self.waiting.insert(key, running.history);
    }

    /// Returns why a continued choice that already has all its tokens has ended.
    pub(super) fn finish(&self, key: SequenceKey) -> Option<FinishReason> {
        self.waiting.get(&key)?.finish(&self.requests.get(&key.request)?.stop_conditions)
    }

    /// Returns whether the request's first choice is still computing the prompt pages that this one will share, or scores the prompt.
    pub(super) fn waits_for_prompt(&self, key: SequenceKey) -> bool {
        let leader = key.leader();
        if key == leader {
            return false;
        }

        match self.running.get(&leader) {
            Some(running) => self.is_scoring(leader) || running.computed < running.history.shareable(),
            None => self.waiting.contains_key(&leader),
        }
    }

    /// Moves a sequence into the batch. Returns false if there are not enough free pages.
    pub(super) fn try_admit(&mut self, key: SequenceKey) -> bool {
        let Some(history) = self.waiting.get(&key) else {
            return true;
        };
        let Some(request) = self.requests.get_mut(&key.request) else {
            return true;
        };

        let positions = positions(history.prompt(), &request.stop_conditions)
            .min(history.tokens().len() + self.budget.reserved_tokens);
        let reusable = if request.scored.is_some() { &[] } else { history.tokens() };
        let Some(table) = self.pool.open(request.salt, reusable, positions) else { return false };
        let Some(history) = self.waiting.remove(&key) else { return true };
        let running = Running::new(history, table, self.drafter.as_ref().map(|drafter| drafter.fresh()));
        let cached = running.computed;

        let prompt = running.history.prompt();
        let generated = running.history.generated();
        if !running.history.is_preempted {
            if key.choice == 0 {
                request.usage.cached = count(cached.min(prompt));
            }
            request.usage.replayed += count(generated - cached.saturating_sub(prompt));
        }

        self.running.insert(key, running);
        if let Some(turns) = self.turns.get_mut(&key.priority.0) {
            turns.admit(key.turn);
        }

        true
    }
}
