//! Tests of membership: learners, voters, observers, removals and leadership transfers.

use helixflow_coordinator::CoordinatorError;
use helixflow_proto::error::Reason;
use helixflow_proto::v1::{
    AddCoordinatorProgress, AddCoordinatorRequest, BootstrapRequest, GroupMember, ListCoordinatorsRequest,
    ListCoordinatorsResponse, RemoveCoordinatorRequest, SetLeaderRegionsRequest, TransferLeaderRequest,
};
use tonic::Status;

use crate::cluster::{Cluster, eventually, write};

/// Adds the coordinator at this Raft address and returns its last progress.
async fn add(
    cluster: &Cluster,
    at: u64,
    raft: &str,
    observer: bool,
) -> Result<AddCoordinatorProgress, Status> {
    let request = AddCoordinatorRequest { raft: raft.to_owned(), observer };
    let mut steps = cluster.client(at).add_coordinator(request).await?.into_inner();
    let mut last = None;
    while let Some(step) = steps.message().await? {
        last = Some(step);
    }

    Ok(last.expect("at least one step"))
}

fn raft(cluster: &Cluster, id: u64) -> String {
    cluster.running[&id].addresses.raft.clone()
}

async fn list(cluster: &Cluster, at: u64) -> ListCoordinatorsResponse {
    cluster.client(at).list_coordinators(ListCoordinatorsRequest {}).await.expect("a list").into_inner()
}

fn roles(list: &ListCoordinatorsResponse) -> Vec<(u64, &str)> {
    let role = |member: &GroupMember| member.member.as_ref().map_or(0, |member| member.id);
    list.members.iter().map(|member| (role(member), member.role.as_str())).collect()
}

async fn remove(cluster: &Cluster, at: u64, id: u64) -> Result<bool, Status> {
    let removed = cluster.client(at).remove_coordinator(RemoveCoordinatorRequest { id }).await?;
    Ok(removed.into_inner().was_member)
}

/// Starts a bootstrapped group, and one more coordinator that is not a member yet.
async fn group_and_new_coordinator(count: u64) -> Cluster {
    let mut cluster = Cluster::bootstrapped(count).await;
    cluster.leader().await;
    cluster.start_one(count + 1).await;
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn a_coordinator_can_be_added_at_any_member_and_a_repetition_changes_nothing() {
    let cluster = group_and_new_coordinator(3).await;
    let at = cluster.follower().await;
    let at = if at == 4 { 1 } else { at };
    let done = add(&cluster, at, &raft(&cluster, 4), false).await.expect("an addition");
    assert!(done.done && done.role == "voter", "{done:?}");

    let term = cluster.running[&1].raft.status().term;
    cluster.wait_for_agreement().await;

    let changed = || cluster.running[&1].raft.state().borrow().changed();
    let before = changed();
    for at in 1..=4 {
        let again = add(&cluster, at, &raft(&cluster, 4), false).await.expect("the same addition");
        assert!(again.done && again.role == "voter", "{again:?}");
    }

    assert_eq!(changed(), before);

    let voters =
        |list: &ListCoordinatorsResponse| roles(list).iter().filter(|(_, role)| *role == "voter").count();
    let list = list(&cluster, 4).await;
    assert_eq!((list.members.len(), voters(&list)), (4, 3), "{list:?}");
    assert!(list.members.iter().all(|m| m.matched_index.is_some() && m.heard_age_ms.is_some()), "{list:?}");

    write(&cluster, 4, "m").await;
    assert_eq!(cluster.running[&1].raft.status().term, term, "there was an election");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_observer_follows_the_log_and_never_votes() {
    let cluster = group_and_new_coordinator(1).await;
    let done = add(&cluster, 1, &raft(&cluster, 2), true).await.expect("an addition");
    assert_eq!(done.role, "observer");
    assert_eq!(roles(&list(&cluster, 2).await), [(1, "leader"), (2, "observer")]);

    write(&cluster, 2, "m").await;
    cluster.wait_for_agreement().await;
    let refused = cluster.client(1).transfer_leader(TransferLeaderRequest { to: 2 }).await;
    assert!(refused.is_err_and(|status| status.message().contains("cannot lead now")));

    // It becomes a voter when it is asked to.
    assert_eq!(add(&cluster, 2, &raft(&cluster, 2), false).await.expect("a promotion").role, "voter");

    let demoted = add(&cluster, 1, &raft(&cluster, 2), true).await.expect_err("a refusal");
    assert!(demoted.message().contains("is a voter: remove it"), "{demoted}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_coordinator_stops_and_its_id_is_not_reused() {
    let mut cluster = Cluster::bootstrapped(4).await;
    let removed = cluster.follower().await;
    let leader = cluster.leader().await;
    assert!(remove(&cluster, leader, removed).await.expect("a removal"));
    let error = cluster.wait_for_exit(removed).await;
    assert!(matches!(error, CoordinatorError::Removed { .. }), "{error}");
    assert!(!remove(&cluster, leader, removed).await.expect("the same removal"));
    write(&cluster, leader, "m").await;

    cluster.forget_ports(removed);
    std::fs::remove_dir_all(cluster.folder.path().join(removed.to_string())).expect("its folder");
    cluster.start_one(removed).await;
    let refused = add(&cluster, leader, &raft(&cluster, removed), false).await.expect_err("a refusal");
    assert_eq!(Reason::of(&refused).as_deref(), Some("REFUSED"));
    assert!(refused.message().contains("id = 5"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_transfers_leadership_before_it_is_removed() {
    let cluster = Cluster::bootstrapped(3).await;
    let leader = cluster.leader().await;
    let other = cluster.follower().await;
    assert!(remove(&cluster, other, leader).await.expect("a removal"));

    let list = list(&cluster, other).await;
    assert_eq!(list.members.len(), 2, "{list:?}");
    assert_ne!(list.leader, leader);

    write(&cluster, other, "m").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removal_that_would_end_the_quorum_is_refused() {
    let mut cluster = Cluster::bootstrapped(3).await;
    let dead = cluster.follower().await;
    cluster.stop(dead).await;

    let leader = cluster.leader().await;
    let alive = *cluster.running.keys().find(|id| **id != leader).expect("a follower");
    let refused = remove(&cluster, leader, alive).await.expect_err("a refusal");
    assert!(refused.message().contains("only 1 of 2 voters"), "{refused}");
    assert!(remove(&cluster, leader, dead).await.expect("a removal of the stopped one"));

    let single = Cluster::bootstrapped(1).await;
    single.leader().await;
    let last = remove(&single, 1, 1).await.expect_err("a refusal");
    assert!(last.message().contains("the last voter"), "{last}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_coordinator_with_another_log_is_refused_before_anything_is_written() {
    let mut cluster = Cluster::bootstrapped(1).await;
    cluster.leader().await;
    cluster.start_one(2).await;

    let other = BootstrapRequest { raft: vec![raft(&cluster, 2)] };
    cluster.client(2).bootstrap(other).await.expect("a group of its own");

    let coordinators = || cluster.running[&1].raft.state().borrow().coordinators().clone();
    let before = coordinators();
    let foreign = add(&cluster, 1, &raft(&cluster, 2), false).await.expect_err("a refusal");
    assert!(foreign.message().contains("has the log of another group"), "{foreign}");

    let missing = add(&cluster, 1, "127.0.0.1:1", false).await.expect_err("a refusal");
    assert!(missing.message().contains("no coordinator of this cluster answers"), "{missing}");
    assert_eq!(coordinators(), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_is_transferred_to_the_named_coordinator_or_to_any_other() {
    let cluster = Cluster::bootstrapped(3).await;
    let old = cluster.leader().await;
    let transfer = async |at, to| {
        cluster
            .client(at)
            .transfer_leader(TransferLeaderRequest { to })
            .await
            .map(|reply| reply.into_inner().leader)
    };

    let to = old % 3 + 1;
    let at = to % 3 + 1;
    assert_eq!(transfer(at, to).await.expect("a transfer"), to);
    assert_eq!(transfer(at, to).await.expect("the same transfer"), to);

    let third = transfer(old, 0).await.expect("a transfer");
    assert_ne!(third, to);

    write(&cluster, at, "m").await;
    let missing = transfer(at, 9).await.expect_err("a refusal");
    assert!(missing.message().contains("coordinator-9 is not a member"), "{missing}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_restarts_with_other_addresses_is_updated_in_the_group() {
    let mut cluster = Cluster::bootstrapped(3).await;
    let moved = cluster.follower().await;
    cluster.stop(moved).await;
    cluster.forget_ports(moved);
    cluster.start_one(moved).await;

    let now = cluster.running[&moved].addresses.clone();
    let leader = cluster.leader().await;
    eventually("the new addresses", || async {
        let list = list(&cluster, leader).await;
        let member =
            list.members.into_iter().filter_map(|member| member.member).find(|member| member.id == moved)?;
        (member.raft == now.raft && member.grpc == now.grpc).then_some(())
    })
    .await;

    write(&cluster, moved, "m").await;
    cluster.wait_for_agreement().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_in_two_regions_gets_a_warning_with_the_remedy() {
    let mut cluster = Cluster::start(1).await;
    cluster.set_region(2, "us-1");
    cluster.set_region(3, "us-1");

    for id in 2..=3 {
        cluster.start_one(id).await;
    }

    cluster.client(1).bootstrap(cluster.bootstrap_request()).await.expect("a bootstrap");
    cluster.wait_for_agreement().await;
    let warnings = list(&cluster, 1).await.warnings;
    assert!(warnings.iter().any(|w| w.contains("region us-1") && w.contains("witness")), "{warnings:?}");

    let status =
        cluster.client(3).status(helixflow_proto::v1::StatusRequest::default()).await.expect("a status");

    // On a busy machine, a warning about the measured round trip may come or go between the two calls.
    let lasting = |mut warnings: Vec<String>| {
        warnings.retain(|warning| !warning.contains("too short for a round trip"));
        warnings
    };
    assert_eq!(lasting(status.into_inner().warnings), lasting(warnings));
}

#[tokio::test(flavor = "multi_thread")]
async fn preferred_leader_regions_keep_their_order_and_are_unique() {
    let cluster = Cluster::bootstrapped(1).await;
    let prefer = async |regions: &[&str]| {
        let regions = regions.iter().map(ToString::to_string).collect();
        cluster.client(1).set_leader_regions(SetLeaderRegionsRequest { regions }).await
    };
    prefer(&["us-1", "eu-1"]).await.expect("an order");
    assert_eq!(list(&cluster, 1).await.leader_regions, ["us-1", "eu-1"]);

    for bad in [&["eu-1", "eu-1"][..], &["eu 1"]] {
        let refused = prefer(bad).await.expect_err("a refusal");
        assert_eq!(Reason::of(&refused).as_deref(), Some("INVALID_PARAMETER"), "{bad:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_coordinator_that_cannot_write_warns_with_the_remedy() {
    let mut cluster = Cluster::start(3).await;
    let wait_for_warning = async |cluster: &Cluster, at, text: &str| {
        eventually(text, async || {
            let warnings = list(cluster, at).await.warnings;
            warnings.iter().any(|warning| warning.contains(text)).then_some(())
        })
        .await;
    };
    wait_for_warning(&cluster, 1, "make one with helixflow cluster bootstrap").await;
    let alone = remove(&cluster, 1, 2).await.expect_err("a refusal");
    assert!(alone.message().contains("helixflow cluster bootstrap"), "{alone}");
    cluster.client(1).bootstrap(cluster.bootstrap_request()).await.expect("a bootstrap");
    cluster.wait_for_agreement().await;
    assert_eq!(list(&cluster, 1).await.warnings, [""; 0]);

    let leader = cluster.leader().await;
    let followers: Vec<u64> = cluster.running.keys().copied().filter(|id| *id != leader).collect();
    assert!(remove(&cluster, leader, followers[0]).await.expect("a removal"));
    wait_for_warning(
        &cluster,
        leader,
        "2 voters tolerate the loss of 0, no more than 1 would; add one, or remove one",
    )
    .await;
    cluster.stop(followers[1]).await;
    wait_for_warning(&cluster, leader, "has had no contact with a majority (2 of 2 voters) for ").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_whose_disk_was_wiped_warns_of_it() {
    let mut cluster = Cluster::bootstrapped(3).await;
    let wiped = cluster.follower().await;
    cluster.stop(wiped).await;
    std::fs::remove_dir_all(cluster.folder.path().join(wiped.to_string())).expect("its folder");
    cluster.start_one(wiped).await;

    eventually("a warning", async || {
        let warnings = list(&cluster, wiped).await.warnings;
        warnings.iter().any(|warning| warning.contains("its data was replaced; remove it")).then_some(())
    })
    .await;
}
