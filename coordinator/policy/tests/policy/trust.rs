//! Tests of CA rotation (which CA issues, which are still needed) and of join tokens (how often and where they are valid).

use helixflow_model::{CoordinatorId, Epoch, Incarnation, Region, Role, UnixMillis};
use helixflow_policy::state::{
    ClusterState, Command, CommandOutcome, CommandRefusal, JoinToken, KeyDigest, PrivateKey, Proposal,
};

use crate::support::{cluster, register};

const LIFE: u64 = 1000;
const DIGEST: KeyDigest = KeyDigest([1; 32]);

fn apply(state: &mut ClusterState, now: u64, command: Command) -> CommandOutcome {
    state.apply(state.epoch().0 + 1, Proposal { stamp: UnixMillis(now), write: None, command })
}

fn add_authority(state: &mut ClusterState, name: &str, now: u64) -> CommandOutcome {
    let after = state.trust().newest_authority();
    let key = PrivateKey("a secret".to_owned());
    let command =
        Command::AddAuthority { certificate: name.to_owned(), key, certificate_life_ms: LIFE, after };
    apply(state, now, command)
}

fn issuer(state: &ClusterState, now: u64) -> Option<&str> {
    state.trust().issuer(UnixMillis(now)).map(|authority| authority.certificate.as_str())
}

#[test]
fn a_new_authority_issues_once_all_know_it_and_the_old_one_stays_until_nobody_needs_it() {
    let mut state = cluster(&[]);
    assert_eq!(issuer(&state, 0), None);
    assert_eq!(add_authority(&mut state, "old", 0), CommandOutcome::Applied);
    assert_eq!(issuer(&state, 0), Some("old"), "there is no other");

    let begun = 10 * LIFE;
    assert_eq!(add_authority(&mut state, "new", begun), CommandOutcome::Applied);
    assert_eq!(issuer(&state, begun + LIFE - 1), Some("old"));
    assert_eq!(issuer(&state, begun + LIFE), Some("new"));

    // The old one has issued certificates until then, and each is valid for one life.
    let later = UnixMillis(begun + 3 * LIFE);
    apply(&mut state, begun + 2 * LIFE, Command::OpenSession);
    assert_eq!(state.obsolete_authority(later), None, "the clock of the state is earlier");

    apply(&mut state, later.0, Command::OpenSession);
    assert_eq!(state.obsolete_authority(UnixMillis(begun)), None, "the leader's clock is earlier");

    let added = state.obsolete_authority(later).expect("the old one");
    assert_eq!(apply(&mut state, begun, Command::RemoveAuthority { added }), CommandOutcome::Applied);
    assert_eq!(state.obsolete_authority(later), None);
    assert_eq!(issuer(&state, begun), Some("new"));

    let added = state.trust().newest_authority();
    assert_eq!(apply(&mut state, begun, Command::RemoveAuthority { added }), CommandOutcome::Unchanged);
    assert!(!format!("{state:?}").contains("a secret"), "a secret is shown");
}

#[test]
fn a_join_token_is_valid_as_often_as_long_and_where_it_says() {
    let region = |name: &str| Some(Region::new(name).expect("a valid name"));
    let mut state = cluster(&[]);
    register(&mut state, 1, "a");
    let token = JoinToken {
        creator: None,
        name: None,
        role: Role::Coordinator,
        region: region("eu-1"),
        uses: 2,
        expires: UnixMillis(100),
    };
    assert_eq!(
        apply(&mut state, 1, Command::AddJoinToken { digest: DIGEST, token: token.clone() }),
        CommandOutcome::Applied
    );
    let join = |state: &mut ClusterState, now, place| {
        apply(state, now, Command::UseJoinToken { digest: DIGEST, region: region(place) })
    };
    let refused = |reason| CommandOutcome::Refused { reason };
    let elsewhere = CommandRefusal::JoinTokenOfRegion { region: region("eu-1").expect("a region") };
    assert_eq!(join(&mut state, 2, "us-1"), refused(elsewhere));
    for id in [2, 3] {
        let admitted = CommandOutcome::Admitted { role: Role::Coordinator, coordinator: CoordinatorId(id) };
        assert_eq!(join(&mut state, 3, "eu-1"), admitted);
    }
    assert_eq!(join(&mut state, 4, "eu-1"), refused(CommandRefusal::InvalidJoinToken));
    // Both may become members, in any order, and no others with their ids.
    for id in [3, 2] {
        register(&mut state, id, "b");
    }
    apply(&mut state, 5, Command::RemoveCoordinator { id: CoordinatorId(2) });
    let coordinator = state.coordinators()[&CoordinatorId(3)].clone();
    let again = apply(&mut state, 6, Command::RegisterCoordinator { id: CoordinatorId(2), coordinator });
    assert!(matches!(again, CommandOutcome::Refused { reason: CommandRefusal::IdUsed { .. } }), "{again:?}");

    apply(&mut state, 7, Command::AddJoinToken { digest: DIGEST, token });
    assert_eq!(join(&mut state, 100, "eu-1"), refused(CommandRefusal::InvalidJoinToken), "it has expired");
}

#[test]
fn revoked_certificates_are_those_issued_until_then() {
    let mut state = cluster(&[]);
    let identity = helixflow_model::Identity::operator("ann").expect("a valid name");
    let refused = apply(&mut state, 1, Command::RevokeCertificates { identity: identity.clone() });
    assert_eq!(refused, CommandOutcome::Refused { reason: CommandRefusal::NoAuthority });
    add_authority(&mut state, "old", 1);
    apply(&mut state, 1, Command::RevokeCertificates { identity: identity.clone() });
    let last = state.certificate_number(state.epoch());
    assert_eq!(state.trust().revoked().get(&identity), Some(&last));

    // Many certificates were issued after the backup, and the cluster that is restored from it covers them too.
    register(&mut state, 1, "a");
    let id = CoordinatorId(1);
    let coordinator = state.coordinators()[&CoordinatorId(1)].clone();
    let before = state.certificate_number(Epoch(state.epoch().0 + 1_000_000));
    let restored_at = Incarnation(1_780_000_000_000_000);
    let mut restored = state.begin_incarnation(restored_at, id, coordinator, 0);
    apply(&mut restored, 2, Command::RevokeCertificates { identity: identity.clone() });
    assert!(restored.trust().revoked()[&identity] > before);
}

#[test]
fn no_secret_survives_an_emergency_rotation() {
    let mut state = ClusterState::default();
    let cluster = helixflow_model::ClusterId::new("alpha").unwrap();
    apply(&mut state, 0, Command::Bootstrap { cluster, incarnation: Incarnation(1) });

    let replace = |state: ClusterState| state.replace_secrets("new".to_owned(), PrivateKey("new".to_owned()));
    assert_eq!(replace(state.clone()), state, "a cluster without a built-in CA gets none");

    for name in ["a", "b"] {
        add_authority(&mut state, name, 1);
    }

    let token = JoinToken {
        name: None,
        creator: None,
        role: Role::Node,
        region: None,
        uses: 1,
        expires: UnixMillis(100),
    };
    let secret = helixflow_policy::state::StreamSecret([1; 32]);
    for command in [
        Command::CloseCluster,
        Command::AddJoinToken { digest: DIGEST, token },
        Command::AddSigningKey { key: PrivateKey("old".to_owned()), after: Epoch(0) },
        Command::AddStreamKey { secret, after: Epoch(0) },
    ] {
        assert_eq!(apply(&mut state, 1, command), CommandOutcome::Applied);
    }

    let state = replace(state);
    assert_eq!((state.trust().authorities().len(), issuer(&state, 1)), (1, Some("new")));
    assert!(state.trust().is_closed() && state.trust().tokens().is_empty());
    assert!(state.access_tokens().keys().is_empty() && state.stream_keys().is_empty());
}
