//! Tests of the gaps in a model's service: when a request waits for a replica, and when it is told how long a start takes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use helixflow_model::{Epoch, NodeId, RegionStatus, ShardPhase, ShardReport};
use helixflow_policy::routing::{GapMemory, Outlook, TimedReport};
use helixflow_policy::state::{ClusterState, Command, NodeHealth};

use crate::fleet::{all_ready, picked, served, table};
use crate::support::{apply, model, region, set_health};

/// A gateway with the only replica of `m`.
struct Gateway {
    state: ClusterState,
    reports: BTreeMap<NodeId, TimedReport>,
    memory: GapMemory,
}

impl Gateway {
    fn new() -> Self {
        let state = served(&["a"]);
        Self { reports: all_ready(&state), state, memory: GapMemory::default() }
    }

    fn serving() -> Self {
        let mut gateway = Self::new();
        gateway.outlook_at(0);
        gateway
    }

    fn report(&mut self) -> &mut TimedReport {
        self.reports.get_mut(&NodeId(1)).unwrap()
    }

    fn shard(&mut self) -> &mut ShardReport {
        &mut Arc::make_mut(&mut self.report().report).replicas[0]
    }

    fn outlook_at(&mut self, seconds: u64) -> Option<Outlook> {
        let mut table = table(&self.state, &self.reports);
        self.memory.apply(&mut table, &self.state, &self.reports, Duration::from_secs(seconds));
        table.outlook(&model("m"), None, None)
    }
}

#[test]
fn a_lost_replica_is_awaited_for_two_minutes() {
    let mut gateway = Gateway::serving();
    set_health(&mut gateway.state, 1, NodeHealth::Lost);
    gateway.report().age = Duration::from_secs(10);

    assert_eq!(gateway.outlook_at(119), Some(Outlook::Soon));
    assert_eq!(gateway.outlook_at(120), None);
}

#[test]
fn a_group_with_a_silent_member_leaves_the_routing_and_is_awaited() {
    let mut gateway = Gateway::serving();
    gateway.shard().awaits_member = true;

    assert!(picked(&table(&gateway.state, &gateway.reports), "a", 0).is_err());
    assert_eq!(gateway.outlook_at(1), Some(Outlook::Soon));
}

#[test]
fn a_quick_restart_is_awaited_and_a_first_start_is_not() {
    for (mut gateway, expected) in [(Gateway::serving(), Some(Outlook::Soon)), (Gateway::new(), None)] {
        gateway.shard().phase = ShardPhase::Loading;
        assert_eq!(gateway.outlook_at(1), expected);
    }
}

#[test]
fn a_restart_that_takes_much_longer_than_the_last_start_is_not_awaited() {
    let mut gateway = Gateway::new();
    gateway.shard().start_time = Some(Duration::from_secs(4));
    gateway.outlook_at(0);

    // The node has restarted, and has forgotten that time.
    gateway.shard().start_time = None;
    gateway.shard().phase = ShardPhase::Loading;

    for (seconds, expected) in [(9, Some(Outlook::Soon)), (10, None)] {
        gateway.shard().loading_for = Some(Duration::from_secs(seconds));
        assert_eq!(gateway.outlook_at(seconds), expected);
    }
}

#[test]
fn a_long_start_tells_the_time_that_is_left_and_is_awaited_only_near_its_end() {
    let mut gateway = Gateway::serving();
    gateway.shard().phase = ShardPhase::Loading;
    gateway.shard().start_time = Some(Duration::from_mins(30));

    let after = |minutes| Some(Outlook::After(Duration::from_mins(minutes)));
    for (minutes, expected) in [(1, after(29)), (29, after(1)), (30, Some(Outlook::Soon)), (38, None)] {
        gateway.shard().loading_for = Some(Duration::from_mins(minutes));
        assert_eq!(gateway.outlook_at(minutes * 60), expected, "after {minutes} min");
    }
}

#[test]
fn a_replica_in_a_region_without_coordinators_is_tried_unless_an_admin_has_failed_it_over() {
    for (expected, is_tried) in [(Some(Epoch(0)), true), (None, false)] {
        let mut gateway = Gateway::serving();
        gateway.report().age = Duration::from_secs(600);

        let status = RegionStatus::Failed;
        apply(&mut gateway.state, Command::SetRegionStatus { region: region("a"), status, expected });
        assert_eq!(picked(&table(&gateway.state, &gateway.reports), "b", 0).is_ok(), is_tried);
    }
}
