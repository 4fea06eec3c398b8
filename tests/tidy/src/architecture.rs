//! The import table: which of our crates may depend on which, and which libraries they must not use.
//!
//! Node and coordinator share only the protocol and basic types, decision crates stay pure, and some libraries are
//! restricted to certain crates. The test compares the table with the manifests as cargo reads them; indirect
//! dependencies are not checked.

mod layers;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use cargo_metadata::{DependencyKind, MetadataCommand};

use crate::workspace::{packages_with_features, workspace_root};

/// The permitted dependencies of one crate.
struct Row {
    name: &'static str,
    folder: &'static str,
    /// The crates of this workspace that it may use, by their names without `helixflow-`.
    ours: &'static [&'static str],
    /// Whether its results depend only on its arguments, so that it must not use [`IMPURE`] libraries.
    pure: bool,
    /// The only libraries that it may use outside tests; empty if there is no restriction.
    only: &'static [&'static str],
}

/// Libraries for IO, concurrency and randomness; each name includes its companions (`tonic` also means `tonic-prost`).
const IMPURE: &[&str] = &["tokio", "tonic", "ractor", "openraft", "rand"];

/// The libraries that the engine may use: for computing, reading model files and thread priorities.
const ENGINE_LIBRARIES: &[&str] = &[
    "bytemuck",
    "half",
    "libm",
    "memmap2",
    "parking_lot",
    "rustix",
    "safetensors",
    "serde",
    "serde_json",
    "thiserror",
];

/// The libraries that the text crate may use: for tokenizing, rendering templates, matching grammars and formatting dates.
const TEXT_LIBRARIES: &[&str] = &[
    "ahash",
    "fancy-regex",
    "jiff",
    "llguidance",
    "memchr",
    "minijinja",
    "minijinja-contrib",
    "serde",
    "serde_json",
    "thiserror",
    "tokenizers",
    "unicode-general-category",
    "unicode-normalization-alignments",
];

#[rustfmt::skip]
const TABLE: &[Row] = &[
    Row { name: "base",        folder: "proto/base",         ours: &[], pure: true, only: &["serde", "thiserror"] },
    Row { name: "model",       folder: "proto/model",        ours: &["base"], pure: true, only: &["serde", "thiserror"] },
    Row { name: "proto",       folder: "proto",              ours: &["model"], pure: false, only: &[] },
    Row { name: "env",         folder: "env",                ours: &["base"], pure: false, only: &[] },
    Row { name: "client",      folder: "proto/client",       ours: &["proto", "model", "env"], pure: false, only: &[] },
    Row { name: "control",     folder: "actors/control",     ours: &["model"], pure: true, only: &[] },
    Row { name: "policy",      folder: "coordinator/policy", ours: &["model"], pure: true, only: &[] },
    Row { name: "policy-tests", folder: "coordinator/policy/tests", ours: &["policy", "model"], pure: true, only: &[] },
    Row { name: "records",     folder: "coordinator/records", ours: &["model", "proto", "env"], pure: false, only: &[] },
    Row { name: "cache",       folder: "coordinator/cache",  ours: &["base", "env"], pure: false, only: &[] },
    Row { name: "checkpoints", folder: "checkpoints",        ours: &["model"], pure: false, only: &[] },
    Row { name: "gpu",         folder: "node/gpu",           ours: &[], pure: false, only: &[] },
    Row { name: "engine",      folder: "node/engine",        ours: &["gpu", "base"], pure: true, only: ENGINE_LIBRARIES },
    Row { name: "text",        folder: "node/text",          ours: &["base"], pure: true, only: TEXT_LIBRARIES },
    Row { name: "physics",     folder: "node/physics",       ours: &["base"], pure: true, only: &["thiserror"] },
    Row { name: "actors",      folder: "actors",             ours: &["control", "model", "proto", "env"], pure: false, only: &[] },
    Row { name: "node",        folder: "node",               ours: &["actors", "checkpoints", "control", "engine", "gpu", "physics", "text", "model", "proto", "env"], pure: false, only: &[] },
    Row { name: "linearizability", folder: "chaos/linearizability", ours: &[], pure: true, only: &["thiserror"] },
    Row { name: "simulator",   folder: "chaos/simulator",    ours: &["model", "control", "policy", "physics"], pure: true, only: &[] },
    Row { name: "gguf-reference", folder: "tests/gguf-reference", ours: &[], pure: true, only: &["half"] },
    Row { name: "engine-reference", folder: "tests/engine-reference", ours: &["engine", "base"], pure: true, only: &[] },
    Row { name: "fuzz",        folder: "tests/fuzz",         ours: &["engine", "text", "base"], pure: false, only: &[] },
    Row { name: "tidy",        folder: "tests/tidy",         ours: &[], pure: true, only: &["anyhow", "proc-macro2"] },
    Row { name: "features",    folder: "tests/features",     ours: &["gateway", "raft"], pure: false, only: &[] },
    Row { name: "nvml-stub",   folder: "tests/nvml-stub",    ours: &[], pure: true, only: &["nvml-wrapper-sys", "serde_json"] },
    Row { name: "raft",        folder: "coordinator/raft",   ours: &["policy", "model", "proto", "env"], pure: false, only: &[] },
    Row { name: "gateway",     folder: "coordinator/gateway", ours: &["policy", "cache", "records", "model", "proto", "env"], pure: false, only: &[] },
    Row { name: "coordinator", folder: "coordinator",        ours: &["raft", "gateway", "policy", "cache", "records", "checkpoints", "model", "proto", "env"], pure: false, only: &[] },
    Row { name: "chaos",       folder: "chaos",              ours: &["model", "proto", "env", "client", "control", "policy", "engine", "physics", "simulator", "text", "actors", "node", "coordinator"], pure: false, only: &[] },
    Row { name: "process",     folder: "cli/process",        ours: &[], pure: false, only: &[] },
    Row { name: "cli",         folder: "cli",                ours: &["process", "coordinator", "node", "records", "checkpoints", "client", "env", "proto", "model", "chaos"], pure: false, only: &[] },
    Row { name: "tests",       folder: "tests",              ours: &["model", "proto", "env", "client", "control", "policy", "engine", "physics", "simulator", "text", "actors", "node", "coordinator", "chaos", "cli", "gpu", "records"], pure: false, only: &[] },
];

/// Crates that check others or simulate their environment, with the crates whose production code may use them. The tests
/// of every crate may use them.
const TEST_SUPPORT: &[(&str, &[&str])] = &[
    ("gguf-reference", &["engine-reference", "fuzz", "tests"]),
    ("engine-reference", &["tests"]),
    ("linearizability", &["chaos", "tests"]),
    ("physics", &["node", "simulator", "chaos", "tests"]),
];

/// Libraries that only certain crates may use; the tests of other crates may use them too.
const RESTRICTED_LIBRARIES: &[(&str, &[&str])] = &[
    ("openraft", &["raft"]),
    ("bincode", &["raft", "gpu"]),
    ("redb", &["raft"]),
    ("ractor", &["actors", "node"]),
    ("nvml-wrapper", &["node", "nvml-stub"]),
    ("tokio-postgres", &["records"]),
    ("qdrant-client", &["cache"]),
    ("redis", &["gateway"]),
    ("reqwest", &["env", "checkpoints"]),
    ("regorus", &["cli"]),
    ("object_store", &["checkpoints"]),
    ("ratatui", &["cli"]),
    ("sentry", &["cli"]),
    ("hickory-resolver", &["env"]),
    ("plotters", &["chaos"]),
    ("tokenizers", &["text"]),
    ("llguidance", &["node", "text"]),
    ("minijinja", &["text"]),
];

/// The crates that node and coordinator share: the protocol, basic types, the environment, and the layout of an object store.
const SHARED_CRATES: &[&str] = &["proto", "model", "base", "env", "checkpoints"];

/// A crate as its manifest describes it.
struct Manifest {
    name: String,
    folder: String,
    /// Each dependency's package name, and whether only tests and examples use it.
    dependencies: Vec<(String, bool)>,
}

/// Returns the crates of the workspace, with their names in the table.
fn manifests() -> Result<Vec<Manifest>> {
    let metadata = MetadataCommand::new()
        .manifest_path(workspace_root().join("Cargo.toml"))
        .no_deps()
        .exec()
        .context("reading the workspace's manifests with cargo")?;

    let root = &metadata.workspace_root;
    Ok(metadata
        .packages
        .iter()
        .map(|package| {
            let folder = package.manifest_path.parent().unwrap_or(root);
            let used = |dependency: &cargo_metadata::Dependency| {
                (dependency.name.clone(), dependency.kind == DependencyKind::Development)
            };
            Manifest {
                name: short_name(&package.name).unwrap_or(&package.name).to_owned(),
                folder: folder.strip_prefix(root).unwrap_or(folder).to_string(),
                dependencies: package.dependencies.iter().map(used).collect(),
            }
        })
        .collect())
}

/// Returns the name in the table of a package of this workspace; `None` for a library.
fn short_name(package: &str) -> Option<&str> {
    if package == "helixflow" { Some("cli") } else { package.strip_prefix("helixflow-") }
}

/// Returns whether `library` is `family` or one of its companions.
fn is_of(library: &str, family: &str) -> bool {
    library.strip_prefix(family).is_some_and(|rest| rest.is_empty() || rest.starts_with(['-', '_']))
}

/// Returns all differences between the manifests and the table.
fn violations(manifests: &[Manifest]) -> Vec<String> {
    let mut found = Vec::new();
    for manifest in manifests {
        match TABLE.iter().find(|row| row.name == manifest.name) {
            None => found.push(format!("{} is missing from the table: give it a row", manifest.name)),
            Some(row) => found.extend(row_violations(row, manifest)),
        }
    }

    let missing = TABLE.iter().filter(|row| manifests.iter().all(|manifest| manifest.name != row.name));
    found.extend(missing.map(|row| format!("{} is in the table but not in the workspace", row.name)));
    found
}

fn row_violations(row: &Row, manifest: &Manifest) -> Vec<String> {
    let mut found = Vec::new();
    if manifest.folder != row.folder {
        found.push(format!("{} is in the folder {}, not in {}", row.name, manifest.folder, row.folder));
    }

    for (package, only_tests) in &manifest.dependencies {
        let refused = match short_name(package) {
            Some(ours) => refuses_crate(row, ours, *only_tests),
            None => refuses_library(row, package, *only_tests),
        };
        if refused {
            found.push(format!("{} must not depend on {package}", row.name));
        }
    }

    found
}

fn refuses_crate(row: &Row, ours: &str, only_tests: bool) -> bool {
    match TEST_SUPPORT.iter().find(|(name, _)| *name == ours) {
        Some((_, users)) => !only_tests && !users.contains(&row.name),
        None => !row.ours.contains(&ours),
    }
}

fn refuses_library(row: &Row, library: &str, only_tests: bool) -> bool {
    let is_impure = row.pure && IMPURE.iter().any(|family| is_of(library, family));
    let is_restricted =
        |(family, users): &(&str, &[&str])| is_of(library, family) && !users.contains(&row.name);
    let is_extra = !row.only.is_empty() && !row.only.contains(&library);
    is_impure || (!only_tests && (is_extra || RESTRICTED_LIBRARIES.iter().any(is_restricted)))
}

/// Returns all crates of this workspace that `name` depends on, directly or indirectly, outside tests.
fn transitive_dependencies<'a>(name: &'a str, manifests: &'a [Manifest]) -> BTreeSet<&'a str> {
    let by_name: BTreeMap<&str, &Manifest> =
        manifests.iter().map(|manifest| (manifest.name.as_str(), manifest)).collect();
    let mut reached = BTreeSet::new();
    let mut waiting = vec![name];
    while let Some(manifest) = waiting.pop().and_then(|next| by_name.get(next)) {
        let used = manifest.dependencies.iter().filter(|(_, only_tests)| !only_tests);
        waiting
            .extend(used.filter_map(|(package, _)| short_name(package)).filter(|ours| reached.insert(*ours)));
    }

    reached
}

#[test]
fn crates_import_only_what_the_table_allows() {
    let found = violations(&manifests().unwrap());
    assert!(found.is_empty(), "the import table is broken:\n{}", found.join("\n"));
}

#[test]
fn node_and_coordinator_share_only_the_permitted_crates() {
    let manifests = manifests().unwrap();
    let node = transitive_dependencies("node", &manifests);
    let coordinator = transitive_dependencies("coordinator", &manifests);
    let shared: Vec<_> =
        node.intersection(&coordinator).filter(|name| !SHARED_CRATES.contains(name)).collect();
    assert!(shared.is_empty(), "node and coordinator both depend on {shared:?}");
    assert!(node.contains("proto") && coordinator.contains("proto"), "both must depend on the protocol");
}

#[test]
#[expect(clippy::disallowed_methods, reason = "a test of the source tree reads the real disk")]
fn every_crate_inherits_the_lints_of_the_workspace() {
    for row in TABLE {
        let manifest = std::fs::read_to_string(workspace_root().join(row.folder).join("Cargo.toml")).unwrap();
        let manifest: toml::Table = manifest.parse().unwrap();
        let inherits =
            manifest.get("lints").and_then(|lints| lints.get("workspace")).and_then(toml::Value::as_bool);
        assert_eq!(inherits, Some(true), "{}/Cargo.toml lacks `[lints] workspace = true`", row.folder);
    }
}

/// Returns the libraries in the binary with their features, one in each line.
fn libraries_of_the_binary(options: &[&str]) -> Result<String> {
    packages_with_features(&[&["--package=helixflow", "--edges=normal,build"], options].concat())
}

#[test]
fn the_integrations_and_tokios_test_util_are_in_the_binary_only_with_their_features() -> Result<()> {
    let all = libraries_of_the_binary(&[])?;
    let small = libraries_of_the_binary(&["--no-default-features"])?;
    for part in [
        "aws-base",
        "\nqdrant-client ",
        "\nredis ",
        "\nregorus ",
        "\nsentry ",
        "\ntokio-postgres ",
        "test-util",
    ] {
        assert!(all.contains(part) && !small.contains(part), "{part}");
    }

    Ok(())
}

/// Returns the crates of the table without dependencies, except that `name` depends on `dependency`.
fn workspace_with(name: &str, dependency: &str, only_tests: bool) -> Vec<Manifest> {
    let dependencies =
        |row: &Row| if row.name == name { vec![(dependency.into(), only_tests)] } else { Vec::new() };
    let manifest = |row: &Row| Manifest {
        name: row.name.into(),
        folder: row.folder.into(),
        dependencies: dependencies(row),
    };
    TABLE.iter().map(manifest).collect()
}

#[test]
fn a_forbidden_import_is_found() {
    for (name, dependency, only_tests) in [
        ("coordinator", "helixflow-node", false),
        ("node", "helixflow-policy", true),
        ("chaos", "helixflow", false),
        ("policy", "tokio", true),
        ("control", "rand_chacha", false),
        ("proto", "openraft-rt", false),
        ("model", "bytes", false),
        ("engine", "tonic", false),
        ("text", "regex", false),
        ("engine", "helixflow-model", true),
        ("policy", "bincode", false),
        ("node", "openraft", false),
        ("gateway", "helixflow-raft", false),
        ("coordinator", "helixflow-linearizability", false),
        ("linearizability", "tokio", true),
        ("control", "helixflow-physics", false),
    ] {
        let found = violations(&workspace_with(name, dependency, only_tests));
        assert_eq!(found, [format!("{name} must not depend on {dependency}")]);
    }
}

#[test]
fn an_allowed_import_passes() {
    for (name, dependency, only_tests) in [
        ("raft", "openraft", false),
        ("policy", "tokenizer-of-words", false),
        ("engine", "proptest", true),
        ("policy", "bincode", true),
        ("tests", "helixflow", true),
        ("coordinator", "helixflow-linearizability", true),
        ("control", "helixflow-physics", true),
        ("chaos", "helixflow-linearizability", false),
    ] {
        assert_eq!(violations(&workspace_with(name, dependency, only_tests)), [""; 0]);
    }
}

#[test]
fn a_crate_without_a_row_and_a_row_without_a_crate_are_found() {
    let mut manifests = workspace_with("model", "serde", false);
    manifests[1].name = "words".into();
    let found = violations(&manifests);
    assert_eq!(
        found,
        ["words is missing from the table: give it a row", "model is in the table but not in the workspace"]
    );
}

#[test]
fn a_crate_in_another_folder_than_the_table_says_is_found() {
    let mut manifests = workspace_with("model", "serde", false);
    manifests[1].folder = "model".into();
    assert_eq!(violations(&manifests), ["model is in the folder model, not in proto/model"]);
}
