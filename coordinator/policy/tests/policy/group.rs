//! Tests of coordinator membership: ids, observers, the leader's preferred regions, and region and timing warnings.

use std::{collections::BTreeMap, time::Duration};

use helixflow_model::{CoordinatorId, Incarnation, Region};
use helixflow_policy::{
    check::check,
    failover::{
        GroupView, MAX_LAG, MAX_SILENCE, TRANSFER_INTERVAL, VoterView, advise, quorum_risk, successor,
    },
    state::{
        ClusterState, Command, CommandOutcome, CommandRefusal, Coordinator, FEATURE_LEVEL, Field, Voting,
    },
};
use proptest::prelude::*;

use crate::support::{apply, cluster, region};

fn coordinator(in_region: &str) -> Coordinator {
    Coordinator {
        region: region(in_region),
        grpc: "host:1".to_owned(),
        raft: "host:2".to_owned(),
        level: FEATURE_LEVEL,
    }
}

fn admit(state: &mut ClusterState, id: u64, in_region: &str, voting: Voting) -> CommandOutcome {
    let id = CoordinatorId(id);
    let coordinator = coordinator(in_region);
    apply(state, Command::AdmitCoordinator { id, coordinator, voting })
}

fn with_voters(regions: &[&str], preferred: &[&str]) -> ClusterState {
    let mut state = cluster(&[]);
    for (id, name) in (1..).zip(regions) {
        admit(&mut state, id, name, Voting::Voter);
    }

    let regions = preferred.iter().map(|name| region(name)).collect();
    assert_ne!(apply(&mut state, Command::SetLeaderRegions { regions }), CommandOutcome::Unchanged);

    state
}

#[test]
fn the_id_of_a_removed_coordinator_is_never_reused() {
    let mut state = cluster(&[]);
    assert_eq!(admit(&mut state, 1, "a", Voting::Voter), CommandOutcome::Applied);
    assert_eq!(admit(&mut state, 3, "a", Voting::Voter), CommandOutcome::Applied);
    assert_eq!(admit(&mut state, 3, "a", Voting::Voter), CommandOutcome::Unchanged);

    let remove = Command::RemoveCoordinator { id: CoordinatorId(3) };
    assert_eq!(apply(&mut state, remove.clone()), CommandOutcome::Applied);
    assert_eq!(apply(&mut state, remove), CommandOutcome::Unchanged);

    for id in [0, 2, 3] {
        let reason = CommandRefusal::IdUsed { id: CoordinatorId(id), next: CoordinatorId(4) };
        assert_eq!(admit(&mut state, id, "a", Voting::Voter), CommandOutcome::Refused { reason });
    }

    assert_eq!(admit(&mut state, 4, "b", Voting::Voter), CommandOutcome::Applied);
    assert_eq!(check(&state), []);
}

#[test]
fn an_observer_stays_one_until_it_becomes_a_voter_or_is_removed() {
    let mut state = cluster(&[]);
    admit(&mut state, 1, "a", Voting::Observer);
    assert!(state.observers().contains(&CoordinatorId(1)));
    assert_eq!(admit(&mut state, 1, "a", Voting::Voter), CommandOutcome::Applied);
    assert!(state.observers().is_empty());

    admit(&mut state, 2, "a", Voting::Observer);
    apply(&mut state, Command::RemoveCoordinator { id: CoordinatorId(2) });
    assert!(state.observers().is_empty());
}

#[test]
fn a_new_incarnation_keeps_everything_except_the_other_coordinators() {
    let mut state = with_voters(&["a", "b"], &["b"]);
    apply(&mut state, crate::support::join(7, "a", 10));

    let reset = state.clone().begin_incarnation(Incarnation(9), CoordinatorId(2), coordinator("c"), 100);
    assert_eq!(reset.identity().map(|identity| identity.incarnation), Some(Incarnation(9)));
    assert_eq!(reset.coordinators().keys().copied().collect::<Vec<_>>(), [CoordinatorId(2)]);
    assert_eq!(reset.next_coordinator(), CoordinatorId(3));
    assert_eq!((reset.nodes(), reset.leader_regions()), (state.nodes(), state.leader_regions()));
    assert_eq!(reset.epoch().0, 100);
    assert_eq!(check(&reset), []);
}

#[test]
fn a_region_is_preferred_only_once() {
    let mut state = cluster(&[]);
    let regions = vec![region("a"), region("a")];
    let reason = CommandRefusal::InvalidField { field: Field::LeaderRegions };
    assert_eq!(apply(&mut state, Command::SetLeaderRegions { regions }), CommandOutcome::Refused { reason });
}

/// The other voters answer and have the whole log.
fn all_healthy(leader: u64, voters: u64) -> GroupView {
    let view = VoterView { lag: 0, silent: Some(Duration::ZERO) };
    let others = (1..=voters).filter(|id| *id != leader).map(|id| (CoordinatorId(id), view)).collect();
    GroupView { leader: CoordinatorId(leader), since_change: TRANSFER_INTERVAL, voters: others }
}

#[test]
fn leadership_is_transferred_to_the_most_preferred_region_with_an_eligible_voter() {
    let state = with_voters(&["a", "b", "c"], &["c", "b"]);
    assert_eq!(successor(&state, &all_healthy(1, 3)), Some(CoordinatorId(3)));
    assert_eq!(successor(&state, &all_healthy(3, 3)), None);

    let with = |change: fn(&mut VoterView)| {
        let mut known = all_healthy(1, 3);
        known.voters.get_mut(&CoordinatorId(3)).map(change);
        successor(&state, &known)
    };

    assert_eq!(with(|view| view.lag = MAX_LAG + 1), Some(CoordinatorId(2)));
    assert_eq!(with(|view| view.silent = Some(MAX_SILENCE)), Some(CoordinatorId(2)));
    assert_eq!(with(|view| view.silent = None), Some(CoordinatorId(2)));

    let early = GroupView { since_change: TRANSFER_INTERVAL - Duration::from_millis(1), ..all_healthy(1, 3) };
    assert_eq!(successor(&state, &early), None);
    assert_eq!(successor(&with_voters(&["a", "b", "c"], &["a"]), &all_healthy(1, 3)), None);
}

#[test]
fn two_regions_give_a_warning_and_one_or_three_do_not() {
    let check_regions = |regions: &[&str]| quorum_risk(regions.iter().map(|name| region(name)));
    for safe in [&[][..], &["a"], &["a", "a", "a"], &["a", "b", "c"], &["a", "a", "b", "b", "c"]] {
        assert_eq!(check_regions(safe), None, "{safe:?}");
    }

    let two = check_regions(&["a", "a", "b"]).expect("a warning");
    assert_eq!((two.regions.clone(), two.missing, two.needs_third), (vec![region("a")], 2, true));

    let text = format!("{}; {}", two.cause(), two.next_step());
    assert!(text.contains("region a ") && text.contains("2 of the 3") && text.contains("witness"), "{text}");

    let even = check_regions(&["a", "b"]).expect("a warning");
    assert_eq!((even.regions.len(), even.missing), (2, 1));

    let heavy = check_regions(&["a", "a", "a", "b", "c"]).expect("a warning");
    assert_eq!((heavy.missing, heavy.needs_third), (2, false));
}

#[test]
fn timings_that_do_not_fit_the_network_are_corrected() {
    let ms = Duration::from_millis;
    assert_eq!(advise(ms(80), ms(200), ms(40)), None);

    for (heartbeat, election_min, round_trip) in [(80, 200, 41), (30, 1000, 40), (80, 200, 150)] {
        let advice = advise(ms(heartbeat), ms(election_min), ms(round_trip)).expect("advice");
        assert!(advise(advice.heartbeat, advice.election_min, advice.round_trip).is_none(), "{advice}");
        assert!(advice.election_max >= advice.heartbeat * 3 && advice.election_max > advice.election_min);
    }
}

fn regions_of(voters: usize) -> impl Strategy<Value = Vec<Region>> {
    let name = (0..4_u8).prop_map(|n| region(&format!("region-{n}")));
    prop::collection::vec(name, 1..=voters)
}

/// Whether the voters in the other regions are still a majority.
fn survives(voters: &[Region], lost: &Region) -> bool {
    voters.iter().filter(|region| *region != lost).count() > voters.len() / 2
}

proptest! {
    #[test]
    fn there_is_a_warning_exactly_when_the_loss_of_a_region_ends_the_quorum(voters in regions_of(9)) {
        let one_region = voters.iter().all(|region| *region == voters[0]);
        let fatal = voters.iter().any(|lost| !survives(&voters, lost));
        let warning = quorum_risk(voters.iter().cloned());
        prop_assert_eq!(warning.is_some(), fatal && !one_region);

        if let Some(fragile) = warning {
            for lost in &fragile.regions {
                prop_assert!(!survives(&voters, lost));
            }

            // The advice helps: add the missing voters in a region without voters.
            let mut more = voters.clone();
            more.extend(std::iter::repeat_n(region("elsewhere"), fragile.missing));
            prop_assert_eq!(quorum_risk(more), None);
        }
    }

    #[test]
    fn leadership_settles_after_at_most_one_transfer_per_region(
        regions in prop::collection::vec(0..4_u8, 1..7),
        preferred in prop::collection::btree_set(0..4_u8, 0..4),
        first in any::<prop::sample::Index>(),
        views in prop::collection::vec((0..2 * MAX_LAG, prop::option::of(0..4_000_u64)), 7),
    ) {
        let names: Vec<String> = regions.iter().map(|n| format!("region-{n}")).collect();
        let order: Vec<String> = preferred.iter().rev().map(|n| format!("region-{n}")).collect();
        let mut state = cluster(&[]);
        for (id, name) in (1..).zip(&names) {
            admit(&mut state, id, name, Voting::Voter);
        }

        apply(&mut state, Command::SetLeaderRegions { regions: order.iter().map(|n| region(n)).collect() });
        let view = |(lag, silent): &(u64, Option<u64>)| VoterView { lag: *lag, silent: silent.map(Duration::from_millis) };
        let all: BTreeMap<_, _> = (1..).map(CoordinatorId).zip(views.iter().map(view)).take(names.len()).collect();
        let mut leader = CoordinatorId(first.index(names.len()) as u64 + 1);
        let mut led = vec![leader];
        loop {
            let voters = all.iter().filter(|(id, _)| **id != leader).map(|(id, view)| (*id, *view)).collect();
            let Some(next) = successor(&state, &GroupView { leader, since_change: TRANSFER_INTERVAL, voters }) else { break };
            prop_assert!(!led.contains(&next), "{next} led before: {led:?}");
            leader = next;
            led.push(leader);
            prop_assert!(led.len() <= order.len() + 1, "{led:?}");
        }
    }
}
