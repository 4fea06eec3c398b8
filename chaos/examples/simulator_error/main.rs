//! `make bench-simulator`: compares the simulated engine with the real one on the same requests.
//!
//! ```text
//! simulator_error MODEL.gguf [--threads N] [--cpu-clock] [--requests N] [--output FILE.json]
//! ```
//! Step times of the simulated engine are fitted to a calibration run of the real engine. Then both run another trace,
//! and their throughput, time to first token and time per token are compared. The clock stands still between steps:
//! only the measured duration of each step counts. `--cpu-clock` measures CPU time on a single thread, for machines
//! with other load.
#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]
#![expect(clippy::disallowed_methods, reason = "it measures real time and writes a real file")]

mod calibration;
mod real;

use std::error::Error;
use std::path::{Path, PathBuf};

use helixflow_engine::compute::cpu::{CpuModel, CpuOptions};
use helixflow_engine::compute::{Compute, Hyperparameters};
use helixflow_engine::gguf::GgufFile;
use helixflow_simulator::{
    Arrivals, CompletedRequest, Curve, EngineSpec, Lengths, Requests, SimulatedEngine, SimulatedRequest,
};

use calibration::fit;
use real::{Clock, RealEngine};

type Outcome<T> = Result<T, Box<dyn Error>>;

/// Short prompts and answers, so that a run takes a few minutes.
const REQUESTS: Requests = Requests {
    prompt: Lengths { median: 60.0, sigma: 0.6, most: 300 },
    answer: Lengths { median: 40.0, sigma: 0.6, most: 160 },
};
/// Maximum sequences and prompt rows of a step, as in the engine's default configuration.
const SEQUENCES: usize = 16;
const PREFILL_ROWS: usize = 32;
/// Loads of the calibration run, from idle to a full batch, to cover every batch size.
const CALIBRATION_LOADS: [f64; 2] = [0.4, 1.1];
/// Load of the compared run.
const COMPARED_LOAD: f64 = 0.75;
/// The target error.
const TARGET_ERROR: f64 = 0.08;
/// Seeds of the runs; the compared run has its own.
const SEEDS: [u64; 3] = [1, 2, 3];

struct Arguments {
    model: PathBuf,
    threads: usize,
    clock: Clock,
    requests: usize,
    output: Option<PathBuf>,
}

fn main() -> Outcome<()> {
    let arguments = arguments()?;
    let file = GgufFile::open(&arguments.model)?;
    let options = CpuOptions { threads: arguments.threads, ..CpuOptions::default() };
    let layers = Hyperparameters::read(&file)?.all_layers();
    let model = CpuModel::load(&file, layers, &options, &mut |_, _| {})?;
    let limits = model.limits();
    let mut real = RealEngine::new(model, SEQUENCES, PREFILL_ROWS, arguments.clock);
    let full = real.full_batch_rate(&REQUESTS)?;
    println!("a full batch completes {full:.2} requests/s on {} threads", arguments.threads);

    for (load, seed) in CALIBRATION_LOADS.into_iter().zip(SEEDS) {
        real.run(&trace_of(full * load, arguments.requests, seed))?;
    }
    let step = fit(&real.take_steps(), SEQUENCES)
        .ok_or("the calibration run is too short to fit the step times: raise --requests")?;
    println!(
        "step time, ms, by sequences: {:.2?}",
        step.generating.iter().map(|s| s * 1e3).collect::<Vec<_>>()
    );
    let spec = EngineSpec {
        sequences: SEQUENCES,
        rows: limits.max_batched_tokens,
        prefill_rows: PREFILL_ROWS,
        queue: usize::MAX,
        pages: u32::try_from(limits.pages)?,
        page_positions: 64,
        step,
    };
    let trace = trace_of(full * COMPARED_LOAD, arguments.requests, SEEDS[2]);
    let measured = metrics(&real.run(&trace)?);
    let simulated = metrics(&simulate(&spec, &trace));
    report(measured, simulated, arguments.output.as_deref())
}

fn arguments() -> Outcome<Arguments> {
    let mut words = std::env::args().skip(1);
    let usage =
        "usage: simulator_error MODEL.gguf [--threads N] [--cpu-clock] [--requests N] [--output FILE.json]";
    let model = words.next().ok_or(usage)?.into();
    let mut arguments = Arguments { model, threads: 2, clock: Clock::Wall, requests: 200, output: None };
    while let Some(word) = words.next() {
        match word.as_str() {
            "--cpu-clock" => {
                arguments.clock = Clock::Thread;
                arguments.threads = 1;
            }
            "--threads" => arguments.threads = words.next().ok_or(usage)?.parse()?,
            "--requests" => arguments.requests = words.next().ok_or(usage)?.parse()?,
            "--output" => arguments.output = Some(words.next().ok_or(usage)?.into()),
            _ => return Err(usage.into()),
        }
    }

    Ok(arguments)
}

/// Draws a trace of requests at a rate.
fn trace_of(rate: f64, requests: usize, seed: u64) -> Vec<SimulatedRequest> {
    let steady = Curve(vec![(0.0, 1.0)]);
    Arrivals::new(&steady, &REQUESTS, rate, 0.0, seed).take(requests).collect()
}

fn simulate(spec: &EngineSpec, trace: &[SimulatedRequest]) -> Vec<CompletedRequest> {
    let mut engine = SimulatedEngine::new(spec, 0.0);
    let mut completed = Vec::new();
    for request in trace {
        engine.advance(spec, request.arrival, 1.0, &mut |done| completed.push(done));
        engine.submit(spec, *request);
    }

    engine.advance(spec, f64::MAX, 1.0, &mut |done| completed.push(done));
    completed
}

/// Tokens per second, mean time to first token and mean time per token.
fn metrics(completed: &[CompletedRequest]) -> [f64; 3] {
    let mean = |values: Vec<f64>| values.iter().sum::<f64>() / (values.len() as f64).max(1.0);
    let tokens: f64 = completed.iter().map(|done| f64::from(done.request.answer)).sum();
    let began = completed.iter().map(|done| done.request.arrival).fold(f64::INFINITY, f64::min);
    let ended = completed.iter().map(|done| done.last_token).fold(0.0, f64::max);
    let first = mean(completed.iter().map(CompletedRequest::time_to_first_token).collect());
    [
        tokens / (ended - began),
        first,
        mean(completed.iter().filter_map(CompletedRequest::time_per_token).collect()),
    ]
}

fn report(measured: [f64; 3], simulated: [f64; 3], output: Option<&Path>) -> Outcome<()> {
    let names = [("throughput", "tokens/s"), ("time-to-first-token", "s"), ("time-per-token", "s")];
    println!("{:<22}{:>12}{:>12}{:>9}", "", "engine", "simulated", "error");
    let mut rows = Vec::new();
    for (((name, unit), real), model) in names.into_iter().zip(measured).zip(simulated) {
        let error = model / real - 1.0;
        let verdict = if error.abs() <= TARGET_ERROR { "" } else { "  above the target of 8 %" };
        println!("{name:<22}{real:>12.5}{model:>12.5}{:>8.2} %{verdict}", error * 100.0);
        rows.push(serde_json::json!({
            "name": name, "unit": unit, "ours": [model], "peer": "helixflow-engine", "theirs": [real],
            "ratio": model / real, "limit": null, "share": null,
            "better": if unit == "s" { "lower" } else { "higher" },
        }));
    }

    if let Some(path) = output {
        let machine = helixflow_chaos::heat::Machine::here();
        let bench = serde_json::json!({ "bench": "simulator", "machine": machine, "rows": rows });
        std::fs::write(path, serde_json::to_string_pretty(&bench)?)?;
    }

    Ok(())
}
