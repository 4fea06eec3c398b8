//! The parts of files: in the object store, or else on this coordinator and one more. A reader asks every place.
//!
//! A part is named `TENANT_ID_LINEAGE-WRITER-INDEX`, with a hash of the tenant, an id that begins with its time, and the cluster's mark in the
//! object store. So an erasure also finds the parts that the state does not name. Those of 0.1.4 have no mark.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use helixflow_model::{CoordinatorId, TenantId, UnixMillis};
use helixflow_policy::state::{ClusterState, FileKind, FileParts};
use helixflow_proto::error::Reason;
use helixflow_proto::hello::HelloClient;
use helixflow_proto::v1::batch_part_service_client::BatchPartServiceClient;
use helixflow_proto::v1::batch_part_service_server::BatchPartService;
use helixflow_proto::v1::{BatchPart, FileChunk, GetPartRequest, PutPartRequest, PutPartResponse};
use helixflow_records::entry::{digest, record_id};
use parking_lot::Mutex;
use prost::Message;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::{Batches, Objects, coordinators_in, regions_of};
use crate::nodes::coordinators::CoordinatorChannels;
use crate::request::error::RequestError;
use crate::request::limits::MAX_MESSAGE;

/// The size from which a part is full.
pub(super) const PART_BYTES: usize = 1 << 20;
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for which a coordinator that has failed is asked last.
const SUSPICION: Duration = Duration::from_secs(60);
/// A call that fails more slowly has found no machine, or one that hangs.
const SLOW_FAILURE: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause before a part counts as lost. It may just be moving to a place that was asked earlier.
const SECOND_LOOK: Duration = Duration::from_millis(500);
const TIME_DIGITS: usize = 12;

/// The bytes of a file, in pieces of at most [`PART_BYTES`].
pub(crate) type Content = BoxStream<'static, Result<Bytes, RequestError>>;

#[derive(Default)]
pub(super) struct Peers {
    channels: CoordinatorChannels,
    /// The time of each one's last failure, and whether that was slow.
    failed: Mutex<BTreeMap<CoordinatorId, (Instant, bool)>>,
}

/// The way in which a call of another coordinator has failed.
#[derive(PartialEq, Eq)]
enum Failure {
    Refused,
    NoAnswer,
}

/// Returns the prefix of the names of a tenant's parts.
pub(super) fn tenant_prefix(tenant: &TenantId) -> String {
    record_id(&[b"batch files", tenant.as_str().as_bytes()])
}

/// The parsed name of a stored object.
pub(super) struct PartName<'a> {
    pub(super) owner: &'a str,
    pub(super) created: UnixMillis,
    /// The mark of its cluster. With one, the state has known the owner before the part was stored.
    pub(super) lineage: Option<u64>,
    /// Whether the object is a part, and not the temporary file of one.
    pub(super) is_complete: bool,
}

impl<'a> PartName<'a> {
    pub(super) fn parse(name: &'a str) -> Option<Self> {
        let (owner, _) = name.split_once('-')?;
        let mut fields = owner.split('_').skip(1);
        let number = |digits| u64::from_str_radix(digits, 16).ok();
        let created = UnixMillis(number(fields.next()?.get(..TIME_DIGITS)?)?);
        let is_complete = name.bytes().all(|byte| byte.is_ascii_hexdigit() || b"_-".contains(&byte));
        Some(Self { owner, created, lineage: fields.next().and_then(number), is_complete })
    }
}

/// Whether an error of reading tells that no copy is left, and not that one cannot be reached now.
pub(super) fn is_lost(error: &RequestError) -> bool {
    error.reason == Reason::UnknownRequest
}

/// Whether an error tells that parts cannot be read or stored.
pub(super) fn is_storage_error(error: &RequestError) -> bool {
    matches!(error.reason, Reason::UnknownRequest | Reason::WrongCoordinator | Reason::DiskLow)
}

pub(super) fn decode(data: &[u8]) -> Option<BatchPart> {
    let (sum, message) = data.split_first_chunk()?;
    (*sum == digest(&[message]).to_be_bytes()).then(|| BatchPart::decode(message).ok())?
}

pub(super) fn encode(part: &BatchPart) -> Bytes {
    let message = part.encode_to_vec();
    [&digest(&[&message]).to_be_bytes()[..], &message].concat().into()
}

fn not_stored(error: &io::Error) -> RequestError {
    tracing::warn!(%error, "a part of a batch file cannot be stored");
    RequestError::new(
        Reason::DiskLow,
        "the file cannot be stored: retry, or ask an admin to check the coordinators' disks and the object store",
    )
}

impl Batches {
    /// Returns a new id, and empty content for it.
    pub(super) fn new_content(&self, state: &ClusterState, tenant: &TenantId) -> (String, FileParts) {
        let id = format!("{:0TIME_DIGITS$x}{:016x}", self.now().0, self.setup.env.random.next_u64());
        let owner = format!("{}_{id}_{:x}", tenant_prefix(tenant), state.batches().store.lineage);
        (id, FileParts { owner, writers: Vec::new() })
    }

    /// Returns the object store, if it may have the tenant's data.
    pub(super) fn shared_for(&self, tenant: &TenantId) -> Option<&Arc<dyn Objects>> {
        let regions = regions_of(&self.state(), tenant);
        let is_permitted =
            regions.is_empty() || self.setup.shared_region.as_ref().is_some_and(|own| regions.contains(own));
        self.setup.shared.as_ref().filter(|_| is_permitted)
    }

    /// Stores a part within its tenant's regions, so that it survives the loss of a coordinator. While only one of them is up there, it
    /// gets the only copy, and the repair makes the second.
    pub(super) async fn put(&self, tenant: &TenantId, name: &str, data: Bytes) -> Result<(), RequestError> {
        if let Some(shared) = self.shared_for(tenant) {
            return self.put_at(shared, name, data).await;
        }

        let state = self.state();
        let mut copies = 0;
        let mut is_refused = false;
        for id in self.in_order(coordinators_in(&state, &regions_of(&state, tenant))) {
            let stored = if id == self.setup.id {
                self.put_at(&self.setup.local, name, data.clone()).await.map_err(|_| Failure::Refused)
            } else if copies > 0 && self.peers.failed.lock().get(&id).is_some_and(|(_, was_slow)| *was_slow) {
                Err(Failure::NoAnswer)
            } else {
                let request = PutPartRequest { name: name.to_owned(), data: data.clone() };
                self.call(id, CALL_TIMEOUT, |mut peer| async move { peer.put_part(request).await })
                    .await
                    .map(drop)
            };

            copies += usize::from(stored.is_ok());
            is_refused |= stored == Err(Failure::Refused);
            if copies == 2 {
                return Ok(());
            }
        }

        if copies == 1 && !is_refused {
            return Ok(());
        }

        Err(not_stored(&io::Error::other("too few coordinators of the tenant's regions have taken a copy")))
    }

    async fn put_at(&self, place: &Arc<dyn Objects>, name: &str, data: Bytes) -> Result<(), RequestError> {
        let stored = place.put(name, data).await;
        self.written.lock().extend(PartName::parse(name).map(|part| part.owner.to_owned()));
        stored.map_err(|error| not_stored(&error))
    }

    /// Returns an intact copy of a part.
    pub(super) async fn get(&self, name: &str) -> Result<BatchPart, RequestError> {
        match self.find(name).await {
            Err(error) if is_lost(&error) => sleep(SECOND_LOOK).await,
            found => return found,
        }
        self.find(name).await
    }

    /// Asks every place once.
    pub(super) async fn find(&self, name: &str) -> Result<BatchPart, RequestError> {
        let mut is_certain = true;
        for place in self.places() {
            match place.get(name).await.map(|data| decode(&data)) {
                Ok(Some(part)) => return Ok(part),
                other => is_certain &= other.err().is_none_or(|error| error.kind() == ErrorKind::NotFound),
            }
        }

        let others = self.state().coordinators().keys().copied().filter(|id| *id != self.setup.id).collect();
        for id in self.in_order(others) {
            match self.get_from(id, name, CALL_TIMEOUT).await.map(|data| decode(&data)) {
                Ok(Some(part)) => return Ok(part),
                other => is_certain &= other.is_ok(),
            }
        }

        Err(if is_certain {
            RequestError::new(
                Reason::UnknownRequest,
                "the content of the file is lost, as after a restore without an object store: upload the requests again",
            )
        } else {
            RequestError::new(
                Reason::WrongCoordinator,
                "no copy of the file can be read: retry when all coordinators and the object store are up",
            )
        })
    }

    async fn get_from(&self, id: CoordinatorId, name: &str, limit: Duration) -> Result<Bytes, Failure> {
        let request = GetPartRequest { name: name.to_owned() };
        Ok(self.call(id, limit, |mut peer| async move { peer.get_part(request).await }).await?.data)
    }

    /// Whether another coordinator can read its disk.
    pub(super) async fn is_up(&self, id: CoordinatorId) -> bool {
        self.get_from(id, "probe", PROBE_TIMEOUT).await.is_ok()
    }

    pub(super) fn places(&self) -> Vec<&Arc<dyn Objects>> {
        [&self.setup.local].into_iter().chain(&self.setup.shared).collect()
    }

    /// Reads a file.
    pub(crate) fn content(self: &Arc<Self>, parts: &FileParts, kind: FileKind) -> Content {
        let batches = Arc::clone(self);
        let read = move |name: String| {
            let batches = Arc::clone(&batches);
            async move {
                let part = batches.get(&name).await?;
                let data = Bytes::from(if kind == FileKind::Errors { part.errors } else { part.content });
                let pieces: Vec<_> = data.chunks(PART_BYTES).map(|piece| Ok(data.slice_ref(piece))).collect();
                Ok::<_, RequestError>(stream::iter(pieces))
            }
        };
        stream::iter(parts.names()).then(read).try_flatten().boxed()
    }

    fn in_order(&self, mut ids: Vec<CoordinatorId>) -> Vec<CoordinatorId> {
        let mut failed = self.peers.failed.lock();
        failed.retain(|_, (at, _)| at.elapsed() < SUSPICION);
        ids.sort_by_key(|id| (*id != self.setup.id, failed.contains_key(id)));
        ids
    }

    async fn call<T, F>(
        &self,
        id: CoordinatorId,
        limit: Duration,
        call: impl FnOnce(BatchPartServiceClient<HelloClient<Channel>>) -> F,
    ) -> Result<T, Failure>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let state = self.state();
        let channel =
            state.coordinators().get(&id).and_then(|peer| self.peers.channels.get(&self.setup.env, id, peer));
        let client = BatchPartServiceClient::new(HelloClient::new(
            channel.ok_or(Failure::NoAnswer)?,
            self.setup.hello.clone(),
        ));

        let began = Instant::now();
        let failure = match timeout(limit, call(client.max_decoding_message_size(MAX_MESSAGE))).await {
            Ok(Ok(answer)) => {
                self.peers.failed.lock().remove(&id);
                return Ok(answer.into_inner());
            }
            Ok(Err(status)) if Reason::of(&status).is_some() => Failure::Refused,
            _ => Failure::NoAnswer,
        };

        let was_slow = failure == Failure::NoAnswer && began.elapsed() >= SLOW_FAILURE;
        self.peers.failed.lock().insert(id, (Instant::now(), was_slow));
        Err(failure)
    }
}

#[tonic::async_trait]
impl BatchPartService for Batches {
    async fn put_part(&self, request: Request<PutPartRequest>) -> Result<Response<PutPartResponse>, Status> {
        let PutPartRequest { name, data } = request.into_inner();
        self.put_at(&self.setup.local, &name, data).await?;
        Ok(Response::new(PutPartResponse {}))
    }

    async fn get_part(&self, request: Request<GetPartRequest>) -> Result<Response<FileChunk>, Status> {
        let data = match self.setup.local.get(&request.get_ref().name).await {
            Err(error) if error.kind() == ErrorKind::NotFound => Bytes::new(),
            data => data.map_err(|error| {
                RequestError::new(Reason::Internal, format!("the part cannot be read: {error}"))
            })?,
        };
        Ok(Response::new(FileChunk { data }))
    }
}
