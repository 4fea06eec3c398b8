//! Batch invariance: a request's tokens and log-probabilities are bit-identical regardless of concurrent requests, chunked
//! prefill, cached prefixes, the number of threads, the split of layers, and the instruction set of the kernels.
//!
//! `make verify-engine` also tests every split into two ranges, and runs the scalar kernels on every request.
#![expect(clippy::print_stdout, reason = "a test prints the comparisons it made")]

use anyhow::{Context, Result};
use helixflow_engine::compute::cpu::{CpuModel, CpuOptions};
use helixflow_engine::compute::{LocalLayers, Pipeline};
use helixflow_engine::gguf::GgufFile;
use helixflow_engine::kv::CacheSalt;
use helixflow_engine::schedule::Request;
use helixflow_engine::{Engine, EngineOptions, KernelSet};
use helixflow_model::{LayerRange, Sampling, TokenId};
use helixflow_tests::answers::{Answer, run_requests};
use helixflow_tests::{default_model, full_counts};
use helixflow_text::Tokenizer;

/// The number of concurrent requests.
const REQUESTS: usize = 17;
/// The number of tokens of each answer.
const TOKENS: u32 = 10;
/// All requests together take fewer steps than this if they run concurrently: about five for the prompts and one for each
/// token.
const MAX_STEPS: u64 = 24;
const LAYERS: u32 = 30;
/// The number of requests for the scalar kernels in `make test`: they need a second for a few tokens.
const SCALAR_SAMPLE: usize = 2;

/// Returns requests with prompts of 4 to 148 tokens from the texts; every other one uses random sampling.
fn requests() -> Result<Vec<Request>> {
    let tokenizer = Tokenizer::new(&default_model::vocabulary(default_model::open()?.metadata())?)?;
    let texts = default_model::texts(&tokenizer)?;
    let request = |number: usize| {
        let tokens = &texts[number % texts.len()].tokens;
        let temperature = if number.is_multiple_of(2) { 0.0 } else { 0.9 };
        Request {
            prompt: tokens[..4 + 9 * number].to_vec(),
            generated: Vec::new(),
            sampling: Sampling {
                temperature,
                max_tokens: TOKENS,
                ignore_eos: true,
                logprobs: Some(3),
                ..Sampling::default()
            },
            constraints: Vec::new(),
            seed: number as u64,
            eos: vec![TokenId(2)],
            salt: CacheSalt::default(),
            priority: 0,
        }
    };
    Ok((0..REQUESTS).map(request).collect())
}

fn options(kernels: KernelSet, threads: usize, max_batched_tokens: usize) -> CpuOptions {
    CpuOptions { kernels, threads, max_batched_tokens, ..CpuOptions::default() }
}

/// Starts an engine that may fill whole steps with prompts, so that all requests soon generate concurrently.
fn start(file: &GgufFile, cuts: &[u32], options: &CpuOptions) -> Result<Engine> {
    let load = |cut: &[u32]| -> Result<Box<dyn LocalLayers>> {
        Ok(Box::new(CpuModel::load(
            file,
            LayerRange { first: cut[0], end: cut[1] },
            options,
            &mut |_, _| {},
        )?))
    };
    let model = Pipeline::join(cuts.windows(2).map(load).collect::<Result<_>>()?).context("a range")?;

    let engine = EngineOptions {
        sequences: REQUESTS,
        prefill_rows: options.max_batched_tokens,
        ..EngineOptions::default()
    };
    Ok(Engine::start(model, &engine)?)
}

/// The statistics of a run.
struct Run {
    /// The number of prompt tokens found in the cache.
    cached: u32,
    steps: u64,
}

/// Runs each request alone on an engine with one thread, its prompt in one chunk: the expected answers.
fn run_alone(file: &GgufFile, requests: &[Request]) -> Result<Vec<Answer>> {
    let engine = start(file, &[0, LAYERS], &options(KernelSet::best(), 1, 256))?;
    let mut expected = Vec::new();
    for (number, request) in requests.iter().enumerate() {
        // With a salt of its own, the request cannot use another request's cached prefix.
        let request = Request { salt: CacheSalt(number as u128), ..request.clone() };
        let answer = run_requests(&engine, &[request])?.remove(0);
        assert_eq!(answer.usage.cached, 0);
        expected.push(answer);
    }

    Ok(expected)
}

/// Runs all requests together and checks that their answers are the expected ones.
fn check_together(engine: &Engine, requests: &[Request], expected: &[Answer], what: &str) -> Result<Run> {
    let before = engine.progress().steps;
    let together = run_requests(engine, requests).with_context(|| what.to_owned())?;
    for (number, (answer, expected)) in together.iter().zip(expected).enumerate() {
        assert_eq!(answer.events, expected.events, "{what}: request {number}");
    }

    let steps = engine.progress().steps - before;
    let cached = together.iter().map(|answer| answer.usage.cached).sum();
    println!("{what}: {} answers are the same, in {steps} steps, {cached} tokens cached", requests.len());
    Ok(Run { cached, steps })
}

#[test]
#[ignore = "the engine's full suites: make verify-engine-suites"]
fn an_answer_depends_only_on_its_request() -> Result<()> {
    let file = default_model::open()?;
    let requests = requests()?;
    let expected = run_alone(&file, &requests)?;
    for set in KernelSet::available() {
        let sample = if set == KernelSet::Scalar && !full_counts() { SCALAR_SAMPLE } else { REQUESTS };
        let engine = start(&file, &[0, LAYERS], &options(set, 2, 256))?;
        let run =
            check_together(&engine, &requests[..sample], &expected, &format!("{set} kernels, 2 threads"))?;
        assert!(run.steps < MAX_STEPS, "{} steps: the requests did not run concurrently", run.steps);
    }

    let chunks = start(&file, &[0, LAYERS], &options(KernelSet::best(), 1, 23))?;
    let computed = check_together(&chunks, &requests, &expected, "chunks of at most 23 rows, 1 thread")?;
    let found = check_together(&chunks, &requests, &expected, "prefixes from the cache")?;
    assert!(found.cached > computed.cached, "the second run found no more cached prefixes than the first");

    Ok(())
}

#[test]
fn an_answer_does_not_depend_on_the_split_of_layers() -> Result<()> {
    let file = default_model::open()?;
    let requests = requests()?;
    let expected = run_alone(&file, &requests)?;
    let mut splits = vec![vec![0, 1, 29, LAYERS]];
    if full_counts() {
        splits.extend((1..LAYERS).map(|cut| vec![0, cut, LAYERS]));
        splits.push((0..=LAYERS).collect());
    }

    for cuts in splits {
        let engine = start(&file, &cuts, &options(KernelSet::best(), 2, 64))?;
        check_together(&engine, &requests, &expected, &format!("layers cut at {cuts:?}"))?;
    }

    Ok(())
}
