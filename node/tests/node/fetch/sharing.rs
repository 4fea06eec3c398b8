//! Tests of concurrent fetches of one file into one directory: one downloads, the others wait. Locks belong to open
//! files, so that two fetches of one process exclude each other like those of two processes.

use std::time::Duration;

use helixflow_node::weights::{FetchError, FetchProgress, FetchStage, fetch};
use rustix::fs::{FlockOperation, flock};
use tokio::sync::watch;

use super::fixture::{Fixture, hub_source};
use super::hub_server::{Behavior, HubServer};

#[tokio::test]
async fn three_nodes_of_one_machine_download_once() {
    let mut fixture = Fixture::new();
    let server =
        HubServer::start(&fixture.weights, &[Behavior::DisconnectAfter(1_000_000), Behavior::Serve]).await;
    server.configure(&mut fixture.settings);

    let (a, b, c) =
        tokio::join!(fixture.fetch_from_hub(), fixture.fetch_from_hub(), fixture.fetch_from_hub());
    for fetched in [a, b, c] {
        fixture.assert_fetched(fetched);
    }

    assert_eq!(server.ranges(), [None, Some(1_000_000)]);
}

#[tokio::test]
async fn a_cancelled_fetch_releases_its_lock_and_the_next_one_resumes() {
    let mut fixture = Fixture::new();
    let server =
        HubServer::start(&fixture.weights, &[Behavior::StallAfter(2_000_000), Behavior::Serve]).await;
    server.configure(&mut fixture.settings);

    let spec = fixture.spec(vec![hub_source()]);
    let dir = fixture.dir();
    let progress = watch::Sender::new(FetchProgress::default());
    let mut updates = progress.subscribe();
    tokio::select! {
        fetched = fetch(&spec, &dir, &fixture.settings, &progress) => panic!("the stalled fetch ended: {fetched:?}"),
        stalled = updates.wait_for(|p| p.stage == FetchStage::Downloading && p.done.0 == 2_000_000) => drop(stalled),
    }

    fixture.assert_fetched(fixture.fetch_from_hub().await);
    assert_eq!(server.ranges(), [None, Some(2_000_000)]);
}

#[tokio::test]
async fn waiting_for_a_lock_whose_holder_makes_no_progress_times_out() {
    let mut fixture = Fixture::new();
    fixture.settings.limits.lock_idle_timeout = Duration::from_millis(100);
    fixture.write(&fixture.cached_path("lock"), b"");

    let held =
        std::fs::OpenOptions::new().write(true).open(fixture.cached_path("lock")).expect("the lock's file");
    flock(&held, FlockOperation::LockExclusive).expect("the lock is free");

    let error = fixture.fetch_from_hub().await.expect_err("the lock is held");
    assert!(matches!(error, FetchError::LockTimeout { .. }), "{error:?}");
    assert!(error.to_string().contains("end the process that holds"), "{error}");
}
