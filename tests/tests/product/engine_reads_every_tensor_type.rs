//! For every architecture, tensor type and RoPE variant that the engine supports, llama.cpp and the plain reference compute the same
//! logits from the same small synthetic model, within rounding.
//!
//! llama.cpp quantizes activations to bytes as the engine does, but in blocks of 256 for the K types; for F16 it rounds
//! them to 16 bits, and for F32 not at all. The bounds allow for these differences; a decoding error exceeds all of them.
//! Another test shows that each RoPE variant changes the logits by far more than its bound.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use helixflow_engine::KernelSet;
use helixflow_engine::compute::cpu::CpuOptions;
use helixflow_engine::families::FAMILIES;
use helixflow_engine::gguf::{GgufFile, TensorType};
use helixflow_gguf_reference::dequantize;
use helixflow_model::TokenId;
use helixflow_tests::agreement::relative_difference;
use helixflow_tests::llamacpp::{self, Job};
use helixflow_tests::program::stdout_of;
use helixflow_tests::reference::{self, Plain};
use helixflow_tests::rows::Rows;
use helixflow_tests::synthetic::{RopeVariant, Synthetic, VOCABULARY};
use helixflow_tests::{python, teacher_forced, workspace_root};

/// The length of the sequence: more than two KV pages.
const POSITIONS: u32 = 150;
/// The maximum relative difference of the logits (root mean square) if activations are quantized in blocks of 32.
const BLOCKS_OF_32: f64 = 0.06;
/// The same if llama.cpp quantizes in blocks of 256.
const BLOCKS_OF_256: f64 = 0.1;
/// The same for F32 and F16 weights, where only keys and values are rounded, to 16 bits.
const UNQUANTIZED: f64 = 0.005;
/// The minimum relative difference between the logits of two RoPE variants.
const ROPE_DIFFERENCE: f64 = 0.2;

fn architectures() -> impl Iterator<Item = &'static str> {
    FAMILIES.into_iter().map(|family| family.name)
}

fn models() -> Vec<Synthetic> {
    let of = |kind| Synthetic { architecture: "llama", kind, rope: RopeVariant::Plain, tied: false };
    let with_rope = |rope| Synthetic { rope, ..of(TensorType::F16) };
    let mut models = TensorType::ALL.map(of).to_vec();
    models.extend(
        [RopeVariant::Base(500_000.0), RopeVariant::Linear(4.0), RopeVariant::Factors].map(with_rope),
    );

    models.push(Synthetic { tied: true, ..of(TensorType::Q6K) });
    for architecture in architectures() {
        models.extend([TensorType::F16, TensorType::Q8_0].map(|kind| Synthetic { architecture, ..of(kind) }));
    }

    models
}

fn tokens() -> Vec<TokenId> {
    (0..POSITIONS).map(|position| TokenId((position * position + 7 * position) % VOCABULARY)).collect()
}

/// Returns the maximum relative difference to llama.cpp and to the plain reference.
fn bounds(kind: TensorType) -> (f64, f64) {
    match kind.block_elements() {
        1 => (UNQUANTIZED, UNQUANTIZED),
        32 => (BLOCKS_OF_32, BLOCKS_OF_32),
        _ => (BLOCKS_OF_256, BLOCKS_OF_32),
    }
}

#[expect(clippy::disallowed_methods, reason = "llama.cpp reads the models from real files")]
fn write_models(folder: &tempfile::TempDir, models: &[Synthetic]) -> Result<Vec<PathBuf>> {
    let write = |(number, model): (usize, &Synthetic)| {
        let path = folder.path().join(format!("{number}.gguf"));
        std::fs::write(&path, model.to_gguf()).map(|()| path)
    };
    Ok(models.iter().enumerate().map(write).collect::<std::io::Result<_>>()?)
}

fn llamacpp_logits(paths: &[PathBuf], tokens: &[TokenId]) -> Result<Vec<Rows>> {
    let job = |model| Job { model, sequences: vec![tokens], logits: true };
    let jobs: Vec<_> = paths.iter().map(|path| job(path.as_path())).collect();
    let rows = |predictions: llamacpp::Predictions| {
        let logits = predictions.logits.context("llama.cpp returned no logits")?.remove(0);
        Ok(Rows::new(VOCABULARY as usize, logits.into_iter().flatten().collect()))
    };
    llamacpp::predict(&jobs)?.into_iter().map(rows).collect()
}

fn ours(model: Synthetic, kernels: KernelSet, tokens: &[TokenId]) -> Result<Rows> {
    let file = GgufFile::from_bytes(model.to_gguf())?;
    teacher_forced::logits(&file, &CpuOptions { kernels, ..CpuOptions::default() }, tokens)
}

#[test]
#[ignore = "the engine's full suites: make verify-engine-suites"]
fn llamacpp_and_the_reference_agree_on_every_architecture_tensor_type_and_rope_variant() -> Result<()> {
    let models = models();
    let tokens = tokens();
    let folder = tempfile::tempdir()?;
    let theirs = llamacpp_logits(&write_models(&folder, &models)?, &tokens)?;
    let mut failures = Vec::new();
    for (model, theirs) in models.iter().zip(theirs) {
        let ours = ours(*model, KernelSet::best(), &tokens)?;
        let plain = reference::logits(&GgufFile::from_bytes(model.to_gguf())?, &tokens, &Plain)?;
        let from_theirs = relative_difference(&ours, &theirs);
        let from_plain = relative_difference(&ours, &plain);
        println!("{model:?}: from llama.cpp {from_theirs:.5}, from plain floats {from_plain:.5}");

        let (to_theirs, to_plain) = bounds(model.kind);
        if !(from_theirs <= to_theirs && from_plain <= to_plain) {
            failures.push(model);
        }
    }

    assert!(failures.is_empty(), "the logits of these models differ too much: {failures:?}");
    Ok(())
}

/// The engine's own tests show that it decodes as `dequantize` does.
#[test]
#[expect(clippy::disallowed_methods, reason = "the gguf package runs in a real process")]
fn every_tensor_type_is_decoded_exactly_as_the_gguf_package_does() -> Result<()> {
    let models = TensorType::ALL.map(|kind| Synthetic {
        architecture: "llama",
        kind,
        rope: RopeVariant::Plain,
        tied: true,
    });

    let folder = tempfile::tempdir()?;
    let paths = write_models(&folder, &models)?;
    let script = workspace_root().join("tests/scripts/gguf_dequantize.py");
    stdout_of(Command::new(python()?).arg(script).args(&paths).output()?)?;

    for path in paths {
        let file = GgufFile::open(&path)?;
        let theirs = std::fs::read(path.with_extension("f32"))?;
        let (info, bytes) = file.tensor("token_embd.weight")?;
        let mut ours = vec![0.0; info.dimensions.iter().product()];
        dequantize(info.kind as u32, bytes, &mut ours);
        assert!(theirs.as_chunks().0.iter().copied().map(f32::from_le_bytes).eq(ours), "{}", info.kind);
    }

    Ok(())
}

#[test]
fn each_rope_variant_changes_the_logits() -> Result<()> {
    let logits = |rope| {
        ours(
            Synthetic { architecture: "llama", kind: TensorType::F16, rope, tied: false },
            KernelSet::best(),
            &tokens(),
        )
    };

    let plain = logits(RopeVariant::Plain)?;
    for rope in [RopeVariant::Base(500_000.0), RopeVariant::Linear(4.0), RopeVariant::Factors] {
        let difference = relative_difference(&logits(rope)?, &plain);
        assert!(difference >= ROPE_DIFFERENCE, "{rope:?} changes the logits only by {difference:.3}");
    }

    Ok(())
}

#[test]
fn every_kernel_set_gives_the_same_bits_in_every_type_and_architecture() -> Result<()> {
    let tokens = tokens();
    let of = |(architecture, kind)| Synthetic { architecture, kind, rope: RopeVariant::Factors, tied: true };
    let types = TensorType::ALL.map(|kind| ("llama", kind));
    let families = architectures().map(|architecture| (architecture, TensorType::Q8_0));
    for model in types.into_iter().chain(families).map(of) {
        let scalar = ours(model, KernelSet::Scalar, &tokens[..40])?;
        for set in KernelSet::available() {
            assert_eq!(ours(model, set, &tokens[..40])?, scalar, "{model:?} with {set} kernels");
        }
    }

    Ok(())
}
