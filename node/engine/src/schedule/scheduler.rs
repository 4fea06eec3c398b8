//! The scheduler's state machine: waiting and running sequences, and one step.
//!
//! `admission` selects the sequences of the batch, `results` processes a computed step.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use helixflow_base::{LoadReport, Sampling, TokenId, Usage};

use super::draft::{Drafter, allowance};
use super::event::{RequestEvent, RequestFailure, SinkResponse};
use super::plan::{Budget, Span, plan};
use super::request::{Request, RequestLimits, RequestNumber, RequestRefusal, positions};
use super::sequence::{Running, SequenceKey, TokenHistory};
use super::turns::Turns;
use crate::compute::{Batch, BatchRow, Compute, ComputeError, Limits, Output, PageId};
use crate::kv::{CacheSalt, PagePool};
use crate::sampling::{SampledToken, Sampler, StopConditions};

/// Receives the events of all requests.
pub(super) type Deliver<'a> = &'a mut dyn FnMut(RequestNumber, RequestEvent) -> SinkResponse;

/// The statistics of one step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StepStats {
    /// Rows computed.
    pub rows: usize,
    /// Tokens generated.
    pub tokens: usize,
}

/// The step failed. The scheduler must not be used any more.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StepError {
    /// The layers could not be computed.
    #[error(transparent)]
    Compute(#[from] ComputeError),
    /// A sequence needs more pages than it has reserved.
    #[error("a sequence needs more KV pages than it has reserved; report this")]
    PageAccounting,
}

impl From<StepError> for RequestFailure {
    fn from(error: StepError) -> Self {
        match error {
            StepError::Compute(error) => Self::Compute(error),
            StepError::PageAccounting => Self::PageAccounting,
        }
    }
}

/// The common state of a request's choices.
#[derive(Debug)]
pub(super) struct ActiveRequest {
    pub(super) sampling: Sampling,
    pub(super) seed: u64,
    pub(super) salt: CacheSalt,
    pub(super) stop_conditions: StopConditions,
    pub(super) usage: Usage,
    /// The choices that have not ended.
    pub(super) open: BTreeSet<SequenceKey>,
    /// The prompt tokens that have their log-probabilities; `None` if the request wants none, or has received them.
    pub(super) scored: Option<Vec<SampledToken>>,
}

/// The rows of one sequence in a batch, followed by a row for each token of its draft.
#[derive(Debug)]
pub(super) struct SequenceRows {
    pub(super) span: Span<SequenceKey>,
    pub(super) draft: Vec<TokenId>,
    /// The number of rows whose logits score a prompt token.
    pub(super) scored: usize,
}

/// Schedules all requests of an engine.
#[derive(Debug)]
pub struct Scheduler {
    pub(super) bounds: RequestLimits,
    pub(super) budget: Budget,
    pub(super) pool: PagePool,
    pub(super) requests: BTreeMap<RequestNumber, ActiveRequest>,
    pub(super) waiting: BTreeMap<SequenceKey, TokenHistory>,
    /// For each priority.
    pub(super) turns: BTreeMap<u8, Turns>,
    pub(super) running: BTreeMap<SequenceKey, Running>,
    /// The tenants by their last turn at the rows for prompts, the earliest first.
    pub(super) prefilled: Vec<CacheSalt>,
    pub(super) sampler: Sampler,
    pub(super) output: Output,
    /// The rows of the batches that are under way, the oldest first.
    under_way: VecDeque<Vec<SequenceRows>>,
    pub(super) drafter: Option<Box<dyn Drafter>>,
}

impl Scheduler {
    /// Creates a scheduler without requests.
    pub fn new(bounds: RequestLimits, budget: Budget) -> Self {
        Self {
            bounds,
            budget,
            pool: PagePool::new(bounds.pages),
            requests: BTreeMap::new(),
            waiting: BTreeMap::new(),
            turns: BTreeMap::new(),
            running: BTreeMap::new(),
            prefilled: Vec::new(),
            sampler: Sampler::default(),
            output: Output::default(),
            under_way: VecDeque::new(),
            drafter: None,
        }
    }

    /// Lets sequences that are admitted from now on decode speculatively, each with a drafter of this kind.
    pub fn speculate(&mut self, drafter: Box<dyn Drafter>) {
        self.drafter = Some(drafter);
    }

    /// Queues a request. Numbers must increase: they are the order of arrival.
    pub fn submit(&mut self, number: RequestNumber, request: Request) -> Result<(), RequestRefusal> {
        self.bounds.check(&request)?;
        let stop_conditions = self.bounds.stop_conditions(&request);
        let Request { prompt, generated, sampling, constraints, seed, salt, priority, .. } = request;

        if self.waiting.is_empty() {
            self.turns.values_mut().for_each(Turns::clear);
        }

        // Somebody reads a continued answer already, and has waited for its first token.
        let tokens = positions(prompt.len(), &stop_conditions)
            .min(prompt.len() + self.budget.reserved_tokens)
            * sampling.choices as usize;

        let is_new = generated.iter().all(Vec::is_empty);
        let turn = if is_new { self.turns.entry(priority).or_default().take(salt, tokens) } else { 0 };
        let mut open = BTreeSet::new();
        let mut constraints = constraints.into_iter();
        for choice in 0..sampling.choices {
            let key = SequenceKey { priority: Reverse(priority), turn, request: number, choice };
            let generated_tokens = generated.get(choice as usize).map_or(&[][..], Vec::as_slice);
            let history =
                TokenHistory::new(&prompt, generated_tokens, sampling.has_penalty(), constraints.next());
            self.waiting.insert(key, history);
            open.insert(key);
        }

        let usage = Usage {
            prompt: count(prompt.len()),
            generated: count(generated.iter().map(Vec::len).sum()),
            ..Usage::default()
        };

        let first = prompt.first().filter(|_| is_new && sampling.prompt_logprobs.is_some());
        let scored = first.map(|&token| vec![SampledToken { token, logprobs: None }]);
        self.requests
            .insert(number, ActiveRequest { sampling, seed, salt, stop_conditions, usage, open, scored });
        Ok(())
    }

    /// Drops a request and frees its memory, without an event. Returns false if the request does not exist.
    pub fn cancel(&mut self, number: RequestNumber) -> bool {
        let Some(request) = self.requests.remove(&number) else { return false };
        for key in request.open {
            self.waiting.remove(&key);
            if let Some(running) = self.running.remove(&key) {
                self.pool.release(running.table);
            }
        }

        true
    }

    /// Returns whether there are any requests.
    pub fn has_work(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Returns the number of requests with a choice that is not in the batch yet.
    pub fn waiting(&self) -> usize {
        let mut last = None;
        self.waiting.keys().filter(|key| last.replace(key.request) != Some(key.request)).count()
    }

    /// Returns the number of these requests that each tenant has.
    pub fn waiting_by_tenant(&self) -> BTreeMap<CacheSalt, usize> {
        let mut last = None;
        let mut counts = BTreeMap::new();
        for key in self.waiting.keys().filter(|key| last.replace(key.request) != Some(key.request)) {
            if let Some(request) = self.requests.get(&key.request) {
                *counts.entry(request.salt).or_default() += 1;
            }
        }

        counts
    }

    /// Returns the load. The speed is 0, because the scheduler has no clock.
    pub fn load(&self) -> LoadReport {
        let waiting = self.waiting.iter().map(|(key, history)| {
            let shared = if key.choice == 0 { 0 } else { history.shareable() };
            history.tokens().len() - shared
        });

        let running = self.running.values().map(Running::pending).filter(|&pending| pending > 1);
        LoadReport {
            queued: count(self.waiting()),
            active: count(self.running.len()),
            kv_pages_free: count(self.pool.available()),
            kv_pages_total: count(self.pool.total()),
            prefill_backlog: count(waiting.chain(running).sum()),
            millitokens_per_second: 0,
            busy_milli: 0,
            sequences: count(self.budget.sequences),
        }
    }

    /// Begins as many batches of the admitted sequences as may be under way, finishes the oldest and sends its events.
    pub fn step(&mut self, compute: &mut dyn Compute, deliver: Deliver<'_>) -> Result<StepStats, StepError> {
        while self.under_way.len() < compute.depth() && self.begin(compute)? {}
        let Some(batch) = self.under_way.pop_front() else { return Ok(StepStats::default()) };
        compute.finish(&mut self.output)?;
        let tokens = self.process_results(&batch, deliver);
        Ok(StepStats { rows: batch.iter().map(|rows| rows.span.rows + rows.draft.len()).sum(), tokens })
    }

    /// Begins a batch with a fair share of the sequences. Returns false if there are too few rows to compute.
    ///
    /// The rows count as computed from now on: whatever reads their pages is in a later batch, or in this one.
    fn begin(&mut self, compute: &mut dyn Compute) -> Result<bool, StepError> {
        // Only as many shares as can each begin beside another: a smaller remainder would never get its turn.
        let shares = (self.running.len() / compute.overlap_rows().max(1)).min(compute.depth());
        let share = self.running.len().div_ceil(shares.max(1));
        let pending = self.running.iter().map(|(&key, running)| (key, running.pending()));
        let mut pending: Vec<(SequenceKey, usize)> =
            pending.filter(|(_, rows)| *rows > 0).take(share).collect();
        self.order_prompts(&mut pending);

        let mut spans = plan(&pending, self.budget);
        self.limit_scored_rows(&mut spans, compute.limits().logit_rows);

        let fewest = if self.under_way.is_empty() { 1 } else { compute.overlap_rows() };
        if spans.iter().map(|span| span.rows).sum::<usize>() < fewest {
            return Ok(false);
        }

        self.record_prefill(&spans);
        let batch = self.add_drafts(spans, compute.limits());
        self.begin_rows(&batch, compute)?;
        for SequenceRows { span, .. } in &batch {
            if let Some(running) = self.running.get_mut(&span.key) {
                running.advance(span.rows, &mut self.pool);
            }
        }

        self.under_way.push_back(batch);
        Ok(true)
    }

    fn add_drafts(&mut self, spans: Vec<Span<SequenceKey>>, limits: Limits) -> Vec<SequenceRows> {
        let only_decodes = spans.iter().all(|span| span.rows == 1 && span.complete);
        let free_rows = self.budget.max_batched_tokens.min(limits.logit_rows).saturating_sub(spans.len());
        let allowance = allowance(self.running.len(), free_rows).filter(|_| only_decodes);
        let with_draft = |span: Span<SequenceKey>| {
            let draft = allowance.and_then(|(limit, least_chance)| self.draft(span.key, limit, least_chance));
            let scored = if self.is_scoring(span.key) { span.rows - usize::from(span.complete) } else { 0 };
            SequenceRows { span, draft: draft.unwrap_or_default(), scored }
        };
        spans.into_iter().map(with_draft).collect()
    }

    fn draft(&mut self, key: SequenceKey, limit: usize, least_chance: f32) -> Option<Vec<TokenId>> {
        let request = self.requests.get(&key.request)?;
        let running = self.running.get_mut(&key)?;
        let tokens = running.history.tokens();
        let room = positions(running.history.prompt(), &request.stop_conditions).saturating_sub(tokens.len());
        let draft = running.drafter.as_mut()?.draft(tokens, limit.min(room), least_chance);
        self.pool.reserve(&mut running.table, tokens.len() + draft.len()).then_some(draft)
    }

    /// Passes the planned rows on.
    fn begin_rows(&mut self, batch: &[SequenceRows], compute: &mut dyn Compute) -> Result<(), StepError> {
        for SequenceRows { span, draft, .. } in batch {
            let has_pages = self.running.get_mut(&span.key).is_some_and(|running| {
                let end = running.computed + span.rows + draft.len();
                self.pool.grow(&mut running.table, end)
            });
            if !has_pages {
                return Err(StepError::PageAccounting);
            }
        }

        let mut rows = Vec::with_capacity(self.budget.max_batched_tokens);
        let mut tables: Vec<&[PageId]> = Vec::with_capacity(batch.len());
        let mut draws = Vec::new();
        for SequenceRows { span, draft, scored } in batch {
            let Some(running) = self.running.get(&span.key) else { continue };
            let tokens = running.history.tokens();
            let first = running.computed;
            let next = (first..).zip(tokens[first..first + span.rows].iter().chain(draft));
            rows.extend(next.map(|(position, &token)| BatchRow {
                token,
                position: count(position),
                table: count(tables.len()),
                logits: *scored > 0 || position + 1 >= tokens.len(),
            }));

            draws.extend(std::iter::repeat_n(None, *scored));
            draws.extend((0..=draft.len()).filter(|_| span.complete).map(|ahead| self.draw(span.key, ahead)));
            tables.push(running.pages());
        }

        compute.begin(&Batch { rows: &rows, tables: &tables }, &draws, &mut self.output)?;
        Ok(())
    }
}

/// Converts a count of tokens, pages or requests, which all fit 32 bits.
pub(super) fn count(value: usize) -> u32 {
    u32::try_from(value).unwrap_or(u32::MAX)
}
