//! The embedding model for tests: `scripts/bert_to_gguf.py` downloads and converts it once.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};

use crate::shared_cluster::lock;
use crate::{model_file, python, workspace_root};

/// Its id.
pub const EMBEDDING_MODEL: &str = "all-minilm-l6-v2";

/// Returns the file of the model, which is next to that of the default model.
///
/// # Errors
/// When it cannot be downloaded.
pub fn embedding_model_file() -> Result<PathBuf> {
    let file = model_file()?.with_file_name(format!("{EMBEDDING_MODEL}.gguf"));
    let _lock = lock(&file.with_extension("converting"))?;
    if !file.is_file() {
        let script = workspace_root().join("tests/scripts/bert_to_gguf.py");
        let output = Command::new(python()?).arg(script).arg(&file).output()?;
        ensure!(output.status.success(), "no model: {}", String::from_utf8_lossy(&output.stderr));
    }

    Ok(file)
}
