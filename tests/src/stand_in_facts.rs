//! The answers of a stand-in for vLLM about itself.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Result;
use serde_json::{Value, json};

use crate::workspace_root;

/// Returns the `python` of an engine that answers with the file `facts` in a folder, and adds a line to `asked` there.
#[must_use]
pub fn python_of(folder: &Path) -> Value {
    json!(["sh", "-c", r#"echo >> "$0/asked"; cat "$0/facts""#, folder])
}

/// Returns the `python` of an engine that reports the name of its user as its version.
#[must_use]
pub fn python_that_names_its_user() -> Value {
    let facts = json!({ "version": "%s", "flags": {}, "architectures": ["LlamaForCausalLM"], "config_types": [], "transformers_types": [], "paths": [] });
    json!(["/bin/sh", "-c", r#"printf "HELIXFLOW_ENGINE_FACTS $0\n" "${USER:-unknown}""#, facts.to_string()])
}

/// Installs a version that has the flags of the shipped configuration and of the host tier except `without`, and these architectures with their model types.
#[expect(clippy::disallowed_methods, reason = "a real process reads the file")]
pub fn install(folder: &Path, version: &str, models: &[(&str, &str)], without: &str) -> Result<()> {
    let shipped = std::fs::read_to_string(workspace_root().join("cluster-configs/engines/vllm.toml"))?;
    let flags = shipped
        .split('"')
        .chain(["--trust-remote-code", "--kv-transfer-config"])
        .filter(|word| word.starts_with("--") && *word != without);

    let (classes, types): (Vec<&str>, Vec<&str>) = models.iter().copied().unzip();
    let file = folder.join("facts");
    let new = folder.join("facts.new");
    let facts = json!({
        "version": version, "flags": flags.map(|flag| (flag, json!([]))).collect::<BTreeMap<_, _>>(), "architectures": classes,
        "config_types": types, "transformers_types": [], "paths": [file],
    });
    std::fs::write(&new, format!("INFO a line of the engine's log\nHELIXFLOW_ENGINE_FACTS {facts}\n"))?;
    Ok(std::fs::rename(new, file)?)
}
