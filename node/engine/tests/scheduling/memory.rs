//! Tests of the KV cache limit: memory is bounded, and running requests can always finish.

use helixflow_base::Sampling;
use helixflow_engine::compute::Limits;
use helixflow_engine::schedule::{Budget, RequestNumber, RequestRefusal};

use crate::oracle::streams;
use crate::test_scheduler::{AMPLE_LIMITS, TestScheduler, prompt, request, warm};

const TIGHT: Limits = Limits { pages: 4, ..AMPLE_LIMITS };

#[test]
fn requests_wait_while_memory_is_full_and_then_run() {
    let mut test_scheduler = TestScheduler::new(TIGHT, Budget::new(TIGHT, 8, 16));
    let requests: Vec<_> = (0..6).map(|family| request(prompt(family, 70), warm(50))).collect();
    let numbers: Vec<_> = requests.iter().map(|request| test_scheduler.submit(request.clone())).collect();
    test_scheduler.step();
    assert_eq!((test_scheduler.load().active, test_scheduler.load().queued), (2, 4), "two pages each");
    assert_eq!(test_scheduler.load().kv_pages_free, 0);

    test_scheduler.finish();
    for (number, request) in numbers.iter().zip(&requests) {
        assert_eq!(test_scheduler.events[number].streams(), streams(request, None));
    }

    test_scheduler.assert_all_pages_free();
}

#[test]
fn choices_that_exceed_the_memory_run_one_after_another() {
    let mut test_scheduler = TestScheduler::new(TIGHT, Budget::new(TIGHT, 8, 16));
    let request = request(prompt(1, 130), Sampling { choices: 5, ..warm(40) });
    let events = test_scheduler.run(request.clone());
    assert_eq!(events.streams(), streams(&request, None));
    test_scheduler.assert_all_pages_free();
}

#[test]
fn a_cached_prefix_is_evicted_when_its_memory_is_needed() {
    let mut test_scheduler = TestScheduler::new(TIGHT, Budget::new(TIGHT, 8, 16));
    let kept = request(prompt(1, 200), warm(10));
    test_scheduler.run(kept.clone());
    test_scheduler.run(request(prompt(2, 200), warm(10)));

    let events = test_scheduler.run(kept.clone());
    assert_eq!(events.usage().cached, 0);
    assert_eq!(events.streams(), streams(&kept, None));
}

#[test]
fn a_request_that_can_never_fit_is_refused_immediately() {
    let mut test_scheduler = TestScheduler::new(TIGHT, Budget::new(TIGHT, 8, 16));
    let result = test_scheduler.scheduler.submit(RequestNumber(0), request(prompt(1, 200), warm(60)));
    assert_eq!(result, Err(RequestRefusal::TooLarge { needed: 5, total: 4 }));
    assert!(!test_scheduler.scheduler.has_work());
}

#[test]
fn long_responses_share_the_memory_and_keep_their_tokens_when_they_must_wait() {
    for pages in 5..12 {
        let limits = Limits { pages, ..AMPLE_LIMITS };
        let budget = Budget { reserved_tokens: 20, ..Budget::new(limits, 8, 16) };
        let mut test_scheduler = TestScheduler::new(limits, budget);
        let sampling = |family| Sampling { choices: 1 + family % 2, ..warm(200) };
        let requests: Vec<_> = (0..4).map(|family| request(prompt(family, 70), sampling(family))).collect();
        let numbers: Vec<_> = requests.iter().map(|request| test_scheduler.submit(request.clone())).collect();
        test_scheduler.step();
        assert!(test_scheduler.load().active >= 2, "the whole response of each would take five pages");

        test_scheduler.finish();
        for (number, request) in numbers.iter().zip(&requests) {
            let events = &test_scheduler.events[number];
            assert_eq!(events.streams(), streams(request, None));
            assert_eq!((events.usage().cached, events.usage().replayed), (0, 0));
        }

        test_scheduler.assert_all_pages_free();
    }
}

#[test]
fn a_response_without_a_limit_ends_when_it_fills_the_memory() {
    let mut test_scheduler = TestScheduler::new(TIGHT, Budget::new(TIGHT, 8, 16));
    let events = test_scheduler.run(request(prompt(1, 200), warm(u32::MAX)));
    assert_eq!(events.streams(), streams(&request(prompt(1, 200), warm(57)), None));
}
