//! Reads the records of the whole cluster: from this coordinator's files, from those of all others, and from the databases.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryFutureExt};
use helixflow_env::Env;
use helixflow_env::net::grpc;
use helixflow_model::CoordinatorId;
use helixflow_policy::state::ClusterState;
use helixflow_proto::context::{CallContext, attach};
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_proto::hello::{Hello, HelloClient};
use helixflow_proto::v1::record_service_client::RecordServiceClient;
use helixflow_proto::v1::record_service_server::RecordService;
use helixflow_proto::v1::{ReadRecordsRequest, RecordBatch, RecordEntry, RecordKind};
use helixflow_records::{Entries, Recorder, interleave, to_records, widen};
use tokio::runtime::Handle as Runtime;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status};

use crate::digests::CHANNEL_OPTIONS;

/// The entries in one message. With the longest details they still fit.
const BATCH_ENTRIES: usize = 256;
/// The most operators that read at the same time: each read may hold some hundred megabytes.
const MAX_READERS: usize = 4;
/// The same for other coordinators, for which a segment or two are held.
const MAX_PEERS: usize = 64;
/// How long another coordinator may search its files for the next entry, and how long a reader may leave a message unread.
const IDLE_TIMEOUT: Duration = Duration::from_mins(15);
/// The most warnings of one read.
const MAX_WARNINGS: usize = 32;

type Batches = BoxStream<'static, Result<RecordBatch, Status>>;

#[derive(Clone)]
pub(crate) struct Service {
    recorder: Recorder,
    us: CoordinatorId,
    state: watch::Receiver<Arc<ClusterState>>,
    env: Env,
    hello: Hello,
    /// Where reading may block.
    runtime: Runtime,
    readers: Arc<Semaphore>,
    peers: Arc<Semaphore>,
}

impl Service {
    pub(crate) fn new(
        recorder: Recorder,
        us: CoordinatorId,
        state: watch::Receiver<Arc<ClusterState>>,
        env: Env,
        hello: Hello,
        runtime: Runtime,
    ) -> Self {
        let [readers, peers] = [MAX_READERS, MAX_PEERS].map(|places| Arc::new(Semaphore::new(places)));
        Self { recorder, us, state, env, hello, runtime, readers, peers }
    }

    /// Reads the files of another coordinator.
    fn read_other(
        &self,
        id: CoordinatorId,
        address: String,
        message: ReadRecordsRequest,
        context: &CallContext,
    ) -> Entries {
        let network = Arc::clone(&self.env.network);
        let hello = self.hello.clone();
        let mut request = Request::new(message);
        attach(context, request.metadata_mut());

        let batches = async move {
            let channel = grpc::dial(&network, &address, &CHANNEL_OPTIONS)
                .map_err(|error| Status::unavailable(error.to_string()))?;
            let mut client = RecordServiceClient::new(HelloClient::new(channel, hello));
            Ok::<_, Status>(client.read_entries(request).await?.into_inner())
        };

        let batches = stream::try_unfold(Box::pin(batches.try_flatten_stream()), |mut batches| async {
            let next = timeout(IDLE_TIMEOUT, batches.next())
                .await
                .map_err(|_| Status::deadline_exceeded("it is silent"))?;
            Ok::<_, Status>(next.transpose()?.map(|batch| (batch, batches)))
        });

        let entries = move |batch: Result<RecordBatch, Status>| {
            let RecordBatch { entries, warnings } = batch.unwrap_or_else(|error| missing(id, &error));
            stream::iter(warnings.into_iter().map(Err).chain(entries.into_iter().map(Ok)))
        };
        batches.flat_map(entries).boxed()
    }

    /// Returns a function that reads the records of all coordinators and databases. Its stream blocks its thread.
    pub(crate) fn read_cluster(
        &self,
        request: ReadRecordsRequest,
        context: &CallContext,
    ) -> Result<impl FnOnce() -> Entries + Send + use<>, Status> {
        let state = Arc::clone(&self.state.borrow());
        if !state.has_added(self.us) {
            return Err(status(
                Reason::WrongCoordinator,
                "this coordinator does not know the others yet: try another one",
            ));
        }

        let wider = widen(&request);
        let recorder = self.recorder.clone();
        let others = state.coordinators().iter().filter(|(id, _)| **id != self.us);
        let mut sources: Vec<Entries> = others
            .map(|(id, other)| self.read_other(*id, other.grpc.clone(), wider.clone(), context))
            .collect();

        Ok(move || {
            sources.push(recorder.read_files(&wider));
            sources.extend(recorder.read_databases(&wider));
            to_records(interleave(sources), request)
        })
    }

    /// Sends what a read yields, in one of some places.
    fn send(
        &self,
        places: &Arc<Semaphore>,
        read: impl FnOnce() -> Entries + Send + 'static,
    ) -> Result<Response<Batches>, Status> {
        let busy = |_| {
            status(
                Reason::QueueFull,
                "too many concurrent record queries at this coordinator: try another, or wait",
            )
        };

        let place = Arc::clone(places).try_acquire_owned().map_err(busy)?;
        let (sender, batches) = mpsc::channel(1);
        let task = AbortOnDropHandle::new(self.runtime.spawn(async move {
            let _place = place;
            let mut warned = BTreeSet::new();
            let mut chunks = read().ready_chunks(BATCH_ENTRIES);
            while let Some(chunk) = chunks.next().await {
                sender.send_timeout(to_batch(chunk, &mut warned), IDLE_TIMEOUT).await.ok()?;
            }

            Some(())
        }));

        let batches = stream::try_unfold((batches, task), |(mut batches, task)| async {
            match batches.recv().await {
                Some(batch) => Ok(Some((batch, (batches, task)))),
                None if matches!(task.await, Ok(Some(()))) => Ok(None),
                None => Err(status(Reason::Draining, "reading the records was interrupted: try again")),
            }
        });
        Ok(Response::new(batches.boxed()))
    }
}

/// Each warning is told once.
fn to_batch(chunk: Vec<Result<RecordEntry, String>>, warned: &mut BTreeSet<String>) -> RecordBatch {
    let mut batch = RecordBatch::default();
    for entry in chunk {
        match entry {
            Ok(entry) => batch.entries.push(entry),
            Err(warning) if warned.len() < MAX_WARNINGS && warned.insert(warning.clone()) => {
                batch.warnings.push(warning);
            }
            Err(_) => {}
        }
    }

    batch
}

fn missing(id: CoordinatorId, error: &Status) -> RecordBatch {
    let warning = match Reason::of(error) {
        Some(_) => format!("{id}: {}", error.message()),
        None => format!("{id} does not answer"),
    };
    RecordBatch { entries: Vec::new(), warnings: vec![warning] }
}

#[tonic::async_trait]
impl RecordService for Service {
    type ReadRecordsStream = Batches;
    type ReadEntriesStream = Batches;

    async fn read_records(&self, request: Request<ReadRecordsRequest>) -> Result<Response<Batches>, Status> {
        let context = CallContext::of(&request)?.clone();
        let request = request.into_inner();
        RecordKind::try_from(request.kind)
            .map_err(|_| invalid_argument("kind", "kind: give USAGE or AUDIT"))?;
        self.send(&self.readers, self.read_cluster(request, &context)?)
    }

    async fn read_entries(&self, request: Request<ReadRecordsRequest>) -> Result<Response<Batches>, Status> {
        let request = request.into_inner();
        let recorder = self.recorder.clone();
        self.send(&self.peers, move || recorder.read_files(&request))
    }
}
