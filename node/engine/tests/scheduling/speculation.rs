//! Tests of speculative decoding: whatever is drafted, every event is the same as without drafts.

use helixflow_base::{Sampling, TokenId};
use helixflow_engine::compute::Limits;
use helixflow_engine::compute::cpu::CpuOptions;
use helixflow_engine::sampling::{ConstraintFailure, TokenConstraint};
use helixflow_engine::schedule::{Budget, Drafter, NgramDrafter, Request};
use proptest::prelude::*;

use crate::synthetic::with_experts;
use crate::test_scheduler::{
    AMPLE_LIMITS, ClientBehavior, RecordedEvents, TestScheduler, prompt, request, warm,
};
use crate::toy_model::PipelinedModel;

/// Knows the answers, and spoils every `wrong_every`th position of them.
#[derive(Clone, Debug)]
struct Cheat {
    sequences: Vec<Vec<TokenId>>,
    wrong_every: usize,
}

impl Drafter for Cheat {
    fn draft(&mut self, tokens: &[TokenId], limit: usize, _: f32) -> Vec<TokenId> {
        let known =
            self.sequences.iter().find_map(|sequence| sequence.strip_prefix(tokens)).unwrap_or_default();
        let guess = |index: usize| {
            let right = known.get(index).filter(|_| !(tokens.len() + index).is_multiple_of(self.wrong_every));
            right.copied().unwrap_or(TokenId(2 + index as u32))
        };
        (0..limit).map(guess).collect()
    }

    fn fresh(&self) -> Box<dyn Drafter> {
        Box::new(self.clone())
    }
}

/// Allows even and odd tokens in turns, and is complete after this many.
#[derive(Clone, Debug)]
struct Alternating(u32);

impl TokenConstraint for Alternating {
    fn allowed(&mut self) -> Result<Vec<u32>, ConstraintFailure> {
        Ok(vec![0x5555_5550 << (self.0 % 2)])
    }

    fn push(&mut self, token: TokenId) -> Result<(), ConstraintFailure> {
        assert_eq!(token.0 % 2, self.0 % 2);
        self.0 -= 1;
        Ok(())
    }

    fn is_finished(&self) -> bool {
        self.0 == 0
    }

    fn boxed_clone(&self) -> Box<dyn TokenConstraint> {
        Box::new(self.clone())
    }
}

fn any_request() -> impl Strategy<Value = (Request, ClientBehavior)> {
    let sampling = (0..3, 1_u32..150, 1_u32..3, any::<bool>(), 0_u32..20).prop_map(
        |(kind, max_tokens, choices, ignore_eos, least)| {
            let base = match kind {
                0 => Sampling::default(),
                1 => Sampling { temperature: 0.9, ..Sampling::default() },
                _ => warm(max_tokens),
            };
            Sampling { max_tokens, choices, ignore_eos, min_tokens: least.min(max_tokens), ..base }
        },
    );

    let behavior = prop_oneof![3 => Just(ClientBehavior::ReadAll), 1 => (8_usize..40).prop_map(ClientBehavior::StopAfter)];
    let shape =
        (0_u32..2, 1_usize..140, any::<u64>(), prop::option::weighted(0.25, 1_u32..60), any::<bool>());
    (sampling, behavior, shape).prop_map(
        |(sampling, behavior, (family, length, seed, constrained, has_moved))| {
            let choices = sampling.choices as usize;
            let constraint = constrained.map(|tokens| Alternating(tokens).boxed_clone());
            let constraints = constraint.map(|constraint| vec![constraint; choices]).unwrap_or_default();
            let generated =
                if has_moved && sampling.max_tokens > 5 { vec![prompt(7, 5); choices] } else { Vec::new() };
            (Request { seed, constraints, generated, ..request(prompt(family, length), sampling) }, behavior)
        },
    )
}

/// Returns the events of each request, and the number of steps.
fn run(mut scheduler: TestScheduler, requests: &[(Request, ClientBehavior)]) -> (Vec<RecordedEvents>, usize) {
    let mut steps = 0;

    // The second round reads the pages that the first has left in the prefix cache.
    for _ in 0..2 {
        for (request, behavior) in requests {
            scheduler.submit_to(*behavior, request.clone());
        }
        while scheduler.scheduler.has_work() {
            scheduler.step();
            steps += 1;
        }
    }

    scheduler.assert_all_pages_free();
    (scheduler.events.into_values().collect(), steps)
}

fn cheat(
    requests: &[(Request, ClientBehavior)],
    events: &[RecordedEvents],
    wrong_every: usize,
) -> Box<dyn Drafter> {
    let mut sequences = Vec::new();
    for ((request, _), events) in requests.iter().zip(events) {
        let earlier = request.generated.first().cloned().unwrap_or_default();
        sequences.extend(
            events.streams().iter().map(|stream| [&request.prompt[..], &earlier, &stream.ids()].concat()),
        );
    }

    Box::new(Cheat { sequences, wrong_every })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn drafts_change_no_token(
        requests in prop::collection::vec(any_request(), 1..4),
        wrong_every in 1_usize..30,
        (pages, rows, logit_rows, depth) in (5_usize..12, 2_usize..80, 1_usize..40, 1_usize..4),
    ) {
        let limits = Limits { max_batched_tokens: rows, logit_rows, pages };
        let budget = Budget { reserved_tokens: 20, ..Budget::new(limits, 4, 16) };
        let start = || TestScheduler::on(Box::new(PipelinedModel::new(limits, depth)), budget);
        let (plain, _) = run(start(), &requests);
        for drafter in [cheat(&requests, &plain, wrong_every), Box::<NgramDrafter>::default()] {
            let mut scheduler = start();
            scheduler.scheduler.speculate(drafter);
            for (drafted, plain) in run(scheduler, &requests).0.iter().zip(&plain) {
                prop_assert_eq!((drafted.streams(), drafted.usage().generated), (plain.streams(), plain.usage().generated));
            }
        }
    }
}

#[test]
fn right_drafts_save_steps() {
    let start = || TestScheduler::new(AMPLE_LIMITS, Budget::new(AMPLE_LIMITS, 4, 16));
    let requests = [(request(prompt(1, 10), warm(161)), ClientBehavior::ReadAll)];
    let (plain, steps) = run(start(), &requests);
    let mut scheduler = start();
    scheduler.scheduler.speculate(cheat(&requests, &plain, usize::MAX));
    assert_eq!((steps, run(scheduler, &requests)), (2 * 161, (plain, 2 * 11)));
}

#[test]
fn a_model_with_experts_has_the_same_bits_alone_in_a_batch_and_with_drafts() {
    let options = CpuOptions { threads: 2, ..CpuOptions::default() };
    let start = || TestScheduler::on(with_experts(&options), Budget::new(options.limits(), 4, 16));
    let sampling = Sampling { logprobs: Some(2), ..warm(40) };
    let requests =
        [1, 2, 3].map(|family| (request(prompt(family, 30), sampling.clone()), ClientBehavior::ReadAll));
    let (plain, steps) = run(start(), &requests);

    for ((request, _), batched) in requests.iter().zip(&plain) {
        assert_eq!(start().run(request.clone()).streams(), batched.streams());
    }

    let mut scheduler = start();
    scheduler.scheduler.speculate(cheat(&requests, &plain, 7));
    let (drafted, fewer_steps) = run(scheduler, &requests);
    assert!(fewer_steps < steps, "no draft was accepted");
    assert!(drafted.iter().map(RecordedEvents::streams).eq(plain.iter().map(RecordedEvents::streams)));
}
