//! The disks of all coordinators. Each coordinator polls the others, because one with a full disk cannot write to the Raft log.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::TryFutureExt;
use futures::future::join_all;
use helixflow_env::Env;
use helixflow_env::net::grpc;
use helixflow_model::{CoordinatorId, RequestId};
use helixflow_policy::state::ClusterState;
use helixflow_proto::context::{CallContext, attach};
use helixflow_proto::hello::{Hello, HelloClient};
use helixflow_proto::v1::operations_service_client::OperationsServiceClient;
use helixflow_proto::v1::{CoordinatorStorage, DescribeStorageRequest};
use helixflow_records::Recorder;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::config::CoordinatorConfig;
use crate::digests::CHANNEL_OPTIONS;

const POLL_INTERVAL: Duration = Duration::from_secs(10);
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Measures this coordinator's storage, and remembers the last answers of the others. Clones share them.
#[derive(Clone)]
pub(crate) struct StorageMonitor {
    id: CoordinatorId,
    data_dir: PathBuf,
    has_database: bool,
    env: Env,
    recorder: Recorder,
    others: watch::Sender<BTreeMap<CoordinatorId, CoordinatorStorage>>,
}

impl StorageMonitor {
    pub(crate) fn new(config: &CoordinatorConfig, env: Env, recorder: Recorder) -> Self {
        let data_dir = config.data_dir.clone();
        let has_database = config.records.postgres.is_some();
        Self { id: config.id, data_dir, has_database, env, recorder, others: watch::Sender::default() }
    }

    pub(super) fn own(&self) -> CoordinatorStorage {
        CoordinatorStorage {
            disk_free_bytes: self.env.disk.free_space(&self.data_dir).ok(),
            records_stalled: self.recorder.is_stalled(),
            has_database: self.has_database,
        }
    }

    /// Returns the storage of this coordinator and of those that answered the last poll.
    pub(crate) fn all(&self) -> BTreeMap<CoordinatorId, CoordinatorStorage> {
        let mut all = self.others.borrow().clone();
        all.insert(self.id, self.own());
        all
    }

    /// Polls the other coordinators for as long as it is polled itself.
    pub(crate) async fn run(self, state: watch::Receiver<Arc<ClusterState>>, hello: Hello) {
        let mut channels: BTreeMap<(CoordinatorId, String), Option<Channel>> = BTreeMap::new();
        loop {
            sleep(POLL_INTERVAL).await;
            let state = Arc::clone(&state.borrow());
            channels.retain(|(id, address), _| {
                state.coordinators().get(id).is_some_and(|coordinator| coordinator.grpc == *address)
            });

            for (id, other) in state.coordinators().iter().filter(|(id, _)| **id != self.id) {
                let dial = || grpc::dial(&self.env.network, &other.grpc, &CHANNEL_OPTIONS).ok();
                channels.entry((*id, other.grpc.clone())).or_insert_with(dial);
            }

            let open = channels.iter().filter_map(|((id, _), channel)| Some((*id, channel.clone()?)));
            let ask = |(id, channel)| {
                describe_storage(&self.env, channel, &hello).map_ok(move |storage| (id, storage))
            };
            let answers = join_all(open.map(ask)).await;
            self.others.send_replace(answers.into_iter().flatten().collect());
        }
    }
}

/// Asks another coordinator for its storage.
pub(crate) async fn describe_storage(
    env: &Env,
    channel: Channel,
    hello: &Hello,
) -> Result<CoordinatorStorage, Status> {
    let mut request = Request::new(DescribeStorageRequest {});
    attach(&CallContext::new(RequestId::from_random(env.random.next_u64())), request.metadata_mut());
    let mut client = OperationsServiceClient::new(HelloClient::new(channel, hello.clone()));
    let answer = timeout(CALL_TIMEOUT, client.describe_storage(request)).await;
    Ok(answer.map_err(|_| Status::deadline_exceeded("the coordinator does not answer"))??.into_inner())
}
