//! Tests of finish reasons: every request ends exactly once, with the right reason.

use helixflow_base::{FinishReason, Sampling, TokenId};
use helixflow_engine::compute::ComputeError;
use helixflow_engine::sampling::{ConstraintFailure, TokenConstraint};
use helixflow_engine::schedule::{Budget, Request, RequestFailure, StepError};

use crate::oracle::streams;
use crate::test_scheduler::{AMPLE_LIMITS, ClientBehavior, EOS, TestScheduler, prompt, request, warm};
use crate::toy_model::{CONTEXT, ERROR_TOKEN, NAN_TOKEN, PipelinedModel};

/// Returns a request that ends with an end-of-sequence token.
fn request_with_eos() -> Request {
    (0..200)
        .map(|seed| Request { seed, ..request(prompt(1, 20), Sampling { ignore_eos: false, ..warm(60) }) })
        .find(|request| (5..50).contains(&streams(request, None)[0].tokens.len()))
        .expect("a seed that ends by itself")
}

#[test]
fn an_end_of_sequence_token_ends_the_choice_and_is_not_reported() {
    let request = request_with_eos();
    let events = TestScheduler::with_ample_limits().run(request.clone());
    assert_eq!(events.finishes[&0], FinishReason::EndOfSequence);
    assert!(events.tokens[&0].iter().all(|chosen| chosen.token != EOS));
    assert_eq!(events.usage().generated as usize, events.tokens[&0].len());
}

#[test]
fn end_of_sequence_is_suppressed_before_min_tokens() {
    let mut request = request_with_eos();
    let length = streams(&request, None)[0].tokens.len() as u32;
    request.sampling.min_tokens = length + 5;
    let events = TestScheduler::with_ample_limits().run(request.clone());
    assert!(events.usage().generated >= length + 5);
    assert_eq!(events.streams(), streams(&request, None));
}

#[test]
fn an_ignored_end_of_sequence_is_reported_like_any_token() {
    let mut request = request_with_eos();
    request.sampling.ignore_eos = true;
    let events = TestScheduler::with_ample_limits().run(request);
    assert_eq!(events.finishes[&0], FinishReason::Length);
    assert!(events.tokens[&0].iter().any(|chosen| chosen.token == EOS));
}

#[test]
fn a_choice_ends_at_max_tokens_or_at_the_context_length() {
    let events = TestScheduler::with_ample_limits().run(request(prompt(1, 20), warm(7)));
    assert_eq!((events.finishes[&0], events.usage().generated), (FinishReason::Length, 7));
    let events = TestScheduler::with_ample_limits().run(request(prompt(1, CONTEXT - 3), warm(7)));
    assert_eq!((events.finishes[&0], events.usage().generated), (FinishReason::Length, 3));
}

#[test]
fn a_stop_string_ends_its_choice_in_the_same_step() {
    let mut test_scheduler = TestScheduler::with_ample_limits();
    let request = request(prompt(1, 20), warm(60));
    let number = test_scheduler.submit_to(ClientBehavior::StopAfter(4), request.clone());
    for _ in 0..4 {
        test_scheduler.step();
    }
    assert_eq!(test_scheduler.events[&number].streams(), streams(&request, Some(4)));

    test_scheduler.assert_all_pages_free();
}

#[test]
fn a_continued_choice_that_is_complete_ends_immediately() {
    let request = request(prompt(1, 20), warm(7));
    let generated = vec![streams(&request, None)[0].ids()];
    let mut test_scheduler = TestScheduler::with_ample_limits();
    let number = test_scheduler.submit(Request { generated, ..request });
    assert_eq!(test_scheduler.finish(), 0, "nothing is computed");
    assert_eq!(test_scheduler.events[&number].finishes[&0], FinishReason::Length);
    assert_eq!(test_scheduler.events[&number].usage().generated, 7);
}

#[test]
fn a_disconnected_client_frees_every_choice_in_the_same_step() {
    let mut test_scheduler = TestScheduler::with_ample_limits();
    let choices = Sampling { choices: 3, ..warm(60) };
    let number =
        test_scheduler.submit_to(ClientBehavior::DisconnectAfter(2), request(prompt(1, 100), choices));

    while test_scheduler.scheduler.has_work() {
        test_scheduler.step();
    }

    assert_eq!(test_scheduler.events[&number].tokens[&0].len(), 2);
    assert_eq!(test_scheduler.events[&number].end, None, "the client has disconnected");

    test_scheduler.assert_all_pages_free();
}

#[test]
fn a_cancelled_request_frees_its_memory_immediately() {
    let mut test_scheduler = TestScheduler::with_ample_limits();
    let number = test_scheduler.submit(request(prompt(1, 200), Sampling { choices: 3, ..warm(60) }));

    for _ in 0..6 {
        test_scheduler.step();
    }

    assert!(test_scheduler.load().kv_pages_free < test_scheduler.load().kv_pages_total);
    assert!(test_scheduler.scheduler.cancel(number));

    test_scheduler.assert_all_pages_free();
    assert!(!test_scheduler.scheduler.cancel(number), "it is already cancelled");
}

#[test]
fn nan_logits_only_fail_their_own_request() {
    let mut test_scheduler = TestScheduler::with_ample_limits();
    let good = request(prompt(1, 20), warm(10));
    let healthy = test_scheduler.submit(good.clone());
    let failing = test_scheduler.submit(request(vec![TokenId(5), NAN_TOKEN], warm(10)));
    test_scheduler.finish();
    assert!(matches!(test_scheduler.events[&failing].end, Some(Err(RequestFailure::Logits(_)))));
    assert_eq!(test_scheduler.events[&healthy].streams(), streams(&good, None));

    test_scheduler.assert_all_pages_free();
}

#[test]
fn a_step_that_cannot_be_computed_is_an_error() {
    let mut test_scheduler = TestScheduler::with_ample_limits();
    test_scheduler.submit(request(vec![ERROR_TOKEN], warm(10)));
    assert_eq!(test_scheduler.try_step(), Err(StepError::Compute(ComputeError::Lost)));
}

/// Allows only the token after the last one, until `last`. Fails at token 9.
#[derive(Clone, Debug)]
struct Counting {
    next: u32,
    last: u32,
}

impl TokenConstraint for Counting {
    fn allowed(&mut self) -> Result<Vec<u32>, ConstraintFailure> {
        if self.next == 9 { Err(ConstraintFailure("nine".to_owned())) } else { Ok(vec![1 << self.next]) }
    }

    fn push(&mut self, token: TokenId) -> Result<(), ConstraintFailure> {
        assert_eq!(token.0, self.next);
        self.next += 1;
        Ok(())
    }

    fn is_finished(&self) -> bool {
        self.next > self.last
    }

    fn boxed_clone(&self) -> Box<dyn TokenConstraint> {
        Box::new(self.clone())
    }
}

#[test]
fn each_choice_has_the_tokens_that_its_constraint_allows_and_ends_with_it() {
    let constraint = |next, last| Box::new(Counting { next, last }) as Box<dyn TokenConstraint>;
    let sampling = Sampling { ignore_eos: false, choices: 2, ..warm(4) };
    let request =
        Request { constraints: vec![constraint(3, 6), constraint(4, 8)], ..request(prompt(1, 20), sampling) };
    for depth in [1, 3] {
        let model = Box::new(PipelinedModel::new(AMPLE_LIMITS, depth));
        let mut test_scheduler = TestScheduler::on(model, Budget::new(AMPLE_LIMITS, 32, 32));
        let events = test_scheduler.run(request.clone());
        let tokens =
            |choice| events.tokens[&choice].iter().map(|sampled| sampled.token.0).collect::<Vec<_>>();
        assert_eq!((tokens(0), tokens(1)), (vec![3, 4, 5, 6], vec![4, 5, 6, 7]));
        assert_eq!(events.finishes[&0], FinishReason::EndOfSequence, "complete with its last token");
        assert_eq!(events.finishes[&1], FinishReason::Length);

        test_scheduler.assert_all_pages_free();
    }
}

#[test]
fn a_constraint_that_fails_ends_only_its_request() {
    let mut test_scheduler = TestScheduler::with_ample_limits();
    let other = test_scheduler.submit(request(prompt(2, 20), warm(8)));
    let constraints: Vec<Box<dyn TokenConstraint>> = vec![Box::new(Counting { next: 8, last: 30 })];
    let events = test_scheduler.run(Request { constraints, ..request(prompt(1, 20), warm(8)) });
    let failure = RequestFailure::Constraint(ConstraintFailure("nine".to_owned()));
    assert_eq!((events.tokens[&0].len(), events.end), (1, Some(Err(failure))));
    assert_eq!(test_scheduler.events[&other].tokens[&0].len(), 8);

    test_scheduler.assert_all_pages_free();
}
