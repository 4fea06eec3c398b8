//! Tests of client sessions: a write is applied exactly once, and an expired session never reopens.

use crate::support::{cluster, tenant};
use helixflow_model::{Sequence, SessionId, UnixMillis};
use helixflow_policy::check::check;
use helixflow_policy::state::{
    ClusterState, Command, CommandOutcome, CommandRefusal, MAX_SESSIONS, Proposal, SESSION_TTL, WriteId,
};

const LIFE: u64 = SESSION_TTL.as_millis() as u64;

fn apply(
    state: &mut ClusterState,
    stamp: u64,
    write: Option<(SessionId, u64)>,
    command: Command,
) -> CommandOutcome {
    let write = write.map(|(session, sequence)| WriteId { session, sequence: Sequence(sequence) });
    state.apply(state.epoch().0 + 1, Proposal { stamp: UnixMillis(stamp), write, command })
}

fn open(state: &mut ClusterState, stamp: u64) -> SessionId {
    match apply(state, stamp, None, Command::OpenSession) {
        CommandOutcome::Opened { session } => session,
        other => panic!("{other:?}"),
    }
}

fn put(name: &str) -> Command {
    Command::PutTenant { tenant: tenant("acme"), display_name: name.to_owned(), expected: None }
}

fn expired(session: SessionId) -> CommandOutcome {
    CommandOutcome::Refused { reason: CommandRefusal::SessionExpired { session } }
}

#[test]
fn a_repeated_write_gets_the_same_answer_and_is_applied_once() {
    let mut state = cluster(&[]);
    let session = open(&mut state, 0);
    let first = apply(&mut state, 0, Some((session, 1)), put("one"));
    let tenants = state.tenants().clone();
    assert_eq!(apply(&mut state, 0, Some((session, 1)), put("one")), first);
    assert_eq!(*state.tenants(), tenants);
    assert!(matches!(apply(&mut state, 0, Some((session, 5)), put("two")), CommandOutcome::Put { .. }));

    let too_low = CommandRefusal::SequenceTooLow { write: Sequence(1), newest: Sequence(5) };
    assert_eq!(
        apply(&mut state, 0, Some((session, 1)), put("one")),
        CommandOutcome::Refused { reason: too_low }
    );
    assert_eq!(state.tenants()[&tenant("acme")].display_name, "two");
}

#[test]
fn a_refused_write_is_refused_again_even_if_it_would_be_accepted_now() {
    let mut state = cluster(&[]);
    let session = open(&mut state, 0);
    let insert = || Command::PutTenant {
        tenant: tenant("acme"),
        display_name: String::new(),
        expected: Some(helixflow_model::Epoch(0)),
    };

    apply(&mut state, 0, None, put("one"));
    let refused = apply(&mut state, 0, Some((session, 1)), insert());
    assert!(
        matches!(refused, CommandOutcome::Refused { reason: CommandRefusal::RevisionDiffers { .. } }),
        "{refused:?}"
    );

    apply(&mut state, 0, None, Command::RemoveTenant { tenant: tenant("acme") });
    assert_eq!(apply(&mut state, 0, Some((session, 1)), insert()), refused);
}

#[test]
fn a_session_expires_by_the_leaders_timestamps_and_its_writes_are_refused() {
    let mut state = cluster(&[]);
    let session = open(&mut state, 1000);
    assert!(matches!(
        apply(&mut state, 999 + LIFE, Some((session, 1)), put("one")),
        CommandOutcome::Put { .. }
    ));

    // Used at 999 + LIFE; a clock that goes back changes nothing.
    apply(&mut state, 5, None, put("by another"));

    let used = apply(&mut state, 5, Some((session, 1)), put("one"));
    let late = 999 + 2 * LIFE;
    assert_eq!(apply(&mut state.clone(), late - 1, Some((session, 1)), put("one")), used);
    assert_eq!(apply(&mut state, late, Some((session, 1)), put("one")), expired(session));
    assert_eq!(apply(&mut state, late, Some((session, 2)), put("two")), expired(session));
    assert_eq!(state.tenants()[&tenant("acme")].display_name, "by another");

    let next = open(&mut state, late);
    assert!(next > session);
    assert_eq!(apply(&mut state, late, Some((session, 3)), put("three")), expired(session));
}

#[test]
fn a_session_that_was_never_opened_is_refused() {
    let mut state = cluster(&[]);
    for number in [0, 1, u64::MAX] {
        let session = SessionId(number);
        assert_eq!(apply(&mut state, 0, Some((session, 1)), put("one")), expired(session));
    }
    assert!(state.tenants().is_empty());
}

#[test]
fn the_number_of_sessions_is_limited_and_expired_ones_do_not_count() {
    let mut state = cluster(&[]);
    for _ in 0..MAX_SESSIONS {
        open(&mut state, 0);
    }

    let full = apply(&mut state, LIFE - 1, None, Command::OpenSession);
    assert!(matches!(full, CommandOutcome::Refused { reason: CommandRefusal::TooMany { .. } }), "{full:?}");

    for _ in 0..MAX_SESSIONS {
        open(&mut state, LIFE);
    }

    assert_eq!(check(&state), []);
}

#[test]
fn sessions_and_tenants_make_no_plan_stale() {
    let mut state = cluster(&[("a", 10)]);
    let changed = state.changed();
    let session = open(&mut state, 7);
    apply(&mut state, 7, Some((session, 1)), put("one"));
    assert_eq!(state.changed(), changed);
}
