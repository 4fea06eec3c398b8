//! Writes a Llama model of a popular size with random weights, for measuring speed. Its answers are nonsense.
//!
//! `synthetic_model 1b|8b LAYERS q4_k_m|q8_0 OUTPUT.gguf`. The widths are those of Llama 3.2 1B and Llama 3.1 8B.
#![expect(clippy::disallowed_methods, reason = "a tool writes a real file")]

use std::error::Error;

use half::f16;
use helixflow_gguf_reference::GgufWriter;

const USAGE: &str = "usage: synthetic_model 1b|8b LAYERS q4_k_m|q8_0 OUTPUT";
const VOCABULARY: usize = 49_152;
const HEADS: usize = 32;
const KV_HEADS: usize = 8;
const F32: u32 = 0;

/// A quantized type, with scales that keep the activations finite.
#[derive(Clone, Copy)]
struct BlockType {
    number: u32,
    weights: usize,
    bytes: usize,
    /// The offset and the value of each 16-bit float in a block.
    scales: &'static [(usize, f32)],
}

const Q8_0: BlockType = BlockType { number: 8, weights: 32, bytes: 34, scales: &[(0, 3e-4)] };
const Q4_K: BlockType = BlockType { number: 12, weights: 256, bytes: 144, scales: &[(0, 8e-5), (2, 6e-4)] };
const Q6_K: BlockType = BlockType { number: 14, weights: 256, bytes: 210, scales: &[(208, 2e-5)] };

struct ModelWriter {
    file: GgufWriter,
    random: u64,
}

impl ModelWriter {
    fn matrix(&mut self, name: &str, kind: BlockType, rows: usize, columns: usize) {
        let mut data = vec![0; rows * columns / kind.weights * kind.bytes];
        for bytes in data.chunks_mut(4) {
            self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            bytes.copy_from_slice(&self.random.to_be_bytes()[..bytes.len()]);
        }
        for block in data.chunks_exact_mut(kind.bytes) {
            for &(offset, scale) in kind.scales {
                block[offset..offset + 2].copy_from_slice(&f16::from_f32(scale).to_le_bytes());
            }
        }
        self.file.tensor(&format!("{name}.weight"), kind.number, &[columns, rows], &data);
    }

    fn norm(&mut self, name: &str, width: usize) {
        self.file.tensor(&format!("{name}.weight"), F32, &[width], &1_f32.to_le_bytes().repeat(width));
    }

    fn vocabulary(&mut self) {
        let bytes = (0..=u8::MAX).map(|byte| (format!("<0x{byte:02X}>"), 6));
        let special = [("<unk>", 2), ("<s>", 3), ("</s>", 3)].map(|(text, kind)| (text.to_owned(), kind));
        let words = (0..).map(|number| (format!("\u{2581}w{number}"), 1));
        let (tokens, types): (Vec<String>, Vec<i32>) =
            special.into_iter().chain(bytes).chain(words).take(VOCABULARY).unzip();
        self.file
            .string("tokenizer.ggml.model", "llama")
            .strings("tokenizer.ggml.tokens", &tokens)
            .signed_integers("tokenizer.ggml.token_type", &types)
            .floats("tokenizer.ggml.scores", &vec![0.0; VOCABULARY]);
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [size, layers, mix, path] = arguments.as_slice() else { return Err(USAGE.into()) };
    let (width, inner) = match size.as_str() {
        "1b" => (2048, 8192),
        "8b" => (4096, 14336),
        _ => return Err(USAGE.into()),
    };
    let (usual, finer) = match mix.as_str() {
        "q4_k_m" => (Q4_K, Q6_K),
        "q8_0" => (Q8_0, Q8_0),
        _ => return Err(USAGE.into()),
    };
    let (layers, mut model) = (layers.parse()?, ModelWriter { file: GgufWriter::new(), random: 1 });
    model.file.string("general.architecture", "llama").u32("llama.block_count", layers);
    model.file.f32("llama.attention.layer_norm_rms_epsilon", 1e-5).f32("llama.rope.freq_base", 500_000.0);
    for (key, value) in [
        ("context_length", 8192),
        ("embedding_length", width),
        ("feed_forward_length", inner),
        ("attention.head_count", HEADS),
        ("attention.head_count_kv", KV_HEADS),
    ] {
        model.file.u32(&format!("llama.{key}"), u32::try_from(value)?);
    }
    model.vocabulary();
    model.matrix("token_embd", finer, VOCABULARY, width);
    model.norm("output_norm", width);
    let keys = width / HEADS * KV_HEADS;
    for layer in 0..layers {
        // Q4_K_M has the finer type in half of these matrices.
        let sensitive = if layer % 2 == 0 { finer } else { usual };
        for (name, kind, rows, columns) in [
            ("attn_q", usual, width, width),
            ("attn_k", usual, keys, width),
            ("attn_v", sensitive, keys, width),
            ("attn_output", usual, width, width),
            ("ffn_gate", usual, inner, width),
            ("ffn_up", usual, inner, width),
            ("ffn_down", sensitive, width, inner),
        ] {
            model.matrix(&format!("blk.{layer}.{name}"), kind, rows, columns);
        }
        ["attn_norm", "ffn_norm"].iter().for_each(|name| model.norm(&format!("blk.{layer}.{name}"), width));
    }
    Ok(std::fs::write(path, model.file.to_bytes())?)
}
