//! Starts a stream on a replica, or continues it on one that its failover mode allows.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use futures::TryStreamExt;
use helixflow_model::{Backoff, Fence, ReplicaId};
use helixflow_proto::context::CallContext;
use helixflow_proto::error::Reason;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::shard_generate_request::Prompt;
use helixflow_proto::v1::{ReceivedChoice, StreamStart, TokenIds};
use tokio::time::{Instant, sleep, timeout};

use super::received::Received;
use super::relay::{Relay, Source, StreamDeadline};
use super::replica_stream::ReplicaStream;
use super::tags::{StreamDigest, StreamTags};
use super::transcript::Transcript;
use crate::accounting::meter::{Meter, operation};
use crate::accounting::usage::usage_id;
use crate::admission::quotas::Arrival;
use crate::admission::ticket::Ticket;
use crate::dispatch::client_request::ClientRequest;
use crate::dispatch::gaps::is_absence;
use crate::dispatch::hedging::{Call, HedgedCall};
use crate::dispatch::semantic_cache::Lookup;
use crate::dispatch::{Dispatch, text_tokens};
use crate::nodes::refusal::{is_retryable, lost};
use crate::request::error::RequestError;
use crate::request::target::Target;

/// The longest wait of a stream for a replica that can continue it: a node restarts and loads a small model within this time.
pub(super) const CONTINUE_TIMEOUT: Duration = helixflow_policy::routing::GAP_WAIT;
/// The pause before the replicas are tried again.
const CONTINUE_PAUSE: Backoff =
    Backoff { first: Duration::from_millis(100), longest: Duration::from_millis(1600) };
/// The pause before a restarting node is tried again.
const RESTART_PAUSE: Backoff =
    Backoff { first: Duration::from_millis(200), longest: Duration::from_millis(200) };

impl Dispatch {
    /// Starts a stream on a replica of the model, or continues one that the client has begun elsewhere.
    pub(crate) async fn generate(
        self: &Arc<Self>,
        mut request: ClientRequest,
        transcript: Transcript,
        ticket: &Ticket,
        arrival: Arrival,
    ) -> Result<Relay, RequestError> {
        ticket.begin_record();
        let mut meter = self.begin_meter(&mut request, &transcript);
        let mut request = Arc::new(request);
        let started = async {
            let mut permits = self.permit(ticket, &request.target, arrival, &request.message).await?;
            let source = loop {
                let error = match self.start_first(&request, &transcript).await {
                    Ok(source) => break source,
                    Err(error) => error,
                };
                let Some(own) = Arc::get_mut(&mut request).and_then(|request| request.leave_fallback(&error))
                else {
                    return Err(error);
                };

                ticket.set_model(Some(own.target.model.clone()));
                std::mem::replace(&mut meter, self.begin_meter(own, &transcript)).end_unrecorded(&error);
            };

            permits.admission.begin(prompt_tokens(request.message.prompt.as_ref()).max(1));
            Ok((permits, source))
        };

        let (permits, source) = match started.await {
            Ok(started) => started,
            Err(error) => {
                meter.end(Some(&error)).wait().await;
                self.crashes.wait_until_shared(Some(&error)).await;
                return Err(error);
            }
        };

        if let Source::Replica(ReplicaStream { kept_at: Some(home), .. }, _) = &source {
            self.conversations.keep(&request, *home);
        }

        let can_resume = request.after_loss.resumes && !self.current.load().state.stream_keys().is_empty();

        // A resume begins a new request, which an attached engine does not continue exactly.
        let is_attached = matches!(&source, Source::Replica(stream, _) if stream.starts_attached());
        let resumes_elsewhere = can_resume && !is_attached;
        let deadline = StreamDeadline {
            deadline: request.context.deadline,
            stop: self.stop.clone(),
            active: self.active.clone(),
            resumes_elsewhere,
        };
        Ok(Relay::new(Arc::clone(self), request, transcript, source, deadline, meter, permits))
    }

    fn begin_meter(&self, request: &mut ClientRequest, transcript: &Transcript) -> Meter {
        let ClientRequest { context, target, message, cost, may_recur, .. } = request;
        let snapshot = self.current.load();
        let operation = operation(message.prompt.as_ref());

        // A repetition has another time.
        let time = std::mem::take(&mut message.render_time_unix_ms);
        let id = || {
            if *may_recur {
                usage_id(context, target, message, 0)
            } else {
                // Its stream id is random, and hashing a long prompt takes milliseconds.
                usage_id(context, target, &message.stream_id, time.cast_unsigned())
            }
        };

        let mut usage = self.begin_usage(id, operation, context, target.name().as_str(), cost);
        message.render_time_unix_ms = time;
        if let Some(usage) = usage.as_mut().filter(|_| transcript.sent_tokens() > 0) {
            usage.resume(time, transcript.sent_tokens());
        }

        Meter::begin(operation, snapshot.label(Some(&target.model)), usage)
    }

    async fn start_first(
        self: &Arc<Self>,
        request: &Arc<ClientRequest>,
        transcript: &Transcript,
    ) -> Result<Source, RequestError> {
        if !transcript.is_begun() {
            return self.start_new(request).await;
        }

        let stream = Arc::clone(self).continue_stream(
            Arc::clone(request),
            Received::resumed(transcript),
            None,
            CONTINUE_TIMEOUT,
        );
        Ok(Source::Replica(stream.await?, None))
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
        let was_sent = AtomicBool::new(!is_new);
        let call = |call: Call<'_>| {
            let (peers, in_flight) =
                self.assign_prefill(request, &call, tokens, was_sent.swap(true, Relaxed) || call.is_suspect);
            let Call { snapshot, candidate, node, channel, hit, is_suspect } = call;
            let mut received = received.clone();
            let node = Arc::clone(node);
            let fence = candidate.fence;
            received.is_suspect = is_suspect;

            if target.numerics_class.is_empty() {
                candidate.numerics_class().clone_into(&mut received.numerics_class);
            }

            let id = candidate.node;
            let addressed = self.addressed_to(snapshot, request, candidate, hit);
            let kept_at = (addressed.kept_by > 0).then_some(candidate.rank);
            let own = request.own_part(addressed, received, peers);
            async move {
                let mut rest = channel.call([&request.message, &own], &request.context).await?;
                drop(own);

                let first = rest.try_next().await?.ok_or_else(|| lost(id))?;
                if matches!(&first.event, Some(Event::Start(start)) if start.adapter_sha256 != target.adapter_sha256())
                {
                    return Err(RequestError::new(
                        Reason::CannotResume,
                        format!("{id} would answer without the adapter: upgrade it"),
                    )
                    .into());
                }

                let mut stream = ReplicaStream::new(first, rest, id, fence, node, in_flight);
                stream.kept_at = kept_at;
                Ok(stream)
            }
        };

        let hedged = HedgedCall::new(self, target, &request.context, Some(request), tokens, call);
        hedged
            .with_retries(request.retries(self))
            .without(exclude)
            .for_stream(is_new)
            .with_earlier(received.earlier)
            .run()
            .await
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
        let latest = Instant::now() + timeout;

        // Boxed, because the future of every continuation would have room for two calls.
        if let Some(left) = left.filter(|_| !received.restart_wait.is_zero())
            && let Some(stream) =
                Box::pin(self.continue_after_restart(&request, &target, &received, left)).await
        {
            return Ok(stream);
        }

        let mut rounds = 0;
        let mut other_class = None;
        let mut exclude: Vec<ReplicaId> = left.into_iter().collect();
        loop {
            let error = match self.start(&request, &target, received.clone(), &exclude).await {
                Ok(stream) => return Ok(stream),
                Err(error) => error,
            };
            let needs_class = error.reason == Reason::CannotResume;
            let is_late = Instant::now() >= latest;
            let may_leave_class = !received.has_tokens()
                || request.after_loss.failover.allows_other_class(is_attached, is_late);

            let is_class_unavailable = needs_class || ((is_attached || is_late) && is_retryable(&error));
            if may_leave_class && is_class_unavailable && !is_planned && !target.numerics_class.is_empty() {
                target.numerics_class.clear();
                continue;
            }
            if let Some(error) = self.version_is_gone(&request.target, &received, &error) {
                return Err(error);
            }

            // A client that cannot go on elsewhere waits for this coordinator to hear from the others.
            let may_pass = is_retryable(&error)
                || (error.reason == Reason::WrongCoordinator && !request.after_loss.resumes);
            let is_refused = error.reason == Reason::UnknownAdapter && !received.has_tokens();
            if !may_pass || is_late || is_refused || (needs_class && is_planned) {
                // Only some rounds try a dead replica of the class, and the result must not depend on which was last.
                return Err(other_class.filter(|_| error.reason == Reason::NoReplica).unwrap_or(error));
            }

            other_class = needs_class.then_some(error).or(other_class);
            exclude.clear();
            rounds += 1;

            // All streams of a lost node look for another one at the same time.
            sleep(CONTINUE_PAUSE.jittered(rounds, self.random.next_u64())).await;
        }
    }

    /// Asks only the replica that a stream has lost, whose node is probably restarting. Returns `None` if it is not back in time.
    async fn continue_after_restart(
        &self,
        request: &ClientRequest,
        target: &Target,
        received: &Received,
        own: ReplicaId,
    ) -> Option<ReplicaStream> {
        let ask_until_back = async {
            loop {
                sleep(RESTART_PAUSE.jittered(1, self.random.next_u64())).await;

                let snapshot = self.current.load_full();
                let ready = snapshot.table.ready(&target.model).map(|candidate| candidate.fence.replica);
                let others: Vec<ReplicaId> = ready.filter(|replica| *replica != own).collect();

                match self.start(request, target, received.clone(), &others).await {
                    Ok(stream) => return Some(stream),
                    Err(error) if is_absence(&error) => {}
                    Err(_) => return None,
                }
            }
        };

        timeout(received.restart_wait, ask_until_back).await.ok()?
    }

    /// Returns the error of a stream whose version has been removed, or is not worth waiting for because another one can start over.
    fn version_is_gone(
        &self,
        named: &Target,
        received: &Received,
        error: &RequestError,
    ) -> Option<RequestError> {
        let version = received.version.as_ref()?;
        let snapshot = self.current.load();
        let is_replaceable = || {
            let mut served = snapshot.table.served();
            served.any(|other| *other.model == named.model && other.version != version && other.ready > 0)
        };
        let is_gone = match error.reason {
            Reason::UnknownModel => snapshot.table.contains(&named.model),
            _ => received.may_change_version && is_retryable(error) && is_replaceable(),
        };

        let text = format!(
            "version {version} no longer serves, and another cannot continue its answer: send the request again"
        );
        (is_gone && named.version.is_none()).then(|| RequestError::new(Reason::CannotResume, text))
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
    pub(crate) fn check_received(
        &self,
        request: &ClientRequest,
        start: &StreamStart,
        choices: &[ReceivedChoice],
    ) -> Result<(), RequestError> {
        let snapshot = self.current.load();
        let digest = StreamDigest::of(request, start);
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
    pub(crate) async fn wait_for_stream_keys(&self, context: &CallContext) -> Result<(), RequestError> {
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
}

/// Estimates the length of a prompt. Text is not tokenized here.
fn prompt_tokens(prompt: Option<&Prompt>) -> u32 {
    match prompt {
        // The largest request has fewer.
        Some(Prompt::Tokens(tokens)) => u32::try_from(tokens.ids.len()).unwrap_or(u32::MAX),
        Some(Prompt::Text(text)) => text_tokens(text),
        Some(Prompt::Infill(texts)) => text_tokens(&texts.prefix).saturating_add(text_tokens(&texts.suffix)),
        Some(Prompt::ChatInput(chat)) => chat.estimated_tokens(),
        _ => 0,
    }
}
