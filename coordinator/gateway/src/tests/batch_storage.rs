//! The stored parts of files: each has an owner, goes with it, and is replaced if a copy is lost.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::{StreamExt, stream};
use helixflow_env::Env;
use helixflow_model::{CoordinatorId, Incarnation};
use helixflow_policy::state::{ClusterState, Command, TenantSettings};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::sleep;

use super::batch_faults::Cluster;
use super::batches::{COMPLETIONS, folder, objects, requests};
use super::node::Behavior;
use super::routes::{UPLOAD, form};
use super::{Member, TestGateway, US, region, registration, state};

const SWEEP: Duration = Duration::from_secs(10);

/// Returns the number of parts on a coordinator's disk that contain a text.
fn parts_with(env: &Env, id: CoordinatorId, text: &str) -> usize {
    let paths = env.disk.list(&folder(id)).unwrap_or_default();
    paths
        .iter()
        .filter(|path| memchr::memmem::find(&env.disk.read(path).unwrap(), text.as_bytes()).is_some())
        .count()
}

/// Returns an upload of more than a part, which pauses for five seconds before its end, and then may break off.
pub(super) fn slow_upload(purpose: &str, breaks: bool) -> Body {
    let mut start = form(&[("file", &"secret\n".repeat(200_000)), ("purpose", purpose)]);
    let end = start.split_off(start.len() - 200);
    let end = async move {
        sleep(Duration::from_secs(5)).await;
        if breaks { Err(std::io::Error::other("reset")) } else { Ok(end) }
    };
    Body::from_stream(stream::iter([Ok(start)]).chain(stream::once(end)))
}

#[tokio::test(start_paused = true)]
async fn an_upload_counts_while_it_arrives_and_goes_with_its_failure_or_its_tenant() {
    let gateway = TestGateway::start([Behavior::Answer(&["a"])]).await;
    let stored = || gateway.state.borrow().batches().stored_bytes(None);
    for (purpose, breaks, is_erased) in
        [("fine-tune", false, false), ("batch", true, false), ("batch", false, true)]
    {
        let meanwhile = async {
            sleep(Duration::from_secs(1)).await;
            assert!(parts_with(&gateway.env, US, "secret") == 1 && stored() > 1 << 20);
            if is_erased {
                gateway.apply(Command::EraseTenant { tenant: "acme".parse().unwrap() });
            }
        };

        let (outcome, ()) =
            tokio::join!(gateway.call_with(UPLOAD, Some("acme"), slow_upload(purpose, breaks)), meanwhile);
        sleep(SWEEP).await;
        assert_ne!(outcome.reason, "");
        assert_eq!((parts_with(&gateway.env, US, ""), stored()), (0, 0), "{outcome:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn deleted_answers_go_although_the_error_file_stays() {
    let gateway = TestGateway::start([Behavior::Answer(&["diagnosis"])]).await;
    let invalid = json!({ "custom_id": "x", "body": { "model": "m", "prompt": "x", "temperature": -1 } });
    let batch =
        gateway.submit_file(COMPLETIONS, &format!("{}{invalid}", requests(COMPLETIONS, "m", 2))).await;
    let batch = gateway.after(3, &batch).await;
    assert_eq!(parts_with(&gateway.env, US, "diagnosis"), 1);

    gateway.lines(&format!("DELETE /v1/files/{}", batch["output_file_id"]), "").await;
    sleep(SWEEP).await;
    assert_eq!(
        (parts_with(&gateway.env, US, "diagnosis"), gateway.content(&batch["error_file_id"]).await.len()),
        (0, 1)
    );
}

#[tokio::test(start_paused = true)]
async fn a_batch_whose_file_is_lost_fails_and_can_be_cancelled() {
    let gateway = TestGateway::start([Behavior::Answer(&["a"])]).await;
    let file = gateway.upload(&requests(COMPLETIONS, "m", 2)).await;
    gateway
        .env
        .disk
        .list(&folder(US))
        .unwrap()
        .iter()
        .for_each(|path| gateway.env.disk.remove_file(path).unwrap());

    let create = async || {
        gateway
            .lines("POST /v1/batches", json!({ "input_file_id": file, "endpoint": COMPLETIONS }).to_string())
            .await
            .remove(0)
    };

    let failed = create().await;
    let cancelled = create().await;
    gateway.lines(&format!("POST /v1/batches/{}/cancel", cancelled["id"]), "").await;
    for (batch, status, code) in
        [(failed, "failed", "file_lost"), (cancelled, "cancelled", "results_incomplete")]
    {
        let batch = gateway.after(3, &batch).await;
        assert!(batch["status"] == status && batch["errors"]["data"][0]["code"] == code, "{batch}");
    }

    let download = gateway
        .call(&format!("GET /v1/files/{}/content", file.as_str().unwrap()), Some("acme"), Bytes::new())
        .await;
    assert!(download.reason == "UNKNOWN_REQUEST" && download.text.contains("lost"), "{download:?}");
}

#[tokio::test(start_paused = true)]
async fn a_restored_copy_deletes_no_file_of_the_original_until_it_adopts_them() {
    let env = Env::simulated(7);
    let tenant = "acme".parse().unwrap();
    let store = objects(&env, "/store".into());
    let start = async |state: ClusterState| {
        let member = Member {
            id: US,
            region: region(),
            state: watch::Sender::new(Arc::new(state)),
            object_store: Some(Arc::clone(&store)),
        };
        let gateway = TestGateway::of_member(env.clone(), member, false).await;
        gateway.apply(registration(region()));
        sleep(Duration::from_secs(1)).await;
        gateway
    };
    let original = start(state(&[])).await;
    let older = original.upload("1\n").await;
    let backup = ClusterState::clone(&original.state.borrow());
    let coordinator = backup.coordinators()[&US].clone();
    let copy = start(backup.begin_incarnation(Incarnation(2), US, coordinator, 0).into_restored()).await;
    let newer = original.upload("2\n").await;
    let own = copy.upload("3\n").await;
    for file in [&older, &own] {
        copy.lines(&format!("DELETE /v1/files/{file}"), "").await;
    }
    sleep(Duration::from_hours(2)).await;
    let erasure = copy.batches.find_tenant(&tenant, true, true).await.unwrap();
    assert!(erasure.unwrap_err().to_string().contains("helixflow batch adopt"));
    assert_eq!(
        (original.content(&older).await, original.content(&newer).await),
        (vec![json!(1)], vec![json!(2)])
    );
    assert_eq!(store.list().await.unwrap().len(), 2);

    copy.batches.adopt_store().await.unwrap();
    sleep(Duration::from_mins(6)).await;
    assert_eq!(store.list().await.unwrap().len(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_damaged_copy_and_that_of_a_dead_coordinator_are_replaced() {
    let mut cluster = Cluster::start(7, ["eu-1"; 3]).await;
    let env = cluster.env.clone();
    let copies = || [1, 2, 3].map(|id| parts_with(&env, CoordinatorId(id), "precious"));
    cluster.gateways[0].upload("precious").await;
    env.disk.write_durably(&env.disk.list(&folder(CoordinatorId(2))).unwrap()[0], &[0; 26]).unwrap();
    assert_eq!(copies(), [1, 0, 0]);

    sleep(Duration::from_mins(6)).await;
    assert_eq!(copies(), [1, 1, 0]);

    cluster.kill(1);
    sleep(Duration::from_mins(6)).await;
    assert_eq!(copies(), [1, 1, 1]);
}

#[tokio::test(start_paused = true)]
async fn a_tenants_batches_go_on_with_one_of_its_two_coordinators() {
    let mut cluster = Cluster::start(7, ["eu-1", "eu-1", "us-1"]).await;
    let settings = TenantSettings { regions: [region()].into(), ..Default::default() };
    cluster.gateways[0].apply(Command::PutTenant {
        tenant: "acme".parse().unwrap(),
        display_name: String::new(),
        expected: None,
    });

    cluster.gateways[0].apply(Command::RestrictTenant { tenant: "acme".parse().unwrap(), settings });
    let batch = cluster.gateways[1].submit(COMPLETIONS, "m", 200).await;
    cluster.run(2).await;
    cluster.kill(0);
    cluster.gateways[1].upload("alone").await;
    cluster.run(40).await;
    assert_eq!(cluster.gateways[1].after(0, &batch).await["request_counts"]["completed"], 200);

    cluster.restart(0).await;
    cluster.run(10).await;
    assert_eq!([1, 2, 3].map(|id| parts_with(&cluster.env, CoordinatorId(id), "alone")), [1, 1, 0]);
}
