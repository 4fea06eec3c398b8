//! The checkout keeps its style: sizes, names, docs, unsafe code, configuration files and scripts.
//!
//! The rules and their own tests are in `crate::tidy`.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use crate::rust_file::RustFile;
use crate::tidy::{self, Violation};
use crate::tree::{TextFile, text_files};
use crate::workspace_root;

fn checkout() -> Result<Vec<TextFile>> {
    text_files(workspace_root())
}

fn sources(files: &[TextFile]) -> Result<Vec<RustFile>> {
    files.iter().filter(|file| file.has_extension("rs")).map(RustFile::measure).collect()
}

fn assert_none(violations: impl IntoIterator<Item = Violation>) {
    let lines: Vec<String> = violations.into_iter().map(|violation| violation.to_string()).collect();
    assert!(lines.is_empty(), "{} violations of this rule:\n{}", lines.len(), lines.join("\n"));
}

#[test]
fn every_source_file_opens_with_its_docs() {
    let sources = sources(&checkout().unwrap()).unwrap();
    assert!(sources.len() > 20, "only {} source files found", sources.len());
    assert_none(sources.iter().flat_map(tidy::opens_with_docs));
}

#[test]
fn files_are_short() {
    assert_none(sources(&checkout().unwrap()).unwrap().iter().flat_map(tidy::is_short));
}

#[test]
fn functions_are_short() {
    let sources = sources(&checkout().unwrap()).unwrap();
    assert_none(sources.iter().flat_map(tidy::has_short_functions));
    assert_none(tidy::functions_are_usually_short(&sources));
}

#[test]
fn a_public_type_name_has_one_meaning() {
    assert_none(tidy::public_types_have_one_meaning(&sources(&checkout().unwrap()).unwrap()));
}

#[test]
fn folders_and_files_have_descriptive_names() {
    assert_none(checkout().unwrap().iter().flat_map(tidy::has_a_descriptive_name));
}

#[test]
fn nothing_is_marked_as_unfinished() {
    assert_none(checkout().unwrap().iter().flat_map(tidy::is_finished));
}

#[test]
fn unsafe_code_is_only_in_the_permitted_files() {
    assert_none(sources(&checkout().unwrap()).unwrap().iter().flat_map(tidy::confines_unsafe_code));
}

#[test]
fn generated_files_are_marked() {
    assert_none(sources(&checkout().unwrap()).unwrap().iter().flat_map(tidy::is_marked_when_generated));
}

#[test]
fn every_cluster_config_is_named_by_a_test() {
    let files = checkout().unwrap();
    let sources = sources(&files).unwrap();
    assert_none(tidy::configs_are_tested(&files, &sources));
}

#[test]
fn no_file_contains_a_path_of_one_persons_machine() {
    assert_none(checkout().unwrap().iter().flat_map(tidy::is_free_of_personal_paths));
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
