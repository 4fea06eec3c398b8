//! Predictions of llama.cpp, computed by `scripts/llamacpp_logits.py` with the pinned wheel.

use std::io::Write;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail};
use helixflow_model::TokenId;
use serde::{Deserialize, Serialize};

use crate::{python, workspace_root};

/// A model and sequences to run through it.
#[derive(Serialize)]
pub struct Job<'a> {
    /// The GGUF file.
    pub model: &'a Path,
    /// The token sequences, each run as a separate prompt.
    pub sequences: Vec<&'a [TokenId]>,
    /// Whether to return all logits, not only the likeliest tokens.
    pub logits: bool,
}

/// The result of a [`Job`].
#[derive(Deserialize)]
pub struct Predictions {
    /// For each sequence and position, the likeliest next token.
    pub top1: Vec<Vec<usize>>,
    /// For each sequence and position, the logits, if the job requested them.
    pub logits: Option<Vec<Vec<Vec<f32>>>>,
}

/// Runs every job, one after the other.
///
/// # Errors
/// When Python is missing, or llama.cpp cannot read or run a model.
pub fn predict(jobs: &[Job<'_>]) -> Result<Vec<Predictions>> {
    let mut file = tempfile::NamedTempFile::new()?;
    file.write_all(&serde_json::to_vec(jobs)?)?;
    let script = workspace_root().join("tests/scripts/llamacpp_logits.py");
    let output = Command::new(python()?).arg(script).arg(file.path()).output()?;
    if !output.status.success() {
        bail!("llamacpp_logits.py failed: {}", String::from_utf8_lossy(&output.stderr));
    }

    serde_json::from_slice(&output.stdout).context("reading the output of llamacpp_logits.py")
}
