//! A deployment with the keys of a deployment file, in which the command line and the console also show its changes.

mod entry;
mod kv_cache;
mod scalar;

use std::collections::BTreeSet;

use helixflow_proto::v1::{AppliedDeployment, Deployment};

pub use self::entry::DeploymentEntry;

/// Returns the keys that differ, as the lines of a diff: `- context: 8192`, `+ context: 16384`.
pub fn diff_lines(applied: &AppliedDeployment) -> Vec<String> {
    let values = |side: Option<&Deployment>| {
        side.cloned().map(|spec| DeploymentEntry::from(spec).values()).unwrap_or_default()
    };
    let before = values(applied.before.as_ref());
    let after = values(applied.after.as_ref());

    let keys: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    let mut lines = Vec::new();
    for key in keys.into_iter().filter(|key| before.get(*key) != after.get(*key)) {
        lines.extend(before.get(key).map(|value| format!("- {key}: {value}")));
        lines.extend(after.get(key).map(|value| format!("+ {key}: {value}")));
    }

    lines
}
