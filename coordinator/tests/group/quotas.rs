//! Tests of rate limits and quotas through the public service: many clients call three coordinators concurrently, and
//! together never exceed their tenant's limit.
//!
//! The clients ask for a model that does not exist: a request is admitted before its model is looked up, so no node is needed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use helixflow_coordinator::OnRedisFailure;
use helixflow_env::Env;
use helixflow_proto::error::{Reason, retry_after};
use helixflow_proto::v1::generate_request::Prompt;
use helixflow_proto::v1::inference_service_client::InferenceServiceClient;
use helixflow_proto::v1::{
    GenerateRequest, PutKeyRequest, PutTenantRequest, Quota, SetQuotasRequest, TenantQuotas,
};
use ring::digest::{SHA256, digest};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;
use tonic::{Request, Status};
use tonic_types::StatusExt;

use crate::cluster::Cluster;
use crate::redis::Redis;

const CLIENTS: u64 = 50;
const SECRET: &str = "a-secret";
const MINUTE: Duration = Duration::from_secs(60);
/// How often each client is refused before it gives up.
const REFUSALS: u32 = 10;

/// Gives the tenant `acme` a key and a quota.
async fn set_quota(cluster: &Cluster, quota: Quota) {
    let mut client = cluster.client(1);
    let tenant = || "acme".to_owned();
    let put = PutTenantRequest { tenant: tenant(), ..Default::default() };
    client.put_tenant(put).await.expect("a tenant");

    let sha256 = digest(&SHA256, SECRET.as_bytes()).as_ref().to_vec();
    let key = PutKeyRequest { id: "k".to_owned(), tenant: tenant(), sha256, ..Default::default() };
    client.put_key(key).await.expect("a key");

    let quotas = Some(TenantQuotas { tenant: Some(quota), ..Default::default() });
    client.set_quotas(SetQuotasRequest { tenant: tenant(), quotas }).await.expect("a quota");
    cluster.wait_for_agreement().await;
}

fn requests(limit: u32) -> Quota {
    Quota { requests_per_minute: Some(limit), ..Default::default() }
}

/// Sends a request, and returns the refusal if it exceeds a quota.
async fn send(client: &mut InferenceServiceClient<Channel>) -> Result<(), Status> {
    let prompt = Some(Prompt::Text("once".to_owned()));
    let mut request =
        Request::new(GenerateRequest { model: "none".to_owned(), prompt, ..Default::default() });
    request.metadata_mut().insert("authorization", format!("Bearer {SECRET}").parse().expect("ASCII"));

    let refusal = client.generate(request).await.expect_err("there is no such model");
    match Reason::of(&refusal).as_deref() {
        Some("UNKNOWN_MODEL") => Ok(()),
        Some("RATE_LIMIT_EXCEEDED" | "QUOTA_UNKNOWN") => Err(refusal),
        _ => panic!("{refusal:?}"),
    }
}

fn inference(cluster: &Cluster, id: u64) -> InferenceServiceClient<Channel> {
    InferenceServiceClient::new(cluster.channel(&cluster.running[&id].addresses.grpc))
}

/// Lets many clients send requests, one after the other, until each was refused a few times since `may_end`. Returns how many were admitted.
async fn hammer(cluster: &Cluster, may_end: Arc<AtomicBool>) -> u32 {
    let mut clients = JoinSet::new();
    let admitted = Arc::new(AtomicU32::new(0));
    for number in 0..CLIENTS {
        let mut client = inference(cluster, 1 + number % cluster.running.len() as u64);
        let admitted = Arc::clone(&admitted);
        let may_end = Arc::clone(&may_end);
        clients.spawn(async move {
            let mut refusals = 0;
            while refusals < REFUSALS {
                match send(&mut client).await {
                    Ok(()) => drop(admitted.fetch_add(1, Relaxed)),
                    Err(_) => refusals += u32::from(may_end.load(Relaxed)),
                }
                // Other tests need the machine too.
                sleep(Duration::from_millis(20)).await;
            }
        });
    }

    while let Some(ended) = clients.join_next().await {
        ended.expect("a client without a panic");
    }

    admitted.load(Relaxed)
}

async fn hammer_until_refused(cluster: &Cluster) -> u32 {
    hammer(cluster, Arc::new(AtomicBool::new(true))).await
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_of_all_coordinators_together_get_exactly_their_quota() {
    let cluster = Cluster::bootstrapped(3).await;
    set_quota(&cluster, requests(1000)).await;
    assert_eq!(hammer_until_refused(&cluster).await, 1000);

    let refusal = send(&mut inference(&cluster, 2)).await.expect_err("nothing is left");
    let wait = retry_after(&refusal).expect("a time to wait");
    assert!(wait > Duration::from_secs(20) && wait <= Duration::from_secs(61), "{wait:?}");

    let failure = refusal.get_details_quota_failure().expect("the quota");
    assert_eq!(failure.violations[0].subject, "tenant acme");

    let header = |name| refusal.metadata().get(name).and_then(|value| value.to_str().ok());
    assert_eq!(header("x-ratelimit-limit-requests"), Some("1000"));
    assert_eq!(header("x-ratelimit-remaining-requests"), Some("0"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_knows_what_was_used() {
    let mut cluster = Cluster::bootstrapped(3).await;
    set_quota(&cluster, requests(300)).await;
    assert_eq!(hammer_until_refused(&cluster).await, 300);

    let leader = cluster.leader().await;
    cluster.stop(leader).await;
    cluster.leader().await;

    let mut later = 0;
    for id in cluster.running.keys() {
        let mut client = inference(&cluster, *id);
        while send(&mut client).await.is_ok() {
            later += 1;
        }
    }

    assert_eq!(later, 0);
}

/// Starts three coordinators that count in this Redis.
async fn with_redis(redis: &Redis, on_failure: OnRedisFailure) -> Cluster {
    Cluster::with_redis(3, redis.config(on_failure)).await
}

/// Kills the master while clients send requests. Returns how many were admitted.
async fn hammer_through_a_failover(cluster: &Cluster, redis: &mut Redis) -> u32 {
    let may_end = Arc::new(AtomicBool::new(false));
    let fail = async {
        sleep(Duration::from_millis(300)).await;
        redis.kill_master_of("helixflow:{acme}:tenant:requests");
        redis.wait_for_failover().await;
        may_end.store(true, Relaxed);
    };
    tokio::join!(hammer(cluster, Arc::clone(&may_end)), fail).0
}

#[tokio::test(flavor = "multi_thread")]
async fn a_master_with_sentinels_counts_exactly_and_may_fail() {
    let mut redis = Redis::with_sentinels(&Env::real()).await;
    let cluster = with_redis(&redis, OnRedisFailure::Shares).await;
    set_quota(&cluster, requests(1000)).await;
    assert_eq!(hammer_until_refused(&cluster).await, 1000);

    set_quota(&cluster, requests(3000)).await;
    let more = hammer_through_a_failover(&cluster, &mut redis).await;
    eprintln!("through a failover {more} requests were admitted, of a quota with 2000 left");

    // The leader does not know yet what the others have admitted since their last reports, half a second ago.
    assert!((1980..=2600).contains(&more), "{more}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redis_cluster_counts_exactly_and_may_lose_a_master() {
    let mut redis = Redis::cluster(&Env::real()).await;
    let cluster = with_redis(&redis, OnRedisFailure::Closed).await;
    set_quota(&cluster, requests(1000)).await;
    assert_eq!(hammer_until_refused(&cluster).await, 1000);

    set_quota(&cluster, requests(3000)).await;
    let more = hammer_through_a_failover(&cluster, &mut redis).await;
    eprintln!("through a failover {more} requests were admitted, of a quota with 2000 left");

    // What the master had not replicated is forgotten.
    assert!((1980..=2100).contains(&more), "{more}");
}

/// Lets many clients send requests for two minutes and a little more. Returns when each admitted one was sent, and when it was answered.
async fn admitted_in_two_minutes(cluster: &Cluster) -> Vec<(Duration, Duration)> {
    let mut clients = JoinSet::new();
    let began = Instant::now();
    for number in 0..CLIENTS {
        let mut client = inference(cluster, 1 + number % cluster.running.len() as u64);
        clients.spawn(async move {
            let mut admitted = Vec::new();
            while began.elapsed() < MINUTE * 2 + Duration::from_secs(15) {
                let sent = began.elapsed();
                if send(&mut client).await.is_ok() {
                    admitted.push((sent, began.elapsed()));
                }
                sleep(Duration::from_millis(100)).await;
            }

            admitted
        });
    }

    clients.join_all().await.concat()
}

/// Expects three bursts as large as the quota, a minute apart. Returns the most requests in any minute, and their number.
async fn expect_exact_minutes(cluster: Cluster) -> (usize, usize) {
    set_quota(&cluster, requests(1000)).await;
    let times = admitted_in_two_minutes(&cluster).await;
    let in_minute_since = |start: Duration| {
        times.iter().filter(|(sent, answered)| *sent >= start && *answered < start + MINUTE).count()
    };
    let most = times.iter().map(|(sent, _)| in_minute_since(*sent)).max().unwrap_or(0);
    assert!(most <= 1010 && (2970..=3030).contains(&times.len()), "{most} of {}", times.len());

    (most, times.len())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes two minutes; `make verify-quotas` runs it"]
async fn no_minute_has_more_than_the_quota() {
    let sentinels = Redis::with_sentinels(&Env::real()).await;
    let masters = Redis::cluster(&Env::real()).await;
    let counted = tokio::join!(
        expect_exact_minutes(Cluster::bootstrapped(3).await),
        expect_exact_minutes(with_redis(&sentinels, OnRedisFailure::Closed).await),
        expect_exact_minutes(with_redis(&masters, OnRedisFailure::Closed).await),
    );

    eprintln!(
        "most requests in a minute, and all, counted by coordinators, Redis, Redis Cluster: {counted:?}"
    );
}
