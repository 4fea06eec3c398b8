//! Opens the Raft log, the snapshot and the backup that each release has written. `README.md` says what the folders hold.
//!
//! A failure here means that an upgrade would lose or change the state of existing clusters.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use helixflow_env::Env;
use helixflow_model::CoordinatorId;
use helixflow_policy::check::check;
use helixflow_policy::state::ClusterState;
use tokio::runtime::Handle as Runtime;

use crate::backup::Backup;
use crate::log::{LogLocation, LogStore, SEGMENT_BYTES, SegmentedLog};
use crate::snapshot::Snapshots;
use crate::state_machine::StateMachine;
use crate::types::Entry;

/// Each folder, with the contents of its state.
const CLUSTERS: [(&str, &str); 13] = [
    ("0.1.0", "nodes 3, pools 1, replicas 3, tenants 59, keys 59"),
    ("0.1.1", "nodes 2, pools 2, replicas 4, tenants 3, keys 3"),
    ("0.1.2", "nodes 2, pools 2, replicas 4, tenants 3, keys 3"),
    ("0.1.3", "nodes 2, pools 3, replicas 5, tenants 3, keys 3, events 10"),
    ("0.1.4", "nodes 2, pools 3, replicas 5, tenants 3, keys 3, events 10"),
    ("0.1.4-fleet", "nodes 2, pools 5, adapters 1, replicas 6, batches 1, events 18"),
    ("0.1.5", "nodes 2, pools 3, replicas 5, tenants 3, keys 3, events 10"),
    ("0.1.5-fleet", "nodes 2, pools 5, adapters 1, replicas 6, batches 1, events 18"),
    ("0.1.5-people", "nodes 1, pools 1, replicas 1, tenants 1, keys 1, recipes 1, events 7"),
    ("0.1.6", "nodes 2, pools 3, replicas 5, tenants 3, keys 3, events 10"),
    ("0.1.6-fleet", "nodes 2, pools 5, adapters 1, replicas 6, batches 1, events 18"),
    ("0.1.6-people", "nodes 1, pools 1, replicas 1, tenants 1, keys 1, recipes 1, events 7"),
    ("0.1.6-snapshot", "nodes 2, pools 5, adapters 1, replicas 6, tenants 2, keys 2, batches 1, events 18"),
];

/// The backups that have another layout than today's: fields by position, or a prefill pool among the models.
const EARLIER_LAYOUTS: [&str; 4] = ["0.1.0", "0.1.1", "0.1.2", "0.1.4-fleet"];

fn folder(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src/tests/released").join(name)
}

fn backup_file(name: &str) -> Vec<u8> {
    Env::real().disk.read(&folder(name).join("backup")).unwrap()
}

pub(super) fn backup(name: &str) -> Backup {
    Backup::from_bytes(&backup_file(name)).unwrap()
}

/// Returns a machine whose folder `/data` has the log and the snapshot.
fn machine_with_data(name: &str) -> Env {
    let checkout = Env::real().disk;
    let env = Env::simulated(1);
    env.disk.create_dir_all("/data/log".as_ref()).unwrap();

    for path in checkout.list(&folder(name)).unwrap() {
        let file_name = path.file_name().unwrap().to_str().unwrap();
        let mut bytes = checkout.read(&path).unwrap();

        if file_name.ends_with(".segment") {
            bytes.resize(SEGMENT_BYTES, 0);
            env.disk.write_durably(&Path::new("/data/log").join(file_name), &bytes).unwrap();
        } else {
            env.disk.write_durably(&Path::new("/data").join(file_name), &bytes).unwrap();
        }
    }

    env
}

/// Replays the snapshot and the log up to the moment of the backup.
async fn replay(name: &str, backup: &Backup) -> ClusterState {
    let env = machine_with_data(name);
    let (cluster, _) = backup.identity().unwrap();

    let location = LogLocation::in_data_dir(&env, "/data".as_ref(), CoordinatorId(1), cluster, SEGMENT_BYTES);
    let mut log = SegmentedLog::open(location, Runtime::current()).await.unwrap();
    let records = log.load().unwrap().entries.into_values();
    let entries = records.map(|(record, _)| Entry::try_from(record).unwrap());
    let entries = entries.take_while(|entry| entry.log_id.index <= backup.state.epoch().0);

    let snapshots = Snapshots::open(env.disk.clone(), "/data/snapshot".into(), Runtime::current()).unwrap();
    let (state, ..) = StateMachine::replay(snapshots, entries).unwrap();
    Arc::unwrap_or_clone(state)
}

fn contents(state: &ClusterState) -> String {
    let counts = [
        (state.nodes().len(), "nodes"),
        (state.pools().count(), "pools"),
        (state.adapters().iter().count(), "adapters"),
        (state.replicas().len(), "replicas"),
        (state.tenants().iter().count(), "tenants"),
        (state.keys().iter().count(), "keys"),
        (state.batches().batches.iter().count(), "batches"),
        (state.recipes().len(), "recipes"),
        (state.events().iter().count(), "events"),
    ];

    let present = counts.iter().filter(|(count, _)| *count > 0);
    present.map(|(count, things)| format!("{things} {count}")).collect::<Vec<_>>().join(", ")
}

#[tokio::test]
async fn the_log_of_each_release_replays_to_the_state_of_its_backup() {
    for (name, _) in CLUSTERS {
        let backup = backup(name);
        assert_eq!(replay(name, &backup).await, backup.state, "{name}");
    }
}

#[test]
fn the_backup_of_each_release_has_what_its_cluster_had() {
    let found = CLUSTERS.map(|(name, _)| (name, contents(&backup(name).state)));
    assert_eq!(found, CLUSTERS.map(|(name, expected)| (name, expected.to_owned())));
}

#[test]
fn the_state_of_each_release_keeps_all_invariants() {
    for (name, _) in CLUSTERS {
        assert_eq!(check(&backup(name).state), [], "{name}");
    }
}

/// A field that is no longer read would be missing from the log and from the backup alike, so comparing the two would not show it.
#[test]
fn no_field_of_a_backup_is_dropped_in_reading() {
    for (name, _) in CLUSTERS.iter().filter(|(name, _)| !EARLIER_LAYOUTS.contains(name)) {
        assert!(backup(name).to_bytes().unwrap() == backup_file(name), "{name} is written back differently");
    }
}

#[test]
fn a_backup_in_an_earlier_layout_is_the_same_after_it_is_written_again() {
    for name in EARLIER_LAYOUTS {
        let written = backup(name).to_bytes().unwrap();
        assert_eq!(Backup::from_bytes(&written).unwrap(), backup(name), "{name}");
    }
}
