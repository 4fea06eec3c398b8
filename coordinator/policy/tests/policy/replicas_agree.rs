//! Tests of state machine determinism: all replicas of the state are equal for any log, whether they were restored from a
//! snapshot or replayed from the log.

use crate::support::{any_command, bootstrap, region, round_trip, with_current_epochs};
use helixflow_model::{CoordinatorId, Sequence, SessionId, UnixMillis};
use helixflow_policy::check::check;
use helixflow_policy::state::{
    ClusterState, Command, Coordinator, FEATURE_LEVEL, Proposal, SESSION_TTL, WriteId,
};
use proptest::prelude::*;

/// Random logs, in `make test` and with `HELIXFLOW_FULL_COUNTS`.
const LOGS: (u32, u32) = (64, 20_000);

/// Between the indexes of two entries: room for repetitions.
const STRIDE: u64 = 10;

fn cases() -> ProptestConfig {
    let full = std::env::var_os("HELIXFLOW_FULL_COUNTS").is_some_and(|value| value == "1");
    ProptestConfig::with_cases(if full { LOGS.1 } else { LOGS.0 })
}

/// Sessions and sequences from a few, so that numbers meet (the first entries open sessions); stamps that jump by up to a session's life, also back.
fn any_proposal() -> impl Strategy<Value = Proposal> {
    let write = (0..4_u64, 0..4_u64).prop_map(|(session, sequence)| WriteId {
        session: SessionId(session * STRIDE),
        sequence: Sequence(sequence),
    });

    let stamp = 0..2 * SESSION_TTL.as_millis() as u64;
    (stamp, prop::option::of(write), any_command()).prop_map(|(stamp, write, command)| Proposal {
        stamp: UnixMillis(stamp),
        write,
        command,
    })
}

fn any_log() -> impl Strategy<Value = Vec<Proposal>> {
    prop::collection::vec(any_proposal(), 0..60).prop_map(|log| {
        let first = [bootstrap(), Command::OpenSession, Command::OpenSession];
        first.into_iter().map(Proposal::from).chain(log).collect()
    })
}

proptest! {
    #![proptest_config(cases())]

    #[test]
    fn a_snapshot_at_any_index_and_encoded_entries_give_the_same_state(log in any_log(), cut in any::<prop::sample::Index>()) {
        let cut = cut.index(log.len());
        let mut one = ClusterState::default();
        let mut other = ClusterState::default();
        for (at, mut proposal) in log.into_iter().enumerate() {
            let index = (at as u64 + 1) * STRIDE;
            proposal.command = with_current_epochs(&one, proposal.command);

            let decoded: Proposal = round_trip(&proposal);
            let outcome = one.apply(index, proposal);
            if at == cut {
                other = round_trip(&other);
            }

            prop_assert_eq!(other.apply(index, decoded), outcome);
            prop_assert_eq!(check(&one), []);
        }

        prop_assert_eq!(round_trip(&one), other);
    }

    #[test]
    fn a_write_of_a_session_is_applied_once_however_often_it_is_proposed(
        log in any_log(), again in prop::collection::vec(0..4_usize, 60)
    ) {
        check_repetitions(log, again)?;
    }
}

/// The registration raises the feature level to one that sets the clock back, so the timestamp of its repetition has an effect.
#[test]
fn a_repetition_that_sets_the_clock_back_is_applied_once_too() -> Result<(), TestCaseError> {
    let address = "host:1".to_owned();
    let coordinator =
        Coordinator { region: region("eu"), grpc: address.clone(), raft: address, level: FEATURE_LEVEL };
    let register = Command::RegisterCoordinator { id: CoordinatorId(1), coordinator };
    let write = WriteId { session: SessionId(2 * STRIDE), sequence: Sequence(1) };

    let log = vec![
        Proposal::from(bootstrap()),
        Proposal { stamp: UnixMillis(500_000), write: None, command: Command::OpenSession },
        Proposal { stamp: UnixMillis(300_000), write: Some(write), command: register },
    ];

    check_repetitions(log, vec![0, 0, 1])
}

/// Checks that a state whose writes are repeated so many times equals one that gets each write once.
fn check_repetitions(log: Vec<Proposal>, again: Vec<usize>) -> Result<(), TestCaseError> {
    let mut once = ClusterState::default();
    let mut often = ClusterState::default();
    let mut index = 0;

    for (proposal, repeats) in log.into_iter().zip(again) {
        index += STRIDE;
        let outcome = once.apply(index, proposal.clone());
        prop_assert_eq!(&often.apply(index, proposal.clone()), &outcome);

        if proposal.write.is_none() {
            continue;
        }

        for repeat in 1..=repeats as u64 {
            let again = often.apply(index + repeat, proposal.clone());
            prop_assert_eq!(&again, &outcome);

            // Every entry's timestamp moves the clock, by which sessions expire. So both states must see it.
            once.apply(index + repeat, only_timestamp(proposal.stamp));
        }

        prop_assert_eq!(&often, &once);
    }

    Ok(())
}

/// Returns an entry that is refused, since its session was never opened.
fn only_timestamp(stamp: UnixMillis) -> Proposal {
    let write = WriteId { session: SessionId(u64::MAX), sequence: Sequence(1) };

    Proposal { stamp, write: Some(write), command: Command::OpenSession }
}
