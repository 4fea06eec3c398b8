//! Tests of key rotation for resume tags: when a new key is due, and which keys stay valid.

use helixflow_model::{Epoch, UnixMillis};
use helixflow_policy::state::{ClusterState, Command, CommandOutcome, Proposal, StreamSecret};

use crate::support::{cluster, register};

const DAY_MILLIS: u64 = 24 * 60 * 60 * 1000;

fn add(state: &mut ClusterState, number: u8, after: Epoch, now: u64) -> CommandOutcome {
    let command = Command::AddStreamKey { secret: StreamSecret([number; 32]), after };
    let proposal = Proposal { stamp: UnixMillis(now), write: None, command };
    state.apply(state.epoch().0 + 1, proposal)
}

fn numbers(state: &ClusterState) -> Vec<u8> {
    state.stream_keys().iter().map(|key| key.secret.0[0]).collect()
}

#[test]
fn a_key_is_added_each_day_and_the_two_before_stay_valid() {
    let mut state = cluster(&[]);
    register(&mut state, 1, "a");
    assert_eq!(state.due_stream_key(), Some(Epoch(0)));
    assert_eq!(add(&mut state, 1, Epoch(0), DAY_MILLIS), CommandOutcome::Applied);
    assert_eq!(state.due_stream_key(), None);
    assert_eq!(
        add(&mut state, 9, Epoch(0), DAY_MILLIS),
        CommandOutcome::Unchanged,
        "another leader was faster"
    );

    for day in 2..5 {
        // The clock of the state advances with any write.
        add(&mut state, 9, Epoch(0), u64::from(day) * DAY_MILLIS);
        let due = state.due_stream_key().expect("a day has passed");
        assert_eq!(add(&mut state, day, due, u64::from(day) * DAY_MILLIS), CommandOutcome::Applied);
        let kept: Vec<u8> = (1..=day).rev().take(3).collect();
        assert_eq!(numbers(&state), kept);
    }

    assert!(!format!("{state:?}").contains("4, 4, 4"), "a secret is shown");
}
