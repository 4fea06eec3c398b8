//! Finds the commit for `--version`, and collects the phrases in the daemons' string literals: the only text that an event for Sentry
//! may contain.
//!
//! Most errors are plain strings by the time they are logged, so only the source tells which of their words are HelixFlow's own.
//! The scan is rough. That is safe: a phrase that it misses is masked, and whatever it finds is source code.
#![expect(
    clippy::disallowed_methods,
    reason = "a build script reads and writes files; no simulation runs it"
)]

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::{env, fs, io};

/// The code that runs in a daemon.
const SOURCES: [&str; 7] = [
    "../actors",
    "../coordinator",
    "../env",
    "../node",
    "../proto",
    "src/daemon/telemetry.rs",
    "src/daemon/traces.rs",
];
/// The rest of the binary's code, which is watched only to keep the commit current.
const OTHER_INPUTS: [&str; 7] = [
    "src",
    "process/src",
    "../chaos/src",
    "../chaos/simulator/src",
    "../checkpoints/src",
    "../Cargo.lock",
    "../Cargo.toml",
];
/// Folders and files with made-up prompts and addresses.
const SKIPPED: [&str; 4] = ["benches", "examples", "simulation", "tests"];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rustc-env=HELIXFLOW_COMMIT={}", commit().as_deref().unwrap_or("unknown commit"));
    let mut phrases = BTreeSet::new();
    SOURCES.iter().try_for_each(|source| collect(Path::new(source), &mut phrases))?;
    let file = Path::new(&env::var("OUT_DIR")?).join("phrases.txt");
    Ok(fs::write(file, Vec::from_iter(phrases).join("\n"))?)
}

/// Returns `HELIXFLOW_COMMIT`, or else the commit of the checkout. A source archive has none, even inside another repository.
///
/// Cargo does not watch `HEAD`, so that a commit alone rebuilds nothing. The binary names the commit at which its code last changed.
fn commit() -> Option<String> {
    println!("cargo:rerun-if-env-changed=HELIXFLOW_COMMIT");
    if let Some(commit) = env::var("HELIXFLOW_COMMIT").ok().filter(|commit| !commit.is_empty()) {
        return Some(commit);
    }

    // Cargo would run this script for every build if it watched a missing file.
    for path in OTHER_INPUTS.into_iter().filter(|path| Path::new(path).exists()) {
        println!("cargo:rerun-if-changed={path}");
    }

    let describe = ["describe", "--always", "--abbrev=8", "--exclude=*", "--dirty"];
    let output = Command::new("git").current_dir("..").arg("--git-dir=.git").args(describe).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn collect(path: &Path, phrases: &mut BTreeSet<String>) -> io::Result<()> {
    if SKIPPED.iter().any(|name| path.file_stem().is_some_and(|stem| stem == *name)) {
        return Ok(());
    }
    if path.is_dir() {
        return fs::read_dir(path)?.try_for_each(|entry| collect(&entry?.path(), phrases));
    }

    if path.extension().is_some_and(|extension| extension == "rs") {
        println!("cargo:rerun-if-changed={}", path.display());
        let source = fs::read_to_string(path)?;
        let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        phrases.extend(code.lines().filter(|line| !line.trim().starts_with("//")).flat_map(phrases_of));
    }

    Ok(())
}

/// Returns the parts of a line's literals between placeholders and escapes. A single word counts only in a log call.
fn phrases_of(line: &str) -> Vec<String> {
    let line = line.replace("\\\"", "{}").replace("\\n", "{}").replace("'\"'", "");
    let literals = line.split('"').skip(1).step_by(2);
    let parts = literals.flat_map(|literal| literal.split('{')).filter_map(|part| part.rsplit('}').next());
    let parts = parts.map(|part| part.trim_matches([' ', ':', ';', ',', '.', '\\']));
    let is_phrase = |part: &&str| part.contains(' ') || (line.contains("tracing::") && !part.is_empty());
    parts.filter(is_phrase).map(str::to_owned).collect()
}
