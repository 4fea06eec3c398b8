//! Tests of the encoder: an embedding does not depend on the batch, the number of threads or the kernel set, and
//! unsupported models are rejected.

use helixflow_base::TokenId;
use helixflow_engine::KernelSet;
use helixflow_engine::compute::LoadError;
use helixflow_engine::compute::cpu::{CpuModel, Encoder};
use helixflow_engine::gguf::{GgufFile, TensorType};
use helixflow_gguf_reference::GgufWriter;

use crate::golden::hash;
use crate::run::{bits, tokens};
use crate::synthetic::{Numbers, matrix};

const CONTEXT: usize = 300;
const VOCABULARY: usize = 203;
const HIDDEN_SIZE: usize = 256;
const INTERMEDIATE_SIZE: usize = 512;
const LAYERS: u32 = 2;
/// Pooling types of GGUF.
pub(crate) const MEAN: u32 = 1;
const FIRST: u32 = 2;
const LAST: u32 = 3;

/// The hash of the embedding of 75 tokens, for weights with and without blocks. If it must change, increase `ARITHMETIC_REVISION`.
const GOLDEN: [(TensorType, u64); 2] =
    [(TensorType::F16, 0x906c_0c21_24ca_91b6), (TensorType::Q8_0, 0xe05c_2baa_0dac_50e7)];

/// Writes the tensors of a synthetic model.
struct Tensors<'a> {
    writer: &'a mut GgufWriter,
    numbers: Numbers,
    kind: TensorType,
}

impl Tensors<'_> {
    fn matrix(&mut self, name: &str, rows: usize, columns: usize) {
        let raw = matrix(self.kind, &mut self.numbers, rows * columns);
        self.writer.tensor(&format!("{name}.weight"), self.kind as u32, &[columns, rows], &raw);
    }

    /// Writes random numbers around `middle`.
    fn vector(&mut self, name: &str, length: usize, middle: f32) {
        let values = (0..length).flat_map(|_| (middle + 0.25 * self.numbers.float()).to_le_bytes());
        let values: Vec<u8> = values.collect();
        self.writer.tensor(name, TensorType::F32 as u32, &[length], &values);
    }

    fn linear(&mut self, name: &str, rows: usize, columns: usize) {
        self.matrix(name, rows, columns);
        self.vector(&format!("{name}.bias"), rows, 0.0);
    }

    fn norm(&mut self, name: &str) {
        self.vector(&format!("{name}.weight"), HIDDEN_SIZE, 1.0);
        self.vector(&format!("{name}.bias"), HIDDEN_SIZE, 0.0);
    }
}

/// Returns a small model of the architecture `bert` with random weights.
fn writer(kind: TensorType, pooling: u32) -> GgufWriter {
    let mut writer = GgufWriter::new();
    writer
        .string("general.architecture", "bert")
        .u32("bert.block_count", LAYERS)
        .u32("bert.embedding_length", HIDDEN_SIZE as u32)
        .u32("bert.feed_forward_length", INTERMEDIATE_SIZE as u32)
        .u32("bert.attention.head_count", 4)
        .u32("bert.context_length", CONTEXT as u32)
        .u32("bert.pooling_type", pooling)
        .f32("bert.attention.layer_norm_epsilon", 1e-12);

    let mut tensors = Tensors { writer: &mut writer, numbers: Numbers(7), kind };
    tensors.matrix("token_embd", VOCABULARY, HIDDEN_SIZE);
    tensors.matrix("position_embd", CONTEXT, HIDDEN_SIZE);
    tensors.matrix("token_types", 2, HIDDEN_SIZE);
    tensors.norm("token_embd_norm");

    for layer in 0..LAYERS {
        let name = |tensor: &str| format!("blk.{layer}.{tensor}");
        for projection in ["attn_q", "attn_k", "attn_v", "attn_output"] {
            tensors.linear(&name(projection), HIDDEN_SIZE, HIDDEN_SIZE);
        }

        tensors.norm(&name("attn_output_norm"));
        tensors.linear(&name("ffn_up"), INTERMEDIATE_SIZE, HIDDEN_SIZE);
        tensors.linear(&name("ffn_down"), HIDDEN_SIZE, INTERMEDIATE_SIZE);
        tensors.norm(&name("layer_output_norm"));
    }

    writer
}

pub(crate) fn load(kind: TensorType, pooling: u32, threads: usize, kernels: KernelSet) -> Encoder {
    let file = GgufFile::from_bytes(writer(kind, pooling).to_bytes()).unwrap();
    Encoder::load(&file, threads, kernels, &mut |_, _| {}).unwrap()
}

/// Returns a text of this length; others have other tokens.
pub(crate) fn text(length: usize, shift: u32) -> Vec<TokenId> {
    tokens(length).into_iter().map(|token| TokenId((token + shift) % 200)).collect()
}

fn embed(encoder: &mut Encoder, texts: &[&[TokenId]]) -> Vec<Vec<u32>> {
    encoder.embed(texts).unwrap().iter().map(|embedding| bits(embedding)).collect()
}

#[test]
#[ignore = "the engine's full suites: make verify-engine-suites"]
fn a_text_has_the_same_bits_in_any_step_on_any_threads_and_instructions() {
    let texts = [text(75, 0), text(1, 5), text(3, 9), text(110, 13), text(64, 17)];
    let texts: Vec<&[TokenId]> = texts.iter().map(Vec::as_slice).collect();

    // `make verify-engine` runs every tensor type, and `make verify-engine-suites` every fourth.
    let is_full = std::env::var_os("HELIXFLOW_FULL_COUNTS").is_some_and(|value| value == "1");
    for kind in TensorType::ALL.into_iter().step_by(if is_full { 1 } else { 4 }) {
        let mut plain = load(kind, MEAN, 1, KernelSet::Scalar);
        let expected: Vec<Vec<u32>> = texts.iter().map(|text| embed(&mut plain, &[text]).concat()).collect();
        for (kernels, threads) in KernelSet::available().into_iter().zip([2, 5, 1]) {
            let mut encoder = load(kind, MEAN, threads, kernels);
            assert_eq!(embed(&mut encoder, &texts), expected, "{kind} {kernels} {threads} together");
            let alone = embed(&mut encoder, &texts[..1]);
            assert_eq!(alone, expected[..1], "{kind} {kernels} {threads} alone, after others");
        }
    }
}

#[test]
fn the_embeddings_have_the_golden_bits_of_this_revision() {
    let found = GOLDEN.map(|(kind, _)| {
        let embedding = embed(&mut load(kind, MEAN, 2, KernelSet::best()), &[&text(75, 0)]).concat();
        (kind, hash(&embedding))
    });
    assert_eq!(found, GOLDEN, "{found:#018x?}");
}

#[test]
fn the_first_and_the_last_token_see_the_whole_text() {
    let mut one = text(CONTEXT, 0);
    let mut other = text(CONTEXT, 0);
    one[150] = TokenId(1);
    other[150] = TokenId(2);

    for pooling in [FIRST, LAST] {
        let mut encoder = load(TensorType::F32, pooling, 2, KernelSet::best());
        let [one, other] = [&one, &other].map(|text| encoder.embed(&[text]).unwrap().concat());
        let length: f32 = one.iter().map(|value| value * value).sum();
        assert!((length - 1.0).abs() < 1e-5, "{length}");
        assert_ne!(one, other);
    }
}

#[test]
fn each_kind_of_model_is_refused_where_the_other_one_is_expected() {
    let embeds = GgufFile::from_bytes(writer(TensorType::F16, MEAN).to_bytes()).unwrap();
    assert!(matches!(CpuModel::check(&embeds), Err(LoadError::OnlyEmbeds)));
    let generates = crate::synthetic::SyntheticModel::of(TensorType::F16).file();
    assert!(matches!(Encoder::check(&generates), Err(LoadError::OtherArchitecture { .. })));
}

#[test]
fn a_model_without_pooling_and_unknown_tensors_are_refused_by_name() {
    let error = |writer: &GgufWriter| {
        let file = GgufFile::from_bytes(writer.to_bytes()).unwrap();
        Encoder::check(&file).err().unwrap().to_string()
    };

    // 4 is that of models that rank texts.
    for pooling in [0, 4] {
        let error = error(&writer(TensorType::F16, pooling));
        assert!(error.contains("bert.pooling_type") && error.contains("mean"), "{error}");
    }

    let mut ranks = writer(TensorType::F16, MEAN);
    ranks.tensor("cls.weight", TensorType::F32 as u32, &[HIDDEN_SIZE], &[0; 4 * HIDDEN_SIZE]);
    assert!(error(&ranks).contains("cls.weight"));
}

#[test]
fn texts_that_do_not_fit_are_refused_and_others_go_on() {
    let mut encoder = load(TensorType::F16, MEAN, 1, KernelSet::best());
    for text in [text(0, 0), text(CONTEXT + 1, 0), vec![TokenId(VOCABULARY as u32)]] {
        assert!(encoder.embed(&[&text]).is_err());
    }

    let long = text(CONTEXT, 0);
    assert!(encoder.embed(&[&long, &long]).is_err(), "too many tokens for one step");
    assert_eq!(encoder.embed(&[&long]).unwrap().len(), 1);
}
