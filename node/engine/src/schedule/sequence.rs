//! The sequence state of one choice, and the scheduling order of sequences.

use std::cmp::Reverse;

use helixflow_base::{FinishReason, TokenId};

use super::draft::Drafter;
use super::request::RequestNumber;
use super::turns::Turn;
use crate::compute::{PAGE_POSITIONS, PageId};
use crate::kv::{PagePool, PageTable};
use crate::sampling::{ConstraintFailure, EarlierTokens, StopConditions, TokenConstraint};

/// Identifies a sequence. The order is that of scheduling: priority, the tenant's turn, arrival, choice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SequenceKey {
    pub(super) priority: Reverse<u8>,
    pub(super) turn: Turn,
    pub(super) request: RequestNumber,
    pub(super) choice: u32,
}

impl SequenceKey {
    /// Returns the choice that computes the prompt for the whole request.
    pub(super) fn leader(self) -> Self {
        Self { choice: 0, ..self }
    }
}

/// The tokens of one choice: the prompt, followed by the generated ones.
#[derive(Debug)]
pub(super) struct TokenHistory {
    tokens: Vec<TokenId>,
    prompt: usize,
    /// Only tracked if the request has a penalty.
    earlier: Option<EarlierTokens>,
    constraint: Option<Box<dyn TokenConstraint>>,
    /// Whether the sequence has run, and has returned to the queue for lack of memory or for another tenant.
    pub(super) is_preempted: bool,
}

impl TokenHistory {
    pub(super) fn new(
        prompt: &[TokenId],
        generated: &[TokenId],
        has_penalty: bool,
        constraint: Option<Box<dyn TokenConstraint>>,
    ) -> Self {
        let tokens = [prompt, generated].concat();
        let earlier = has_penalty.then(|| EarlierTokens::new(prompt, generated));
        Self { tokens, prompt: prompt.len(), earlier, constraint, is_preempted: false }
    }

    pub(super) fn tokens(&self) -> &[TokenId] {
        &self.tokens
    }

    pub(super) fn prompt(&self) -> usize {
        self.prompt
    }

    /// Returns the number of generated tokens.
    pub(super) fn generated(&self) -> usize {
        self.tokens.len() - self.prompt
    }

    pub(super) fn earlier(&self) -> Option<&EarlierTokens> {
        self.earlier.as_ref()
    }

    pub(super) fn is_constrained(&self) -> bool {
        self.constraint.is_some()
    }

    /// Returns the tokens that may come next; `None` for all.
    pub(super) fn allowed(&mut self) -> Result<Option<Vec<u32>>, ConstraintFailure> {
        self.constraint.as_mut().map(|constraint| constraint.allowed()).transpose()
    }

    pub(super) fn push(&mut self, token: TokenId) -> Result<(), ConstraintFailure> {
        self.tokens.push(token);
        if let Some(earlier) = &mut self.earlier {
            earlier.push(token);
        }
        self.constraint.as_mut().map_or(Ok(()), |constraint| constraint.push(token))
    }

    /// Returns why the choice ends after these tokens; `None` if it goes on.
    pub(super) fn finish(&self, stop_conditions: &StopConditions) -> Option<FinishReason> {
        if self.constraint.as_ref().is_some_and(|constraint| constraint.is_finished()) {
            return Some(FinishReason::EndOfSequence);
        }
        stop_conditions.is_full(self.generated()).then_some(FinishReason::Length)
    }

    /// Returns the number of prompt positions that other choices can share: its full pages without its last token.
    pub(super) fn shareable(&self) -> usize {
        self.prompt.saturating_sub(1) / PAGE_POSITIONS * PAGE_POSITIONS
    }
}

/// A running sequence.
#[derive(Debug)]
pub(super) struct Running {
    pub(super) history: TokenHistory,
    pub(super) table: PageTable,
    /// Number of positions whose keys and values are computed.
    pub(super) computed: usize,
    pub(super) drafter: Option<Box<dyn Drafter>>,
    /// Number of tokens that the sequence had when it was admitted.
    admitted_with: usize,
}

impl Running {
    /// Starts after the pages found in the prefix cache.
    pub(super) fn new(history: TokenHistory, table: PageTable, drafter: Option<Box<dyn Drafter>>) -> Self {
        let computed = table.cached_pages() * PAGE_POSITIONS;
        Self { admitted_with: history.tokens().len(), history, table, computed, drafter }
    }

    /// Returns whether the sequence has generated a token since it was admitted.
    pub(super) fn has_progressed(&self) -> bool {
        self.history.tokens().len() > self.admitted_with
    }

    /// Returns the number of rows to compute before the next token can be sampled.
    pub(super) fn pending(&self) -> usize {
        self.history.tokens().len() - self.computed
    }

    pub(super) fn pages(&self) -> &[PageId] {
        self.table.pages()
    }

    /// Records that the next rows are computed, and adds full pages to the prefix cache.
    pub(super) fn advance(&mut self, rows: usize, pool: &mut PagePool) {
        self.computed += rows;
        let full = self.history.tokens()[..self.computed].chunks_exact(PAGE_POSITIONS);
        for page in full.skip(self.table.cached_pages()) {
            pool.cache_page(&mut self.table, page);
        }
    }
}
