//! The parts of files: in the object store, or else on this coordinator and one more. A reader asks every place.
//!
//! A part is named `TENANT_ID-WRITER-INDEX`, with a hash of the tenant and an id that begins with its time. So erasure and expiry also find
//! the parts of an upload that was never finished.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use helixflow_model::{CoordinatorId, TenantId, UnixMillis};
use helixflow_policy::state::{FileKind, FileParts};
use helixflow_proto::error::Reason;
use helixflow_proto::hello::HelloClient;
use helixflow_proto::v1::batch_part_service_client::BatchPartServiceClient;
use helixflow_proto::v1::batch_part_service_server::BatchPartService;
use helixflow_proto::v1::{BatchPart, FileChunk, GetPartRequest, PutPartRequest, PutPartResponse};
use helixflow_records::entry::{digest, record_id};
use parking_lot::Mutex;
use prost::Message;
use tokio::time::{Instant, timeout};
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
const TIME_DIGITS: usize = 12;

/// The bytes of a file, in pieces of at most [`PART_BYTES`].
pub(crate) type Content = BoxStream<'static, Result<Bytes, RequestError>>;

#[derive(Default)]
pub(super) struct Peers {
    channels: CoordinatorChannels,
    failed: Mutex<BTreeMap<CoordinatorId, Instant>>,
}

/// Returns the prefix of the names of a tenant's parts.
pub(super) fn tenant_prefix(tenant: &TenantId) -> String {
    record_id(&[b"batch files", tenant.as_str().as_bytes()])
}

/// Returns the owner in the name of a part, and the time of its creation.
pub(super) fn owner_of(name: &str) -> Option<(&str, UnixMillis)> {
    let (owner, _) = name.split_once('-')?;
    Some((owner, UnixMillis(u64::from_str_radix(owner.split_once('_')?.1.get(..TIME_DIGITS)?, 16).ok()?)))
}

fn decode(data: &[u8]) -> Option<BatchPart> {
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
    pub(super) fn new_content(&self, tenant: &TenantId) -> (String, FileParts) {
        let id = format!("{:0TIME_DIGITS$x}{:016x}", self.now().0, self.setup.env.random.next_u64());
        let owner = format!("{}_{id}", tenant_prefix(tenant));
        (id, FileParts { owner, writers: Vec::new() })
    }

    /// Returns the object store, if it may have the tenant's data.
    pub(super) fn shared_for(&self, tenant: &TenantId) -> Option<&Arc<dyn Objects>> {
        let regions = regions_of(&self.state(), tenant);
        let is_permitted =
            regions.is_empty() || self.setup.shared_region.as_ref().is_some_and(|own| regions.contains(own));
        self.setup.shared.as_ref().filter(|_| is_permitted)
    }

    /// Stores a part within its tenant's regions, so that it survives the loss of a coordinator.
    pub(super) async fn put(&self, tenant: &TenantId, name: &str, data: Bytes) -> Result<(), RequestError> {
        if let Some(shared) = self.shared_for(tenant) {
            return shared.put(name, data).await.map_err(|error| not_stored(&error));
        }
        let state = self.state();
        let places = coordinators_in(&state, &regions_of(&state, tenant));
        let mut missing = places.len().clamp(1, 2);
        for id in self.in_order(places) {
            let stored = if id == self.setup.id {
                self.setup.local.put(name, data.clone()).await.map_err(|error| not_stored(&error)).ok()
            } else {
                let request = PutPartRequest { name: name.to_owned(), data: data.clone() };
                self.call(id, |mut peer| async move { peer.put_part(request).await }).await.map(drop)
            };
            missing -= usize::from(stored.is_some());
            if missing == 0 {
                return Ok(());
            }
        }
        Err(not_stored(&io::Error::other("too few coordinators of the tenant's regions have taken a copy")))
    }

    /// Returns the first intact copy of a part.
    pub(super) async fn get(&self, name: &str) -> Result<BatchPart, RequestError> {
        for place in self.places() {
            if let Some(part) = place.get(name).await.ok().and_then(|data| decode(&data)) {
                return Ok(part);
            }
        }
        let others = self.state().coordinators().keys().copied().filter(|id| *id != self.setup.id).collect();
        for id in self.in_order(others) {
            let request = GetPartRequest { name: name.to_owned() };
            let copy = self.call(id, |mut peer| async move { peer.get_part(request).await }).await;
            if let Some(part) = copy.and_then(|copy| decode(&copy.data)) {
                return Ok(part);
            }
        }
        Err(RequestError::new(
            Reason::WrongCoordinator,
            "no copy of the file can be read: retry when all coordinators and the object store are up",
        ))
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
        failed.retain(|_, at| at.elapsed() < SUSPICION);
        ids.sort_by_key(|id| (*id != self.setup.id, failed.contains_key(id)));
        ids
    }

    async fn call<T, F>(
        &self,
        id: CoordinatorId,
        call: impl FnOnce(BatchPartServiceClient<HelloClient<Channel>>) -> F,
    ) -> Option<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let channel = self.peers.channels.get(&self.setup.env, id, self.state().coordinators().get(&id)?)?;
        let client = BatchPartServiceClient::new(HelloClient::new(channel, self.setup.hello.clone()));
        let answer = timeout(CALL_TIMEOUT, call(client.max_decoding_message_size(MAX_MESSAGE)))
            .await
            .ok()
            .and_then(Result::ok);
        if answer.is_none() {
            self.peers.failed.lock().insert(id, Instant::now());
        }
        answer.map(Response::into_inner)
    }
}

#[tonic::async_trait]
impl BatchPartService for Batches {
    async fn put_part(&self, request: Request<PutPartRequest>) -> Result<Response<PutPartResponse>, Status> {
        let PutPartRequest { name, data } = request.into_inner();
        self.setup.local.put(&name, data).await.map_err(|error| not_stored(&error))?;
        Ok(Response::new(PutPartResponse {}))
    }

    async fn get_part(&self, request: Request<GetPartRequest>) -> Result<Response<FileChunk>, Status> {
        Ok(Response::new(FileChunk {
            data: self.setup.local.get(&request.get_ref().name).await.unwrap_or_default(),
        }))
    }
}
