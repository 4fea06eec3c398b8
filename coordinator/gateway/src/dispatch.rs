//! Request dispatch: sends a validated request to a replica that accepts it. A stream that has begun fails over to a replica
//! that its failover mode allows.

use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use helixflow_model::{FairLimit, FairPermit, Fence, Region, ReplicaId, TenantId};
use helixflow_policy::routing::PrefixMemory;
use helixflow_proto::context::CallContext;
use helixflow_proto::convert::BYTES_PER_TOKEN;
use helixflow_proto::error::{Reason, status};
use helixflow_proto::v1::shard_generate_request::Prompt;
use helixflow_proto::v1::{
    ChatInput, ReceivedChoice, ShardTokenizeRequest, StreamStart, TokenIds, TokenizeResponse,
};
use helixflow_records::Recorder;
use prost::Message;
use tokio::sync::futures::Notified;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use super::client_request::{ClientRequest, Received, Target};
use super::footprint::Footprint;
use super::hedging::{Call, HedgedCall};
use super::images::ImageLoader;
use super::meter::{Meter, operation};
use super::refusal::{is_retryable, lost};
use super::replica_stream::ReplicaStream;
use super::replies::MAX_MESSAGE;
use super::request_log::RequestLog;
use super::semantic_cache::{GatewayCache, Lookup};
use super::snapshot::CurrentSnapshot;
use super::stream::{Relay, Source, StreamDeadline};
use super::tags::{StreamDigest, StreamTags};
use super::transcript::Transcript;
use super::upstream::MAX_STREAMS;
use super::usage::{RequestUsage, usage_id};
use super::wake::WakeQueue;
use crate::quotas::{Admission, Arrival, Quotas};
use crate::request_error::RequestError;

/// The largest request with images or audio: what the gateway adds to a request must still fit into a message.
pub(super) const MAX_MEDIA_REQUEST: usize = MAX_MESSAGE - ADDED_BYTES;
/// The largest request without them, which nodes of all releases take.
pub(super) const MAX_REQUEST: usize = (8 << 20) - ADDED_BYTES;
const ADDED_BYTES: usize = 64 << 10;
/// How long a stream waits for a replica that can continue it: a node restarts and loads a small model within this time.
pub(super) const CONTINUE_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause before the replicas are tried again; it doubles each time up to the longest one.
const CONTINUE_PAUSE: Duration = Duration::from_millis(100);
const MAX_CONTINUE_PAUSE: Duration = Duration::from_millis(1600);
/// The total size of all requests that are kept while they run, in KiB.
const MAX_PROMPTS_KIB: usize = 2 << 20;
/// All requests that a coordinator serves, with the reserve for tenants that have few.
pub(super) const MAX_PLACES: usize = MAX_STREAMS * 3 / 2;
/// How long after its start a coordinator lets requests wait for the first reports: nodes reconnect within three seconds.
const WARM_UP: Duration = Duration::from_secs(5);

/// Sends requests to replicas. Clones share everything but the thread.
#[derive(Clone)]
pub(super) struct Dispatch {
    pub(super) current: Arc<CurrentSnapshot>,
    /// Until then, nodes may not have reported yet.
    warm_until: Instant,
    pub(super) region: Region,
    pub(super) random: Arc<dyn helixflow_env::Randomness>,
    streams: Arc<Semaphore>,
    requests: FairLimit<TenantId>,
    prompts_kib: FairLimit<TenantId>,
    pub(super) log: Arc<RequestLog>,
    /// Which replicas probably have the beginning of a prompt in their caches.
    pub(super) prefixes: Arc<PrefixMemory>,
    quotas: Arc<Quotas>,
    pub(super) recorder: Recorder,
    pub(super) cache: Option<Arc<GatewayCache>>,
    pub(super) images: Arc<ImageLoader>,
    /// How long a request may wait for its first token.
    pub(super) queue_timeout: Option<Duration>,
    pub(super) wake_queue: Arc<WakeQueue>,
    /// Time for streams to finish once `stop` is cancelled, unless their clients can resume them exactly elsewhere.
    pub(super) drain_timeout: Duration,
    pub(super) stop: CancellationToken,
    /// The thread of the gateway that it runs on.
    pub(super) thread: usize,
}

/// What a request holds until it ends.
pub(super) struct Permits {
    pub(super) admission: Admission,
    _place: OwnedSemaphorePermit,
    _request: FairPermit<TenantId>,
    /// Memory for its prompt.
    _prompt: FairPermit<TenantId>,
}

impl Dispatch {
    /// Each request takes one of `streams`. New ones are refused once `stop` is cancelled.
    pub(super) fn new(
        current: Arc<CurrentSnapshot>,
        streams: Arc<Semaphore>,
        region: Region,
        random: Arc<dyn helixflow_env::Randomness>,
        quotas: Arc<Quotas>,
        recorder: Recorder,
        stop: CancellationToken,
    ) -> Self {
        Self {
            current,
            warm_until: Instant::now() + WARM_UP,
            region,
            random,
            streams,
            requests: FairLimit::new(MAX_STREAMS),
            prompts_kib: FairLimit::new(MAX_PROMPTS_KIB),
            log: Arc::default(),
            prefixes: Arc::default(),
            quotas,
            recorder,
            cache: None,
            images: Arc::default(),
            queue_timeout: None,
            wake_queue: Arc::default(),
            drain_timeout: Duration::ZERO,
            stop,
            thread: 0,
        }
    }

    /// Returns one for another thread of the gateway.
    pub(super) fn on_thread(&self, thread: usize) -> Self {
        Self { thread, ..self.clone() }
    }

    /// Starts a stream on a replica of the model, or continues one that the client has begun elsewhere.
    pub(super) async fn generate(
        self: &Arc<Self>,
        mut request: ClientRequest,
        transcript: Transcript,
        arrival: Arrival,
    ) -> Result<Relay, RequestError> {
        let mut meter = self.begin_meter(&mut request, &transcript);
        let request = Arc::new(request);
        let (permits, source) = match self.start_first(&request, &transcript, arrival).await {
            Ok(started) => started,
            Err(error) => {
                meter.end(Some(&error)).wait().await;
                return Err(error);
            }
        };
        let can_resume = request.after_loss.resumes && !self.current.load().state.stream_keys().is_empty();
        // A resume begins a new request, which an attached engine does not continue exactly.
        let is_attached = matches!(&source, Source::Replica(stream, _) if stream.starts_attached());
        let drain_period = if can_resume && !is_attached { Duration::ZERO } else { self.drain_timeout };
        let deadline =
            StreamDeadline { deadline: request.context.deadline, stop: self.stop.clone(), drain_period };
        Ok(Relay::new(Arc::clone(self), request, transcript, source, deadline, meter, permits))
    }

    fn begin_meter(&self, request: &mut ClientRequest, transcript: &Transcript) -> Meter {
        let ClientRequest { context, target, message, footprint, .. } = request;
        let (snapshot, operation) = (self.current.load(), operation(message.prompt.as_ref()));
        let usage = self.recorder.records_usage().then(|| {
            // A repetition has another time.
            let time = std::mem::take(&mut message.render_time_unix_ms);
            let id = usage_id(context, target, message, 0);
            message.render_time_unix_ms = time;
            let mut usage = RequestUsage::begin(
                &self.recorder,
                id,
                operation,
                context,
                target,
                &snapshot.state,
                footprint.clone(),
            );
            if transcript.sent_tokens() > 0 {
                usage.resume(time, transcript.sent_tokens());
            }
            usage
        });
        Meter::begin(operation, snapshot.label(&target.model), usage)
    }

    /// Begins to measure a request that is not a stream. `salt` tells its record from that of an equal request.
    pub(super) fn begin_call_meter(
        &self,
        operation: &'static str,
        target: &Target,
        message: &impl Message,
        context: &CallContext,
        salt: u64,
        footprint: &Footprint,
    ) -> Meter {
        let snapshot = self.current.load();
        let usage = self.recorder.records_usage().then(|| {
            let id = usage_id(context, target, message, salt);
            RequestUsage::begin(
                &self.recorder,
                id,
                operation,
                context,
                target,
                &snapshot.state,
                footprint.clone(),
            )
        });
        Meter::begin(operation, snapshot.label(&target.model), usage)
    }

    async fn start_first(
        self: &Arc<Self>,
        request: &Arc<ClientRequest>,
        transcript: &Transcript,
        arrival: Arrival,
    ) -> Result<(Permits, Source), RequestError> {
        let mut permits = self.permit(&request.context, arrival, request.message.encoded_len()).await?;
        let source = if transcript.is_begun() {
            let received = Received::resumed(transcript);
            Source::Replica(
                Arc::clone(self)
                    .continue_stream(Arc::clone(request), received, None, CONTINUE_TIMEOUT)
                    .await?,
                None,
            )
        } else {
            self.start_new(request).await?
        };
        permits.admission.begin(prompt_tokens(request.message.prompt.as_ref()).max(1));
        Ok((permits, source))
    }

    async fn start_new(&self, request: &ClientRequest) -> Result<Source, RequestError> {
        let lookup = match &self.cache {
            Some(cache) => Box::pin(cache.look_up(self, request)).await,
            None => Lookup::Skipped,
        };
        let pending = match lookup {
            Lookup::Hit(messages) => return Ok(Source::Cache(messages)),
            Lookup::Miss(pending) => Some(pending),
            Lookup::Skipped => None,
        };
        Ok(Source::Replica(self.start(request, &request.target, Received::default(), &[]).await?, pending))
    }

    /// Starts a stream, or continues it after what the client has received, on a replica that is not excluded.
    async fn start(
        &self,
        request: &ClientRequest,
        target: &Target,
        received: Received,
        exclude: &[ReplicaId],
    ) -> Result<ReplicaStream, RequestError> {
        let tokens = prompt_tokens(request.message.prompt.as_ref());
        let is_new = received.version.is_none();
        let call = |Call { snapshot, candidate, node, channel }: Call<'_>| {
            let in_flight = snapshot.count_request(candidate, tokens, &request.footprint);
            let (mut received, node, fence) = (received.clone(), Arc::clone(node), candidate.fence);
            if target.numerics_class.is_empty() {
                candidate.numerics_class().clone_into(&mut received.numerics_class);
            }
            if is_new {
                received.is_typed = snapshot.takes_chat_input(&target.model);
            }
            let is_outdated = received.is_typed && !candidate.takes_chat_input();
            let (id, incarnation) = (candidate.node, snapshot.incarnation());
            async move {
                if is_outdated {
                    return Err(status(
                        Reason::CannotResume,
                        format!("{id} runs an earlier release: upgrade it"),
                    ));
                }
                let mut rest = request.send(channel, fence, incarnation, received).await?;
                let first = rest.try_next().await?.ok_or_else(|| lost(id))?;
                Ok(ReplicaStream::new(first, rest, id, fence, node, in_flight))
            }
        };
        let hedged = HedgedCall::new(self, target, &request.context, Some(request), tokens, call);
        hedged.without(exclude).with_queue(is_new).with_earlier(received.earlier).run().await
    }

    /// Continues a stream on a replica that it has not just left, or on that one after its restart. It prefers the stream's numerics
    /// class, and leaves that if the failover mode allows it or no token has been sent.
    pub(super) async fn continue_stream(
        self: Arc<Self>,
        request: Arc<ClientRequest>,
        received: Received,
        left: Option<ReplicaId>,
        timeout: Duration,
    ) -> Result<ReplicaStream, RequestError> {
        let Received { is_attached, is_planned, .. } = received;
        let version = received.version.clone().or_else(|| request.target.version.clone());
        let numerics_class = received.numerics_class.clone();
        let mut target = Target { version, numerics_class, ..request.target.clone() };
        let mut pause = CONTINUE_PAUSE;
        let latest = Instant::now() + timeout;
        let mut exclude: Vec<ReplicaId> = left.into_iter().collect();
        loop {
            let error = match self.start(&request, &target, received.clone(), &exclude).await {
                Ok(stream) => return Ok(stream),
                Err(error) => error,
            };
            let (needs_class, is_late) = (error.reason == Reason::CannotResume, Instant::now() >= latest);
            let may_leave_class = !received.has_tokens()
                || request.after_loss.failover.allows_other_class(is_attached, is_late);
            let is_class_unavailable = needs_class || ((is_attached || is_late) && is_retryable(&error));
            if may_leave_class && is_class_unavailable && !is_planned && !target.numerics_class.is_empty() {
                target.numerics_class.clear();
                continue;
            }
            // A client that cannot go on elsewhere waits for this coordinator to hear from the others.
            let may_pass = is_retryable(&error)
                || (error.reason == Reason::WrongCoordinator && !request.after_loss.resumes);
            if !may_pass || is_late || (needs_class && is_planned) {
                return Err(error);
            }
            exclude.clear();
            // All streams of a lost node look for another one at the same time.
            let jitter = 50 + (self.random.next_u64() % 51) as u32;
            sleep(pause * jitter / 100).await;
            pause = (pause * 2).min(MAX_CONTINUE_PAUSE);
        }
    }

    /// Returns what makes the tags of a stream after the tokens that it has sent; `None` while the cluster has no key for them.
    pub(super) fn stream_tags(
        &self,
        request: &ClientRequest,
        start: &StreamStart,
        sent: &[TokenIds],
    ) -> Option<StreamTags> {
        let snapshot = self.current.load();
        // The newest key may not have reached every coordinator yet.
        let keys = snapshot.state.stream_keys();
        let key = keys.get(1).or(keys.first())?;
        Some(StreamTags::new(key, &StreamDigest::of(request, start), sent))
    }

    /// Checks that a stream has sent what a client says.
    pub(super) async fn check_received(
        &self,
        request: &ClientRequest,
        start: &StreamStart,
        choices: &[ReceivedChoice],
    ) -> Result<(), RequestError> {
        if choices.iter().any(|choice| !choice.token_ids.is_empty()) {
            self.wait_for_stream_keys(&request.context).await?;
        }
        let (snapshot, digest) = (self.current.load(), StreamDigest::of(request, start));
        let is_proven = |(number, choice): (u32, &ReceivedChoice)| {
            let ReceivedChoice { token_ids, tag, .. } = choice;
            token_ids.is_empty() || digest.is_proven(snapshot.state.stream_keys(), number, token_ids, tag)
        };
        if (0..).zip(choices).all(is_proven) {
            return Ok(());
        }
        let message = "a tag does not match the tokens of this request: send them as received, or send the request again";
        Err(RequestError::invalid("choices", message))
    }

    /// A coordinator that has just started or joined has no keys yet, and would take every tag for a wrong one.
    async fn wait_for_stream_keys(&self, context: &CallContext) -> Result<(), RequestError> {
        loop {
            let replaced = self.current.replaced();
            if !self.current.load().state.stream_keys().is_empty() {
                return Ok(());
            }
            if !self.wait_for_reports(replaced, context).await {
                let message = "this coordinator cannot check tags yet: continue the stream at another one";
                return Err(RequestError::new(Reason::WrongCoordinator, message));
            }
        }
    }

    /// Whether a replica is to end soon, so that its streams have to leave it.
    pub(super) fn is_draining(&self, fence: Fence) -> bool {
        self.current.load().table.is_draining(fence)
    }

    /// Tokenizes on a replica of the model.
    pub(super) async fn tokenize(
        &self,
        target: &Target,
        request: &ShardTokenizeRequest,
        context: &CallContext,
        arrival: Arrival,
    ) -> Result<TokenizeResponse, RequestError> {
        let _permits = self.permit(context, arrival, request.encoded_len()).await?;
        let tokens = request
            .chat_input
            .as_ref()
            .map_or_else(|| text_tokens(&request.text), ChatInput::estimated_tokens);
        // Tokenizing takes no slot in a batch, so it does not count as a request in flight.
        let call = |Call { snapshot, candidate, channel, .. }: Call<'_>| {
            let (fence, incarnation) = (Some(candidate.fence.into()), snapshot.incarnation());
            let (own, node) =
                (ShardTokenizeRequest { fence, incarnation, ..Default::default() }, candidate.node);
            async move {
                let mut reply = channel.call([request, &own], context).await?;
                let answer = reply.try_next().await?.ok_or_else(|| lost(node))?;
                while reply.try_next().await?.is_some() {}
                Ok(answer)
            }
        };
        HedgedCall::new(self, target, context, None, tokens, call).run().await
    }

    /// Admits a request, which is kept while it runs.
    pub(super) async fn permit(
        &self,
        context: &CallContext,
        arrival: Arrival,
        bytes: usize,
    ) -> Result<Permits, RequestError> {
        let place = self.admit()?;
        let request = self.requests.try_acquire(&context.tenant, 1).ok_or_else(too_many_requests)?;
        let prompt = self.prompts_kib.try_acquire(&context.tenant, bytes >> 10).ok_or_else(|| {
            let message =
                "this coordinator's memory limit for prompts is reached: try another coordinator, or wait";
            RequestError::new(Reason::QueueFull, message)
        })?;
        let admission = self.quotas.admit(context, arrival).await?;
        Ok(Permits { admission, _place: place, _request: request, _prompt: prompt })
    }

    /// Takes one of the places for requests.
    pub(super) fn admit(&self) -> Result<OwnedSemaphorePermit, RequestError> {
        if self.stop.is_cancelled() {
            return Err(RequestError::new(
                Reason::Draining,
                "this coordinator is shutting down: send the request to another",
            ));
        }
        Arc::clone(&self.streams).try_acquire_owned().map_err(|_| too_many_requests())
    }

    /// Waits for the next snapshot; returns false once this coordinator is warm.
    pub(super) async fn wait_for_reports(&self, replaced: Notified<'_>, context: &CallContext) -> bool {
        let until = context.deadline.map_or(self.warm_until, |deadline| deadline.min(self.warm_until));
        let next = self.stop.run_until_cancelled(timeout_at(until, replaced));
        Instant::now() < until && matches!(next.await, Some(Ok(())))
    }
}

fn too_many_requests() -> RequestError {
    let message = format!("this coordinator serves {MAX_STREAMS} requests already: try another, or wait");
    RequestError::new(Reason::QueueFull, message)
}

/// Estimates the length of a prompt. Text is not tokenized here.
fn prompt_tokens(prompt: Option<&Prompt>) -> u32 {
    match prompt {
        // The largest request has fewer.
        Some(Prompt::Tokens(tokens)) => u32::try_from(tokens.ids.len()).unwrap_or(u32::MAX),
        Some(Prompt::Text(text)) => text_tokens(text),
        Some(Prompt::ChatInput(chat)) => chat.estimated_tokens(),
        Some(Prompt::Chat(_) | Prompt::Conversation(_)) | None => 0,
    }
}

pub(super) fn text_tokens(text: &str) -> u32 {
    u32::try_from(text.len() / BYTES_PER_TOKEN).unwrap_or(u32::MAX)
}
