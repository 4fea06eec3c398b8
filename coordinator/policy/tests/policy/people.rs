//! Sign-ins of the console, and the keys that people own.

use helixflow_model::{KeyId, UnixMillis};
use helixflow_policy::state::{
    ClusterState, Command, CommandOutcome, ConsoleRole, KeyDigest, PeopleChange, Person, Proposal, SignIn,
};

use crate::support::{bootstrap, tenant};

const END: u64 = 1000;

fn digest(number: u8) -> KeyDigest {
    KeyDigest([number; 32])
}

fn add(number: u8, name: &str, of: &str, role: ConsoleRole, is_link: bool) -> PeopleChange {
    let person = Person { name: name.to_owned(), tenant: tenant(of), role, account: None };
    PeopleChange::Add(
        digest(number),
        SignIn {
            person,
            expires: UnixMillis(END + u64::from(number)),
            is_link,
            groups: Vec::new(),
            inviter: None,
        },
    )
}

fn key(sign_in_digest: u8, number: u8, expires: u64) -> PeopleChange {
    let id = KeyId::new(format!("key-{number}")).unwrap();
    let label = "laptop".to_owned();
    PeopleChange::AddKey {
        sign_in_digest: digest(sign_in_digest),
        id,
        digest: digest(number),
        label,
        expires: UnixMillis(expires),
    }
}

fn is_applied(state: &mut ClusterState, at: u64, change: PeopleChange) -> bool {
    let command = Command::ChangePeople { change: Box::new(change) };
    state.apply(state.epoch().0 + 1, Proposal { stamp: UnixMillis(at), write: None, command })
        == CommandOutcome::Applied
}

/// Ann, an admin, has sign-in 1 and key 11. Bob, of the same tenant, has sign-in 2 and key 12.
fn with_two_people() -> ClusterState {
    let mut state = ClusterState::default();
    state.apply(1, bootstrap());

    let people =
        [add(1, "ann", "acme", ConsoleRole::Admin, false), add(2, "bob", "acme", ConsoleRole::Member, false)];
    for change in people.into_iter().chain([key(1, 11, END), key(2, 12, END)]) {
        assert!(is_applied(&mut state, 0, change));
    }

    state
}

fn held(state: &ClusterState) -> Vec<u8> {
    state
        .sign_ins()
        .keys()
        .chain(state.keys().values().map(|key| &key.digest))
        .map(|digest| digest.0[0])
        .collect()
}

#[test]
fn a_link_works_once_until_it_expires_and_is_no_sign_in() {
    let mut state = with_two_people();
    let use_link = |link, sign_in_digest| PeopleChange::UseLink {
        link: digest(link),
        sign_in_digest: digest(sign_in_digest),
        expires: UnixMillis(9 * END),
    };

    for link in [3, 4] {
        assert!(is_applied(&mut state, 0, add(link, "ann", "other", ConsoleRole::Admin, true)));
    }

    assert!(
        state.valid_sign_in(digest(3), UnixMillis(0)).is_none()
            && !is_applied(&mut state, 0, key(3, 13, END))
    );

    assert!(!is_applied(&mut state, 0, use_link(1, 5)), "a session must not extend itself");
    assert!(is_applied(&mut state, 0, use_link(3, 5)) && !is_applied(&mut state, 0, use_link(3, 6)));
    assert!(!is_applied(&mut state, 2 * END, use_link(4, 6)));
    assert_eq!(
        [END, 9 * END].map(|now| state.valid_sign_in(digest(5), UnixMillis(now)).is_some()),
        [true, false]
    );
    assert_eq!(held(&state), [1, 2, 4, 5, 11, 12]);
}

#[test]
fn keys_and_sign_ins_end_with_their_owner_and_with_their_tenant() {
    let mut state = with_two_people();
    assert!(is_applied(&mut state, 0, PeopleChange::Revoke("ann".to_owned())));
    assert!(!is_applied(&mut state, 0, key(1, 13, END)));
    assert_eq!(held(&state), [2, 12]);
    assert_eq!(held(&state.clone().into_restored()), [12], "a backup must not revive a revoked session");
    assert_eq!(held(&state.without_tenant(&tenant("acme"))), [0; 0]);

    state.apply(99, Command::EraseTenant { tenant: tenant("acme") });
    assert_eq!(held(&state), [0; 0]);
}

#[test]
fn a_sign_in_with_another_role_or_tenant_ends_what_the_earlier_one_permitted() {
    let mut state = with_two_people();
    assert!(is_applied(&mut state, 0, add(3, "ann", "acme", ConsoleRole::Member, false)));
    assert_eq!(held(&state), [2, 3, 11, 12]);
    assert!(is_applied(&mut state, 0, add(4, "ann", "other", ConsoleRole::Member, false)));
    assert_eq!(held(&state), [2, 4, 12]);
}

#[test]
fn one_person_cannot_fill_the_state() {
    let mut state = with_two_people();
    let keys = (100..200).filter(|number| is_applied(&mut state, 0, key(2, *number, 10))).count();
    assert_eq!(keys, 31);
    assert!(is_applied(&mut state, 10, key(2, 200, END)));
    assert_eq!(held(&state), [1, 2, 11, 12, 200]);

    assert!((20..60).all(|number| is_applied(
        &mut state,
        10,
        add(number, "bob", "acme", ConsoleRole::Member, false)
    )));
    assert_eq!(state.sign_ins().size(), 1 + 16);

    for (name, of) in [("", "acme"), ("a\nb", "acme"), ("eve", "anonymous")] {
        assert!(!is_applied(&mut state, 10, add(99, name, of, ConsoleRole::Member, false)));
    }
}
