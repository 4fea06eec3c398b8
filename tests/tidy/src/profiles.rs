//! The profile `release` optimises all code on a request's path, and `dist` all code.

use anyhow::{Context, Result};
use toml::{Table, Value};

use crate::workspace::{packages_with_features, workspace_root};

/// Returns the package, the key and the value of each override of a profile.
#[expect(clippy::disallowed_methods, reason = "a test of the source tree reads the real disk")]
fn overrides(profile: &str) -> Result<Vec<(String, String, Value)>> {
    let manifest: Table = std::fs::read_to_string(workspace_root().join("Cargo.toml"))?.parse()?;
    let mut found = Vec::new();
    for (package, settings) in manifest["profile"][profile]["package"].as_table().context("packages")? {
        let settings = settings.as_table().context("settings")?;
        found.extend(settings.iter().map(|(key, value)| (package.clone(), key.clone(), value.clone())));
    }

    Ok(found)
}

#[test]
fn dist_undoes_every_exception_of_release() -> Result<()> {
    let undo = |(package, key, _): (String, String, Value)| {
        let fastest = if key == "opt-level" { 3 } else { 1 };
        (package, key, Value::from(fastest))
    };
    assert_eq!(overrides("dist")?, Vec::from_iter(overrides("release")?.into_iter().map(undo)));
    Ok(())
}

#[test]
fn release_optimises_all_crates_of_the_node_and_the_coordinator() -> Result<()> {
    let daemons =
        ["--package=helixflow-node", "--package=helixflow-coordinator", "--package=helixflow-process"];
    let used = packages_with_features(&[&daemons[..], &["--all-features", "--edges=normal"]].concat())?;
    for (package, ..) in overrides("release")?.iter().filter(|(_, key, _)| key == "opt-level") {
        assert!(
            !used.lines().any(|line| line.starts_with(&format!("{package} "))),
            "a daemon uses {package}"
        );
    }

    Ok(())
}
