//! A selection of packages that includes `helixflow-features` builds the same libraries as the whole workspace.

use std::collections::BTreeSet;

use anyhow::Result;

use crate::workspace::packages_with_features;

/// Returns what the workspace builds with other features than this selection does, or what only the workspace builds. Members without
/// features are left out, since they are the same in every selection.
fn built_otherwise(selection: &[&str]) -> Result<BTreeSet<String>> {
    let lines = |options: &[&str]| {
        let packages = packages_with_features(options)?;
        let is_plain_member = |line: &str| line.starts_with("helixflow") && line.ends_with(") ");
        let relevant = packages.lines().filter(|line| !is_plain_member(line));
        anyhow::Ok(relevant.map(str::to_owned).collect::<BTreeSet<_>>())
    };
    Ok(&lines(&["--workspace"])? - &lines(selection)?)
}

#[test]
fn the_tests_of_single_crates_need_no_second_build_of_any_library() -> Result<()> {
    let found = built_otherwise(&["--package=helixflow", "--package=helixflow-features"])?;
    assert!(
        found.is_empty(),
        "add the dependencies that enable these to tests/features/Cargo.toml: {found:#?}"
    );
    Ok(())
}

#[test]
fn a_selection_with_fewer_features_is_found() -> Result<()> {
    let found = built_otherwise(&["--package=helixflow"])?;
    assert!(found.iter().any(|line| line.starts_with("helixflow-gateway ")), "{found:#?}");
    Ok(())
}
