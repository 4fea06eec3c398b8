//! The engine's part of `make bench-gpu`: serves a model as a node does, with the device in a process of its own.
//!
//! ```text
//! gpu_bench cuda|hip|emulated MODEL.gguf
//! < 8 1 128             sequences, tokens of each prompt, tokens of each answer
//! > {"seconds":0.6}     from the first request to the last token; the GPU chooses the likeliest tokens
//! gpu_bench tiny-model FILE    writes a model that is small enough for the emulated device
//! ```
//! The first output line has the device, and the bytes of weights that a token reads.
#![expect(clippy::print_stdout, reason = "bench_gpu.py reads it")]
#![expect(clippy::disallowed_methods, reason = "a benchmark measures real time with real files")]

use std::error::Error;
use std::io::stdin;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};

use helixflow_base::{Sampling, TokenId};
use helixflow_engine::compute::gpu::GpuModel;
use helixflow_engine::compute::{Hyperparameters, Limits, OutputLayer};
use helixflow_engine::gguf::GgufFile;
use helixflow_engine::kv::CacheSalt;
use helixflow_engine::schedule::{Request, RequestEvent, RequestFailure, SinkResponse};
use helixflow_engine::{Engine, EngineOptions, Sink};
use helixflow_gguf_reference::byte_model;
use helixflow_gpu::{ComputeApi, DeviceProcess, DriverDevice, serve_device};

/// The batches of a node on a GPU, and pages for 64 sequences of 256 positions.
const LIMITS: Limits = Limits { max_batched_tokens: 256, logit_rows: 128, pages: 256 };
/// A device that does not answer for so long has failed.
const TIMEOUT: Duration = Duration::from_secs(60);

type Outcome<T> = Result<T, Box<dyn Error>>;

fn main() -> Outcome<()> {
    match std::env::args().skip(1).collect::<Vec<_>>().as_slice() {
        [command] if command == "run-device" => Ok(serve_device()?),
        [command, file] if command == "tiny-model" => Ok(std::fs::write(file, byte_model::gguf_file())?),
        [device, model] => serve(device.parse()?, &GgufFile::open(Path::new(model))?),
        _ => Err("usage: gpu_bench cuda|hip|emulated MODEL".into()),
    }
    .map_err(|error: Box<dyn Error>| error.to_string().into())
}

fn serve(api: ComputeApi, file: &GgufFile) -> Outcome<()> {
    let description = DriverDevice::open(api)?.description().to_owned();
    let mut command = Command::new(std::env::current_exe()?);
    command.arg("run-device");

    let device = Box::new(DeviceProcess::start(command, api, TIMEOUT)?);
    let layers = Hyperparameters::read(file)?.all_layers();
    let model = GpuModel::load(device, file, layers, OutputLayer::WithLastLayer, LIMITS, &mut |_, _| {})?;
    let options = EngineOptions {
        sequences: LIMITS.logit_rows,
        prefill_rows: LIMITS.max_batched_tokens,
        // The peer decodes without drafts too.
        speculation: false,
        ..Default::default()
    };

    let engine = Engine::start(Box::new(model), &options)?;
    let is_read = |name: &str| name != "token_embd.weight" || file.find_tensor("output.weight").is_none();
    let bytes: usize =
        file.tensors().filter(|(name, _)| is_read(name)).map(|(_, info)| info.range.len()).sum();
    println!("{{\"device\":{description:?},\"bytes\":{bytes}}}");

    for (number, line) in (0..).zip(stdin().lines()) {
        let sizes: Vec<u32> = line?.split(' ').map(str::parse).collect::<Result<_, _>>()?;
        let [sequences, prompt, max_tokens] = sizes[..] else {
            return Err("give sequences, prompt and tokens".into());
        };

        // With a salt of its own, no prompt is found in the cache.
        let took = measure(&engine, sequences, prompt, max_tokens, CacheSalt(number))?;
        println!("{{\"seconds\":{}}}", took.as_secs_f64());
    }

    Ok(())
}

/// Sends how its request has ended.
struct EndSink(Sender<Result<(), RequestFailure>>);

impl Sink for EndSink {
    fn emit(&mut self, event: RequestEvent) -> SinkResponse {
        match event {
            RequestEvent::End { .. } => drop(self.0.send(Ok(()))),
            RequestEvent::Failed(failure) => drop(self.0.send(Err(failure))),
            RequestEvent::Prompt(_) | RequestEvent::Token { .. } | RequestEvent::ChoiceEnd { .. } => {}
        }
        SinkResponse::Continue
    }
}

fn measure(
    engine: &Engine,
    sequences: u32,
    prompt: u32,
    max_tokens: u32,
    salt: CacheSalt,
) -> Outcome<Duration> {
    let (sender, ends) = channel();
    let began = Instant::now();

    let submit = |sequence: u32| {
        let request = Request {
            prompt: (0..prompt).map(|position| TokenId(10 + (sequence + 37 * position) % 240)).collect(),
            generated: Vec::new(),
            sampling: Sampling { temperature: 0.0, max_tokens, ignore_eos: true, ..Sampling::default() },
            constraints: Vec::new(),
            seed: 0,
            eos: Vec::new(),
            salt,
            priority: 0,
        };
        engine.submit(request, Box::new(EndSink(sender.clone())))
    };
    let handles = (0..sequences).map(submit).collect::<Result<Vec<_>, _>>()?;
    ends.iter().take(handles.len()).collect::<Result<(), _>>()?;
    Ok(began.elapsed())
}
