//! A scriptable fake shard host that logs the operations on its shards.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::StreamExt;
use helixflow_actors::{
    EngineStop, Gpu, GpuWatch, NodeActors, NodeIdentity, NodePlan, RunningShard, ShardError, ShardHost,
    ShardStatusText,
};
use helixflow_control::DesiredShard;
use helixflow_env::Env;
use helixflow_model::{Bytes, DeviceKind, GpuTraits, LoadReport, NodeReport, NumericsClass, Region};
use tokio::sync::{mpsc, watch};

use crate::coordinator::{ADDRESS, cluster};
use crate::gpu::FakeGpu;

/// The behavior of the host and its shards; a test may change it at any time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Behavior {
    Healthy,
    /// A fetch never ends.
    FetchHangs,
    /// A load fails, and a restart may cure that.
    LoadFails,
    /// A load fails, and a restart cannot cure that.
    LoadUnsupported,
    /// A check panics.
    CheckPanics,
    /// A drain waits until the behavior changes.
    DrainWaits,
    /// A drain waits in the same way, and a check fails.
    FailsInDrain,
    /// The shards make no progress.
    DoesNotCompute,
}

pub(crate) struct FakeHost {
    pub(crate) behavior: watch::Sender<Behavior>,
    /// Changes with each request to any shard.
    pub(crate) requests: watch::Sender<()>,
    log: mpsc::UnboundedSender<String>,
}

pub(crate) struct FakeReplica {
    name: String,
    computed: AtomicU64,
    behavior: watch::Receiver<Behavior>,
    requests: watch::Sender<()>,
    log: mpsc::UnboundedSender<String>,
}

impl FakeHost {
    pub(crate) fn new(behavior: Behavior) -> (Arc<Self>, mpsc::UnboundedReceiver<String>) {
        let (log, read) = mpsc::unbounded_channel();
        (
            Arc::new(Self {
                behavior: watch::Sender::new(behavior),
                requests: watch::Sender::default(),
                log,
            }),
            read,
        )
    }

    fn record(&self, what: &str, assignment: &DesiredShard) {
        let _ = self.log.send(format!("{what} {}", name(assignment)));
    }
}

fn name(assignment: &DesiredShard) -> String {
    let fence = assignment.fence();
    format!("{} {}", fence.replica, fence.generation)
}

impl ShardHost for FakeHost {
    type Weights = ();
    type RunningShard = FakeReplica;

    async fn fetch(&self, assignment: &DesiredShard, notes: &ShardStatusText) -> Result<(), ShardError> {
        self.record("fetch", assignment);
        if *self.behavior.borrow() == Behavior::FetchHangs {
            notes.set("7 of 9 bytes");
            std::future::pending::<()>().await;
        }
        Ok(())
    }

    async fn load(
        &self,
        assignment: &DesiredShard,
        (): (),
        _: &GpuWatch,
        _: &ShardStatusText,
    ) -> Result<FakeReplica, ShardError> {
        self.record("load", assignment);
        match *self.behavior.borrow() {
            Behavior::LoadFails => return Err(ShardError::transient("no memory today")),
            Behavior::LoadUnsupported => return Err(ShardError::permanent("half a model is not served")),
            _ => {}
        }

        let behavior = self.behavior.subscribe();
        let requests = self.requests.clone();
        let log = self.log.clone();
        Ok(FakeReplica { name: name(assignment), computed: AtomicU64::new(0), behavior, requests, log })
    }
}

impl RunningShard for FakeReplica {
    fn numerics(&self) -> NumericsClass {
        NumericsClass("fake-1".to_owned())
    }

    fn load(&self) -> LoadReport {
        LoadReport { queued: 3, ..LoadReport::default() }
    }

    fn requests(&self) -> watch::Receiver<()> {
        self.requests.subscribe()
    }

    fn progress(&self) -> u64 {
        let computes = u64::from(*self.behavior.borrow() != Behavior::DoesNotCompute);
        self.computed.fetch_add(computes, Ordering::Relaxed)
    }

    async fn check(&self) -> Result<(), EngineStop> {
        assert_ne!(*self.behavior.borrow(), Behavior::CheckPanics, "the engine is on fire");
        if *self.behavior.borrow() == Behavior::FailsInDrain {
            return Err(EngineStop::exited(ShardError::transient("the engine has exited")));
        }
        Ok(())
    }

    async fn wait_until_idle(&self) {
        let _ = self.log.send(format!("drain {}", self.name));
        let mut behavior = self.behavior.clone();
        let _ = behavior
            .wait_for(|behavior| !matches!(behavior, Behavior::DrainWaits | Behavior::FailsInDrain))
            .await;
        let _ = self.log.send(format!("drained {}", self.name));
    }
}

impl Drop for FakeReplica {
    fn drop(&mut self) {
        let _ = self.log.send(format!("drop {}", self.name));
    }
}

/// Starts a node's actors. The folder is always the same, as after a restart of the node.
pub(crate) async fn start(env: &Env, host: &Arc<FakeHost>) -> NodeActors<FakeHost> {
    start_with(env, host, [&FakeGpu::new("fake-0")]).await
}

/// Starts a node's actors with these GPUs.
pub(crate) async fn start_with<'b>(
    env: &Env,
    host: &Arc<FakeHost>,
    gpus: impl IntoIterator<Item = &'b Arc<FakeGpu>>,
) -> NodeActors<FakeHost> {
    let identity = NodeIdentity {
        cluster: cluster(),
        uuid: "u".to_owned(),
        region: Region::new("eu-1").expect("a valid name"),
        advertise: "127.0.0.1:7100".to_owned(),
        memory: Bytes(2),
        zone: None,
        weight_rate: Bytes(0),
        gpus: [GpuTraits { kind: DeviceKind::Simulated, features: [].into() }].into(),
        inventory: Default::default(),
    };

    let plan = NodePlan {
        tls: None,
        power_limit: None,
        identity,
        coordinators: vec![ADDRESS.to_owned()],
        folder: PathBuf::from("/node"),
        gpus: gpus.into_iter().map(|gpu| Arc::clone(gpu) as Arc<dyn Gpu>).collect(),
        host: Arc::clone(host),
        drain_timeout: DRAIN_TIMEOUT,
        env: env.clone(),
    };
    NodeActors::start(plan).await.expect("actors that start")
}

pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(600);

/// Returns the log entries since the last call.
pub(crate) fn entries(log: &mut mpsc::UnboundedReceiver<String>) -> Vec<String> {
    std::iter::from_fn(|| log.try_recv().ok()).collect()
}

/// Waits with a time limit. On the paused clock, only a wait that never ends exceeds it.
pub(crate) async fn in_time<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(3600), work).await.expect("the work ends")
}

/// Waits until the node's report matches, also where no coordinator gets it.
pub(crate) async fn reported(node: &NodeActors<FakeHost>, matches: impl Fn(&NodeReport) -> bool) {
    let mut later = node.reports().stream();
    let mut latest = node.reports().latest();
    while !latest.as_ref().is_some_and(&matches) {
        latest = Some(later.next().await.expect("the node's actors run"));
    }
}
