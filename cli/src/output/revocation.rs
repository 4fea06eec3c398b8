//! Describes what has ended with a person or an admin's certificate, and what the admin has left behind.

use helixflow_proto::v1::{RemainingKey, RevocationReport};

use super::terminal::escape;

fn count(number: usize, one: &str, several: &str) -> String {
    format!("{number} {}", if number == 1 { one } else { several })
}

/// Returns a line such as `ended: 2 sign-ins, 1 key, 0 batches`.
pub(crate) fn ended(report: &RevocationReport) -> String {
    let sign_ins = count(report.sign_ins as usize, "sign-in", "sign-ins");
    let keys = count(report.keys.len(), "key", "keys");
    let batches = count(report.batches.len(), "batch", "batches");

    format!("ended: {sign_ins}, {keys}, {batches}")
}

/// Returns the credentials that an admin has created and that stay valid, each with the command that revokes it.
pub(crate) fn remaining(report: &RevocationReport) -> Vec<String> {
    let mut lines = Vec::new();

    for RemainingKey { id, tenant, owner } in &report.remaining_keys {
        let holder = if owner.is_empty() {
            format!("tenant {tenant}")
        } else {
            format!("{}, by invitation", escape(owner))
        };
        lines.push(format!("  helixflow key revoke {id}    # of {holder}"));
    }
    for id in &report.remaining_join_tokens {
        lines.push(format!("  helixflow token revoke {id}"));
    }

    if !lines.is_empty() {
        lines.insert(
            0,
            "the keys and join tokens that this admin has created stay valid, until you revoke them:"
                .to_owned(),
        );
    }

    lines
}

/// Returns a hint at the credentials of which nobody knows whether this admin has created them.
pub(crate) fn unattributed(report: &RevocationReport) -> Option<String> {
    let credentials = count(report.of_unknown_creators as usize, "key or join token", "keys or join tokens");

    (report.of_unknown_creators > 0).then(|| {
        format!("no creator is recorded for {credentials}: compare `helixflow key list` and `helixflow token list` with `helixflow audit`")
    })
}
