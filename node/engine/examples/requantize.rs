//! Requantizes a model's Q4_1 matrices to Q4_0 or Q8_0, so that the benchmark can compare types on the same weights.
//!
//! `requantize MODEL.gguf q4_0|q8_0 OUTPUT.gguf`. The rules are those of ggml's `quantize_row_…`: the value of largest magnitude
//! becomes -8 in Q4_0, and ±127 in Q8_0.

use std::error::Error;
use std::path::Path;

use half::f16;
use helixflow_engine::gguf::{GgufFile, TensorType};
use helixflow_gguf_reference::{GgufWriter, dequantize};

/// Weights of a block.
const BLOCK: usize = 32;

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [model, kind, output] = arguments.as_slice() else {
        return Err("usage: requantize MODEL q4_0|q8_0 OUTPUT".into());
    };
    let file = GgufFile::open(Path::new(model))?;
    let mut writer = GgufWriter::new();
    writer.metadata_of(&read(Path::new(model))?, file.tensors().map(|(name, _)| name));
    for (name, _) in file.tensors() {
        let (info, bytes) = file.tensor(name)?;
        if info.kind == TensorType::Q4_1 {
            let mut values = vec![0.0; info.dimensions[0] * info.rows()];
            dequantize(info.kind as u32, bytes, &mut values);
            let blocks = values.as_chunks().0.iter();
            let (kind, blocks): (_, Vec<u8>) = match kind.as_str() {
                "q4_0" => (TensorType::Q4_0, blocks.flat_map(q4_0).collect()),
                "q8_0" => (TensorType::Q8_0, blocks.flat_map(q8_0).collect()),
                other => return Err(format!("unknown type {other:?}; use q4_0 or q8_0").into()),
            };
            writer.tensor(name, kind as u32, &info.dimensions, &blocks);
        } else {
            writer.tensor(name, info.kind as u32, &info.dimensions, bytes);
        }
    }
    write(Path::new(output), &writer.to_bytes())?;
    Ok(())
}

/// A scale, then numbers 0 to 15, 8 for zero: the first sixteen in the low halves of bytes.
fn q4_0(values: &[f32; BLOCK]) -> [u8; 18] {
    let largest =
        values.iter().fold(0.0_f32, |largest, &x| if x.abs() > largest.abs() { x } else { largest });
    let scale = largest / -8.0;
    let inverse = if scale == 0.0 { 0.0 } else { 1.0 / scale };
    let number = |x: f32| (x * inverse + 8.5).clamp(0.0, 15.0) as u8;
    let mut block = [0; 18];
    block[..2].copy_from_slice(&f16::from_f32(scale).to_le_bytes());
    let (low, high) = values.split_at(BLOCK / 2);
    for (byte, (low, high)) in block[2..].iter_mut().zip(low.iter().zip(high)) {
        *byte = number(*low) | (number(*high) << 4);
    }
    block
}

/// A scale, then signed bytes.
fn q8_0(values: &[f32; BLOCK]) -> [u8; 34] {
    let scale = values.iter().fold(0.0_f32, |largest, x| largest.max(x.abs())) / 127.0;
    let inverse = if scale == 0.0 { 0.0 } else { 1.0 / scale };
    let mut block = [0; 34];
    block[..2].copy_from_slice(&f16::from_f32(scale).to_le_bytes());
    for (byte, value) in block[2..].iter_mut().zip(values) {
        *byte = ((value * inverse).round() as i8).cast_unsigned();
    }
    block
}

#[expect(clippy::disallowed_methods, reason = "a tool reads its file")]
fn read(path: &Path) -> std::io::Result<Vec<u8>> {
    std::fs::read(path)
}

#[expect(clippy::disallowed_methods, reason = "a tool writes its file")]
fn write(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    std::fs::write(path, bytes)
}
