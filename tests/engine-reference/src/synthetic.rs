//! Small models with random weights, for architectures, tensor types and RoPE variants that the default model does not use.
//!
//! Weights are random bytes with scales that keep activations near one, so every bit of every format occurs. Queries
//! and keys are larger than usual: attention then concentrates on few positions and depends strongly on RoPE (rotary
//! position embedding). The vocabulary has no tokenizer, which llama.cpp accepts.

use helixflow_engine::gguf::TensorType;
use helixflow_gguf_reference::GgufWriter;

/// A multiple of 256, as the K types need.
const HIDDEN_SIZE: usize = 256;
const INTERMEDIATE_SIZE: usize = 512;
const LAYERS: u32 = 2;
const EXPERTS: usize = 8;
const ACTIVE_EXPERTS: u32 = 3;
/// The factor by which a router is larger than usual. The last expert then has little weight, so rounding may replace it by the next.
const ROUTER_GAIN: f32 = 3.0;
/// Phi-3 rotates only these dimensions of a head.
const PARTIAL_ROPE: usize = 48;
/// The sliding window of Gemma 3, shorter than the sequences of the tests.
const GEMMA_WINDOW: u32 = 32;
const NUM_ATTENTION_HEADS: usize = 4;
const NUM_KEY_VALUE_HEADS: usize = 2;
const HEAD_DIM: usize = 64;
const CONTEXT: u32 = 512;
/// The number of tokens: not a multiple of the number of rows that kernels compute together.
pub const VOCABULARY: u32 = 301;
/// The approximate largest weight: products with rows of 256 then keep the magnitude of their input.
const LARGEST: f32 = 0.11;
/// The factor by which queries and keys are larger than usual.
const ATTENTION_GAIN: f32 = 2.0;

/// How the model's RoPE frequencies are set.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum RopeVariant {
    /// The default base, 10,000.
    Plain,
    /// Another base.
    Base(f32),
    /// Linear scaling: all frequencies are divided by this factor.
    Linear(f32),
    /// Llama 3: each frequency is divided by its own factor, from 1 for the highest to 8 for the lowest.
    Factors,
}

/// The description of a synthetic model.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Synthetic {
    /// The name of its architecture in GGUF.
    pub architecture: &'static str,
    /// The type of every matrix.
    pub kind: TensorType,
    /// The RoPE variant.
    pub rope: RopeVariant,
    /// Whether the output head shares the weights of the embedding.
    pub tied: bool,
}

impl Synthetic {
    /// Returns the model as a GGUF file. The same description always gives the same weights.
    #[must_use]
    pub fn to_gguf(self) -> Vec<u8> {
        let mut writer = GgufWriter::new();
        self.put_metadata(&mut writer);
        let mut weights = Weights { kind: self.kind, random: Random(u64::from(self.kind as u32)), writer };
        weights.matrix("token_embd", HIDDEN_SIZE, VOCABULARY as usize, 1.0);

        for layer in 0..self.layers() {
            weights.layer(self.architecture, layer);
        }

        weights.norm("output_norm", HIDDEN_SIZE);
        if !self.tied {
            weights.matrix("output", HIDDEN_SIZE, VOCABULARY as usize, 1.0);
        }

        let factors = |dimensions: usize| {
            Vec::from_iter(
                (0..dimensions / 2).map(|pair| 8.0_f32.powf(pair as f32 / (dimensions / 2 - 1) as f32)),
            )
        };

        if self.architecture == "phi3" {
            weights.floats("rope_factors_long.weight", &factors(PARTIAL_ROPE));
            weights.floats("rope_factors_short.weight", &[1.0; PARTIAL_ROPE / 2]);
        } else if self.rope == RopeVariant::Factors {
            weights.floats("rope_freqs.weight", &factors(HEAD_DIM));
        }

        weights.writer.to_bytes()
    }

    fn layers(self) -> u32 {
        // Enough for a global layer, and for one without RoPE.
        match self.architecture {
            "gemma3" => 6,
            "smollm3" => 4,
            _ => LAYERS,
        }
    }

    fn put_metadata(self, writer: &mut GgufWriter) {
        let key = |name: &str| format!("{}.{name}", self.architecture);
        writer
            .string("general.architecture", self.architecture)
            .u32(&key("block_count"), self.layers())
            .u32(&key("embedding_length"), HIDDEN_SIZE as u32)
            .u32(&key("feed_forward_length"), INTERMEDIATE_SIZE as u32)
            .u32(&key("attention.head_count"), NUM_ATTENTION_HEADS as u32)
            .u32(&key("attention.head_count_kv"), NUM_KEY_VALUE_HEADS as u32)
            .u32(&key("attention.key_length"), HEAD_DIM as u32)
            .u32(&key("attention.value_length"), HEAD_DIM as u32)
            .u32(&key("context_length"), CONTEXT)
            .u32(&key("vocab_size"), VOCABULARY)
            .f32(&key("attention.layer_norm_rms_epsilon"), 1e-5)
            .string("tokenizer.ggml.model", "none");

        if self.architecture == "gemma3" {
            writer.u32(&key("attention.sliding_window"), GEMMA_WINDOW);
        }

        if self.architecture == "phi3" {
            writer
                .u32(&key("rope.dimension_count"), PARTIAL_ROPE as u32)
                .u32(&key("rope.scaling.original_context_length"), 64)
                .f32(&key("rope.scaling.attn_factor"), 1.2);
        }

        if self.architecture.starts_with("granite") {
            for (name, value) in [
                ("embedding_scale", 12.0),
                ("attention.scale", 0.1),
                ("residual_scale", 0.6),
                ("logit_scale", 4.0),
            ] {
                writer.f32(&key(name), value);
            }
        }

        if self.architecture.ends_with("moe") {
            writer
                .u32(&key("expert_count"), EXPERTS as u32)
                .u32(&key("expert_used_count"), ACTIVE_EXPERTS)
                .u32(&key("expert_feed_forward_length"), INTERMEDIATE_SIZE as u32);
        }

        match self.rope {
            RopeVariant::Base(base) => {
                writer.f32(&key("rope.freq_base"), base);
            }
            RopeVariant::Linear(factor) => {
                writer.string(&key("rope.scaling.type"), "linear").f32(&key("rope.scaling.factor"), factor);
            }
            RopeVariant::Plain | RopeVariant::Factors => {}
        }
    }
}

/// Writes the tensors.
struct Weights {
    kind: TensorType,
    random: Random,
    writer: GgufWriter,
}

impl Weights {
    fn layer(&mut self, architecture: &str, layer: u32) {
        let queries = NUM_ATTENTION_HEADS * HEAD_DIM;
        let keys = NUM_KEY_VALUE_HEADS * HEAD_DIM;

        for name in ["attn_norm", "ffn_norm"] {
            self.norm(&format!("blk.{layer}.{name}"), HIDDEN_SIZE);
        }

        if architecture == "qwen2" {
            for (name, length) in [("attn_q", queries), ("attn_k", keys), ("attn_v", keys)] {
                let bias: Vec<f32> = (0..length).map(|_| 2.0 * self.random.unit() - 1.0).collect();
                self.floats(&format!("blk.{layer}.{name}.bias"), &bias);
            }
        }

        if matches!(architecture, "qwen3" | "qwen3moe" | "gemma3") {
            for name in ["attn_q_norm", "attn_k_norm"] {
                self.norm(&format!("blk.{layer}.{name}"), HEAD_DIM);
            }
        }

        if architecture == "gemma3" {
            for name in ["post_attention_norm", "post_ffw_norm"] {
                self.norm(&format!("blk.{layer}.{name}"), HIDDEN_SIZE);
            }
        }

        // Sharp attention multiplies rounding errors in each layer, and SmolLM3 has more layers.
        let query_gain = if architecture == "smollm3" { 1.0 } else { ATTENTION_GAIN };
        let matrices: &[_] = if architecture == "phi3" {
            &[
                ("attn_qkv", HIDDEN_SIZE, queries + 2 * keys, ATTENTION_GAIN),
                ("attn_output", queries, HIDDEN_SIZE, 1.0 / ATTENTION_GAIN),
                ("ffn_up", HIDDEN_SIZE, 2 * INTERMEDIATE_SIZE, 1.0),
                ("ffn_down", INTERMEDIATE_SIZE, HIDDEN_SIZE, 1.0),
            ]
        } else {
            &[
                ("attn_q", HIDDEN_SIZE, queries, query_gain),
                ("attn_k", HIDDEN_SIZE, keys, ATTENTION_GAIN),
                ("attn_v", HIDDEN_SIZE, keys, 1.0),
                ("attn_output", queries, HIDDEN_SIZE, 1.0),
                ("ffn_gate", HIDDEN_SIZE, INTERMEDIATE_SIZE, 1.0),
                ("ffn_up", HIDDEN_SIZE, INTERMEDIATE_SIZE, 1.0),
                ("ffn_down", INTERMEDIATE_SIZE, HIDDEN_SIZE, 1.0),
            ]
        };

        let has_experts = architecture.ends_with("moe");
        for &(name, columns, rows, gain) in matrices {
            if has_experts && name.starts_with("ffn") {
                self.tensor(&format!("blk.{layer}.{name}_exps"), &[columns, rows, EXPERTS], gain);
            } else {
                self.matrix(&format!("blk.{layer}.{name}"), columns, rows, gain);
            }
        }

        if has_experts {
            let kind = std::mem::replace(&mut self.kind, TensorType::F32);
            self.matrix(&format!("blk.{layer}.ffn_gate_inp"), HIDDEN_SIZE, EXPERTS, ROUTER_GAIN);
            self.kind = kind;
        }
    }

    fn norm(&mut self, name: &str, length: usize) {
        let weights: Vec<f32> = (0..length).map(|_| 0.75 + 0.5 * self.random.unit()).collect();
        self.floats(&format!("{name}.weight"), &weights);
    }

    fn floats(&mut self, name: &str, values: &[f32]) {
        let bytes: Vec<u8> = values.iter().flat_map(|value| value.to_le_bytes()).collect();
        self.writer.tensor(name, TensorType::F32 as u32, &[values.len()], &bytes);
    }

    fn matrix(&mut self, name: &str, columns: usize, rows: usize, gain: f32) {
        self.tensor(name, &[columns, rows], gain);
    }

    fn tensor(&mut self, name: &str, dimensions: &[usize], gain: f32) {
        let blocks = dimensions.iter().product::<usize>() / self.kind.block_elements();
        let bytes: Vec<u8> = (0..blocks).flat_map(|_| self.block(gain * LARGEST)).collect();
        self.writer.tensor(&format!("{name}.weight"), self.kind as u32, dimensions, &bytes);
    }

    /// Returns a block of random numbers whose scales make the largest weight about `largest`.
    fn block(&mut self, largest: f32) -> Vec<u8> {
        if self.kind == TensorType::F32 {
            return (largest * (2.0 * self.random.unit() - 1.0)).to_le_bytes().to_vec();
        }

        let mut block: Vec<u8> = (0..self.kind.block_bytes()).map(|_| self.random.byte()).collect();
        let largest = largest * (0.75 + 0.5 * self.random.unit());
        for (offset, value) in self.halves(largest) {
            block[offset..offset + 2].copy_from_slice(&half::f16::from_f32(value).to_le_bytes());
        }

        block
    }

    /// Returns the offsets and values of the 16-bit floats of a block. Random six-bit scales and minimums are 32 on
    /// average, eight-bit scales have a root mean square of 74.
    fn halves(&mut self, largest: f32) -> Vec<(usize, f32)> {
        match self.kind {
            TensorType::F32 => Vec::new(),
            TensorType::F16 => vec![(0, largest * (2.0 * self.random.unit() - 1.0))],
            TensorType::Q4_0 => vec![(0, largest / 8.0)],
            TensorType::Q4_1 => vec![(0, largest / 7.5), (2, -largest)],
            TensorType::Q5_0 => vec![(0, largest / 16.0)],
            TensorType::Q5_1 => vec![(0, largest / 15.5), (2, -largest)],
            TensorType::Q8_0 => vec![(0, largest / 128.0)],
            TensorType::Iq4Nl => vec![(0, largest / 120.0)],
            TensorType::Iq4Xs => vec![(0, largest / (18.0 * 120.0))],
            TensorType::Q2K => vec![(80, largest / (10.0 * 1.5)), (82, largest / 10.0)],
            TensorType::Q3K => vec![(108, largest / (18.0 * 4.0))],
            TensorType::Q4K => vec![(0, largest / (32.0 * 7.5)), (2, largest / 32.0)],
            TensorType::Q5K => vec![(0, largest / (32.0 * 15.5)), (2, largest / 32.0)],
            TensorType::Q6K => vec![(208, largest / (74.0 * 32.0))],
        }
    }
}

/// Steele and Vigna's SplitMix64.
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn byte(&mut self) -> u8 {
        self.next().to_le_bytes()[0]
    }

    /// Returns a number from 0 to 1.
    fn unit(&mut self) -> f32 {
        (self.next() >> 40) as f32 / (1_u64 << 24) as f32
    }
}
