//! Fairness tests: the order of requests, and the latency of running streams.

use helixflow_base::{Sampling, TokenId};
use helixflow_engine::compute::Limits;
use helixflow_engine::kv::CacheSalt;
use helixflow_engine::schedule::{Budget, Request, RequestNumber};

use crate::test_scheduler::{AMPLE_LIMITS, TestScheduler, prompt, request, warm};
use crate::toy_model::PipelinedModel;

#[test]
fn a_running_stream_gets_a_token_in_every_step_of_a_long_prefill() {
    let mut test_scheduler = TestScheduler::new(AMPLE_LIMITS, Budget::new(AMPLE_LIMITS, 4, 8));
    test_scheduler.submit(request(prompt(1, 5), warm(200)));
    test_scheduler.step();
    test_scheduler.submit(request(prompt(2, 400), warm(5)));

    for _ in 0..400 / 8 {
        let stepped = test_scheduler.step();
        assert!(stepped.tokens >= 1, "the running stream was left out");
        assert!(stepped.rows <= 1 + 8, "a step of {} rows keeps the stream waiting", stepped.rows);
    }

    assert_eq!(test_scheduler.load().prefill_backlog, 0);
}

#[test]
fn every_sequence_advances_when_a_second_batch_needs_many_rows() {
    let limits = Limits { max_batched_tokens: 256, logit_rows: 128, pages: 128 };
    for sequences in [1, 64, 65, 100, 127, 128] {
        let model = Box::new(PipelinedModel::new(limits, 2).overlapping_from(64));
        let mut test_scheduler = TestScheduler::on(model, Budget::new(limits, 128, 256));
        for family in 0..sequences {
            test_scheduler.submit(request(prompt(family, 1), warm(20)));
        }

        for _ in 0..10 {
            test_scheduler.step();
        }

        for (number, events) in &test_scheduler.events {
            let tokens = events.tokens.get(&0).map_or(0, Vec::len);
            assert!(tokens >= 5, "{number:?} of {sequences} has {tokens} tokens after ten steps");
        }
    }
}

#[test]
fn requests_join_and_leave_at_every_step() {
    let mut test_scheduler = TestScheduler::with_ample_limits();
    for arrival in 0..10 {
        test_scheduler.submit(request(prompt(arrival, 5), warm(3)));
        test_scheduler.step();
        assert_eq!(test_scheduler.load().active, arrival.min(1) + 1, "three tokens take three steps");
    }
}

#[test]
fn a_higher_priority_overtakes_waiting_requests() {
    let mut test_scheduler = TestScheduler::new(AMPLE_LIMITS, Budget::new(AMPLE_LIMITS, 1, 8));
    let running = test_scheduler.submit(request(prompt(1, 5), warm(5)));
    test_scheduler.step();

    let low = test_scheduler.submit(request(prompt(2, 5), warm(5)));
    let high = test_scheduler.submit(Request { priority: 1, ..request(prompt(3, 5), warm(5)) });
    while test_scheduler.events[&high].end.is_none() {
        test_scheduler.step();
    }

    assert!(test_scheduler.events[&running].end.is_some(), "running requests are not preempted");
    assert!(test_scheduler.events[&low].tokens.is_empty());
}

#[test]
fn a_large_request_is_not_overtaken_by_small_ones() {
    let limits = Limits { pages: 4, ..AMPLE_LIMITS };
    let mut test_scheduler = TestScheduler::new(limits, Budget::new(limits, 8, 8));
    test_scheduler.submit(request(prompt(1, 5), warm(30)));
    test_scheduler.step();

    let large = test_scheduler.submit(request(prompt(2, 200), warm(10)));
    let small = test_scheduler.submit(request(prompt(3, 5), warm(3)));
    while test_scheduler.events[&large].tokens.is_empty() {
        assert!(
            test_scheduler.events[&small].tokens.is_empty(),
            "a page for the small one delays the large one"
        );
        test_scheduler.step();
    }

    test_scheduler.finish();
    test_scheduler.assert_all_pages_free();
}

/// Submits eight requests of one tenant and two of another one, for a batch of one sequence. Returns the numbers in the order of their
/// ends.
fn order_of(last_two: impl Fn(Request) -> Request) -> Vec<u64> {
    let mut test_scheduler = TestScheduler::new(AMPLE_LIMITS, Budget::new(AMPLE_LIMITS, 1, 8));
    let mut waiting: Vec<RequestNumber> = Vec::new();
    for family in 0..10 {
        let request = request(prompt(family, 5), warm(5));
        waiting.push(test_scheduler.submit(if family < 8 { request } else { last_two(request) }));
        test_scheduler.step();
    }

    let mut order = Vec::new();
    while !waiting.is_empty() {
        test_scheduler.step();
        waiting.retain(|number| {
            let has_ended = test_scheduler.events[number].end.is_some();
            if has_ended {
                order.push(number.0);
            }
            !has_ended
        });
    }

    order
}

#[test]
fn a_tenant_with_few_requests_does_not_wait_behind_another_ones_many() {
    assert_eq!(order_of(|request| request), [0, 1, 2, 3, 4, 5, 6, 7, 8, 9]);
    let order = order_of(|request| Request { salt: CacheSalt(2), ..request });
    let places = [8, 9].map(|number| order.iter().position(|ended| *ended == number));
    assert!(places < [Some(4), Some(6)], "{order:?}");
    assert_eq!(order.iter().filter(|number| **number < 8).count(), 8);
}

#[test]
fn a_continued_answer_goes_first() {
    let order = order_of(|request| Request { generated: vec![vec![TokenId(5)]], ..request });
    assert!(order.iter().position(|number| *number == 8) < Some(4), "{order:?}");
}

#[test]
fn a_tenant_gets_its_first_token_in_one_step_whatever_another_has_sent() {
    for generated in [Vec::new(), vec![vec![TokenId(5)]]] {
        for length in [2, 100] {
            let run = |is_disturbed: bool| {
                let mut test_scheduler = TestScheduler::new(AMPLE_LIMITS, Budget::new(AMPLE_LIMITS, 4, 8));
                let flood = |family| Request {
                    generated: generated.clone(),
                    ..request(prompt(family, length), warm(30))
                };
                let numbers: Vec<RequestNumber> =
                    (0..8).map(|family| test_scheduler.submit(flood(family))).collect();

                while test_scheduler.events[&numbers[0]].tokens.is_empty() {
                    test_scheduler.step();
                }

                if is_disturbed {
                    let quiet = test_scheduler
                        .submit(Request { salt: CacheSalt(2), ..request(prompt(9, 5), warm(5)) });
                    test_scheduler.step();
                    assert!(
                        !test_scheduler.events[&quiet].tokens.is_empty(),
                        "behind prompts of {length} tokens"
                    );
                }

                test_scheduler.finish();
                test_scheduler.assert_all_pages_free();
                numbers.iter().map(|number| test_scheduler.events[number].tokens.clone()).collect::<Vec<_>>()
            };
            assert_eq!(run(true), run(false), "a sequence that has yielded its slot has other tokens");
        }
    }
}

#[test]
fn sequences_that_yield_their_slots_to_a_request_without_memory_still_end() {
    for (depth, rows, prefill_rows) in [(2, 3, 1), (2, 4, 2)] {
        let limits = Limits { max_batched_tokens: rows, logit_rows: 16, pages: 4 };
        let model = Box::new(PipelinedModel::new(limits, depth));
        let mut test_scheduler = TestScheduler::on(model, Budget::new(limits, 2, prefill_rows));
        let mut submit = |tenant, family, length| {
            let sampling = Sampling { max_tokens: 30, ignore_eos: true, ..Sampling::default() };
            test_scheduler
                .submit(Request { salt: CacheSalt(tenant), ..request(prompt(family, length), sampling) });
            for _ in 0..6 {
                test_scheduler.step();
            }
        };

        submit(0, 0, 2);
        submit(0, 1, 3);
        submit(0, 1, 3);

        // This request needs every page.
        submit(1, 2, 199);
        for _ in 0..5000 {
            test_scheduler.step();
        }

        assert!(!test_scheduler.scheduler.has_work(), "no progress with depth {depth} and {rows} rows");
    }
}
