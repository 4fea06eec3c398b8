//! Batch invariance tests: a stream does not depend on other requests, chunk sizes or the prefix cache.

use helixflow_base::Sampling;
use helixflow_engine::compute::Limits;
use helixflow_engine::kv::CacheSalt;
use helixflow_engine::schedule::{Budget, Request};

use crate::oracle::streams;
use crate::test_scheduler::{AMPLE_LIMITS, TestScheduler, prompt, request, warm};

#[test]
fn a_single_stream_equals_the_reference() {
    for sampling in [Sampling { max_tokens: 50, ..Sampling::default() }, warm(100)] {
        let request = request(prompt(0, 90), sampling);
        assert_eq!(
            TestScheduler::with_ample_limits().run(request.clone()).streams(),
            streams(&request, None)
        );
    }
}

#[test]
fn a_stream_is_the_same_among_sixteen_others() {
    let mut test_scheduler = TestScheduler::with_ample_limits();
    let mut all = Vec::new();
    for other in 0..17_u32 {
        let sampling = if other % 3 == 0 { Sampling::default() } else { warm(20 + other) };
        let request = Request {
            seed: u64::from(other / 2),
            salt: CacheSalt(u128::from(other % 2)),
            ..request(prompt(other % 4, 20 + 17 * (other as usize % 7)), sampling)
        };
        all.push((test_scheduler.submit(request.clone()), request));
        test_scheduler.step();
    }

    test_scheduler.finish();
    for (number, request) in all {
        assert_eq!(test_scheduler.events[&number].streams(), streams(&request, None));
    }

    test_scheduler.assert_all_pages_free();
}

#[test]
fn a_stream_is_the_same_in_chunks_of_any_size() {
    let request = request(prompt(1, 150), warm(12));
    let expected = streams(&request, None);
    for rows in [1, 2, 3, 7, 31, 63, 64, 65, 200] {
        let limits = Limits { max_batched_tokens: rows, ..AMPLE_LIMITS };
        let mut test_scheduler = TestScheduler::new(limits, Budget::new(limits, 4, rows));
        assert_eq!(test_scheduler.run(request.clone()).streams(), expected, "chunks of {rows}");
    }
}

#[test]
fn a_stream_is_the_same_with_its_prefix_computed_or_cached() {
    for length in [1, 63, 64, 65, 127, 128, 129, 200] {
        let mut test_scheduler = TestScheduler::with_ample_limits();
        let request = request(prompt(2, length), warm(30));
        let computed = test_scheduler.run(request.clone());
        let found = test_scheduler.run(request.clone());
        assert_eq!(computed.usage().cached, 0);
        assert_eq!(found.usage().cached as usize, (length - 1) / 64 * 64);
        assert_eq!(found.streams(), computed.streams(), "a prompt of {length}");
        assert_eq!(found.streams(), streams(&request, None));
    }
}

#[test]
fn tenants_do_not_share_cached_prefixes() {
    let mut test_scheduler = TestScheduler::with_ample_limits();
    let mine = request(prompt(2, 200), warm(5));
    test_scheduler.run(mine.clone());
    let theirs = test_scheduler.run(Request { salt: CacheSalt(99), ..mine.clone() });
    assert_eq!(theirs.usage().cached, 0);
    assert_eq!(theirs.streams(), streams(&mine, None));
}

#[test]
fn a_response_is_cached_as_part_of_the_next_prompt() {
    let mut test_scheduler = TestScheduler::with_ample_limits();
    let first = request(prompt(3, 60), warm(100));
    let answer = test_scheduler.run(first.clone()).streams().remove(0).ids();
    let next = request([first.prompt, answer, prompt(4, 10)].concat(), warm(10));
    let events = test_scheduler.run(next.clone());
    assert_eq!(events.usage().cached, 128, "two full pages of prompt and answer");
    assert_eq!(events.streams(), streams(&next, None));
}

#[test]
fn a_stream_continued_at_any_point_equals_the_uninterrupted_one() {
    let whole = request(prompt(5, 70), Sampling { choices: 2, prompt_logprobs: Some(1), ..warm(80) });
    let expected = streams(&whole, None);
    let usage = TestScheduler::with_ample_limits().run(whole.clone()).usage();
    for cut in [0, 1, 5, 57, 58, 59, 79] {
        // The choices were interrupted at different lengths.
        let cuts = [cut, 79 - cut];
        let generated = expected.iter().zip(cuts).map(|(stream, cut)| stream.ids()[..cut].to_vec()).collect();
        let events = TestScheduler::with_ample_limits().run(Request { generated, ..whole.clone() });
        for ((stream, whole), cut) in events.streams().iter().zip(&expected).zip(cuts) {
            assert_eq!(stream.tokens, whole.tokens[cut..], "tokens and log-probabilities after {cut}");
            assert_eq!(stream.finish, whole.finish);
        }

        assert_eq!(events.usage().generated, usage.generated, "the bill is the same");
        assert_eq!((events.usage().replayed, events.prompt), (79, None));
    }
}

#[test]
fn choices_share_the_prompt_and_only_differ_by_their_random_numbers() {
    let mut test_scheduler = TestScheduler::with_ample_limits();
    let request = request(prompt(6, 140), Sampling { choices: 5, ..warm(10) });
    let number = test_scheduler.submit(request.clone());
    let rows = test_scheduler.finish();
    let events = &test_scheduler.events[&number];
    assert_eq!(events.streams(), streams(&request, None));

    let [first, second, ..] = &events.streams()[..] else { panic!("five choices") };
    assert_ne!(first.ids(), second.ids());

    // Two full pages are computed once, the other 12 positions by each choice, and 9 tokens are fed back.
    assert_eq!(rows, 128 + 5 * (12 + 9));
    assert_eq!((events.usage().generated, events.usage().prompt), (50, 140));

    test_scheduler.assert_all_pages_free();
}
