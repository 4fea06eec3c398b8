//! Tests with random arrivals, cancellations and disconnects: nothing leaks, every request ends exactly once, and every
//! stream is correct.

use std::collections::BTreeMap;

use helixflow_base::Sampling;
use helixflow_engine::compute::Limits;
use helixflow_engine::kv::CacheSalt;
use helixflow_engine::schedule::{Budget, Request, RequestNumber};
use proptest::prelude::*;

use crate::oracle::{scored_prompt, streams};
use crate::test_scheduler::{ClientBehavior, TestScheduler, prompt, request, warm};
use crate::toy_model::PipelinedModel;

/// Enough pages for any single choice of the requests below.
const LEAST_PAGES: usize = 4;
/// More than if every token of every choice had its whole history recomputed, one row in each step.
const MAX_STEPS: usize = 1_000_000;

#[derive(Clone, Debug)]
struct Arrival {
    /// Steps before the arrival.
    pause: usize,
    request: Request,
    behavior: ClientBehavior,
    /// Steps before the cancellation.
    cancel: Option<usize>,
}

fn sampling() -> impl Strategy<Value = Sampling> {
    (1_u32..40, 1_u32..4, any::<bool>(), any::<bool>(), prop::option::weighted(0.25, 0_u32..3)).prop_map(
        |(max_tokens, choices, greedy, ignore_eos, prompt_logprobs)| {
            let base = if greedy { Sampling { max_tokens, ..Sampling::default() } } else { warm(max_tokens) };
            Sampling { choices, ignore_eos, logprobs: None, prompt_logprobs, ..base }
        },
    )
}

fn arrival() -> impl Strategy<Value = Arrival> {
    let behavior = prop_oneof![
        4 => Just(ClientBehavior::ReadAll),
        1 => (1_usize..20).prop_map(ClientBehavior::StopAfter),
        1 => (1_usize..20).prop_map(ClientBehavior::DisconnectAfter),
    ];

    let cancel = prop_oneof![4 => Just(None), 1 => (0_usize..30).prop_map(Some)];
    let shape = (0_u32..3, 1_usize..200, 0_u8..2, 0_u128..2, any::<u64>());
    (0_usize..6, shape, sampling(), behavior, cancel).prop_map(
        |(pause, shape, sampling, behavior, cancel)| {
            let (family, length, priority, salt, seed) = shape;
            let salt = CacheSalt(salt);
            let request = Request { priority, salt, seed, ..request(prompt(family, length), sampling) };
            Arrival { pause, request, behavior, cancel }
        },
    )
}

/// A running random load.
struct RandomLoad {
    test_scheduler: TestScheduler,
    cancels: BTreeMap<usize, Vec<RequestNumber>>,
    steps: usize,
}

impl RandomLoad {
    fn step(&mut self) {
        self.test_scheduler.step();
        self.steps += 1;
        for number in self.cancels.remove(&self.steps).unwrap_or_default() {
            self.test_scheduler.scheduler.cancel(number);
        }
    }
}

/// Checks the events of a request against its client's behavior.
fn assert_correct_events(test_scheduler: &TestScheduler, number: RequestNumber, arrival: &Arrival) {
    let events = &test_scheduler.events[&number];
    let stop = if let ClientBehavior::StopAfter(stop) = arrival.behavior { Some(stop) } else { None };
    let whole = streams(&arrival.request, stop);
    for (choice, tokens) in &events.tokens {
        assert!(whole[*choice as usize].tokens.starts_with(tokens), "a wrong token");
    }

    match &events.end {
        Some(end) => {
            assert_eq!(events.streams(), whole);
            assert_eq!(events.prompt, scored_prompt(&arrival.request));
            let generated: usize = whole.iter().map(|stream| stream.tokens.len()).sum();
            assert_eq!(end.as_ref().map(|usage| usage.generated as usize), Ok(generated));
        }
        None => {
            let gone = matches!(arrival.behavior, ClientBehavior::DisconnectAfter(_));
            assert!(gone || arrival.cancel.is_some(), "a request without an end");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn nothing_leaks_and_every_stream_is_correct(
        arrivals in prop::collection::vec(arrival(), 1..24),
        pages in LEAST_PAGES..24,
        rows in 1_usize..80,
        sequences in 1_usize..20,
        prefill_rows in 1_usize..40,
        depth in 1_usize..5,
    ) {
        let limits = Limits { max_batched_tokens: rows, logit_rows: 16, pages };
        let model = Box::new(PipelinedModel::new(limits, depth));
        let test_scheduler = TestScheduler::on(model, Budget::new(limits, sequences, prefill_rows));
        let mut load = RandomLoad { test_scheduler, cancels: BTreeMap::new(), steps: 0 };
        let mut numbers = Vec::new();

        for arrival in &arrivals {
            (0..arrival.pause).for_each(|_| load.step());
            let number = load.test_scheduler.submit_to(arrival.behavior, arrival.request.clone());
            if let Some(after) = arrival.cancel {
                load.cancels.entry(load.steps + after + 1).or_default().push(number);
            }
            numbers.push(number);
        }

        while load.test_scheduler.scheduler.has_work() {
            load.step();
            prop_assert!(load.steps < MAX_STEPS, "the requests make no progress");
        }

        for (number, arrival) in numbers.into_iter().zip(&arrivals) {
            assert_correct_events(&load.test_scheduler, number, arrival);
        }

        load.test_scheduler.assert_all_pages_free();
    }
}
