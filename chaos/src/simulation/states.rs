//! Checks the states that a coordinator publishes: each is valid, and equals the other coordinators' state at the same log
//! index.
//!
//! The paused clock moves only when no task can run, so every state that lasts for any time is checked. One that is replaced in the same instant
//! may be skipped.

use std::collections::BTreeMap;
use std::sync::Arc;

use helixflow_model::{Epoch, Incarnation};
use helixflow_policy::check::check;
use helixflow_policy::state::ClusterState;
use parking_lot::Mutex;
use tokio::sync::watch;

#[derive(Debug, Default)]
pub(super) struct StateChecker(Mutex<Seen>);

#[derive(Debug, Default)]
struct Seen {
    states: BTreeMap<(Incarnation, Epoch), Arc<ClusterState>>,
    checked: usize,
    violation: Option<String>,
}

impl StateChecker {
    /// Checks the states of one coordinator until it ends.
    pub(super) async fn follow(&self, mut states: watch::Receiver<Arc<ClusterState>>) {
        while states.changed().await.is_ok() {
            self.add(&states.borrow_and_update());
        }
    }

    fn add(&self, state: &Arc<ClusterState>) {
        let mut seen = self.0.lock();
        let differs =
            seen.states.entry((state.incarnation(), state.epoch())).or_insert_with(|| Arc::clone(state))
                != state;
        let difference = differs.then(|| format!("two coordinators differ at log index {}", state.epoch().0));
        seen.violation = seen.violation.take().or(difference).or_else(|| Some(check(state).pop()?.0));
        seen.checked += 1;
    }

    /// Returns the number of checked states, and the first violation.
    pub(super) fn outcome(&self) -> (usize, Option<String>) {
        let seen = self.0.lock();
        (seen.checked, seen.violation.clone())
    }
}

#[cfg(test)]
mod tests {
    use helixflow_model::ClusterId;
    use helixflow_policy::state::Command;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn every_state_that_lasts_for_any_time_is_checked() {
        let checker = StateChecker::default();
        let (publisher, states) = watch::channel(Arc::default());
        let publish = async move {
            for _ in 0..100 {
                publisher.send_replace(Arc::default());
                tokio::time::sleep(std::time::Duration::from_nanos(1)).await;
            }
        };
        tokio::join!(publish, checker.follow(states));
        assert_eq!(checker.outcome().0, 100);
    }

    #[test]
    fn coordinators_that_have_applied_different_entries_are_found() {
        let checker = StateChecker::default();
        for (name, differs) in [("a", false), ("a", false), ("b", true)] {
            let mut state = ClusterState::default();
            state.apply(
                1,
                Command::Bootstrap { cluster: ClusterId::new(name).unwrap(), incarnation: Incarnation(1) },
            );
            checker.add(&Arc::new(state));
            assert_eq!(checker.outcome().1.is_some(), differs);
        }
    }
}
