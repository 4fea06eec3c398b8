//! Seeded sequences of uploads, batches, cancellations, deletions, erasures, removed models and killed coordinators. Afterwards every
//! batch has ended, every line has one result and one record, and every stored part has an owner.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use helixflow_env::Env;
use helixflow_model::{CoordinatorId, ShardPhase};
use helixflow_policy::state::{BatchRecord, ClusterState, Command, Coordinator, FEATURE_LEVEL};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::batch_storage::slow_upload;
use super::batches::{COMPLETIONS, folder, requests};
use super::node::{Behavior, FakeNode};
use super::routes::{UPLOAD, form};
use super::usage::records;
use super::{Member, TestGateway, report, state};

const TENANTS: [&str; 3] = ["acme", "beta", "erased"];

/// Three coordinators with one state, and a node.
pub(super) struct Cluster {
    pub(super) env: Env,
    pub(super) gateways: Vec<TestGateway>,
    regions: [&'static str; 3],
    state: watch::Sender<Arc<ClusterState>>,
    node: FakeNode,
    dead: Option<usize>,
}

impl Cluster {
    pub(super) async fn start(seed: u64, regions: [&'static str; 3]) -> Self {
        let env = Env::simulated(seed);
        let node = FakeNode::start(&env, Behavior::AnswerAtPace(&["a"; 20])).await;
        let state = watch::Sender::new(Arc::new(state(std::slice::from_ref(&node))));
        let mut cluster = Self { env, gateways: Vec::new(), regions, state, node, dead: None };
        for index in 0..3 {
            let gateway = cluster.boot(index).await;
            cluster.gateways.push(gateway);
        }

        cluster.run(1).await;
        cluster
    }

    async fn boot(&self, index: usize) -> TestGateway {
        let id = CoordinatorId(index as u64 + 1);
        let region = self.regions[index];
        let member =
            Member { id, region: region.parse().unwrap(), state: self.state.clone(), object_store: None };
        let gateway = TestGateway::of_member(self.env.clone(), member, false).await;
        let grpc = gateway.address.clone();

        let raft = format!("127.0.0.1:{}", 90 + index);
        let coordinator = Coordinator { region: region.parse().unwrap(), grpc, raft, level: FEATURE_LEVEL };
        gateway.apply(Command::RegisterCoordinator { id, coordinator });
        gateway
    }

    /// Ends a coordinator's tasks wherever they are. Its disk stays.
    pub(super) fn kill(&mut self, index: usize) {
        let gateway = &mut self.gateways[index];
        gateway.batch_task.abort();
        gateway.writer.abort_all();
        gateway.stop.cancel();
        self.dead = Some(index);
    }

    pub(super) async fn restart(&mut self, index: usize) {
        self.gateways[index] = self.boot(index).await;
        self.dead = None;
    }

    pub(super) async fn run(&self, seconds: u64) {
        for _ in 0..seconds {
            for gateway in &self.gateways {
                gateway
                    .telemetry
                    .record_direct(report(1, &self.node.address, ShardPhase::Ready), 1, Instant::now())
                    .unwrap();
            }
            sleep(Duration::from_secs(1)).await;
        }
    }

    fn draw(&self, below: usize) -> usize {
        (self.env.random.next_u64() % below as u64) as usize
    }

    /// Makes one random step. Calls may be refused.
    async fn step(&mut self) {
        let index = (self.dead.unwrap_or_else(|| self.draw(3)) + 1 + self.draw(2)) % 3;
        let gateway = &self.gateways[index];
        let tenant = TENANTS[self.draw(3)];
        let state = Arc::clone(&self.state.borrow());
        let call = async |route: &str, body: Bytes| gateway.call(route, Some(tenant), body).await;
        let pick = |ids: Vec<&String>| {
            ids.get(self.draw(ids.len().max(1))).map_or("none".to_owned(), ToString::to_string)
        };

        let file = pick(
            state
                .batches()
                .files
                .values()
                .filter(|file| file.tenant.as_str() == tenant)
                .map(|file| &file.id)
                .collect(),
        );

        let batch = pick(state.batches().open().map(|batch| &batch.id).collect());
        let erase = || gateway.apply(Command::EraseTenant { tenant: TENANTS[2].parse().unwrap() });
        match self.draw(14) {
            0..=4 => {
                let content = requests(COMPLETIONS, ["m", "m", "other"][self.draw(3)], 1 + self.draw(60));
                let file: Value =
                    serde_json::from_str(&call(UPLOAD, form(&[("file", &content)])).await.text).unwrap();
                call(
                    "POST /v1/batches",
                    json!({ "input_file_id": file["id"], "endpoint": COMPLETIONS }).to_string().into(),
                )
                .await;
            }
            5 => {
                let upload = gateway.call_with(
                    UPLOAD,
                    Some(tenant),
                    slow_upload(["batch", "other"][self.draw(2)], self.draw(2) == 0),
                );

                let meanwhile = async {
                    self.run(1).await;
                    (self.draw(2) == 0).then(erase)
                };
                tokio::join!(upload, meanwhile);
            }
            6 => drop(gateway.batches.cancel_any(batch).await),
            7 => drop(call(&format!("POST /v1/batches/{batch}/cancel"), Bytes::new()).await),
            8 => drop(call(&format!("DELETE /v1/files/{file}"), Bytes::new()).await),
            9 => erase(),
            10 if state.versions(&"other".parse().unwrap()).is_empty() => gateway.add_model("other"),
            10 => gateway.remove_model("other"),
            _ => match self.dead {
                Some(dead) => self.restart(dead).await,
                None => self.kill(
                    state.batches().lease(&[].into()).map_or(index, |(holder, _)| holder.0 as usize - 1),
                ),
            },
        }

        self.run(self.draw(3) as u64).await;
        sleep(Duration::from_millis(self.draw(300) as u64)).await;
    }

    /// Checks the files of a batch that nobody has deleted.
    async fn check_results(&self, batch: &BatchRecord, state: &ClusterState) {
        let mut lines = Vec::new();
        for file in batch.result_files().into_iter().flatten() {
            if !state.batches().files.contains_key(&file.id) {
                return;
            }

            let content = self.gateways[0]
                .call(
                    &format!("GET /v1/files/{}/content", file.id),
                    Some(batch.tenant.as_str()),
                    Bytes::new(),
                )
                .await;

            lines.extend(
                content
                    .text
                    .lines()
                    .map(|line| serde_json::from_str::<Value>(line).unwrap()["line"].as_u64()),
            );
        }

        lines.sort_unstable();
        assert!(lines.iter().copied().eq((1..=u64::from(batch.total)).map(Some)), "{batch:?}: {lines:?}");
    }
}

/// Returns the statuses with which the batches have ended.
async fn run(seed: u64) -> BTreeSet<&'static str> {
    let mut cluster = Cluster::start(seed, ["eu-1"; 3]).await;
    cluster.gateways[0].add_model("other");
    for _ in 0..50 {
        cluster.step().await;
    }
    if let Some(dead) = cluster.dead {
        cluster.restart(dead).await;
    }
    cluster.gateways[0].remove_model("other");
    if seed % 2 == 1 {
        cluster.gateways[0].remove_model("m");
    }
    cluster.run(90).await;

    let state = Arc::clone(&cluster.state.borrow());
    let mut counts = BTreeMap::<String, u32>::new();
    for record in records([0, 1, 2].map(|index| &cluster.gateways[index])).await {
        *counts.entry(record.request_id).or_default() += 1;
    }
    for batch in state.batches().batches.values() {
        assert!(batch.ended.is_some() && batch.unfinished() == 0, "seed {seed}: {batch:?}");
        assert!(batch.status() != "failed" || !batch.problems.is_empty(), "seed {seed}: {batch:?}");

        cluster.check_results(batch, &state).await;
        for line in 1..=batch.total {
            assert_eq!(
                counts.get(&format!("{}-{line}", batch.id)),
                Some(&1),
                "seed {seed}, line {line}: {batch:?}"
            );
        }
    }
    let owned: BTreeSet<String> =
        state.batches().files.values().flat_map(|file| file.parts.names()).collect();
    let paths =
        [1, 2, 3].map(|id| cluster.env.disk.list(&folder(CoordinatorId(id))).unwrap_or_default()).concat();
    let stored: BTreeSet<String> =
        paths.iter().map(|path| path.file_name().unwrap().to_string_lossy().into_owned()).collect();
    assert!(state.batches().uploads.is_empty(), "seed {seed}");
    assert_eq!(stored, owned, "seed {seed}");
    state.batches().batches.values().map(BatchRecord::status).collect()
}

fn run_seeds(count: u64) {
    let run = |seed| {
        tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap()
            .block_on(run(seed))
    };
    assert_eq!(
        (0..count).flat_map(run).collect::<BTreeSet<_>>(),
        ["cancelled", "completed", "failed"].into()
    );
}

#[test]
fn after_any_faults_every_batch_has_ended_and_every_line_and_part_is_accounted_for() {
    run_seeds(4);
}

#[test]
#[ignore = "takes minutes: make verify-batches"]
fn the_same_holds_for_a_hundred_seeds() {
    run_seeds(100);
}
