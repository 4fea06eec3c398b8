//! Determinism tests on real layers: tokens and log-probabilities are bit-identical alone or among sixteen others, in
//! chunks of any size, with its prefix computed or cached, continued, at 1 or 2 threads, for any split of layers, and
//! with each kernel set that the machine can run.

use std::collections::{BTreeMap, BTreeSet};

use helixflow_base::Sampling;
use helixflow_engine::KernelSet;
use helixflow_engine::compute::Compute;
use helixflow_engine::compute::cpu::CpuOptions;
use helixflow_engine::kv::CacheSalt;
use helixflow_engine::schedule::{Budget, Request};

use crate::oracle::Stream;
use crate::synthetic::{LAYERS, split, whole};
use crate::test_scheduler::{TestScheduler, prompt, request, warm};

const OPTIONS: CpuOptions =
    CpuOptions { threads: 1, kernels: KernelSet::Scalar, max_batched_tokens: 96, logit_rows: 32, pages: 96 };

/// Returns 17 requests: some share prefixes, greedy and random sampling, one or three choices.
fn requests() -> Vec<Request> {
    let one = |i: u32| {
        let sampling = match i % 4 {
            0 => Sampling { max_tokens: 24, logprobs: Some(2), ..Sampling::default() },
            1 => Sampling { choices: 3, ..warm(9) },
            _ => warm(16),
        };

        let family = i % 3;
        Request { seed: u64::from(i), ..request(prompt(family, 3 + 23 * (i as usize % 8)), sampling) }
    };
    (0..17).map(one).collect()
}

/// Runs each request alone on scalar kernels, one thread and whole prompts. All other runs must give the same streams.
fn reference() -> Vec<Vec<Stream>> {
    let mut test_scheduler = TestScheduler::on(whole(&OPTIONS), budget(&OPTIONS, 96));
    let alone = |(i, request): (usize, Request)| {
        // A unique salt prevents cache hits.
        let events = test_scheduler.run(Request { salt: CacheSalt(i as u128), ..request });
        assert_eq!(events.usage().cached, 0);
        events.streams()
    };
    requests().into_iter().enumerate().map(alone).collect()
}

fn budget(options: &CpuOptions, prefill_rows: usize) -> Budget {
    Budget { sequences: 32, max_batched_tokens: options.max_batched_tokens, prefill_rows, reserved_tokens: 8 }
}

/// Runs all requests together, twice: the second time with their prefixes in the cache.
fn assert_same(what: &str, compute: Box<dyn Compute>, budget: Budget, expected: &[Vec<Stream>]) {
    let mut test_scheduler = TestScheduler::on(compute, budget);
    let mut cached: BTreeMap<&str, u32> = BTreeMap::new();
    for round in ["computed", "cached"] {
        let numbers: Vec<_> = requests().into_iter().map(|request| test_scheduler.submit(request)).collect();
        test_scheduler.finish();
        for (i, number) in numbers.iter().enumerate() {
            let events = &test_scheduler.events[number];
            assert_eq!(events.streams(), expected[i], "{what}: request {i}, prefix {round}");
            *cached.entry(round).or_default() += events.usage().cached;
        }
    }

    assert!(cached["cached"] > cached["computed"], "the second round found no prefix: {cached:?}");
    test_scheduler.assert_all_pages_free();
}

#[test]
fn any_kernels_threads_chunks_and_split_of_layers_give_the_same_streams() {
    let expected = reference();
    let distinct_tokens: BTreeSet<_> = expected.iter().flatten().flat_map(Stream::ids).collect();
    assert!(
        distinct_tokens.len() > 100,
        "the synthetic weights generate too few different tokens: {distinct_tokens:?}"
    );

    for kernels in KernelSet::available() {
        for threads in [1, 2] {
            let options = CpuOptions { kernels, threads, ..OPTIONS };
            let what = format!("{kernels}, {threads} threads");
            assert_same(&what, whole(&options), budget(&options, 40), &expected);
        }
    }

    let fast = CpuOptions { kernels: KernelSet::best(), ..OPTIONS };
    for prefill_rows in [1, 7, 64] {
        let what = format!("chunks of {prefill_rows}");
        assert_same(&what, whole(&fast), budget(&fast, prefill_rows), &expected);
    }

    for at in 1..LAYERS {
        assert_same(&format!("split at layer {at}"), split(at, &fast), budget(&fast, 40), &expected);
    }
}

#[test]
fn a_stream_continued_at_any_point_has_the_same_bits() {
    let fast = CpuOptions { kernels: KernelSet::best(), ..OPTIONS };
    let whole_request = request(prompt(1, 70), warm(40));
    let all = TestScheduler::on(whole(&fast), budget(&fast, 96)).run(whole_request.clone()).streams();
    for cut in [1, 20, 39] {
        let generated = vec![all[0].ids()[..cut].to_vec()];
        let mut test_scheduler = TestScheduler::on(whole(&fast), budget(&fast, 5));
        let events = test_scheduler.run(Request { generated, ..whole_request.clone() });
        assert_eq!(events.tokens[&0], all[0].tokens[cut..]);
    }
}
