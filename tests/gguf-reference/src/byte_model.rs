//! A small `llama` model with random weights and 259 tokens, of which the last 256 stand for one byte each. Its output
//! is often invalid UTF-8, so that the tests cover held-back text.

use crate::GgufWriter;

/// The numbers of tensor types in GGUF.
const F32: u32 = 0;
const Q8_0: u32 = 8;

/// Its layers.
pub const LAYERS: u32 = 2;
/// Long enough that a stream of full length does not end during a test.
pub const CONTEXT: u32 = 60_000;
/// The token of byte 0. The tokens before it are unknown, start and end.
pub const FIRST_BYTE: u32 = 3;
/// The length of its activations.
pub const HIDDEN_SIZE: usize = 64;
const KV_WIDTH: usize = 32;
const INTERMEDIATE_SIZE: usize = 96;
/// The number of its tokens.
pub const VOCABULARY: usize = 259;
/// Weights of a quantized block.
const BLOCK: usize = 32;
/// 0.02 in half precision.
const SCALE: [u8; 2] = 0x251f_u16.to_le_bytes();

const TEMPLATE: &str =
    "{% for message in messages %}{{ message.role }}: {{ message.content }}\n{% endfor %}assistant:";

/// Knuth's 64-bit linear congruential generator, high bits.
struct Bytes(u64);

impl Bytes {
    fn next(&mut self, count: usize) -> Vec<u8> {
        let mut next_byte = || {
            self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (self.0 >> 56) as u8
        };
        (0..count).map(|_| next_byte()).collect()
    }
}

fn matrix(writer: &mut GgufWriter, bytes: &mut Bytes, name: &str, columns: usize, rows: usize) {
    let block = |bytes: &mut Bytes| [&SCALE[..], &bytes.next(BLOCK)].concat();
    let data: Vec<u8> = (0..columns / BLOCK * rows).flat_map(|_| block(bytes)).collect();
    writer.tensor(name, Q8_0, &[columns, rows], &data);
}

fn norm(writer: &mut GgufWriter, name: &str) {
    let ones: Vec<u8> = [1.0_f32; HIDDEN_SIZE].into_iter().flat_map(f32::to_le_bytes).collect();
    writer.tensor(name, F32, &[HIDDEN_SIZE], &ones);
}

fn vocabulary(writer: &mut GgufWriter, template: &str) {
    let bytes = (0..=u8::MAX).map(|byte| format!("<0x{byte:02X}>"));
    let tokens: Vec<String> = ["<unk>", "<s>", "</s>"].map(str::to_owned).into_iter().chain(bytes).collect();
    let types: Vec<i32> = [2, 3, 3].into_iter().chain([6; 256]).collect();
    writer
        .string("tokenizer.ggml.model", "llama")
        .strings("tokenizer.ggml.tokens", &tokens)
        .signed_integers("tokenizer.ggml.token_type", &types)
        .floats("tokenizer.ggml.scores", &[0.0; VOCABULARY])
        .boolean("tokenizer.ggml.add_space_prefix", false)
        .string("tokenizer.chat_template", template);
}

/// Returns the content of the model's GGUF file.
#[must_use]
pub fn gguf_file() -> Vec<u8> {
    writer(TEMPLATE).to_bytes()
}

/// Returns the model with another chat template, to which more can be added.
#[must_use]
pub fn writer(template: &str) -> GgufWriter {
    with_context(template, CONTEXT)
}

/// Returns the model with another chat template and context length.
#[must_use]
pub fn with_context(template: &str, context: u32) -> GgufWriter {
    let mut writer = GgufWriter::new();
    writer
        .string("general.architecture", "llama")
        .u32("llama.block_count", LAYERS)
        .u32("llama.embedding_length", HIDDEN_SIZE as u32)
        .u32("llama.feed_forward_length", INTERMEDIATE_SIZE as u32)
        .u32("llama.attention.head_count", 4)
        .u32("llama.attention.head_count_kv", 2)
        .u32("llama.context_length", context)
        .f32("llama.attention.layer_norm_rms_epsilon", 1e-5);

    vocabulary(&mut writer, template);
    let bytes = &mut Bytes(7);
    matrix(&mut writer, bytes, "token_embd.weight", HIDDEN_SIZE, VOCABULARY);
    for layer in 0..LAYERS {
        for name in ["attn_norm", "ffn_norm"] {
            norm(&mut writer, &format!("blk.{layer}.{name}.weight"));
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
            matrix(&mut writer, bytes, &format!("blk.{layer}.{name}.weight"), columns, rows);
        }
    }

    norm(&mut writer, "output_norm.weight");
    writer
}
