//! Relays a token stream from a node to a client: checks that it is complete, bounds its time and measures it.
//!
//! If the replica is lost, another one continues the stream after the last token that the client has. If a replica with the built-in
//! engine drains, it goes on sending until another one has caught up. An attached engine finishes its streams instead.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, Stream, StreamExt, TryFutureExt, TryStreamExt};
use helixflow_model::{Fence, NodeId, ReplicaId};
use helixflow_policy::attempts::AttemptFailure;
use helixflow_policy::routing::restart_wait;
use helixflow_proto::context::OTHER_NUMERICS_FROM;
use helixflow_proto::error::Reason;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::{GenerateResponse, Usage};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};
use tracing::{Instrument, Span};

use super::forbidden_calls::ForbiddenCalls;
use super::received::Received;
use super::replica_stream::ReplicaStream;
use super::start::CONTINUE_TIMEOUT;
use super::successor::Successor;
use super::tags::StreamTags;
use super::transcript::Transcript;
use crate::accounting::meter::Meter;
use crate::accounting::request_log::Step;
use crate::admission::active::ActiveRequests;
use crate::admission::ticket::Permits;
use crate::dispatch::Dispatch;
use crate::dispatch::client_request::ClientRequest;
use crate::dispatch::semantic_cache::PendingAnswer;
use crate::nodes::refusal::{is_late_refusal, is_movable};
use crate::nodes::when_woken::WhenWoken;
use crate::request::chat::add_call_ids;
use crate::request::error::RequestError;

/// The trailers of a stream that has moved: how often, and which nodes it has left.
const MOVES: &str = "helixflow-moves";
const LEFT_NODES: &str = "helixflow-left-nodes";

/// The deadline of a stream, and the stop of its coordinator.
pub(crate) struct StreamDeadline {
    pub(crate) deadline: Option<Instant>,
    pub(crate) stop: CancellationToken,
    pub(crate) active: ActiveRequests,
    /// Whether the stream ends at the stop, because its client can resume it exactly. Otherwise it may continue until the drain ends.
    pub(crate) resumes_elsewhere: bool,
}

impl StreamDeadline {
    /// Waits until the stream must end, and returns why.
    async fn expired(self) -> RequestError {
        let deadline = async {
            match self.deadline {
                Some(deadline) => sleep_until(deadline).await,
                None => std::future::pending().await,
            }
        };

        let shutdown = async {
            self.stop.cancelled().await;
            if !self.resumes_elsewhere {
                sleep_until(self.active.begin_drain()).await;
            }
        };
        tokio::select! {
            () = deadline => RequestError::new(Reason::DeadlineExceeded, "the deadline passed while tokens were generated"),
            () = shutdown => {
                RequestError::new(Reason::Draining, "this coordinator is shutting down: send the request to another")
            }
        }
    }
}

async fn queue_expired(limit: Duration) -> RequestError {
    sleep(limit).await;
    RequestError::new(
        Reason::QueueFull,
        format!("the request got no token within the queue timeout of {limit:?}: retry later"),
    )
}

/// The first source of a stream.
#[expect(clippy::large_enum_variant, reason = "the larger variant is the usual one")]
pub(crate) enum Source {
    /// With what collects the answer for the semantic cache.
    Replica(ReplicaStream, Option<Box<PendingAnswer>>),
    Cache(Vec<GenerateResponse>),
}

/// A stream that is about to continue at another replica.
struct Continuation {
    /// With the number of tokens that it has computed.
    stream: BoxFuture<'static, Result<(ReplicaStream, u32), RequestError>>,
    /// The replica that the stream leaves; `None` if the request starts again.
    leaving: Option<ReplicaId>,
    /// Whether that one was still sending when the search began.
    is_planned: bool,
    /// The number of tokens that the next replica computes again.
    replaying: u32,
}

/// The time until which a request that cannot be continued may start again.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Restart {
    Never,
    BeforeOutput,
    /// Its client gets nothing before the end.
    BeforeEnd,
}

/// A request's stream as the client receives it, whichever replicas send it. Dropping it cancels the request on its node.
pub(crate) struct Relay {
    dispatch: Arc<Dispatch>,
    request: Arc<ClientRequest>,
    transcript: Transcript,
    forbidden_calls: Option<ForbiddenCalls>,
    /// The replica that sends; none after its loss.
    current: Option<ReplicaStream>,
    /// The rest of an answer from the semantic cache.
    cached: std::vec::IntoIter<GenerateResponse>,
    pending: Option<Box<PendingAnswer>>,
    /// The next replica, while it is being found.
    next: Option<Continuation>,
    /// The replica that takes over from a draining one.
    successor: Option<Successor>,
    /// Whether no other replica can continue the stream, so that it stays on its draining one.
    stays: bool,
    /// Whether the answer so far calls a tool.
    has_tool_call: bool,
    /// The nodes that the stream has left.
    left: Vec<NodeId>,
    restart: Restart,
    expired: WhenWoken<BoxFuture<'static, RequestError>>,
    /// Ends the wait for the first token.
    queue_timer: Option<WhenWoken<BoxFuture<'static, RequestError>>>,
    meter: Meter,
    is_finished: bool,
    /// The end of the stream, while it waits for its record to be written.
    last: Option<BoxFuture<'static, Result<GenerateResponse, RequestError>>>,
    /// Whether the client gets tags.
    has_tags: bool,
    tags: Option<StreamTags>,
    permits: Permits,
    /// The span of the call, outside of which the stream may be polled.
    span: Span,
}

impl Relay {
    pub(crate) fn new(
        dispatch: Arc<Dispatch>,
        request: Arc<ClientRequest>,
        transcript: Transcript,
        source: Source,
        deadline: StreamDeadline,
        meter: Meter,
        permits: Permits,
    ) -> Self {
        let (current, pending, cached) = match source {
            Source::Replica(stream, pending) => (Some(stream), pending, Vec::new()),
            Source::Cache(messages) => (None, None, messages),
        };

        let queue_timeout = dispatch.queue_timeout.filter(|_| !transcript.is_begun());
        Self {
            queue_timer: queue_timeout.map(|limit| WhenWoken::new(queue_expired(limit).boxed())),
            dispatch,
            transcript: transcript.for_request(&request),
            forbidden_calls: request.chat().and_then(ForbiddenCalls::of),
            request,
            current,
            cached: cached.into_iter(),
            pending,
            next: None,
            successor: None,
            stays: false,
            has_tool_call: false,
            left: Vec::new(),
            restart: Restart::Never,
            expired: WhenWoken::new(deadline.expired().boxed()),
            meter,
            is_finished: false,
            last: None,
            has_tags: false,
            tags: None,
            permits,
            span: Span::current(),
        }
    }

    /// Adds what only native clients understand: tags, and trailers if the stream has moved.
    pub(crate) fn for_native_client(mut self) -> NativeStream {
        self.has_tags = true;
        if self.transcript.is_begun() {
            self.begin_tags();
        }
        NativeStream(Some(self))
    }

    /// Returns the messages. Unless the client streams them, they all come at the end, so that a request that cannot be continued
    /// can start again. A streamed one can until its first output.
    pub(crate) fn messages(
        mut self,
        is_stream: bool,
    ) -> BoxStream<'static, Result<GenerateResponse, RequestError>> {
        if is_stream {
            self.restart = Restart::BeforeOutput;
            let mut is_begun = false;
            let is_new = move |message: &GenerateResponse| {
                std::future::ready(
                    !matches!(message.event, Some(Event::Start(_)))
                        || !std::mem::replace(&mut is_begun, true),
                )
            };
            return self.try_filter(is_new).boxed();
        }

        self.restart = Restart::BeforeEnd;

        let all = self.try_fold(Vec::new(), async |mut all, message| {
            if matches!(message.event, Some(Event::Start(_))) {
                all.clear();
            }
            all.push(message);
            Ok(all)
        });
        all.map_ok(|all| stream::iter(all).map(Ok)).try_flatten_stream().boxed()
    }

    /// Returns how much is left of the client's quotas.
    pub(crate) fn quota_headers(&self) -> MetadataMap {
        self.permits.admission.headers()
    }

    fn begin_tags(&mut self) {
        let start = self.transcript.start();
        let sent = self.transcript.generated();
        self.tags = self.dispatch.stream_tags(&self.request, start, &sent);
    }

    /// Makes one step: returns a message for the client, or `None` if there is none yet.
    fn poll_step(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<GenerateResponse>, RequestError>> {
        if let Some(next) = &mut self.next
            && let Poll::Ready(found) = next.stream.as_mut().poll(cx)
        {
            let Continuation { leaving, is_planned, replaying, .. } = *next;
            self.next = None;
            return Poll::Ready(self.begin_move(found, leaving, is_planned, replaying).map(|()| None));
        }

        if let Some(successor) = &mut self.successor {
            match ready!(successor.poll(cx, self.transcript.sent_tokens())) {
                Ok(false) => {}
                Ok(true) => {
                    self.finish_move();
                    return Poll::Ready(Ok(None));
                }
                // Once the draining replica ends, the search begins again.
                Err(_) => {
                    self.successor = None;
                    self.stays = true;
                }
            }
        }

        let Some(current) = &mut self.current else { return self.poll_cached() };
        let received = ready!(current.poll_message(cx));
        let ReplicaStream { node, fence, .. } = *current;
        let is_disconnected = received
            .as_ref()
            .is_err_and(|error| error.attempt_failure == Some(AttemptFailure::Disconnection));

        match received.map_err(|error| self.charge(error, fence)) {
            Ok(message) => {
                match &message.event {
                    // Heartbeats too show that the request runs.
                    None => self.permits.admission.spend(0, Instant::now()),
                    Some(Event::Start(start)) => self.meter.accept(&start.model_version, start.prompt_tokens),
                    // The client gets no chunk whose tokens the node holds back, but the request has left the queue.
                    Some(Event::Chunk(_)) => self.queue_timer = None,
                    Some(_) => {}
                }

                let message = self.transcript.add(message)?;
                let stays = self.stays || self.transcript.is_attached();
                if !stays
                    && self.next.is_none()
                    && self.successor.is_none()
                    && self.dispatch.is_draining(fence)
                {
                    tracing::info!(parent: &self.span, %node, replica = %fence.replica, "stream leaves its draining replica");
                    self.tell(format!("{} on {node} is draining", fence.replica));
                    self.find_next(Some(fence.replica), CONTINUE_TIMEOUT);
                }

                Poll::Ready(Ok(message))
            }
            Err(error) if self.successor.is_some() && error.reason != Reason::RequestCrashesEngine => {
                self.finish_move();
                Poll::Ready(Ok(None))
            }
            // A new start succeeds where further replays may only use up the retry budget.
            Err(error) if error.reason == Reason::CannotResume && self.may_restart() => {
                Poll::Ready(Err(error))
            }
            Err(error) if is_movable(&error, self.transcript.sent_tokens()) => {
                self.fail_over(&error, node, fence, is_disconnected);
                Poll::Ready(Ok(None))
            }
            Err(error) => Poll::Ready(Err(error)),
        }
    }

    fn fail_over(&mut self, error: &RequestError, node: NodeId, fence: Fence, is_disconnected: bool) {
        tracing::info!(parent: &self.span, %node, replica = %fence.replica, %error, "stream lost its replica; failing over");
        let lacks_adapter = error.reason == Reason::UnknownAdapter;
        self.tell(if lacks_adapter {
            format!("{node} lacks the adapter")
        } else {
            format!("{node} is lost after {} tokens", self.transcript.sent_tokens())
        });

        self.current = None;
        self.left.push(node);
        let is_refused = is_late_refusal(error, self.transcript.sent_tokens());

        if self.next.is_some() {
            return;
        }

        let mut received = self.received();
        if is_disconnected && self.transcript.is_attached() {
            let tokens = self.transcript.start().prompt_tokens.saturating_add(self.transcript.sent_tokens());
            received.restart_wait = restart_wait(tokens);
        }

        // A replica that lacks an adapter may be asked again: it loads the adapter anew, or gives its error at once.
        let leaving = (!lacks_adapter).then_some(fence.replica);
        self.search(received, leaving, if is_refused { Duration::ZERO } else { CONTINUE_TIMEOUT });
    }

    /// Counts the error of the current replica towards the request's retry budget.
    fn charge(&self, error: RequestError, fence: Fence) -> RequestError {
        let is_planned = self.successor.is_some() || self.dispatch.is_draining(fence);
        self.request.retries(&self.dispatch).charge_accepted(error, fence.replica, is_planned)
    }

    fn poll_cached(&mut self) -> Poll<Result<Option<GenerateResponse>, RequestError>> {
        let Some(message) = self.cached.next() else { return Poll::Pending };
        if let Some(Event::Start(start)) = &message.event {
            self.meter.accept_cached(start);
        }
        Poll::Ready(self.transcript.add(message))
    }

    fn may_restart(&self) -> bool {
        match self.restart {
            Restart::Never => false,
            Restart::BeforeOutput => !self.transcript.has_output(),
            Restart::BeforeEnd => true,
        }
    }

    /// Discards the answer so far, and sends the request as a new one.
    fn restart(&mut self, error: &RequestError, timeout: Duration) {
        self.tell(format!(
            "the request starts again, since its client has received nothing: {}",
            error.reason.as_str()
        ));

        // An attempt without output has cost little, and the next one may reach the same failing canary.
        if self.transcript.has_output() || !self.transcript.is_begun() {
            self.restart = Restart::Never;
        }

        self.transcript = Transcript::new(self.request.choices()).for_request(&self.request);
        self.current = None;
        self.successor = None;
        self.pending = None;
        self.search(Received::default(), None, timeout);
    }

    /// Goes on at a replica that was found, or lets it take over from one that still sends.
    fn begin_move(
        &mut self,
        found: Result<(ReplicaStream, u32), RequestError>,
        leaving: Option<ReplicaId>,
        is_planned: bool,
        replaying: u32,
    ) -> Result<(), RequestError> {
        match found {
            Ok((stream, computed)) => {
                let sent = self.transcript.sent_tokens();
                self.successor = Some(Successor::new(stream, replaying, computed, sent));
                if self.current.is_none() {
                    self.finish_move();
                }
            }
            Err(_) if self.current.is_some() => self.stays = true,
            // The search for a draining replica's successor may have begun long before its loss.
            Err(_) if is_planned => self.find_next(leaving, CONTINUE_TIMEOUT),
            // Only the replicas that could continue the answer may be gone. The search has waited already.
            Err(error) if self.may_restart() && error.reason == Reason::NoReplica && !error.is_final => {
                self.restart(&error, Duration::ZERO);
            }
            Err(error) => return Err(error),
        }

        Ok(())
    }

    /// Begins to look for a replica that continues the stream, unless one is being found.
    fn find_next(&mut self, leaving: Option<ReplicaId>, timeout: Duration) {
        if self.next.is_none() {
            self.search(self.received(), leaving, timeout);
        }
    }

    fn received(&self) -> Received {
        let mut received = Received::of(&self.transcript);
        received.is_planned = self.current.is_some();
        received.may_change_version = self.may_restart() && !self.transcript.has_output();
        received
    }

    fn search(&mut self, received: Received, leaving: Option<ReplicaId>, timeout: Duration) {
        let dispatch = Arc::clone(&self.dispatch);
        let request = Arc::clone(&self.request);
        let is_planned = received.is_planned;
        let stream = async move {
            let mut stream = dispatch.continue_stream(request, received, leaving, timeout).await?;
            let computed = if is_planned { stream.wait_for_tokens().await? } else { 0 };
            Ok((stream, computed))
        };

        let stream = Box::pin(stream.instrument(self.span.clone()));
        let replaying = self.transcript.sent_tokens();
        self.next = Some(Continuation { stream, leaving, is_planned, replaying });
    }

    /// Goes on at the successor.
    fn finish_move(&mut self) {
        let Some(Successor { stream, replaying, .. }) = self.successor.take() else { return };
        if self.transcript.is_begun() {
            self.transcript.record_move(replaying);
        }

        self.stays = false;
        metrics::counter!("helixflow_gateway_stream_moves_total").increment(1);
        self.left.extend(self.current.replace(stream).map(|left| left.node));
    }

    fn record(&mut self, message: &mut GenerateResponse) {
        if let Some(forbidden_calls) = &mut self.forbidden_calls {
            forbidden_calls.rewrite(message);
        }
        if self.request.chat().is_some() {
            self.has_tool_call |= add_call_ids(message, &self.transcript.start().stream_id);
        }

        self.pending.iter_mut().for_each(|pending| pending.add(message));
        match &mut message.event {
            Some(Event::Chunk(chunk)) => {
                if let Some(tags) = &mut self.tags {
                    tags.add_to(chunk);
                }

                if let Some(in_flight) = self.current.as_mut().and_then(|current| current.in_flight.as_mut())
                {
                    in_flight.record_first_token();
                }

                let now = Instant::now();
                self.meter.tokens(chunk.token_ids.len(), now);
                self.permits.admission.spend(chunk.token_ids.len() as u64, now);
            }
            Some(Event::End(end)) => {
                end.usage.iter().for_each(|usage| self.record_usage(usage));
                self.request.cache.awaits_person.store(!self.has_tool_call, Ordering::Relaxed);
                self.tell(format!("the answer is complete after {} tokens", self.transcript.sent_tokens()));
            }
            Some(Event::Start(_)) if self.has_tags => self.begin_tags(),
            Some(Event::Start(_) | Event::ChoiceEnd(_)) | None => {}
        }
    }

    fn record_usage(&mut self, usage: &Usage) {
        self.permits.admission.spend_prompt(usage.prompt_tokens, usage.cached_tokens);
        self.meter.set_usage(usage);

        let Some(ReplicaStream { fence, in_flight, .. }) = &self.current else { return };
        if in_flight.as_ref().is_some_and(|guard| guard.has_prefill) {
            self.tell(match usage.prefill_replica {
                0 => "the decode replica has computed the prompt itself: its node's log says why".to_owned(),
                replica => {
                    format!("{} has computed the prompt and transferred its KV cache", ReplicaId(replica))
                }
            });
        }

        self.dispatch.count_prompt(&self.request, usage, &self.meter);
        if let Some(miss) =
            self.dispatch.explain_miss(&self.request, usage, fence.replica, self.transcript.is_attached())
        {
            self.meter.set_miss(miss);
        }
    }

    fn tell(&self, text: String) {
        self.request.record.add(Step::Told(text));
    }

    /// Leaves the replicas, and ends the stream with this once it is recorded.
    fn finish(&mut self, last: Result<GenerateResponse, RequestError>) {
        self.is_finished = true;
        self.current = None;
        self.next = None;
        self.successor = None;

        if let Some(pending) = self.pending.take().filter(|_| last.is_ok()) {
            pending.keep(&self.request.cost);
        }

        if last.is_ok() {
            self.request.retries(&self.dispatch).record_success();
        }

        let error = last.as_ref().err();
        let recorded = self.meter.end(error).wait();
        let shared = self.dispatch.crashes.wait_until_shared(error);
        self.last = Some(recorded.then(|()| shared).map(|()| last).boxed());
    }

    fn fail(&mut self, error: RequestError) {
        tracing::debug!(parent: &self.span, reason = error.reason.as_str(), %error, "stream failed");
        self.tell(format!("the stream ends with an error: {}", error.reason.as_str()));
        self.finish(Err(error));
    }

    /// Returns the trailers of a stream that has moved, as a status without an error.
    fn trailers(&self) -> Option<Status> {
        if self.left.is_empty() {
            return None;
        }

        let nodes: Vec<String> = self.left.iter().map(ToString::to_string).collect();
        let mut trailers = MetadataMap::new();
        trailers.insert(MOVES, self.left.len().into());

        if let Ok(nodes) = nodes.join(", ").parse() {
            trailers.insert(LEFT_NODES, nodes);
        }
        if let Some(tokens) = self.transcript.other_numerics_from() {
            trailers.insert(OTHER_NUMERICS_FROM, tokens.into());
        }

        Some(Status::with_metadata(Code::Ok, "", trailers))
    }
}

impl Stream for Relay {
    type Item = Result<GenerateResponse, RequestError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while !self.is_finished {
            match self.poll_step(cx) {
                Poll::Ready(Ok(Some(mut message))) => {
                    if !self.left.is_empty() && !matches!(message.event, Some(Event::Start(_))) {
                        self.request.attempts.record_progress();
                    }

                    self.record(&mut message);
                    if !matches!(message.event, Some(Event::End(_))) {
                        return Poll::Ready(Some(Ok(message)));
                    }

                    self.finish(Ok(message));
                }
                Poll::Ready(Ok(None)) => {}
                Poll::Ready(Err(error)) if error.reason == Reason::CannotResume && self.may_restart() => {
                    self.restart(&error, CONTINUE_TIMEOUT);
                }
                Poll::Ready(Err(error)) => self.fail(error),
                // A message that has arrived is still sent.
                Poll::Pending => {
                    let error = match self.queue_timer.as_mut().map(|timer| timer.poll_unpin(cx)) {
                        Some(Poll::Ready(error)) => error,
                        _ => ready!(self.expired.poll_unpin(cx)),
                    };
                    self.fail(error);
                }
            }
        }

        let Some(last) = &mut self.last else { return Poll::Ready(None) };
        let last = ready!(last.poll_unpin(cx));
        self.last = None;
        Poll::Ready(Some(last))
    }
}

/// A stream as native clients receive it.
pub(crate) struct NativeStream(Option<Relay>);

impl Stream for NativeStream {
    type Item = Result<GenerateResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(relay) = &mut self.0 else { return Poll::Ready(None) };
        let message = ready!(Pin::new(&mut *relay).poll_next(cx));
        let result = match message {
            Some(Ok(message)) => return Poll::Ready(Some(Ok(message))),
            Some(Err(error)) => Some(error.into()),
            None => relay.trailers(),
        };

        self.0 = None;
        Poll::Ready(result.map(Err))
    }
}
