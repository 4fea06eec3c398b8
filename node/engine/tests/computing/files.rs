//! Tests of the GGUF reader: round trips, and arbitrary bytes without panics or large allocations.

use helixflow_engine::compute::cpu::{CpuModel, CpuOptions, EncoderParameters};
use helixflow_engine::compute::{Batch, Compute, Hyperparameters, Input, Output, PageId};
use helixflow_engine::gguf::{GgufError, GgufFile, Segment, TensorType, split_file};
use helixflow_gguf_reference::GgufWriter;
use proptest::prelude::*;

use crate::run::{options, row};
use crate::synthetic::{Numbers, SyntheticModel};

fn small() -> SyntheticModel {
    SyntheticModel {
        hidden_size: 32,
        intermediate_size: 32,
        num_attention_heads: 4,
        num_key_value_heads: 2,
        vocab_size: 20,
        num_hidden_layers: 2,
        ..SyntheticModel::of(TensorType::Q4_1)
    }
}

fn vocabulary_file() -> Vec<u8> {
    let mut writer = small().writer();
    writer
        .strings("tokenizer.ggml.tokens", &[&b"a"[..], b"", b"\xff\xfe", "ü".as_bytes()])
        .floats("tokenizer.ggml.scores", &[0.5, -1.5])
        .signed_integers("tokenizer.ggml.token_type", &[1, -3])
        .boolean("tokenizer.ggml.add_bos_token", true)
        .string("tokenizer.chat_template", "{{ messages }}");

    writer.to_bytes()
}

#[test]
fn written_values_are_read_back() {
    let file = GgufFile::from_bytes(vocabulary_file()).unwrap();
    let metadata = file.metadata();
    let tokens: Vec<&[u8]> = metadata.strings("tokenizer.ggml.tokens").unwrap().collect();
    assert_eq!(tokens, [&b"a"[..], b"", b"\xff\xfe", "ü".as_bytes()]);
    assert!(metadata.floats("tokenizer.ggml.scores").unwrap().eq([0.5, -1.5]));
    assert!(metadata.signed_integers("tokenizer.ggml.token_type").unwrap().eq([1, -3]));
    assert!(metadata.boolean("tokenizer.ggml.add_bos_token").unwrap());
    assert_eq!(metadata.string("tokenizer.chat_template").unwrap(), "{{ messages }}");
    assert_eq!(metadata.unsigned("llama.block_count").unwrap(), 2);
    assert_eq!(metadata.float("llama.rope.freq_base").unwrap(), 10_000.0);

    let (info, bytes) = file.tensor("token_embd.weight").unwrap();
    assert_eq!((info.kind, info.dimensions[0], info.rows()), (TensorType::Q4_1, 32, 20));
    assert_eq!(bytes.len(), 20 * 20);
}

#[test]
fn metadata_can_be_copied_from_file_to_file() {
    let file = GgufFile::from_bytes(vocabulary_file()).unwrap();
    let mut writer = GgufWriter::new();
    writer.metadata_of(&vocabulary_file(), file.tensors().map(|(name, _)| name)).u32("own", 1);
    let copy = GgufFile::from_bytes(writer.to_bytes()).unwrap();
    assert_eq!(copy.metadata().unsigned("own").unwrap(), 1);
    assert_eq!(copy.metadata().string("tokenizer.chat_template").unwrap(), "{{ messages }}");
}

#[test]
fn the_error_for_a_wrong_type_names_the_key_and_its_type() {
    let file = GgufFile::from_bytes(vocabulary_file()).unwrap();
    let metadata = file.metadata();
    let error = metadata.string("llama.block_count").unwrap_err().to_string();
    assert!(error.contains("llama.block_count") && error.contains("U32"), "{error}");
    assert!(matches!(metadata.unsigned("nothing"), Err(GgufError::MissingKey { .. })));
    assert!(metadata.strings("tokenizer.ggml.scores").is_err());
    assert!(metadata.floats("tokenizer.ggml.tokens").is_err());
}

#[test]
fn other_file_formats_and_versions_are_refused() {
    let refuse = |bytes: &[u8]| GgufFile::from_bytes(bytes.to_vec()).err().unwrap();
    assert!(matches!(refuse(b"PK\x03\x04 and more"), GgufError::NotGguf(_)));
    assert!(matches!(refuse(b"GG"), GgufError::Truncated { .. }));
    assert!(matches!(refuse(b"GGUF\x01\0\0\0"), GgufError::UnsupportedVersion(1)));

    let counts = |tensors: u64, keys: u64| {
        [b"GGUF\x03\0\0\0".to_vec(), tensors.to_le_bytes().to_vec(), keys.to_le_bytes().to_vec()].concat()
    };
    assert!(matches!(refuse(&counts(u64::MAX, 0)), GgufError::TooMany { .. }));
    assert!(matches!(refuse(&counts(0, u64::MAX)), GgufError::TooMany { .. }));
    assert!(matches!(refuse(&counts(1, 0)), GgufError::Truncated { .. }));
}

#[test]
fn a_tensor_of_an_unsupported_type_is_refused_only_when_it_is_needed() {
    for (id, name) in [(16, "IQ2_XXS"), (30, "BF16"), (200, "type 200")] {
        let mut writer = small().writer();
        writer.tensor("output.weight", id, &[32, 20], &[0; 50]).tensor(
            "rope_freqs.weight",
            id,
            &[4],
            &[0; 8],
        );

        let bytes = writer.to_bytes();
        let file = GgufFile::from_bytes(bytes.clone()).unwrap();
        let [output, last] =
            ["output.weight", "rope_freqs.weight"].map(|name| file.find_tensor(name).unwrap().range.clone());
        assert_eq!((output.end, last.end), (last.start, bytes.len()));
        assert!(file.cuts().iter().any(|cut| cut.offset == output.start));

        let error = CpuModel::check(&file).unwrap_err().to_string();
        assert!(error.contains(name) && error.contains("rope_freqs.weight"), "{error}");
    }
}

#[test]
fn integers_are_read_from_one_value_or_from_an_array() {
    let mut writer = GgufWriter::new();
    writer.u32("one", 7).boolean("flag", true).signed_integers("each", &[0, 8]);
    writer.signed_integers("negative", &[1, -1]).floats("floats", &[1.0]).string("text", "1");

    let file = GgufFile::from_bytes(writer.to_bytes()).unwrap();
    let integers = |key| file.metadata().integers(key).ok();
    assert_eq!(["one", "flag", "each"].map(integers), [Some(vec![7]), Some(vec![1]), Some(vec![0, 8])]);
    assert_eq!(["negative", "floats", "text"].map(integers), [None, None, None]);
}

#[test]
fn a_model_is_checked_from_its_header_and_a_shorter_start_asks_for_more() {
    let mut writer = SyntheticModel { frequency_factors: true, ..small() }.writer();
    let bytes = writer.strings("tokenizer.ggml.tokens", &["a"; 100]).to_bytes();
    let start = |length: usize, size: usize| GgufFile::from_header(bytes[..length].to_vec(), size as u64);
    let length = (0..)
        .find(|length| !start(*length, bytes.len()).is_err_and(|error| error.needs_more_bytes()))
        .unwrap();
    let file = start(length, bytes.len()).unwrap();
    assert!(!EncoderParameters::fit(&file).unwrap());

    let layers = CpuModel::check(&file).unwrap().all_layers();
    let error = CpuModel::load(&file, layers, &options(), &mut |_, _| {}).err().unwrap();
    assert!(error.to_string().contains("rope_freqs.weight"), "{error}");

    for (length, size) in [(length, bytes.len() - 64), (100, 100)] {
        assert!(matches!(start(length, size), Err(GgufError::Truncated { .. })));
    }
}

#[test]
fn tensors_beyond_the_end_or_of_impossible_size_are_refused() {
    let whole = small().bytes();
    let cut = GgufFile::from_bytes(whole[..whole.len() - 64].to_vec());
    assert!(matches!(cut.err().unwrap(), GgufError::Truncated { .. }));

    for dimensions in [&[usize::MAX & !31, 2][..], &[1 << 40, 1 << 40], &[33]] {
        let bytes = GgufWriter::new().tensor("t", TensorType::Q4_0 as u32, dimensions, &[0; 18]).to_bytes();
        assert!(matches!(GgufFile::from_bytes(bytes).err().unwrap(), GgufError::BadTensor { .. }));
    }
}

#[test]
fn the_error_names_an_unreadable_path() {
    let error = GgufFile::open(std::path::Path::new("/no/such/model.gguf")).err().unwrap();
    assert!(error.to_string().contains("/no/such/model.gguf"));
}

#[test]
fn a_mapped_file_equals_one_in_memory() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("model.gguf");
    #[expect(clippy::disallowed_methods, reason = "a test's own temporary file")]
    std::fs::write(&path, vocabulary_file()).unwrap();

    let mapped = GgufFile::open(&path).unwrap();
    let owned = GgufFile::from_bytes(vocabulary_file()).unwrap();
    assert_eq!(mapped.tensor("blk.1.ffn_up.weight").unwrap(), owned.tensor("blk.1.ffn_up.weight").unwrap());
}

/// A key of each type.
const KEYS: [&str; 6] = [
    "llama.block_count",
    "llama.rope.freq_base",
    "tokenizer.ggml.tokens",
    "tokenizer.ggml.scores",
    "tokenizer.ggml.token_type",
    "tokenizer.ggml.add_bos_token",
];

/// Reads values of each type, and computes one token if it is a valid model.
fn exercise(bytes: Vec<u8>) {
    let Ok(file) = GgufFile::from_bytes(bytes) else { return };
    let metadata = file.metadata();
    for key in KEYS {
        let _ = (metadata.string(key), metadata.unsigned(key), metadata.float(key), metadata.boolean(key));
        let _ =
            (metadata.floats(key).map(Iterator::count), metadata.signed_integers(key).map(Iterator::count));
        let _ = metadata.strings(key).map(Iterator::count);
    }

    let Ok(hyper) = Hyperparameters::read(&file) else { return };
    let options = CpuOptions { pages: 1, ..options() };
    let Ok(mut model) = CpuModel::load(&file, hyper.all_layers(), &options, &mut |_, _| {}) else { return };
    let batch = Batch { rows: &[row(0, 0, 0)], tables: &[&[PageId(0)]] };
    let _ = model.forward(&batch, Input::Tokens, &mut Output::default());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn a_truncated_file_is_refused_without_panic(share in 0.0..1.0_f64) {
        let mut bytes = vocabulary_file();
        bytes.truncate((bytes.len() as f64 * share) as usize);
        exercise(bytes);
    }

    #[test]
    fn a_mutated_file_is_read_or_refused_without_panic(seed: u64, mutations in 1..12) {
        let mut bytes = vocabulary_file();
        let numbers = &mut Numbers(seed);
        for _ in 0..mutations {
            // Mostly the header: the metadata and the directory are the first few thousand bytes.
            let bound = if numbers.next().is_multiple_of(4) { bytes.len() } else { 3000 };
            let at = (numbers.next() % bound as u64) as usize;
            bytes[at] = match numbers.next() % 3 {
                0 => 0xff,
                1 => 0,
                _ => numbers.next() as u8,
            };
        }

        exercise(bytes);
    }

    #[test]
    fn any_bytes_after_the_magic_are_read_or_refused_without_panic(tail: Vec<u8>) {
        exercise([b"GGUF\x03\0\0\0", tail.as_slice()].concat());
    }
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the engine maps real files")]
fn a_model_in_several_files_is_read_as_one() {
    let dir = tempfile::tempdir().unwrap();
    let path = |part| dir.path().join(format!("m-{part:05}-of-00002.gguf"));
    let first = vec![1; 4 * 5];
    let second = vec![2; 4 * 96];
    let writer = |part, name: &str, data: &[u8]| {
        let mut writer = GgufWriter::new();
        writer.u32("split.count", 2).u32("split.no", part).string("general.name", "both");
        writer.tensor(name, TensorType::F32 as u32, &[data.len() / 4], data).to_bytes()
    };
    std::fs::write(path(1), writer(0, "one", &first)).unwrap();
    assert!(GgufFile::open(&path(1)).err().unwrap().to_string().contains("m-00002-of-00002.gguf"));
    std::fs::write(path(2), writer(1, "two", &second)).unwrap();

    let file = GgufFile::open(&path(1)).unwrap();
    assert_eq!(file.metadata().string("general.name").unwrap(), "both");
    assert!(!file.metadata().contains("split.count"));
    assert_eq!(file.tensor("one").unwrap().1, &first[..]);
    assert_eq!(file.tensor("two").unwrap().1, &second[..]);

    // The pieces one after the other are a file with the same content.
    let segments = split_file(&path(1)).unwrap().unwrap();
    let bytes = |segment: &Segment| match segment {
        Segment::Bytes(bytes) => bytes.clone(),
        Segment::Part { path, range } => std::fs::read(path).unwrap()[range.clone()].to_vec(),
    };
    let joined = GgufFile::from_bytes(segments.iter().flat_map(bytes).collect()).unwrap();
    assert_eq!(joined.tensor("two").unwrap(), file.tensor("two").unwrap());
    assert_eq!(joined.cuts(), file.cuts());

    let header = |whole: Vec<u8>| GgufFile::from_header(whole[..160].to_vec(), whole.len() as u64).unwrap();
    let headers =
        GgufFile::join(vec![header(writer(0, "one", &first)), header(writer(1, "two", &second))]).unwrap();
    assert_eq!(headers.cuts(), file.cuts());
    assert!(headers.tensor("two").is_err() && GgufFile::join(Vec::new()).is_err());
}
