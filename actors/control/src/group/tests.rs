//! Tests of the group monitor.

use proptest::prelude::*;

use super::MemberState::{Absent, Checked, Ended, Frozen, Preparing, Running, Waiting};
use super::*;

const fn at(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn record(monitor: &mut GroupMonitor, states: [MemberState; 2], seconds: u64) {
    for (member, state) in states.into_iter().enumerate() {
        monitor.record(member, GroupMemberStatus { state, ..GroupMemberStatus::default() }, at(seconds));
    }
}

fn running() -> GroupMonitor {
    let mut monitor = GroupMonitor::new(2);
    [Waiting, Checked, Running].into_iter().for_each(|state| record(&mut monitor, [state; 2], 100));
    monitor
}

#[test]
fn a_download_may_take_hours_as_long_as_it_advances() {
    let mut monitor = GroupMonitor::new(2);
    for minute in 0..300 {
        let detail = format!("downloading: {} GB", minute.min(240));
        monitor.record(
            0,
            GroupMemberStatus { state: Waiting, ..GroupMemberStatus::default() },
            at(minute * 60),
        );

        monitor.record(1, GroupMemberStatus { state: Preparing, detail, progress: 0 }, at(minute * 60));
        assert_eq!((monitor.step(), monitor.failure(at(minute * 60), false)), (GroupStep::Gather, None));
    }

    assert_eq!(monitor.awaited().map(|(member, _)| member), Some(1));
    assert_eq!(monitor.failure(at(299 * 60 + 59), false), None);

    (0..2).for_each(|member| monitor.record(member, monitor.members[member].status.clone(), at(300 * 60)));
    assert!(matches!(monitor.failure(at(300 * 60), false), Some(GroupFailure::Stuck(1, ..))));
}

#[test]
fn a_silence_of_any_length_only_makes_a_serving_group_suspect() {
    for silent in [Absent, Frozen] {
        let mut monitor = running();
        for seconds in [101, 112, 100_000] {
            record(&mut monitor, [Running, silent], seconds);
            assert!(monitor.is_suspect(at(seconds)));
            assert_eq!(monitor.failure(at(seconds), false), None);
        }

        record(&mut monitor, [Running; 2], 100_001);
        assert!(!monitor.is_suspect(at(100_001)));
    }
}

#[test]
fn a_frozen_member_is_in_contact_and_an_absent_one_is_not() {
    for (state, has_contact) in [(Frozen, true), (Absent, false)] {
        let mut monitor = running();
        record(&mut monitor, [Running, state], 102);
        assert_eq!(monitor.has_contact(at(102)), has_contact);
    }
}

#[test]
fn a_group_that_is_to_stop_does_not_wait_for_a_silent_member() {
    let mut monitor = running();
    record(&mut monitor, [Running, Absent], 110);

    let expected = GroupFailure::Unreachable(1, STOP_TIMEOUT, String::new());
    assert_eq!(monitor.failure(at(110), true), Some(expected));
}

#[test]
fn an_end_or_a_restarted_node_fails_the_group_at_once() {
    for (states, expected) in [
        ([Ended; 2], GroupFailure::Ended(1, String::new())),
        ([Ended, Running], GroupFailure::Ended(0, String::new())),
        ([Running, Preparing], GroupFailure::Restarted(1)),
        ([Running, Waiting], GroupFailure::Restarted(1)),
    ] {
        let mut monitor = running();
        record(&mut monitor, states, 100);
        assert_eq!(monitor.failure(at(100), false), Some(expected));
    }
}

#[test]
fn a_stalled_start_is_blamed_on_the_member_that_fell_silent_first() {
    let mut monitor = running();
    for (member, progress, seconds) in [(1, 1, 101), (0, 1, 101), (0, 2, 130), (1, 1, 140)] {
        monitor.record(
            member,
            GroupMemberStatus { state: Running, progress, ..GroupMemberStatus::default() },
            at(seconds),
        );
    }

    assert_eq!((monitor.least_active(), monitor.progress()), (1, 3));
}

proptest! {
    #[test]
    fn engines_start_only_after_every_member_has_checked_the_network(
        answers in prop::collection::vec((0..3_usize, prop::sample::select(&[Absent, Preparing, Waiting, Waiting, Checked, Checked][..])), 0..200),
    ) {
        let mut monitor = GroupMonitor::new(3);
        let mut latest = [Absent; 3];
        for (member, state) in answers {
            let before = monitor.step();
            latest[member] = state;
            monitor.record(member, GroupMemberStatus { state, ..GroupMemberStatus::default() }, at(0));
            let needed = if before == GroupStep::Gather { Waiting } else { Checked };
            prop_assert_eq!(monitor.step() > before, before < GroupStep::Start && latest == [needed; 3]);
        }
    }
}
