//! From safetensors, the engine gives texts the perplexity that transformers gives them, in every built-in architecture.
#![expect(clippy::disallowed_methods, reason = "a test reads real files")]

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use helixflow_engine::compute::cpu::CpuOptions;
use helixflow_engine::safetensors::{SafetensorsFile, SafetensorsModel};
use helixflow_model::{Quantization, TokenId};
use helixflow_tests::program::stdout_of;
use helixflow_tests::{teacher_forced, workspace_root};
use serde::Deserialize;

const MAX_PERPLEXITY_CHANGE: f64 = 0.01;
/// The limit for the mean difference of a token's log-probability without quantization. Errors cancel out in a perplexity.
const MAX_MEAN_DIFFERENCE: f64 = 0.01;

#[derive(Deserialize)]
struct Reference {
    name: String,
    folder: PathBuf,
    texts: Vec<ScoredText>,
}

#[derive(Deserialize)]
struct ScoredText {
    tokens: Vec<u32>,
    /// Of each token after the first.
    logprobs: Vec<f64>,
}

fn load(folder: &Path, quantization: Quantization) -> Result<SafetensorsModel> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "safetensors") {
            files.push(SafetensorsFile::open(&path.to_string_lossy(), &path)?);
        }
    }

    let small_files = BTreeMap::from([("config.json".to_owned(), fs::read(folder.join("config.json"))?)]);
    Ok(SafetensorsModel::new(&small_files, files, quantization)?)
}

/// Returns by how much the engine's log-probability of each token exceeds the reference.
fn differences(reference: &Reference, quantization: Quantization) -> Result<Vec<f64>> {
    let model = load(&reference.folder, quantization)?;
    let mut differences = Vec::new();
    for text in &reference.texts {
        let tokens: Vec<TokenId> = text.tokens.iter().copied().map(TokenId).collect();
        let logits = teacher_forced::logits(&model, &CpuOptions::default(), &tokens)?;
        for ((row, next), expected) in logits.iter().zip(&text.tokens[1..]).zip(&text.logprobs) {
            let total: f64 = row.iter().map(|logit| f64::from(*logit).exp()).sum();
            differences.push(f64::from(row[*next as usize]) - total.ln() - expected);
        }
    }

    Ok(differences)
}

#[test]
#[ignore = "needs transformers: make verify-transformers"]
fn the_perplexity_is_within_one_percent() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut script = Command::new(workspace_root().join("target/tools/transformers/bin/python"));
    stdout_of(
        script
            .arg(workspace_root().join("tests/scripts/transformers_logprobs.py"))
            .arg(folder.path())
            .output()?,
    )?;

    let references: Vec<Reference> = serde_json::from_slice(&fs::read(folder.path().join("models.json"))?)?;
    let mut failures = Vec::new();
    for reference in &references {
        for quantization in [Quantization::None, Quantization::Q8_0] {
            let differences = differences(reference, quantization)?;
            let mean = |value: fn(&f64) -> f64| {
                differences.iter().map(value).sum::<f64>() / differences.len() as f64
            };
            let change = mean(|difference| -difference).exp_m1();
            let distance = mean(|difference| difference.abs());

            let name = format!("{} with {}", reference.name, quantization.as_str());
            let count = differences.len();
            let percent = change * 100.0;
            eprintln!(
                "{name}, {count} tokens: perplexity {percent:+.3} %, mean difference of a log-probability {distance:.4}"
            );

            let is_close = quantization != Quantization::None || distance <= MAX_MEAN_DIFFERENCE;
            failures.extend((!(change.abs() <= MAX_PERPLEXITY_CHANGE && is_close)).then_some(name));
        }
    }

    ensure!(!references.is_empty() && failures.is_empty(), "these differ: {failures:?}");
    Ok(())
}
