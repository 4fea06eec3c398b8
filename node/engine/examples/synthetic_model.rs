//! Writes a model of a popular size with random weights, for measuring speed. Its answers are nonsense.
//!
//! `synthetic_model 1b|8b|a3b LAYERS q4_k_m|q8_0 OUTPUT.gguf`. The widths are those of Llama 3.2 1B, Llama 3.1 8B and Qwen3-30B-A3B.
#![expect(clippy::disallowed_methods, reason = "a tool writes a real file")]

use std::error::Error;

use half::f16;
use helixflow_gguf_reference::GgufWriter;

const USAGE: &str = "usage: synthetic_model 1b|8b|a3b LAYERS q4_k_m|q8_0 OUTPUT";
const VOCABULARY: usize = 49_152;
const HEADS: usize = 32;
const EXPERTS: usize = 128;
const ACTIVE_EXPERTS: usize = 8;
const F32: u32 = 0;

#[derive(Clone, Copy)]
struct Widths {
    hidden: usize,
    inner: usize,
    head: usize,
    kv_heads: usize,
    has_experts: bool,
}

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
    fn next_random(&mut self) -> [u8; 8] {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        self.random.to_be_bytes()
    }

    fn matrix(&mut self, name: &str, kind: BlockType, dimensions: &[usize]) {
        let mut data = vec![0; dimensions.iter().product::<usize>() / kind.weights * kind.bytes];
        for bytes in data.chunks_mut(4) {
            bytes.copy_from_slice(&self.next_random()[..bytes.len()]);
        }

        for block in data.chunks_exact_mut(kind.bytes) {
            for &(offset, scale) in kind.scales {
                block[offset..offset + 2].copy_from_slice(&f16::from_f32(scale).to_le_bytes());
            }
        }

        self.file.tensor(&format!("{name}.weight"), kind.number, dimensions, &data);
    }

    fn layer(&mut self, layer: u32, widths: Widths, usual: BlockType, sensitive: BlockType) {
        let Widths { hidden, inner, head, kv_heads, has_experts } = widths;
        for (name, kind, rows, columns) in [
            ("attn_q", usual, HEADS * head, hidden),
            ("attn_k", usual, kv_heads * head, hidden),
            ("attn_v", sensitive, kv_heads * head, hidden),
            ("attn_output", usual, hidden, HEADS * head),
            ("ffn_gate", usual, inner, hidden),
            ("ffn_up", usual, inner, hidden),
            ("ffn_down", sensitive, hidden, inner),
        ] {
            if has_experts && name.starts_with("ffn") {
                self.matrix(&format!("blk.{layer}.{name}_exps"), kind, &[columns, rows, EXPERTS]);
            } else {
                self.matrix(&format!("blk.{layer}.{name}"), kind, &[columns, rows]);
            }
        }

        ["attn_norm", "ffn_norm"].iter().for_each(|name| self.norm(&format!("blk.{layer}.{name}"), hidden));
        if has_experts {
            ["attn_q_norm", "attn_k_norm"]
                .iter()
                .for_each(|name| self.norm(&format!("blk.{layer}.{name}"), head));
            let weight = |_| ((f32::from(self.next_random()[0]) - 127.5) / 4096.0).to_le_bytes();
            let router: Vec<u8> = (0..hidden * EXPERTS).flat_map(weight).collect();
            self.file.tensor(&format!("blk.{layer}.ffn_gate_inp.weight"), F32, &[hidden, EXPERTS], &router);
        }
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
    let widths = match size.as_str() {
        "1b" => Widths { hidden: 2048, inner: 8192, head: 64, kv_heads: 8, has_experts: false },
        "8b" => Widths { hidden: 4096, inner: 14336, head: 128, kv_heads: 8, has_experts: false },
        "a3b" => Widths { hidden: 2048, inner: 768, head: 128, kv_heads: 4, has_experts: true },
        _ => return Err(USAGE.into()),
    };

    let (usual, finer) = match mix.as_str() {
        "q4_k_m" => (Q4_K, Q6_K),
        "q8_0" => (Q8_0, Q8_0),
        _ => return Err(USAGE.into()),
    };

    let layers = layers.parse()?;
    let mut model = ModelWriter { file: GgufWriter::new(), random: 1 };
    let architecture = if widths.has_experts { "qwen3moe" } else { "llama" };
    let key = |name: &str| format!("{architecture}.{name}");
    model.file.string("general.architecture", architecture).u32(&key("block_count"), layers);
    model.file.f32(&key("attention.layer_norm_rms_epsilon"), 1e-5).f32(&key("rope.freq_base"), 500_000.0);

    let experts = [
        ("expert_count", EXPERTS),
        ("expert_used_count", ACTIVE_EXPERTS),
        ("expert_feed_forward_length", widths.inner),
    ];

    let sizes = [
        ("context_length", 8192),
        ("embedding_length", widths.hidden),
        ("feed_forward_length", widths.inner),
        ("attention.head_count", HEADS),
        ("attention.head_count_kv", widths.kv_heads),
        ("attention.key_length", widths.head),
        ("attention.value_length", widths.head),
    ];
    for (name, value) in sizes.into_iter().chain(experts.into_iter().filter(|_| widths.has_experts)) {
        model.file.u32(&key(name), u32::try_from(value)?);
    }

    model.vocabulary();
    model.matrix("token_embd", finer, &[widths.hidden, VOCABULARY]);
    model.norm("output_norm", widths.hidden);

    for layer in 0..layers {
        // Q4_K_M has the finer type in half of the sensitive matrices.
        model.layer(layer, widths, usual, if layer % 2 == 0 { finer } else { usual });
    }

    Ok(std::fs::write(path, model.file.to_bytes())?)
}
