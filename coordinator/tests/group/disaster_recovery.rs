//! Tests of backup, restore and recovery from quorum loss: the state is complete, and members of the earlier incarnation are
//! fenced off.

use helixflow_coordinator::raft::{Backup, RecoveryError};
use helixflow_coordinator::{CoordinatorError, CoordinatorServer, OfflineDataDir, Superseded};
use helixflow_model::{CoordinatorId, Incarnation, RequestId};
use helixflow_policy::state::{Command, CommandOutcome, CommandRefusal};
use helixflow_proto::context::CallContext;
use helixflow_proto::v1::{AddCoordinatorRequest, BackupRequest, JoinNodeRequest, WatchNodeRequest};

use crate::cluster::{Cluster, eventually, write};

async fn backup(cluster: &Cluster, at: u64) -> Vec<u8> {
    let mut chunks = cluster.client(at).backup(BackupRequest {}).await.expect("a backup").into_inner();
    let mut bytes = Vec::new();
    while let Some(chunk) = chunks.message().await.expect("a chunk") {
        bytes.extend(chunk.data);
    }
    bytes
}

fn models(cluster: &Cluster, at: u64) -> Vec<String> {
    let state = cluster.running[&at].raft.state().borrow().clone();
    state.models().keys().map(|key| key.id.to_string()).collect()
}

fn incarnation(cluster: &Cluster, at: u64) -> Option<Incarnation> {
    cluster.running[&at].raft.state().borrow().identity().map(|identity| identity.incarnation)
}

fn offline(cluster: &Cluster, id: u64) -> OfflineDataDir {
    cluster.config(id).open_offline(&cluster.env).expect("a data directory")
}

fn join_request(cluster: &Cluster, at: u64) -> JoinNodeRequest {
    JoinNodeRequest {
        history: None,
        uuid: "0".repeat(32),
        region: "eu-1".to_owned(),
        advertise: cluster.running[&at].addresses.grpc.clone(),
        memory_bytes: 1 << 30,
        boards: Vec::new(),
        inventory: Some(Default::default()),
        started_unix_ms: 0,
    }
}

async fn join(cluster: &Cluster, at: u64) -> u64 {
    cluster.client(at).join_node(join_request(cluster, at)).await.expect("a join").into_inner().node
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_cluster_has_the_whole_state_and_nodes_accept_its_lower_epochs() {
    let mut old = Cluster::bootstrapped(3).await;
    write(&old, 2, "kept").await;
    let node = join(&old, 1).await;
    let bytes = backup(&old, 3).await;
    write(&old, 1, "lost").await;
    let before = {
        let mut states =
            old.client(1).watch_node(WatchNodeRequest { node }).await.expect("a watch").into_inner();
        states.message().await.expect("a desired state").expect("a desired state")
    };
    for id in 1..=3 {
        old.stop(id).await;
    }

    let mut new = Cluster::start(1).await;
    new.stop(1).await;
    let has_a_log = offline(&new, 1).restore(Backup::from_bytes(&bytes).expect("a backup")).await;
    assert!(matches!(has_a_log, Err(RecoveryError::HasALog { .. })));
    std::fs::remove_dir_all(new.folder.path().join("1")).expect("its folder");
    let restored = offline(&new, 1).restore(Backup::from_bytes(&bytes).expect("a backup")).await;
    let restored = restored.expect("a restore");
    assert_eq!(restored.next_coordinator.0, 4, "ids of the earlier incarnation are not reused");
    new.start_one(1).await;
    assert_eq!(new.leader().await, 1);
    assert_eq!(models(&new, 1), ["kept"]);
    assert_eq!(incarnation(&new, 1), Some(restored.incarnation));
    assert_eq!(join(&new, 1).await, node, "nodes keep their ids");
    let lineage = new.running[&1].raft.state().borrow().batches().store.lineage;
    assert_eq!(lineage, restored.incarnation.0, "it owns no batch file of the original");
    let mut states = new.client(1).watch_node(WatchNodeRequest { node }).await.expect("a watch").into_inner();
    let after = states.message().await.expect("a desired state").expect("a desired state");
    assert!(after.incarnation > before.incarnation, "{after:?}");

    // Other coordinators join under new ids.
    new.start_one(4).await;
    let raft = new.running[&4].addresses.raft.clone();
    let request = AddCoordinatorRequest { raft, observer: false };
    let mut steps = new.client(1).add_coordinator(request).await.expect("an addition").into_inner();
    while steps.message().await.expect("a step").is_some() {}
    write(&new, 4, "new").await;
    new.wait_for_agreement().await;
    assert_eq!(models(&new, 4), ["kept", "new"]);
    // The next restore is above both incarnations.
    for id in [1, 4] {
        new.stop(id).await;
    }
    let later = offline(&new, 1).survivor().await.expect("a survivor");
    assert_eq!(later.backup.identity().map(|(_, incarnation)| incarnation), Some(restored.incarnation));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_survivor_of_a_lost_majority_begins_a_new_incarnation_and_members_of_the_old_one_stop() {
    let mut cluster = Cluster::bootstrapped(3).await;
    write(&cluster, 1, "kept").await;
    cluster.wait_for_agreement().await;

    for id in 1..=3 {
        cluster.stop(id).await;
    }

    let survivor = {
        let offline = offline(&cluster, 1);
        let survivor = offline.survivor().await.expect("a survivor");
        assert_eq!(survivor.voters.len(), 3);
        offline.recover(survivor).await.expect("a recovery")
    };

    cluster.start_one(1).await;
    write(&cluster, 1, "after").await;
    assert_eq!(models(&cluster, 1), ["after", "kept"]);
    assert_eq!(incarnation(&cluster, 1), Some(survivor.incarnation));

    // The other two still are a majority of the earlier incarnation.
    for id in 2..=3 {
        cluster.start_one(id).await;
    }

    for id in 2..=3 {
        let error = cluster.wait_for_exit(id).await;
        assert!(matches!(error, CoordinatorError::Overtaken { .. }), "{error}");
    }

    assert_eq!(cluster.leader().await, 1);

    eventually("the survivor as the only member", || async {
        let members = cluster.running[&1].raft.status().members;
        (members.len() == 1).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unfinished_recovery_does_not_start_and_the_same_command_finishes_it() {
    let mut cluster = Cluster::bootstrapped(1).await;
    write(&cluster, 1, "kept").await;

    let bytes = backup(&cluster, 1).await;
    cluster.stop(1).await;
    let folder = cluster.folder.path().join("1");
    for (name, bytes) in [("recovery.backup", bytes.as_slice()), ("being-made", b"")] {
        cluster.env.disk.write_durably(&folder.join(name), bytes).expect("a write");
    }

    let started = helixflow_coordinator::CoordinatorServer::start(
        cluster.config(1),
        cluster.env.clone(),
        crate::cluster::metrics(),
    )
    .await;
    let refused = started.err().map(|error| error.to_string()).unwrap_or_default();
    assert!(refused.contains("interrupted: give the same command again"), "{refused}");

    let again = offline(&cluster, 1);
    let survivor = again.survivor().await.expect("what was kept");
    again.recover(survivor).await.expect("a recovery");
    drop(again);
    cluster.start_one(1).await;
    assert_eq!(cluster.leader().await, 1);
    assert_eq!(models(&cluster, 1), ["kept"]);
}

async fn recover(cluster: &Cluster, id: u64) {
    let offline = offline(cluster, id);
    let survivor = offline.survivor().await.expect("a survivor");
    offline.recover(survivor).await.expect("a recovery");
}

/// Returns the changes that a superseded coordinator lists.
async fn lost_changes(cluster: &Cluster, id: u64) -> Vec<String> {
    let marker = Superseded::read(cluster.env.disk.as_ref(), &cluster.config(id).data_dir);
    let fork = marker.expect("a readable marker").expect("a marker").fork;

    let lost = offline(cluster, id).changes_after(fork).await.expect("a readable log");
    assert_eq!(lost.compacted_entries, 0);
    lost.changes.into_iter().map(|change| change.description).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_majority_with_a_leader_stops_for_good_and_lists_its_changes() {
    let mut cluster = Cluster::bootstrapped(3).await;
    write(&cluster, 1, "kept").await;
    cluster.wait_for_agreement().await;

    let survivor = cluster.follower().await;
    let leader = cluster.leader().await;
    cluster.stop(survivor).await;
    recover(&cluster, survivor).await;
    write(&cluster, leader, "lost").await;

    cluster.start_one(survivor).await;
    for id in (1..=3).filter(|id| *id != survivor) {
        let error = cluster.wait_for_exit(id).await;
        assert!(matches!(error, CoordinatorError::Overtaken { .. }), "{error}");
    }

    let raft = cluster.running[&survivor].raft.clone();
    eventually("the record of the old leader's stop", || async {
        raft.state().borrow().recovery()?.stopped.get(&CoordinatorId(leader)).copied()
    })
    .await;
    assert_eq!(raft.status().misdirected_message, None, "the survivor is not the one to be removed");
    assert_eq!(lost_changes(&cluster, leader).await, ["added version 1 of lost"]);

    cluster.stop(survivor).await;
    let again =
        CoordinatorServer::start(cluster.config(leader), cluster.env.clone(), crate::cluster::metrics())
            .await;
    assert!(
        matches!(again.err(), Some(CoordinatorError::Overtaken { .. })),
        "also out of the survivor's reach"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn of_two_recovered_members_the_earlier_one_stops() {
    let mut cluster = Cluster::bootstrapped(3).await;
    cluster.wait_for_agreement().await;
    for id in 1..=3 {
        cluster.stop(id).await;
    }

    recover(&cluster, 2).await;
    cluster.start_one(2).await;
    write(&cluster, 2, "lost").await;

    recover(&cluster, 1).await;
    cluster.start_one(1).await;
    assert!(matches!(cluster.wait_for_exit(2).await, CoordinatorError::Overtaken { .. }));
    assert_eq!(lost_changes(&cluster, 2).await, ["added version 1 of lost"]);
    write(&cluster, 1, "kept").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_at_the_address_of_a_member_is_a_rehearsal_while_the_others_have_a_quorum() {
    let mut cluster = Cluster::bootstrapped(3).await;
    let leader = cluster.leader().await;
    let replaced = cluster.follower().await;
    join(&cluster, leader).await;
    let bytes = backup(&cluster, leader).await;

    cluster.stop(replaced).await;
    std::fs::remove_dir_all(cluster.config(replaced).data_dir).expect("its folder");
    offline(&cluster, replaced)
        .restore(Backup::from_bytes(&bytes).expect("a backup"))
        .await
        .expect("a restore");
    cluster.start_one(replaced).await;

    let refusal =
        cluster.client(replaced).join_node(join_request(&cluster, leader)).await.expect_err("a refusal");
    assert!(refusal.message().contains("it is a rehearsal"), "{refusal}");

    // A coordinator asks its members at its start.
    let other = 6 - leader - replaced;
    cluster.stop(other).await;
    cluster.start_one(other).await;
    write(&cluster, other, "alive").await;
    assert_eq!(incarnation(&cluster, other), Some(Incarnation(1)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_decision_that_reaches_the_next_leader_is_refused() {
    let mut cluster = Cluster::bootstrapped(3).await;
    let leader = cluster.leader().await;
    let other = cluster.follower().await;
    cluster.wait_for_agreement().await;

    let raft = cluster.running[&other].raft.clone();
    let earlier = raft.status().term;
    cluster.stop(leader).await;
    write(&cluster, other, "after").await;

    let decide = async |term| {
        let context = CallContext::new(RequestId::from_random(term));
        raft.decide(term, Command::OpenSession, context).await.expect("a write").outcome
    };
    assert!(matches!(
        decide(earlier).await,
        CommandOutcome::Refused { reason: CommandRefusal::OtherTerm { .. } }
    ));
    assert!(matches!(decide(raft.status().term).await, CommandOutcome::Opened { .. }));
}
