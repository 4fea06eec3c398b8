//! Shared code of the end-to-end tests: the paths of the checkout, the model, the binary and Python; and test clusters with
//! the proxy between their processes.
//!
//! `make test` installs everything that a test needs beyond the toolchain. If something is missing, the error names the
//! command that installs it.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};

pub mod answers;
pub mod bench;
pub mod cached_answers;
pub mod cluster;
pub mod default_model;
pub mod embedding_model;
pub mod engine_failover;
pub mod families;
pub mod fault_proxy;
pub mod fleet;
pub mod gpu_recording;
pub mod http;
pub mod key_client;
pub mod llamacpp;
pub mod namespaces;
pub mod nvml_stub;
pub mod program;
pub mod recorded_load;
pub mod scrape;
pub mod shared_cluster;
pub mod sse;
pub mod stand_in_facts;
pub mod stand_in_hub;
pub mod stores;
pub mod stream;
pub mod stream_hold;
pub mod teacher_forced;
pub mod tiny_repository;
pub mod usage;

pub use helixflow_engine_reference::{self as reference, agreement, rows, synthetic};

/// The file of the default model as `make model` installs it, relative to the workspace.
const MODEL: &str = "target/models/smollm2-135m-instruct.gguf";

/// The Python interpreter with the pinned packages as `make tools` installs it, relative to the workspace.
const PYTHON: &str = "target/tools/venv/bin/python";

/// Returns the directory of the workspace's `Cargo.toml`.
#[must_use]
pub fn workspace_root() -> &'static Path {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    tests.parent().unwrap_or(tests)
}

/// Returns the file of the default model: `HELIXFLOW_TEST_MODEL`, or the one that `make model` installs.
///
/// # Errors
/// When the file does not exist.
pub fn model_file() -> Result<PathBuf> {
    let path = configured("HELIXFLOW_TEST_MODEL", MODEL);
    existing(path).context("the tests run a real model: fetch it with `make model`")
}

/// Returns the Python interpreter with the packages of `tests/scripts/requirements.txt`: `HELIXFLOW_TEST_PYTHON`, or the
/// one that `make tools` installs.
///
/// # Errors
/// When the interpreter does not exist.
pub fn python() -> Result<PathBuf> {
    let path = configured("HELIXFLOW_TEST_PYTHON", PYTHON);
    existing(path).context("some tests compare with Python packages: install them with `make test-tools`")
}

/// Returns a program that `make test` has put into `target/tools/bin`.
///
/// # Errors
/// When it does not exist.
pub fn tool(name: &str) -> Result<PathBuf> {
    existing(workspace_root().join("target/tools/bin").join(name))
        .with_context(|| format!("install {name} with `make test-tools`"))
}

/// Returns the binary `helixflow`: `HELIXFLOW_TEST_BINARY`, which `make verify-…` sets to the optimised one, or the one in
/// `target/<profile>` that belongs to the running test in `target/<profile>/deps`.
///
/// # Errors
/// When it has not been built.
pub fn binary() -> Result<PathBuf> {
    if let Some(set) = std::env::var_os("HELIXFLOW_TEST_BINARY") {
        return existing(PathBuf::from(set))
            .context("HELIXFLOW_TEST_BINARY must be the path of the binary to test");
    }

    let test = std::env::current_exe().context("finding the path of the running test")?;
    let Some(profile) = test.parent().and_then(Path::parent) else {
        bail!("{} is not in target/<profile>/deps: run the tests with cargo", test.display());
    };

    existing(profile.join("helixflow"))
        .context("the tests start the binary `helixflow`: build it with `make build`")
}

/// Returns whether a binary was built with optimisation, judging by cargo's output directory.
#[must_use]
pub fn is_optimised(binary: &Path) -> bool {
    binary.parent().is_some_and(|profile| profile.ends_with("release") || profile.ends_with("dist"))
}

/// Returns whether to run the full test data (`make verify-…` sets `HELIXFLOW_FULL_COUNTS=1`) instead of the small
/// samples of `make test`.
#[must_use]
pub fn full_counts() -> bool {
    std::env::var_os("HELIXFLOW_FULL_COUNTS").is_some_and(|value| value == "1")
}

/// Returns the pause of a closed-loop client between two requests. In `make test` it leaves CPU time to the other tests.
#[must_use]
pub fn think_time() -> Duration {
    if full_counts() { Duration::ZERO } else { Duration::from_millis(150) }
}

/// Returns the value of an environment variable, or the default path inside the workspace.
fn configured(variable: &str, default: &str) -> PathBuf {
    std::env::var_os(variable).map_or_else(|| workspace_root().join(default), PathBuf::from)
}

fn existing(path: PathBuf) -> Result<PathBuf> {
    if !path.is_file() {
        bail!("no file at {}", path.display());
    }
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_workspace_root_holds_the_workspace_manifest() {
        assert!(workspace_root().join("Cargo.lock").is_file());
    }

    #[test]
    fn a_missing_file_is_named_in_the_error() {
        let error = existing(PathBuf::from("nowhere/model.gguf")).unwrap_err();
        assert_eq!(error.to_string(), "no file at nowhere/model.gguf");
    }
}
