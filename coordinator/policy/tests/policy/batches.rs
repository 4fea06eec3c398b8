//! Batches: their checkpoints, their expiry, their pace, and the replicas that they add.

use std::time::Duration;

use helixflow_model::{Autoscaling, DeploymentSpec, LoadReport, UnixMillis};
use helixflow_policy::batch::{Backlog, ModelLoad, Pace, Pacer};
use helixflow_policy::state::{
    BATCH_RETENTION_MS, BatchChange, BatchFile, BatchRecord, BatchResults, BatchStep, ClusterState, Command,
    CommandOutcome, FileKind, FileParts,
};

use crate::deploy::settings;
use crate::serving_fleet::Fleet;
use crate::support::{apply, round_trip, tenant};

const HOUR: u64 = 3_600_000;

fn change(state: &mut ClusterState, change: BatchChange, now: u64) -> bool {
    apply(state, Command::ChangeBatches { change: Box::new(change), now: UnixMillis(now) })
        == CommandOutcome::Applied
}

fn add_batch(state: &mut ClusterState, id: &str) -> bool {
    let (parts, end) = (FileParts { owner: "input".to_owned(), writers: vec![(0, 1)] }, UnixMillis(HOUR));
    let batch = BatchRecord {
        id: id.to_owned(),
        tenant: tenant("t"),
        input_id: "f".to_owned(),
        input: parts.clone(),
        deadline: end,
        result_life_ms: HOUR,
        ..BatchRecord::default()
    };
    let file = BatchFile {
        id: "f".to_owned(),
        tenant: tenant("t"),
        name: String::new(),
        kind: FileKind::Input,
        bytes: 1,
        created: UnixMillis(0),
        expires: end,
        parts,
    };
    change(state, BatchChange::AddFile(file, None), 0);
    change(state, BatchChange::AddBatch(Box::new(batch)), 0)
}

#[test]
fn one_of_two_writers_commits_and_its_results_outlast_the_deadline() {
    let Fleet { mut state, .. } = Fleet::new(&[]);
    assert_eq!([add_batch(&mut state, "b"), add_batch(&mut state, "b")], [true, false]);
    let commits = [1, 2].map(|writer| {
        let results = BatchResults {
            parts: FileParts { owner: "results".to_owned(), writers: vec![(writer, 1)] },
            lines: [5, 0],
            bytes: [50, 0],
        };
        change(&mut state, BatchChange::Step("b".to_owned(), BatchStep::Checkpoint(results)), 1)
    });
    assert!(commits == [true, false] && round_trip(&state) == state);
    assert!(state.without_tenant(&tenant("t")).batches().live_parts().is_empty());
    for (now, status, parts) in [
        (HOUR, Some("validating"), "input-0-0 results-1-0"),
        (2 * HOUR, Some("expired"), "results-1-0"),
        (3 * HOUR, Some("expired"), ""),
        (2 * HOUR + BATCH_RETENTION_MS, None, ""),
    ] {
        assert!(
            change(&mut state, BatchChange::Expire, now) && !state.batches().has_expired(UnixMillis(now))
        );
        let live: Vec<_> =
            state.batches().live_parts().values().flat_map(|(_, parts)| parts.names()).collect();
        assert_eq!(
            (state.batches().batches.get("b").map(BatchRecord::status), live.join(" ").as_str()),
            (status, parts)
        );
    }
    assert_eq!((0..200).filter(|id| add_batch(&mut state, &id.to_string())).count(), 100);
}

#[test]
fn batches_take_what_other_requests_leave() {
    let mut pacer = Pacer::default();
    for (second, own, active, kv_pages_free, is_urgent, start_below, keep) in [
        (0, 0, 0, 100, false, 8, u32::MAX),
        (1, 24, 24, 100, false, 24, u32::MAX),
        // The report lags.
        (2, 10, 24, 100, false, 24, u32::MAX),
        (5, 24, 26, 100, false, 6, 26),
        (5, 24, 26, 100, true, 22, 26),
        (6, 24, 32, 100, false, 0, 20),
        (7, 24, 26, 5, true, 0, 12),
        (12, 8, 8, 100, false, 8, u32::MAX),
        (20, 20, 20, 100, false, 24, u32::MAX),
        (21, 20, 20, 20, false, 1, u32::MAX),
    ] {
        let reports = &[LoadReport {
            active,
            sequences: 32,
            kv_pages_free,
            kv_pages_total: 100,
            ..LoadReport::default()
        }];
        let pace =
            pacer.pace(ModelLoad { reports, in_flight: own, own }, is_urgent, Duration::from_secs(second));
        assert_eq!(pace, Pace { start_below, keep }, "at {second} s");
    }
}

#[test]
fn a_batch_fills_one_replica_until_its_deadline_needs_more() {
    let mut fleet = Fleet::new(&[8]);
    let autoscaling = Some(Autoscaling { min: 0, max: 8, scale_down_delay_s: Some(5), ..Default::default() });
    fleet.deploy("m", DeploymentSpec { autoscaling, ..settings("a", 1, 1) });
    for (requests, left, replicas) in [(0, 1, 0), (5000, 80_000, 1), (5000, 3000, 3), (0, 1, 0)] {
        let backlog = Backlog {
            requests,
            duration: Some(Duration::from_secs(2)),
            age: Duration::ZERO,
            left: Duration::from_secs(left),
        };
        let need = backlog.replicas(&LoadReport { sequences: 4, ..LoadReport::default() });
        fleet.clients.entry("m".to_owned()).or_default().batch_need = (need * 1000.0) as u32;
        fleet.run(120);
        assert_eq!(fleet.state.replicas().len(), replicas, "{:#?}", fleet.events());
    }
}
