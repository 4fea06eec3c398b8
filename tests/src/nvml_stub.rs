//! Builds and finds the NVML stub library, for tests whose processes load it. The node's own tests include this file by
//! its path, so that they do not depend on this crate.

use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};

/// Returns the stub library: `HELIXFLOW_TEST_NVML_STUB`, which `make test` sets, or the one of the same build as the running test.
/// Cargo builds that one if necessary.
///
/// # Errors
/// When it cannot be built or is missing; the error names the command that builds it.
pub fn nvml_stub() -> io::Result<PathBuf> {
    if let Some(built) = std::env::var_os("HELIXFLOW_TEST_NVML_STUB") {
        return Ok(built.into());
    }

    let test = std::env::current_exe()?;
    let missing = || io::Error::other("the test is not in target/<profile>/deps: run it with cargo");
    let folder = test.parent().and_then(Path::parent).ok_or_else(missing)?;
    let target = folder.parent().ok_or_else(missing)?;

    let profile = folder.file_name().and_then(|name| name.to_str()).ok_or_else(missing)?;
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let built = Command::new(cargo)
        .args(["build", "--quiet", "--package", "helixflow-nvml-stub"])
        .args(["--profile", if profile == "debug" { "dev" } else { profile }])
        .arg("--target-dir")
        .arg(target)
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .status();
    usable(folder.join("libhelixflow_nvml_stub.so"), &built)
}

/// Returns the library unless its build failed: an existing file is then from an older build. If cargo could not be
/// started at all, the existing file is used.
fn usable(library: PathBuf, built: &io::Result<ExitStatus>) -> io::Result<PathBuf> {
    let is_stale = built.as_ref().is_ok_and(|status| !status.success());
    if !is_stale && library.is_file() {
        return Ok(library);
    }

    Err(io::Error::other(format!(
        "no NVML stub library at {} ({built:?}): build it with `cargo build -p helixflow-nvml-stub`",
        library.display()
    )))
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    #[test]
    fn a_library_from_before_a_failed_build_is_not_used() {
        let there = std::env::current_exe().expect("an existing file");
        let ended = |status| Ok(ExitStatus::from_raw(status));
        assert!(usable(there.clone(), &ended(0)).is_ok());
        assert!(usable(there.clone(), &Err(io::ErrorKind::NotFound.into())).is_ok(), "there is no cargo");

        let error = usable(there, &ended(101 << 8)).expect_err("an old library").to_string();
        assert!(error.contains("cargo build -p helixflow-nvml-stub"), "{error}");
        assert!(usable("/nowhere/library.so".into(), &ended(0)).is_err());
    }
}
