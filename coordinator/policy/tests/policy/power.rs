//! Power budgets: their division, the order of changes, and placement under them.

use std::time::Duration;

use helixflow_model::{
    Autoscaling, DeploymentSpec, Epoch, NodeId, NodeReport, Permille, PowerDemand, PowerReport, PowerScope,
    ReplicaId,
};
use helixflow_policy::power::{PowerBalancer, PoweredNode, usage};
use helixflow_policy::state::{ClusterState, Command, CommandOutcome, NodeHealth, PowerBudgets, PowerShare};
use proptest::prelude::*;

use crate::deploy::settings;
use crate::serving_fleet::Fleet;
use crate::support::{apply, region, round_trip, set_health};

const BUSY: PowerDemand = PowerDemand {
    group: None,
    priority: 0,
    gpus: 8,
    load: Permille(500),
    watts: 4000,
    min_clock: Permille(100),
    max_clock: Permille(1000),
};

/// Sets a budget that lets this many GPUs of 700 W run beside the unused ones.
pub(crate) fn feed(state: &mut ClusterState, gpus: u32) {
    let all: usize = state.nodes().values().map(|node| node.inventory.gpus.len()).sum();
    let scope = PowerScope { region: state.nodes()[&NodeId(1)].region.clone(), zone: None };
    apply(state, Command::SetPowerBudgets { watts: [(scope, all as u32 * 105 + gpus * 167)].into() });
}

/// Three nodes, of which the first two are in one zone.
struct Hall {
    state: PowerBudgets,
    balancer: PowerBalancer,
    nodes: [PowerReport; 3],
    /// The limits that the nodes obey.
    obeyed: [u32; 3],
    heard: [Option<(NodeReport, Duration)>; 3],
    now: Duration,
}

impl Hall {
    fn settled(budgets: &[(&str, u32)], demands: [PowerDemand; 3]) -> Self {
        let budgets = budgets.iter().map(|(scope, watts)| (scope.parse().unwrap(), *watts)).collect();
        let mut hall = Self {
            state: PowerBudgets { budgets, ..PowerBudgets::default() },
            balancer: PowerBalancer::default(),
            nodes: demands.map(|demand| PowerReport {
                rated: 5600,
                demands: vec![demand],
                ..PowerReport::default()
            }),
            obeyed: [u32::MAX; 3],
            heard: Default::default(),
            now: Duration::ZERO,
        };
        hall.run(12, [true; 3], [true; 3]);
        hall
    }

    fn known(&self) -> Vec<PoweredNode<'_>> {
        let node = |index: usize| PoweredNode {
            id: NodeId(index as u64),
            place: ["a/x", "a/x", "a/y"][index].parse().unwrap(),
            report: self.heard[index].as_ref().map(|(report, at)| (report, self.now.saturating_sub(*at))),
            is_lost: false,
        };
        (0..3).map(node).collect()
    }

    fn run(&mut self, rounds: u32, sends: [bool; 3], receives: [bool; 3]) {
        for _ in 0..rounds {
            self.now += Duration::from_millis(500);
            for index in (0..3).filter(|index| sends[*index]) {
                let report = NodeReport {
                    power: Some(self.nodes[index].clone()),
                    ..NodeReport::fixture(NodeId(index as u64), region("a"))
                };
                self.heard[index] = Some((report, self.now));
            }

            let mut balancer = self.balancer.clone();
            self.state.set_shares(
                balancer.step(&self.state, &self.known(), self.now),
                Epoch(self.now.as_millis() as u64),
            );
            self.balancer = balancer;

            for index in (0..3).filter(|index| receives[*index]) {
                let share = self.state.shares.get(&NodeId(index as u64));
                (self.obeyed[index], self.nodes[index].share_epoch) =
                    share.map_or((u32::MAX, Epoch(0)), |share| (share.watts, share.epoch));
            }
        }
    }
}

proptest! {
    #[test]
    fn the_obeyed_limits_stay_within_every_budget_through_partitions_and_elections(
        steps in prop::collection::vec((0..3_usize, 0..3_i32, 0..5600_u32, 1..10_u32, any::<[[bool; 3]; 2]>(), prop::bool::weighted(0.2)), 1..12),
    ) {
        let mut hall = Hall::settled(&[("a", 8000), ("a/x", 6000)], [BUSY; 3]);
        for (node, priority, watts, rounds, [sends, receives], elects) in steps {
            hall.nodes[node].demands = vec![PowerDemand { priority, watts, ..BUSY }];
            if elects {
                (hall.balancer, hall.heard) = Default::default();
            }

            for _ in 0..rounds {
                hall.run(1, sends, receives);
                let [a, b, c] = hall.obeyed;
                prop_assert!(a + b <= 6000 && a + b + c <= 8000, "{:?}", hall.obeyed);
            }
        }

        hall.run(12, [true; 3], [true; 3]);
        prop_assert!(hall.obeyed.iter().sum::<u32>() > 7700, "{:?}", hall.obeyed);
        prop_assert!(hall.balancer.clone().step(&hall.state, &hall.known(), hall.now).is_empty());
    }
}

#[test]
fn watts_follow_priority_and_load_and_a_zone_passes_on_what_it_cannot_take() {
    let [high, full, other] = Hall::settled(
        &[("a", 9000)],
        [PowerDemand { priority: 1, ..BUSY }, PowerDemand { load: Permille(1000), ..BUSY }, BUSY],
    )
    .obeyed;
    assert!(high >= 4000 && full > other + 200, "{high} {full} {other}");

    let [a, b, outside] = Hall::settled(&[("a", 9000), ("a/x", 4000)], [BUSY; 3]).obeyed;
    assert!(a + b <= 4000 && outside > 4900, "{a} {b} {outside}");
}

#[test]
fn the_ranks_of_a_group_get_watts_for_one_clock() {
    let head = PowerDemand { group: Some(ReplicaId(1)), ..BUSY };
    let mut hall = Hall::settled(&[("a", 8000)], [head, PowerDemand { load: Permille(0), ..head }, BUSY]);
    assert_eq!(hall.obeyed[0], hall.obeyed[1]);
    hall.nodes[1].limit = Some(2000);
    hall.run(12, [true; 3], [true; 3]);
    assert!(hall.obeyed[0].abs_diff(2000) < 10 && hall.obeyed[2] > 3900, "{:?}", hall.obeyed);
}

#[test]
fn the_others_bear_a_cut_that_a_node_does_not_hear() {
    for sends in [true, false] {
        let mut hall = Hall::settled(&[("a", 9000)], [BUSY; 3]);
        for (watts, is_met) in [(6000, true), (2000, false)] {
            hall.state.budgets.values_mut().for_each(|budget| *budget = watts);
            hall.run(10, [sends, true, true], [false, true, true]);
            assert_eq!(hall.obeyed.iter().sum::<u32>() <= watts, is_met);

            let warning = usage(&hall.state, &hall.known())[0]
                .problem()
                .map(|problem| problem.to_string())
                .unwrap_or_default();
            assert_eq!(
                [warning.contains("cannot be met"), warning.contains("node remove")],
                [!is_met, !sends],
                "{warning}"
            );
        }

        hall.state.budgets.clear();
        hall.run(1, [true; 3], [true; 3]);
        assert_eq!(hall.obeyed, [u32::MAX; 3]);
    }
}

#[test]
fn a_share_is_set_against_the_last_change_and_ends_with_its_node() {
    let Fleet { mut state, .. } = Fleet::new(&[1]);
    feed(&mut state, 1);

    let share = PowerShare { watts: 1, held: 2, epoch: Epoch(0), zone: None };
    let command =
        Command::SetPowerShares { shares: [(NodeId(1), Some(share))].into(), after: state.power().changed };
    assert_eq!(
        [(); 2].map(|()| apply(&mut state, command.clone())),
        [CommandOutcome::Applied, CommandOutcome::Unchanged]
    );
    assert!(round_trip(&state) == state);

    set_health(&mut state, 1, NodeHealth::Lost);
    apply(&mut state, Command::RemoveNode { node: NodeId(1) });
    assert!(state.power().shares.is_empty());
}

#[test]
fn autoscaling_stops_at_the_budget() {
    let mut fleet = Fleet::new(&[4, 4]);
    fleet.deploy(
        "m",
        DeploymentSpec {
            autoscaling: Some(Autoscaling { min: 1, max: 8, ..Default::default() }),
            ..settings("a", 1, 1)
        },
    );

    fleet.load("m", 60);
    for gpus in [2, 5] {
        feed(&mut fleet.state, gpus);
        fleet.run(100);
        assert_eq!(fleet.versions(), format!("{gpus} m@a"));
    }
}

#[test]
fn a_cut_stops_no_replica_and_no_rollout() {
    let mut fleet = Fleet::new(&[4, 4]);
    fleet.deploy("m", settings("a", 3, 1));
    fleet.run(10);
    feed(&mut fleet.state, 1);
    assert_eq!(fleet.settle(), "3 m@a");

    fleet.deploy("m", settings("b", 3, 1));
    assert_eq!(fleet.settle(), "3 m@b");
}

#[test]
fn a_higher_priority_takes_the_power_of_replicas_on_other_nodes() {
    let mut fleet = Fleet::new(&[1, 1, 2]);
    feed(&mut fleet.state, 2);
    fleet.deploy("low", settings("a", 2, 1));
    fleet.run(10);
    fleet.deploy("m", DeploymentSpec { priority: 1, ..settings("a", 1, 2) });
    assert_eq!(fleet.settle(), "1 m@a");
}
