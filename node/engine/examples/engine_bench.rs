//! The engine's part of `make bench-engine`: loads a model and runs the benchmarks named on standard input.
//!
//! ```text
//! engine_bench MODEL.gguf THREADS [KERNELS]
//! < prompt-N | decode-P | batch-S    a prompt of N tokens; 32 tokens from position P on; 16 steps of S sequences
//! > {"tokens":32,"seconds":0.6}      the time in the layers, logits included; nothing is sampled
//! ```
//! The first output line has the cost of a token. The tokens are the same as in `llamacpp_bench.py`, the counterpart.
#![expect(clippy::print_stdout, reason = "the driver reads it")]

use std::error::Error;
use std::io::{BufRead, stdin};
use std::path::Path;
use std::time::{Duration, Instant};

use helixflow_base::TokenId;
use helixflow_engine::KernelSet;
use helixflow_engine::compute::cpu::{CpuModel, CpuOptions};
use helixflow_engine::compute::{
    Batch, BatchRow, Compute, Hyperparameters, Input, Output, PAGE_POSITIONS, PageId,
};
use helixflow_engine::gguf::GgufFile;

/// Pages of the first sequence, which has the long prompts. The others have one each.
const PAGES: u32 = 130;
const MAX_SEQUENCES: u32 = 16;
/// Tokens that are decoded one by one.
const DECODED: u32 = 32;
const BATCH_STEPS: u32 = 16;

type Outcome<T> = Result<T, Box<dyn Error>>;

fn main() -> Outcome<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let (model, threads, kernels) = match arguments.as_slice() {
        [model, threads] => (model, threads, KernelSet::best()),
        [model, threads, kernels] => {
            let set = KernelSet::available().into_iter().find(|set| set.to_string() == *kernels);
            (model, threads, set.ok_or("this machine does not support these kernels")?)
        }
        _ => return Err("usage: engine_bench MODEL THREADS [KERNELS]".into()),
    };

    let file = GgufFile::open(Path::new(model))?;
    let options = CpuOptions { threads: threads.parse()?, kernels, ..CpuOptions::default() };
    let hyper = Hyperparameters::read(&file)?;
    let mut bench = Bench::new(CpuModel::load(&file, hyper.all_layers(), &options, &mut |_, _| {})?);
    println!("{}", costs(&file, &hyper, kernels));

    for work in stdin().lock().lines() {
        let work = work?;
        let (tokens, time) = match work.split_once('-').map(|(kind, size)| (kind, size.parse())) {
            Some(("prompt", Ok(tokens))) => bench.prompt(tokens)?,
            Some(("decode", Ok(position))) => bench.decode(position)?,
            Some(("batch", Ok(sequences))) => bench.batch(sequences)?,
            _ => return Err(format!("unknown benchmark {work:?}; use prompt-N, decode-P or batch-S").into()),
        };
        println!("{{\"tokens\":{tokens},\"seconds\":{}}}", time.as_secs_f64());
    }

    Ok(())
}

/// The cost of a single token: bytes read, and multiplications in the layers and in the head. Attention costs its share for each
/// earlier position.
fn costs(file: &GgufFile, hyper: &Hyperparameters, kernels: KernelSet) -> String {
    let kv_bytes = hyper.page_bytes(hyper.all_layers()) / PAGE_POSITIONS;
    let attention = 2 * hyper.num_attention_heads * hyper.head_dim * hyper.num_hidden_layers as usize;
    let own_head = file.find_tensor("output.weight").is_some();

    let mut bytes = 0;
    let mut layers = 0;
    let mut head = 0;
    for (name, info) in file.tensors() {
        let products = if info.dimensions.len() > 1 { info.dimensions.iter().product::<usize>() } else { 0 };
        match (name, own_head) {
            ("token_embd.weight", true) => continue,
            ("token_embd.weight", false) | ("output.weight", _) => head += products,
            _ => layers += products,
        }

        bytes += info.range.len();
    }

    serde_json::json!({
        "kernels": kernels.to_string(), "bytes": bytes, "layer_products": layers, "head_products": head,
        "layers": hyper.num_hidden_layers, "kv_bytes": kv_bytes, "attention_products": attention,
        "has_experts": file.find_tensor("blk.0.ffn_gate_inp.weight").is_some(),
    })
    .to_string()
}

/// A model and a page table for each sequence.
struct Bench {
    model: CpuModel,
    tables: Vec<Vec<PageId>>,
    output: Output,
    /// The positions of the first sequence that have keys and values.
    filled: u32,
}

impl Bench {
    fn new(model: CpuModel) -> Self {
        let others = (1..MAX_SEQUENCES).map(|sequence| vec![PageId(PAGES + sequence)]);
        let tables = [(0..PAGES).map(PageId).collect()].into_iter().chain(others).collect();
        Self { model, tables, output: Output::default(), filled: 0 }
    }

    fn prompt(&mut self, tokens: u32) -> Outcome<(u32, Duration)> {
        let rows: Vec<BatchRow> =
            (0..tokens).map(|position| row(position, 0, position + 1 == tokens)).collect();
        self.filled = self.filled.max(tokens);
        let chunks = rows.chunks(self.model.limits().max_batched_tokens);
        Ok((tokens, chunks.map(|chunk| self.step(chunk)).sum::<Outcome<_>>()?))
    }

    fn decode(&mut self, first: u32) -> Outcome<(u32, Duration)> {
        // Pages that were never written would all be the same page of zeros, in the CPU's cache.
        if self.filled < first {
            self.prompt(first)?;
        }
        let steps = (first..first + DECODED).map(|position| self.step(&[row(position, 0, true)]));
        Ok((DECODED, steps.sum::<Outcome<_>>()?))
    }

    fn batch(&mut self, sequences: u32) -> Outcome<(u32, Duration)> {
        let rows =
            |position| (0..sequences).map(|sequence| row(position, sequence, true)).collect::<Vec<_>>();
        let steps = (0..BATCH_STEPS).map(|position| self.step(&rows(position)));
        Ok((BATCH_STEPS * sequences, steps.sum::<Outcome<_>>()?))
    }

    #[expect(clippy::disallowed_methods, reason = "a benchmark measures time")]
    fn step(&mut self, rows: &[BatchRow]) -> Outcome<Duration> {
        let tables: Vec<&[PageId]> = self.tables.iter().map(Vec::as_slice).collect();
        let began = Instant::now();
        self.model.forward(&Batch { rows, tables: &tables }, Input::Tokens, &mut self.output)?;
        Ok(began.elapsed())
    }
}

/// Returns a token that depends only on its position.
fn row(position: u32, sequence: u32, logits: bool) -> BatchRow {
    let token = TokenId(1000 + (37 * position + 101 * sequence) % 20_000);
    BatchRow { token, position, table: sequence, logits }
}
