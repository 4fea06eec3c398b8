//! A small `llama` model with random weights, with the tensors and tensor types of the default model, and the same with experts.

use std::collections::VecDeque;

use helixflow_base::LayerRange;
use helixflow_engine::compute::cpu::{CpuModel, CpuOptions};
use helixflow_engine::compute::{
    Batch, Compute, ComputeError, Input, Limits, LocalLayers, Output, OutputLayer, Shape, TokenDraw,
};
use helixflow_engine::gguf::{GgufFile, TensorType};
use helixflow_gguf_reference::GgufWriter;

pub(crate) const LAYERS: u32 = 3;
const HIDDEN_SIZE: usize = 64;
const KV_WIDTH: usize = 32;
const INTERMEDIATE_SIZE: usize = 96;
/// No multiple of the rows that kernels take at once.
const VOCABULARY: usize = 301;
const EXPERTS: usize = 6;
/// Weights of a quantized block.
const BLOCK: usize = 32;
/// 0.02 and -0.15 in half precision: weights of 4 bits come out between -0.15 and 0.15.
const SCALE: [u8; 2] = 0x251f_u16.to_le_bytes();
const MINIMUM: [u8; 2] = 0xb0cd_u16.to_le_bytes();

/// Knuth's 64-bit linear congruential generator, high bits.
struct Bytes(u64);

impl Bytes {
    fn next(&mut self) -> u8 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 56) as u8
    }

    fn take(&mut self, count: usize) -> impl Iterator<Item = u8> {
        (0..count).map(|_| self.next())
    }
}

fn matrix(writer: &mut GgufWriter, bytes: &mut Bytes, name: &str, dimensions: &[usize]) {
    let mut data = Vec::new();
    for _ in 0..dimensions.iter().product::<usize>() / BLOCK {
        data.extend(SCALE);
        data.extend(MINIMUM);
        data.extend(bytes.take(BLOCK / 2));
    }

    writer.tensor(name, TensorType::Q4_1 as u32, dimensions, &data);
}

fn norm(writer: &mut GgufWriter, bytes: &mut Bytes, name: &str) {
    let weights = bytes.take(HIDDEN_SIZE).map(|byte| 0.75 + f32::from(byte) / 512.0);
    let data: Vec<u8> = weights.flat_map(f32::to_le_bytes).collect();
    writer.tensor(name, TensorType::F32 as u32, &[HIDDEN_SIZE], &data);
}

fn file(has_experts: bool) -> GgufFile {
    let mut writer = GgufWriter::new();
    let architecture = if has_experts { "granitemoe" } else { "llama" };
    let key = |name: &str| format!("{architecture}.{name}");
    writer
        .string("general.architecture", architecture)
        .u32(&key("block_count"), LAYERS)
        .u32(&key("embedding_length"), HIDDEN_SIZE as u32)
        .u32(&key("feed_forward_length"), INTERMEDIATE_SIZE as u32)
        .u32(&key("attention.head_count"), 4)
        .u32(&key("attention.head_count_kv"), 2)
        .u32(&key("context_length"), 512)
        .f32(&key("attention.layer_norm_rms_epsilon"), 1e-5);

    if has_experts {
        writer.u32(&key("expert_count"), EXPERTS as u32).u32(&key("expert_used_count"), 2);
        for name in ["embedding_scale", "attention.scale", "residual_scale", "logit_scale"] {
            writer.f32(&key(name), 0.5);
        }
    }

    let bytes = &mut Bytes(7);
    let mut embedding = Vec::new();
    for _ in 0..HIDDEN_SIZE / BLOCK * VOCABULARY {
        embedding.extend(SCALE);
        embedding.extend(bytes.take(BLOCK));
    }

    writer.tensor("token_embd.weight", TensorType::Q8_0 as u32, &[HIDDEN_SIZE, VOCABULARY], &embedding);
    for layer in 0..LAYERS {
        for name in ["attn_norm", "ffn_norm"] {
            norm(&mut writer, bytes, &format!("blk.{layer}.{name}.weight"));
        }

        for (name, columns, rows) in [
            ("attn_q", HIDDEN_SIZE, HIDDEN_SIZE),
            ("attn_k", HIDDEN_SIZE, KV_WIDTH),
            ("attn_v", HIDDEN_SIZE, KV_WIDTH),
            ("attn_output", HIDDEN_SIZE, HIDDEN_SIZE),
            ("ffn_gate", HIDDEN_SIZE, INTERMEDIATE_SIZE),
            ("ffn_up", HIDDEN_SIZE, INTERMEDIATE_SIZE),
            ("ffn_down", INTERMEDIATE_SIZE, HIDDEN_SIZE),
        ] {
            if has_experts && name.starts_with("ffn") {
                matrix(
                    &mut writer,
                    bytes,
                    &format!("blk.{layer}.{name}_exps.weight"),
                    &[columns, rows, EXPERTS],
                );
            } else {
                matrix(&mut writer, bytes, &format!("blk.{layer}.{name}.weight"), &[columns, rows]);
            }
        }

        if has_experts {
            matrix(&mut writer, bytes, &format!("blk.{layer}.ffn_gate_inp.weight"), &[HIDDEN_SIZE, EXPERTS]);
        }
    }

    norm(&mut writer, bytes, "output_norm.weight");

    // A separate output matrix: with the embedding, random layers would repeat the last token.
    matrix(&mut writer, bytes, "output.weight", &[HIDDEN_SIZE, VOCABULARY]);
    GgufFile::from_bytes(writer.to_bytes()).expect("a sound file")
}

fn load(layers: LayerRange, output: OutputLayer, options: &CpuOptions) -> CpuModel {
    CpuModel::load_with(&file(false), layers, output, options, &mut |_, _| {}).expect("a sound model")
}

/// Returns a model with all layers.
pub(crate) fn whole(options: &CpuOptions) -> Box<dyn Compute> {
    Box::new(load(LayerRange { first: 0, end: LAYERS }, OutputLayer::WithLastLayer, options))
}

/// Returns the model with experts.
pub(crate) fn with_experts(options: &CpuOptions) -> Box<dyn Compute> {
    let layers = LayerRange { first: 0, end: LAYERS };
    Box::new(CpuModel::load(&file(true), layers, options, &mut |_, _| {}).expect("a sound model"))
}

/// Returns a model that is split before layer `at` into two ranges, with the output layer in the first one and two batches
/// under way.
pub(crate) fn split(at: u32, options: &CpuOptions) -> Box<dyn Compute> {
    let front = load(LayerRange { first: 0, end: at }, OutputLayer::Here, options);
    let back = load(LayerRange { first: at, end: LAYERS }, OutputLayer::Elsewhere, options);
    let shape = Shape { layers: LayerRange { first: 0, end: LAYERS }, ..front.shape().clone() };
    Box::new(Split { shape, front, back, under_way: VecDeque::new() })
}

struct Split {
    shape: Shape,
    front: CpuModel,
    back: CpuModel,
    /// The activations after the last layer.
    under_way: VecDeque<Vec<f32>>,
}

impl Compute for Split {
    fn shape(&self) -> &Shape {
        &self.shape
    }

    fn limits(&self) -> Limits {
        self.front.limits()
    }

    fn forward(&mut self, _: &Batch<'_>, _: Input<'_>, _: &mut Output) -> Result<(), ComputeError> {
        panic!("the scheduler must begin and finish batches");
    }

    fn depth(&self) -> usize {
        2
    }

    fn begin(
        &mut self,
        batch: &Batch<'_>,
        _: &[Option<TokenDraw>],
        _: &mut Output,
    ) -> Result<(), ComputeError> {
        let mut first = Output::default();
        let mut last = Output::default();
        self.front.forward(batch, Input::Tokens, &mut first)?;
        self.back.forward(batch, Input::Hidden(&first.hidden), &mut last)?;
        self.under_way.push_back(last.hidden);
        Ok(())
    }

    fn finish(&mut self, output: &mut Output) -> Result<(), ComputeError> {
        let hidden = self.under_way.pop_front().expect("a batch that is under way");
        self.front.logits(&hidden, output)
    }
}
