//! Batches: their checkpoints, their expiry, their storage, their pace, their share of limits, and the replicas that they add.

use std::time::Duration;

use helixflow_model::{Autoscaling, CoordinatorId, DeploymentSpec, LoadReport, UnixMillis};
use helixflow_policy::batch::{Backlog, ModelLoad, Pace, Pacer};
use helixflow_policy::quotas::{Consumption, LineLedger, LineLimit};
use helixflow_policy::state::{
    BATCH_RETENTION_MS, BatchChange, BatchFile, BatchRecord, BatchResults, BatchStep, ClusterState, Command,
    CommandOutcome, Consumer, FileKind, FileParts, Month, Quota, StoreClaim, Upload,
};
use proptest::prelude::*;

use crate::deploy::{autoscaled, settings};
use crate::serving_fleet::Fleet;
use crate::support::{apply, round_trip, tenant};

const HOUR: u64 = 3_600_000;

fn change(state: &mut ClusterState, change: BatchChange, now: u64) -> bool {
    apply(state, Command::ChangeBatches { change: Box::new(change), now: UnixMillis(now) })
        == CommandOutcome::Applied
}

fn add_batch(state: &mut ClusterState, id: &str) -> bool {
    let parts = FileParts { owner: "input".to_owned(), writers: vec![(0, 1)] };
    let end = UnixMillis(HOUR);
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
            details: None,
        };
        change(&mut state, BatchChange::Step("b".to_owned(), BatchStep::Checkpoint(results)), 1)
    });
    assert!(commits == [true, false] && round_trip(&state) == state);
    assert!(state.without_tenant(&tenant("t")).batches().contents().is_empty());

    for (now, status, parts) in [
        (HOUR, Some("validating"), "input-0-0 results-1-0"),
        (2 * HOUR, Some("expired"), "results-1-0"),
        (3 * HOUR, Some("expired"), ""),
        (2 * HOUR + BATCH_RETENTION_MS, None, ""),
    ] {
        assert!(
            change(&mut state, BatchChange::Expire, now) && !state.batches().has_expired(UnixMillis(now))
        );

        let live: Vec<_> = state
            .batches()
            .contents()
            .values()
            .filter_map(|content| content.parts)
            .flat_map(FileParts::names)
            .collect();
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

#[test]
fn a_batch_takes_only_free_gpus_and_gives_them_to_any_model_with_requests() {
    for version in ["1", "split"] {
        let mut fleet = Fleet::new(&[if version == "split" { 2 } else { 1 }]);
        let autoscaling =
            Some(Autoscaling { min: 0, max: 1, scale_down_delay_s: Some(5), ..Default::default() });
        fleet.deploy("large", DeploymentSpec { priority: 1, autoscaling, ..settings(version, 1, 1) });
        fleet.run(60);
        fleet.deploy("chat", DeploymentSpec { autoscaling, ..autoscaled(0, 1, 1) });
        fleet.load("chat", 2);
        assert_eq!(fleet.run(30), "1 chat");
        fleet.clients.entry("large".to_owned()).or_default().batch_need = 1000;
        fleet.run(300);
        let events = fleet.events().len();
        assert!(fleet.run(60).starts_with("1 chat") && fleet.interrupted == 0, "{:#?}", fleet.events());
        assert_eq!(fleet.events().len(), events, "{:#?}", fleet.events());
        assert!(fleet.monitor.errors().is_empty());

        fleet.load("chat", 0);
        assert!(fleet.run(60).starts_with("1 large"), "{:#?}", fleet.events());
        fleet.load("chat", 2);
        assert!(fleet.run(400).starts_with("1 chat"), "{:#?}", fleet.events());
        fleet.load("large", 2);
        assert!(fleet.run(60).starts_with("1 large"), "requests keep their priority: {:#?}", fleet.events());
    }
}

#[test]
fn bytes_count_from_the_start_of_an_upload_until_no_batch_needs_them() {
    let Fleet { mut state, .. } = Fleet::new(&[]);
    let own = tenant("t");
    let stored = |state: &ClusterState| state.batches().stored_bytes(Some(&tenant("t")));
    for owner in ["a", "b"] {
        let upload = Upload {
            owner: owner.to_owned(),
            tenant: own.clone(),
            coordinator: CoordinatorId(1),
            bytes: 1,
            expires: UnixMillis(HOUR),
        };
        assert!(change(&mut state, BatchChange::BeginUpload(upload, None), 0));
    }
    let grow = |state: &mut ClusterState, owner: &str| {
        change(state, BatchChange::GrowUpload(owner.to_owned(), 15 << 30), 0)
    };
    assert_eq!([grow(&mut state, "a"), grow(&mut state, "b")], [true, false]);
    assert!(change(&mut state, BatchChange::AbortUpload("a".to_owned()), 0) && grow(&mut state, "b"));
    assert!(round_trip(&state) == state && stored(&state) == 15 << 30);

    let parts = FileParts { owner: "b".to_owned(), writers: vec![(0, 1)] };
    let created = UnixMillis(0);
    let expires = UnixMillis(HOUR);
    let file = BatchFile {
        id: "f".to_owned(),
        tenant: own.clone(),
        name: String::new(),
        kind: FileKind::Input,
        bytes: 100,
        created,
        expires,
        parts,
    };
    assert!(
        !change(&mut state.without_tenant(&own), BatchChange::FinishUpload(file.clone(), None), 0),
        "after an erasure"
    );
    assert!(change(&mut state, BatchChange::FinishUpload(file.clone(), None), 0));
    let results = BatchResults { bytes: [20, 3], ..BatchResults::default() };
    let batch = BatchRecord {
        tenant: own,
        input_id: file.id.clone(),
        input: file.parts,
        input_bytes: Some(100),
        results,
        ..BatchRecord::default()
    };
    assert!(
        change(&mut state, BatchChange::AddBatch(Box::new(batch)), 0)
            && change(&mut state, BatchChange::RemoveFile(file.id), 0)
    );
    assert_eq!(stored(&state), 123);
    let needs = |name| state.batches().contents()["b"].needs(name);
    assert_eq!(["b-0-0", "b-0-1", "b-1-0"].map(needs), [true, false, false]);
}

#[test]
fn a_restored_cluster_deletes_only_its_own_parts_and_those_that_nobody_can_need() {
    let copy = StoreClaim { lineage: 7, adopted: UnixMillis(0) };
    let day = |days: u64| UnixMillis(days * 24 * HOUR);
    let heir = StoreClaim { adopted: day(2), ..copy };
    for (claim, lineage, created, now, covers) in [
        (copy, 7, 1, 1, true),
        (copy, 0, 1, 38, false),
        (copy, 0, 1, 40, true),
        (StoreClaim::default(), 7, 1, 2, false),
        (heir, 0, 1, 3, true),
        (heir, 9, 3, 3, false),
    ] {
        assert_eq!(
            claim.covers(lineage, day(created), day(now)),
            covers,
            "{claim:?} {lineage} {created} {now}"
        );
    }
}

proptest! {
    /// The counts of all requests are never updated, as if they lagged for ever.
    #[test]
    fn lines_leave_a_reserve_of_every_limit(kind in 0..4_usize, limit in 2..400_u32, tokens in 1..20_u64, ticks in 1..30_usize) {
        let consumer = Consumer::Tenant(tenant("t"));
        let mut ledger = LineLedger::default();
        let mut quota = Quota::default();
        let budget = 40 + u64::from(limit);
        match kind {
            0 => quota.requests_per_minute = Some(limit),
            1 => quota.concurrent_requests = Some(limit),
            2 => quota.tokens_per_minute = Some(budget),
            _ => quota.tokens_per_month = Some(budget),
        }

        let quota = (consumer.clone(), quota);
        let mut ends = Vec::new();
        let mut started = 0_u64;
        let mut last = None;
        for tick in 0..500 {
            let now = Duration::from_millis(100 * tick as u64);
            for _ in ends.extract_if(.., |end| *end == tick) {
                ledger.charge(&consumer, tokens, 0, Month(1), now);
                ledger.end(&consumer, tokens);
            }

            for _ in 0..50 {
                last = ledger.limit(&quota, Consumption::default(), tokens, Month(1), now);
                if last.is_none() {
                    ledger.begin(&consumer, tokens, now);
                    ends.push(tick + ticks);
                    started += 1;
                }
            }

            prop_assert!(kind != 1 || 4 * ends.len() <= 3 * limit as usize);
        }

        prop_assert!(started > 0 && (kind != 0 || 4 * started <= 3 * u64::from(limit)));
        prop_assert!(kind < 2 || (started * tokens < budget && 3 * started * tokens > budget));
        prop_assert_eq!(last == Some(LineLimit::Month(budget)), kind == 3);
    }
}
