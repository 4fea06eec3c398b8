//! Tests of handovers: where a conversation's turns go while its replica stops, its successor, the events, and a rollout's forecast.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use helixflow_model::{
    Band, DeploymentSpec, GpuAssessment, HandoverProgress, KvPeer, ModelSpec, NodeId, Region, ReplicaId,
    RolloutStrategy, SchedulingState, ShardPhase,
};
use helixflow_policy::handover::HandoverMonitor;
use helixflow_policy::placement::PlacementInputs;
use helixflow_policy::rollout::forecast;
use helixflow_policy::routing::{
    HandoverDeadlines, InFlight, KnownPrefix, PickContext, PrefixHashes, PrefixMemory, RoutingTable,
    TimedReport, pick, pick_source, pick_successor,
};
use helixflow_policy::state::{ClusterState, Command, Move, MoveReason, Traffic};

use crate::deploy::settings;
use crate::fleet::{numbers, replica_of, report_with_phase, served, table};
use crate::route_caches::chat;
use crate::route_heat::{COOL, runs_on};
use crate::serving_fleet::Fleet;
use crate::support::{add_version, apply, apply_move, model, region, register, spec, whole};

const NOW: Duration = Duration::from_secs(1000);
const LIMIT: Duration = Duration::from_secs(300);

/// A gateway in region `a`, whose conversation has had 50 turns on the first replica.
struct Gateway {
    state: ClusterState,
    reports: BTreeMap<NodeId, TimedReport>,
    memory: PrefixMemory,
    permitted: Option<BTreeSet<Region>>,
    /// The time since the handover began.
    elapsed: Duration,
}

impl Gateway {
    fn new(state: ClusterState) -> Self {
        let report = |node: &NodeId| (*node, report_with_phase(&state, node.0, ShardPhase::Ready));
        let mut reports: BTreeMap<_, _> = state.nodes().keys().map(report).collect();
        (1..=reports.len()).for_each(|node| replica_of(&mut reports, node as u64).cache.can_warm_up = true);

        let gateway = Self {
            state,
            reports,
            memory: PrefixMemory::default(),
            permitted: None,
            elapsed: Duration::ZERO,
        };
        gateway.cache(&chat("a", 50, None), 1);
        gateway
    }

    fn draining(regions: &[&str]) -> Self {
        let mut gateway = Self::new(served(regions));
        let first = replica_of(&mut gateway.reports, 1);
        first.phase = ShardPhase::Draining;
        first.awaits_handover = true;
        gateway
    }

    fn cache(&self, prompt: &PrefixHashes, replica: u64) {
        self.memory.record(prompt, ReplicaId(replica).into(), 0, NOW);
    }

    /// Returns the nodes that a routing function gives for a prompt, with any random number.
    fn nodes(
        &self,
        prompt: &PrefixHashes,
        route: impl Fn(&RoutingTable, &PickContext<'_>) -> Option<NodeId>,
    ) -> Vec<u64> {
        let mut table = table(&self.state, &self.reports);
        let here = region("a");
        let mut deadlines = HandoverDeadlines::new(LIMIT);
        [NOW, NOW + self.elapsed].into_iter().for_each(|now| deadlines.apply(&mut table, now));

        let prefix = KnownPrefix::new(&self.memory, prompt, NOW);
        let permitted = self.permitted.as_ref();
        let node =
            |random| route(&table, &PickContext { prefix, permitted, ..PickContext::new(&here, random) });
        Vec::from_iter(numbers().take(50).filter_map(node).map(|node| node.0).collect::<BTreeSet<_>>())
    }

    fn picks(&self, prompt: &PrefixHashes) -> Vec<u64> {
        self.nodes(prompt, |table, context| {
            Some(pick(table, &model("m"), None, context, |_| InFlight::default()).ok()?.candidate.node)
        })
    }

    fn next_turn(&self) -> Vec<u64> {
        self.picks(&chat("a", 51, None))
    }

    fn successors(&self, prompt: &PrefixHashes) -> Vec<u64> {
        self.nodes(prompt, |table, context| {
            Some(pick_successor(table, &model("m"), None, context, |_| InFlight::default())?.candidate.node)
        })
    }
}

#[test]
fn a_conversation_stays_on_a_stopping_replica_until_it_is_warm_elsewhere_or_the_time_is_over() {
    let mut gateway = Gateway::draining(&["a", "a", "a"]);
    assert_eq!((gateway.next_turn(), gateway.picks(&chat("new", 1, None))), (vec![1], vec![2, 3]));

    gateway.elapsed = LIMIT;
    assert_eq!(gateway.next_turn(), [2, 3]);

    gateway.elapsed = Duration::ZERO;
    gateway.cache(&chat("a", 20, None), 3);
    assert_eq!((gateway.next_turn(), gateway.successors(&chat("a", 50, None))), (vec![1], vec![3]));

    gateway.cache(&chat("a", 49, None), 3);
    assert_eq!(gateway.next_turn(), [3], "one turn is no reason to wait");
}

#[test]
fn a_removed_replica_keeps_its_conversations_before_its_node_knows() {
    let mut gateway = Gateway::new(served(&["a", "a"]));
    let fence = replica_of(&mut gateway.reports, 1).fence;
    apply_move(
        &mut gateway.state,
        Move::RemoveReplica { fence, reason: MoveReason::AboveTarget { target: 1 } },
    );
    assert_eq!((gateway.next_turn(), gateway.picks(&chat("new", 1, None))), (vec![1], vec![2]));
}

#[test]
fn a_hot_gpu_hands_its_conversations_over_and_a_critical_one_does_not_wait() {
    for (band, expected) in [(Band::Hot, 1), (Band::Critical, 2)] {
        let mut gateway = Gateway::new(served(&["a", "a"]));
        runs_on(
            &mut gateway.reports,
            1,
            &[GpuAssessment { band, scheduling: SchedulingState::Draining, ..COOL }],
        );

        assert_eq!(
            (gateway.next_turn(), gateway.successors(&chat("a", 50, None))),
            (vec![expected], vec![2])
        );
    }
}

#[test]
fn a_successor_is_in_the_regions_of_the_tenant() {
    let mut gateway = Gateway::draining(&["a", "b", "c"]);
    for (regions, expected) in [(&["a", "c"][..], &[3][..]), (&["a", "b"], &[2]), (&["a"], &[])] {
        gateway.permitted = Some(regions.iter().map(|name| region(name)).collect());
        assert_eq!(gateway.successors(&chat("a", 50, None)), expected);
    }
}

#[test]
fn a_source_has_the_same_layout_and_region_and_reports() {
    let source = |regions: &[&str], layout, age| {
        let mut gateway = Gateway::draining(regions);
        for (node, layout) in [(1, layout), (2, 7)] {
            let address = format!("10.0.0.{node}:1").parse().unwrap();
            replica_of(&mut gateway.reports, node).cache.peer = Some(KvPeer { address, layout });
        }

        gateway.reports.get_mut(&NodeId(1)).unwrap().age = Duration::from_secs(age);
        gateway.nodes(&chat("a", 50, None), |table, context| {
            let chosen = pick_successor(table, &model("m"), None, context, |_| InFlight::default())?;
            let source = pick_source(table, &model("m"), context.prefix, chosen.candidate, chosen.hit)?;
            Some(NodeId(source.rank.replica.0)).filter(|_| source.cached.0 == 1000)
        })
    };

    assert_eq!(source(&["a", "a"], 7, 0), [1]);
    assert_eq!(
        [source(&["a", "a"], 8, 0), source(&["a", "b"], 7, 0), source(&["a", "a"], 7, 4)],
        [[0; 0]; 3]
    );
}

#[test]
fn a_canary_gets_its_share_of_whole_conversations_and_each_only_when_it_is_warm() {
    let mut state = served(&["a"]);
    apply(&mut state, crate::support::join(2, "a", 10));
    apply(&mut state, add_version(ModelSpec { version: "2".to_owned(), ..spec("m", 5, 1) }));

    let version = "2".to_owned();
    let reason = MoveReason::BelowTarget { target: 1 };
    apply_move(&mut state, Move::PlaceReplica { model: model("m"), version, shards: whole(2), reason });
    apply(
        &mut state,
        Command::SetTraffic { model: model("m"), version: "2".to_owned(), traffic: Traffic(25) },
    );

    let mut gateway = Gateway::new(state);
    replica_of(&mut gateway.reports, 2).version = "2".to_owned();
    let mut moved = 0;
    for letter in ('0'..='z').map(String::from) {
        let [last, next] = [10, 11].map(|turns| chat(&letter, turns, None));
        gateway.cache(&last, 1);
        assert_eq!(gateway.picks(&next), [1]);

        let [successor] = gateway.successors(&last)[..] else { panic!("{letter} has no single successor") };
        gateway.cache(&last, successor);
        assert_eq!(gateway.picks(&next), [successor]);

        moved += successor - 1;
    }

    assert!((9..30).contains(&moved), "{moved} of 75");
}

#[test]
fn the_beginning_and_the_end_of_a_handover_are_one_event_each() {
    let mut gateway = Gateway::draining(&["a", "a"]);
    let mut monitor = HandoverMonitor::default();
    register(&mut gateway.state, 1, "a");

    let progress =
        |pending, warm| HandoverProgress { pending, warm, cold: 0, tokens: 900, computed_tokens: 200 };
    let before = gateway.state.events().size();
    for handover in [None, Some(progress(3, 0)), Some(progress(1, 2)), None, None] {
        replica_of(&mut gateway.reports, 1).handover = handover;
        for command in monitor.steps(gateway.reports.values().map(|timed| &*timed.report)) {
            apply(&mut gateway.state, command);
        }
    }

    assert_eq!(
        Vec::from_iter(gateway.state.events().values().skip(before).map(|event| event.message.as_str())),
        [
            "replica-1 is about to stop; conversations to hand over: 3",
            "replica-1: 2 of 3 conversations handed over, which saves their next turns 900 tokens (700 from caches, \
             200 computed in the background); 1 found no room or no time"
        ]
    );
}

#[test]
fn the_forecast_of_a_rollout_names_the_capacity_that_it_then_has() {
    let cases = [
        (&[8, 8][..], 2, None, "the capacity of m is halved for about 60 minutes (2 starts)", 1),
        (&[8, 8, 8], 2, Some(0), "m keeps its capacity", 2),
        (&[8], 1, Some(1), "m is unavailable for about 30 minutes (one start)", 0),
        (&[8], 1, None, "m keeps its capacity, but its rollout then waits for a spare GPU", 1),
    ];

    for (gpus, replicas, max_unavailable, expected, fewest_ready) in cases {
        let mut fleet = Fleet::new(gpus);
        fleet.deploy("m", settings("1", replicas, 8));
        fleet.run(5);

        let reports = fleet.reports();
        let rollout = RolloutStrategy { max_unavailable, ..Default::default() };
        let ready = reports.values().flat_map(|node| node.replicas.iter().map(|replica| replica.fence));
        let live = reports.keys().copied().collect();
        let ready = ready.collect();
        fleet.deploy("m", DeploymentSpec { rollout, ..settings("2", replicas, 8) });

        let inputs = PlacementInputs { live, ready, ..Default::default() };
        let found = forecast(&fleet.state, &inputs, &model("m"), Some(Duration::from_mins(30))).unwrap();
        assert!(found.to_string().starts_with(expected), "{found}");

        fleet.load("m", 12);
        fleet.fewest_ready = replicas;
        fleet.settle();
        assert_eq!(fleet.fewest_ready, fewest_ready, "{found}");
    }
}
