//! The workspace of the checkout, as cargo sees it.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

/// Returns the directory of the workspace's `Cargo.toml`.
pub(crate) fn workspace_root() -> &'static Path {
    let own = Path::new(env!("CARGO_MANIFEST_DIR"));
    own.ancestors().nth(2).unwrap_or(own)
}

/// Returns the packages that `cargo tree` lists with these options, each on a line with its features.
pub(crate) fn packages_with_features(options: &[&str]) -> Result<String> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["tree", "--frozen", "--prefix=none", "--format={p} {f}"]).args(options);
    let output = cargo.current_dir(workspace_root()).output()?;
    ensure!(output.status.success(), "cargo tree failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?.replace(" (*)", ""))
}
