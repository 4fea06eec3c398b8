//! Tests of validation: unsupported models and invalid batches are refused with an error that names the cause.

use helixflow_base::{LayerRange, TokenId};
use helixflow_engine::compute::cpu::{CpuModel, CpuOptions};
use helixflow_engine::compute::{
    Batch, BatchRow, Compute, ComputeError, Hyperparameters, Input, LoadError, Output, PageId,
};
use helixflow_engine::gguf::{GgufError, GgufFile, TensorType};
use helixflow_gguf_reference::GgufWriter;

use crate::run::{load, options, row};
use crate::synthetic::SyntheticModel;

fn model_spec() -> SyntheticModel {
    SyntheticModel::of(TensorType::Q4_0)
}

fn load_error(writer: &GgufWriter) -> LoadError {
    let file = GgufFile::from_bytes(writer.to_bytes()).unwrap();
    let layers = LayerRange { first: 0, end: 3 };
    match CpuModel::load(&file, layers, &options(), &mut |_, _| {}) {
        Ok(_) => panic!("the model was loaded"),
        Err(error) => error,
    }
}

#[test]
fn another_architecture_is_refused_by_name() {
    let mut writer = GgufWriter::new();
    writer.string("general.architecture", "falcon");
    let error = load_error(&writer);
    assert!(matches!(&error, LoadError::OtherArchitecture { found } if found == "falcon"));
    assert!(error.to_string().contains("falcon"));
}

#[test]
fn a_missing_key_and_a_missing_tensor_are_named() {
    let mut writer = GgufWriter::new();
    writer.string("general.architecture", "llama");
    assert!(load_error(&writer).to_string().contains("llama.block_count"));

    let mut shorter = SyntheticModel { num_hidden_layers: 2, ..model_spec() }.writer();
    shorter.u32("general.quantization_version", 2);
    let file = GgufFile::from_bytes(shorter.to_bytes()).unwrap();
    let layers = LayerRange { first: 0, end: 3 };
    let error = CpuModel::load(&file, layers, &options(), &mut |_, _| {}).err().unwrap();
    assert!(matches!(error, LoadError::Layers { layers: 2, .. }), "{error}");
}

#[test]
fn the_error_names_an_unsupported_tensor() {
    let mut writer = model_spec().writer();
    writer.tensor("blk.0.attn_q.bias", TensorType::F32 as u32, &[256], &[0; 1024]);
    assert!(load_error(&writer).to_string().contains("blk.0.attn_q.bias"));
}

#[test]
fn the_error_names_an_unsupported_scaling() {
    let mut writer = model_spec().writer();
    writer.string("llama.rope.scaling.type", "yarn");
    assert!(matches!(load_error(&writer), LoadError::UnsupportedScaling { found } if found == "yarn"));
}

#[test]
fn a_scale_that_is_not_finite_is_refused_in_every_type() {
    for kind in TensorType::ALL {
        let bytes = SyntheticModel::of(kind).bytes();
        let file = GgufFile::from_bytes(bytes.clone()).unwrap();
        let (info, _) = file.tensor("blk.1.ffn_up.weight").unwrap();
        let scale = info.range.start + kind.half_offsets().first().unwrap_or(&0);
        let mut broken = bytes;
        let infinity = if kind == TensorType::F32 { &[0, 0, 0x80, 0x7f][..] } else { &[0, 0x7c] };
        broken[scale..scale + infinity.len()].copy_from_slice(infinity);

        let file = GgufFile::from_bytes(broken).unwrap();
        let layers = LayerRange { first: 0, end: 3 };
        let error = CpuModel::load(&file, layers, &options(), &mut |_, _| {}).err().unwrap();
        let LoadError::Gguf(GgufError::NonFinite { tensor }) = error else { panic!("{kind}: {error}") };
        assert_eq!(tensor, "blk.1.ffn_up.weight");
    }
}

#[test]
fn invalid_options_and_layer_ranges_are_refused() {
    let file = model_spec().file();
    let all = LayerRange { first: 0, end: 3 };
    for options in [
        CpuOptions { threads: 0, ..options() },
        CpuOptions { threads: 100_000, ..options() },
        CpuOptions { max_batched_tokens: 0, ..options() },
        CpuOptions { pages: 0, ..options() },
    ] {
        assert!(CpuModel::load(&file, all, &options, &mut |_, _| {}).is_err());
    }

    for (first, end) in [(0, 4), (2, 2), (3, 2), (7, 9)] {
        let error = CpuModel::load(&file, LayerRange { first, end }, &options(), &mut |_, _| {});
        assert!(matches!(error.err(), Some(LoadError::Layers { layers: 3, .. })));
    }

    let too_much = CpuOptions { pages: usize::MAX / 2, ..options() };
    let error = CpuModel::load(&file, all, &too_much, &mut |_, _| {}).err().unwrap();
    assert!(matches!(error, LoadError::Resources { .. }), "{error}");
}

#[test]
fn loading_reports_progress() {
    let mut reports = Vec::new();
    let layers = LayerRange { first: 0, end: 3 };
    let file = model_spec().file();
    CpuModel::load(&file, layers, &options(), &mut |done, total| reports.push((done, total))).unwrap();
    assert!(reports.is_sorted());

    let (done, total) = *reports.last().unwrap();
    assert_eq!(done, total);
}

#[test]
fn the_page_size_follows_from_the_hyperparameters() {
    let hyper = Hyperparameters::read(&model_spec().file()).unwrap();
    // 64 positions, 3 layers, 4 heads of 8 dimensions for keys and 8 padded to 32 for values, 2 bytes each.
    assert_eq!(hyper.page_bytes(hyper.all_layers()), 64 * 3 * 4 * (8 + 32) * 2);
    assert_eq!(hyper.pages_per_sequence(), 8);
}

fn forward(
    model: &mut CpuModel,
    rows: &[BatchRow],
    table: &[PageId],
    input: Input<'_>,
) -> Result<(), ComputeError> {
    model.forward(&Batch { rows, tables: &[table] }, input, &mut Output::default())
}

#[test]
fn invalid_rows_are_refused() {
    let options = CpuOptions { max_batched_tokens: 4, logit_rows: 2, pages: 3, ..options() };
    let mut model = load(&model_spec().file(), LayerRange { first: 0, end: 3 }, &options);
    let table = [PageId(0), PageId(2)];
    let without_logits = |position| BatchRow { logits: false, ..row(0, position, 1) };
    let many: Vec<BatchRow> = (0..5).map(without_logits).collect();
    for rows in [&many[..], &[row(0, 0, 1), row(0, 1, 1), row(0, 2, 1)]] {
        let result = forward(&mut model, rows, &table, Input::Tokens);
        assert!(matches!(result, Err(ComputeError::TooLarge { .. })));
    }

    let good = row(0, 0, 1);
    for bad in [
        BatchRow { token: TokenId(203), ..good },
        BatchRow { position: 512, ..good },
        BatchRow { position: 128, ..good },
        BatchRow { table: 1, ..good },
    ] {
        let result = forward(&mut model, &[good, bad], &table, Input::Tokens);
        assert!(matches!(result, Err(ComputeError::InvalidRow { row: 1, .. })));
    }

    let result = forward(&mut model, &[good], &[PageId(3)], Input::Tokens);
    assert!(matches!(result, Err(ComputeError::InvalidRow { row: 0, .. })));
    assert_eq!(forward(&mut model, &[good], &table, Input::Tokens), Ok(()));
    assert_eq!(forward(&mut model, &[], &table, Input::Tokens), Ok(()));
}

#[test]
fn only_the_first_range_accepts_tokens() {
    let file = model_spec().file();
    let mut first = load(&file, LayerRange { first: 0, end: 1 }, &options());
    let mut last = load(&file, LayerRange { first: 1, end: 3 }, &options());
    let rows = [row(0, 0, 1)];
    let table = [PageId(0)];
    for result in [
        forward(&mut first, &rows, &table, Input::Hidden(&[0.0; 256])),
        forward(&mut last, &rows, &table, Input::Tokens),
        forward(&mut last, &rows, &table, Input::Hidden(&[0.0; 255])),
    ] {
        assert!(matches!(result, Err(ComputeError::InvalidInput { .. })));
    }

    assert_eq!(forward(&mut last, &rows, &table, Input::Hidden(&[0.5; 256])), Ok(()));
}
