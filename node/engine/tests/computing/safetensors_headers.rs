//! Tests of the safetensors reader: invalid headers are refused with their cause, and no bytes make it panic.

use helixflow_base::Quantization;
use helixflow_engine::compute::cpu::{CpuModel, Encoder};
use helixflow_engine::safetensors::{SafetensorsError, SafetensorsFile, header_length};
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::folder::{Folder, headers, temporary, with_prefix};

/// Reads a header that is followed by 16 bytes of data.
fn read(json: &str) -> Result<SafetensorsFile, SafetensorsError> {
    let header = with_prefix(json);
    SafetensorsFile::from_header("m.safetensors", &header, header.len() as u64 + 16)
}

fn entry(dtype: &str, shape: &[u64], offsets: [u64; 2]) -> Value {
    json!({ "dtype": dtype, "shape": shape, "data_offsets": offsets })
}

#[test]
fn truncated_and_oversized_headers_are_refused() {
    assert_eq!(header_length(2_u64.to_le_bytes(), 10).unwrap(), 10);

    let error = |length: u64, size| header_length(length.to_le_bytes(), size).unwrap_err().to_string();
    assert!(error(3, 10).contains("truncated"));
    assert!(error(100_000_001, u64::MAX).contains("too large") && error(u64::MAX, 10).contains("too large"));

    for length in [0, 7, 9] {
        let error = SafetensorsFile::open("m", temporary(&with_prefix("{}")[..length]).path()).unwrap_err();
        assert!(matches!(error, SafetensorsError::TruncatedHeader { .. }), "{error}");
    }
}

#[test]
fn empty_headers_padding_and_any_type_are_accepted() {
    read("{}  ").unwrap();
    let tensors = json!({ "a": entry("I64", &[], [0, 8]), "b": entry("F32", &[0], [8, 8]), "c": entry("F4", &[16], [8, 16]) });
    read(&tensors.to_string()).unwrap();
}

#[test]
fn an_invalid_entry_is_refused_with_its_name_and_the_cause() {
    for (second, cause) in [
        (entry("F32", &[2], [4, 12]), "overlaps"),
        (entry("F32", &[3], [8, 20]), "truncated"),
        (entry("F32", &[1], [8, 16]), "shape"),
        (entry("F32", &[1 << 62, 4], [8, 8]), "shape"),
        (entry("F4", &[1], [12, 8]), "ends before"),
    ] {
        let error = read(&json!({ "first": entry("F32", &[2], [0, 8]), "second": second }).to_string());
        let error = error.unwrap_err().to_string();
        assert!(error.contains("\"second\" in m.safetensors") && error.contains(cause), "{error}");
    }

    let twice = format!("{{\"a\":{0},\"a\":{0}}}", entry("U8", &[1], [0, 1]));
    for json in ["[]", "{} x", "{\"a\":1}", &twice] {
        assert!(matches!(read(json), Err(SafetensorsError::Json { .. })), "{json}");
    }
}

#[test]
fn a_chunk_of_another_length_is_refused() {
    let mut file = read("{}").unwrap();
    assert!(matches!(
        file.add_chunk(10..20, temporary(&[0; 9]).path()),
        Err(SafetensorsError::BadChunk { .. })
    ));
}

#[test]
fn any_value_of_a_setting_is_accepted_or_refused_without_panic() {
    let values = [
        json!(0),
        json!(1),
        json!(-1),
        json!(1 << 22),
        json!(u64::MAX),
        json!(1e300),
        json!(null),
        json!("a"),
        json!([]),
        json!({}),
    ];

    let more = [
        "rope_scaling",
        "rope_parameters",
        "text_config",
        "layer_types",
        "sliding_window_pattern",
        "architectures",
    ];

    for mut folder in [Folder::decoder("gemma3"), Folder::bert()] {
        let shards = folder.shards(1);
        let config = folder.json["config.json"].clone();
        for key in config.as_object().unwrap().keys().map(String::as_str).chain(more) {
            for value in &values {
                folder.json.insert("config.json", config.clone());
                folder = folder.with(&json!({ key: value }));
                if let Ok(model) = folder.model(headers(&shards), Quantization::Q4K) {
                    let _ = (CpuModel::check(&model), Encoder::check(&model), model.weight_bytes());
                }
            }
        }
    }
}

proptest! {
    #[test]
    fn any_entries_are_read_or_refused_without_panic(
        entries in prop::collection::vec((prop::collection::vec(prop_oneof![0..5_u64, any::<u64>()], 0..3), 0..20_u64, prop_oneof![0..20_u64, any::<u64>()]), 0..4),
        change: Option<(prop::sample::Index, u8)>,
        size in prop_oneof![0..400_u64, Just(u64::MAX)],
    ) {
        let entries = entries.iter().enumerate().map(|(name, (shape, start, end))| (name.to_string(), entry("U8", shape, [*start, *end])));
        let mut header = with_prefix(&Value::Object(entries.collect()).to_string());
        if let Some((position, byte)) = change {
            *position.get_mut(&mut header) = byte;
        }
        let _ = SafetensorsFile::from_header("m", &header, size);
    }
}
