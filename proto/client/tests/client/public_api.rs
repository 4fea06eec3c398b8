//! The crate re-exports every type in its signatures.
#![expect(clippy::disallowed_methods, reason = "the test reads the crate's source")]

use std::collections::BTreeSet;

use anyhow::Result;

/// Returns the type names in each piece of source that begins with `start` and ends before one of `ends`.
fn names_between<'a>(source: &'a str, start: &str, ends: &[&str]) -> BTreeSet<&'a str> {
    let piece = |(at, _): (usize, &str)| {
        let rest = &source[at..];
        &rest[..ends.iter().filter_map(|end| rest.find(end)).min().unwrap_or(rest.len())]
    };
    let lines = source.match_indices(start).map(piece).flat_map(str::lines);
    let code = lines.filter(|line| !line.trim_start().starts_with("//"));
    let words = code.flat_map(|line| line.split(|character: char| !character.is_alphanumeric()));
    words.filter(|word| word.starts_with(char::is_uppercase)).collect()
}

#[test]
fn every_type_of_another_crate_in_a_signature_is_exported() -> Result<()> {
    let exported = names_between(include_str!("../../src/lib.rs"), "\npub use ", &[";"]);
    let mut checked = BTreeSet::new();
    for entry in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/src"))? {
        let source = std::fs::read_to_string(entry?.path())?;
        let mut public = names_between(&source, "\npub enum ", &["\n}"]);
        for start in ["pub fn ", "pub async fn ", "pub const fn "] {
            public.extend(names_between(&source, start, &["{"]));
        }

        let imported = |start| names_between(&source, start, &[";"]);
        let internal = ["\nuse crate::", "\nuse std::", "\nuse helixflow_proto::v1"].map(imported);
        let foreign =
            imported("\nuse ").into_iter().filter(|name| !internal.iter().any(|names| names.contains(name)));
        checked.extend(foreign.filter(|name| public.contains(name)).map(str::to_owned));
    }

    assert!(checked.contains("Env") && checked.contains("Status"), "{checked:?}");
    assert_eq!(checked.iter().find(|name| !exported.contains(name.as_str())), None);

    Ok(())
}

/// A field added to `ModelSpec` would break this literal, and the programs that have one.
#[test]
fn a_model_is_written_with_the_fields_of_the_first_release() {
    let model = helixflow_client::v1::ModelSpec {
        id: "m".to_owned(),
        version: "1".to_owned(),
        architecture: "llama".to_owned(),
        layers: 2,
        context: 64,
        memory_bytes: 2,
        sha256: "0".repeat(64),
        size_bytes: 1,
        sources: Vec::new(),
        replicas: 1,
        requires: None,
    };
    assert!(helixflow_model::ModelSpec::try_from(model).is_ok_and(|spec| spec.profile.is_none()));
}
