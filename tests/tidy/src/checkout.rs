//! The checkout keeps its style: sizes, names, docs, unsafe code, configuration files and scripts.
//!
//! The rules and their own tests are in `crate::rules`.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use crate::rules::{self, Violation};
use crate::rust_file::RustFile;
use crate::tree::{TextFile, text_files};
use crate::workspace::workspace_root;

fn checkout() -> Result<Vec<TextFile>> {
    text_files(workspace_root())
}

fn sources(files: &[TextFile]) -> Result<Vec<RustFile>> {
    files.iter().filter(|file| file.has_extension("rs")).map(RustFile::measure).collect()
}

fn assert_none(violations: impl IntoIterator<Item = Violation>) {
    let lines: Vec<String> = violations.into_iter().map(|violation| violation.to_string()).collect();
    assert!(lines.is_empty(), "{} violations:\n{}", lines.len(), lines.join("\n"));
}

/// Each test has a process of its own, and parsing takes seconds. So this one applies all rules that need the parsed files.
#[test]
fn the_rust_files_keep_every_rule() {
    let files = checkout().unwrap();
    let sources = sources(&files).unwrap();
    assert!(sources.len() > 20, "only {} source files found", sources.len());

    let rules_for_one = [
        rules::opens_with_docs,
        rules::is_short,
        rules::has_short_functions,
        rules::binds_one_thing_in_each_let,
        rules::confines_unsafe_code,
        rules::is_marked_when_generated,
    ];

    let violations = rules_for_one.into_iter().flat_map(|rule| sources.iter().flat_map(rule));
    assert_none(
        violations
            .chain(rules::public_types_have_one_meaning(&sources))
            .chain(rules::configs_are_tested(&files, &sources)),
    );
}

#[test]
fn folders_and_files_have_descriptive_names() {
    assert_none(checkout().unwrap().iter().flat_map(rules::has_a_descriptive_name));
}

#[test]
fn only_the_commands_for_experiments_and_benchmarks_import_chaos() {
    let importers = ["cli/src/commands/chaos", "cli/src/commands/bench/", "cli/src/manual.rs"];
    let files = checkout().unwrap();

    for file in files.iter().filter(|file| file.path.starts_with("cli/src/")) {
        let may_import = importers.iter().any(|prefix| file.path.starts_with(prefix));
        assert!(may_import || !file.text.contains("helixflow_chaos"), "{} imports chaos", file.path);
    }
}

#[test]
fn nothing_is_marked_as_unfinished() {
    assert_none(checkout().unwrap().iter().flat_map(rules::is_finished));
}

#[test]
fn no_file_contains_a_path_of_one_persons_machine() {
    assert_none(checkout().unwrap().iter().flat_map(rules::is_free_of_personal_paths));
}

#[test]
fn shell_scripts_parse() {
    let is_script =
        |file: &&TextFile| file.has_extension("sh") || file.text.starts_with("#!/usr/bin/env bash");
    let files = checkout().unwrap();
    let mut scripts = files.iter().filter(is_script).peekable();
    assert!(scripts.peek().is_some(), "no script found, not even .ci/run");

    for script in scripts {
        assert_eq!(syntax_errors(&workspace_root().join(&script.path)).unwrap(), "");
    }
}

/// Returns the syntax errors that bash reports for a script, without running it.
fn syntax_errors(script: &Path) -> Result<String> {
    let output = Command::new("bash").arg("-n").arg(script).output().context("running bash")?;
    Ok(String::from_utf8_lossy(&output.stderr).into_owned())
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the test writes a real script")]
fn a_broken_script_is_found() {
    let folder = tempfile::tempdir().unwrap();
    let script = folder.path().join("broken.sh");
    std::fs::write(&script, "if true; then\n").unwrap();
    assert!(syntax_errors(&script).unwrap().contains("syntax error"));
}
