//! Decides which of two processes with one identity is the node, as after cloning a disk.

use std::time::Duration;

/// A node reports at least once a second. After this silence, another process may take its place.
pub const CLAIM_TIMEOUT: Duration = Duration::from_secs(3);

/// A process that claims to be a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claimant<'a> {
    /// The address that it advertises.
    pub address: &'a str,
    /// Its start time.
    pub started_unix_ms: u64,
}

/// Whether `candidate` is refused in favour of `holder`, whose last report is `silence` old.
///
/// The process at the node's `registered` address wins, and then the older one. The order of arrival does not count, so all
/// coordinators choose the same process.
pub fn is_duplicate<'a>(
    registered: &str,
    holder: Claimant<'a>,
    silence: Duration,
    candidate: Claimant<'a>,
) -> bool {
    let rank =
        |process: Claimant<'a>| (process.address != registered, process.started_unix_ms, process.address);
    silence < CLAIM_TIMEOUT && rank(holder) < rank(candidate)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn exactly_one_of_two_processes_wins_and_only_while_it_reports(
            addresses in prop::array::uniform3("[abc]"),
            started in prop::array::uniform2(0..3_u64),
        ) {
            let [first, second] = [0, 1].map(|i| Claimant { address: &addresses[i], started_unix_ms: started[i] });
            let wins = |holder, candidate| is_duplicate(&addresses[2], holder, Duration::ZERO, candidate);
            prop_assert_eq!(u8::from(wins(first, second)) + u8::from(wins(second, first)), u8::from(first != second));
            prop_assert!(wins(first, second) || first.address != addresses[2] || second.address == addresses[2]);
            prop_assert!(!is_duplicate(&addresses[2], first, CLAIM_TIMEOUT, second));
        }
    }
}
