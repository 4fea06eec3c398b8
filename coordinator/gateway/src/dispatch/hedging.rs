//! Retries and hedged requests: calls replicas in turn until one accepts the request. While a node does not respond, the
//! next one is called in parallel, and the first response wins.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use futures::future::{BoxFuture, Either, select};
use helixflow_model::ReplicaId;
use helixflow_policy::routing::{
    Candidate, ExpectedHit, GatewayPosition, NoReplica, PickContext, WantedAdapter, admit, pick,
};
use helixflow_proto::context::{CallContext, Priority};
use helixflow_proto::error::Reason;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Status;

use super::Dispatch;
use super::attempts::Retries;
use super::client_request::ClientRequest;
use super::gaps::{GapWait, REPORT_DELAY, RoundOutcome};
use crate::accounting::request_log::Step;
use crate::nodes::channels::NodeChannel;
use crate::nodes::circuit_breaker::{CircuitBreaker, START_TIMEOUT};
use crate::nodes::refusal::{is_replica_fault, is_retryable, lost, most_specific, node_error, other_class};
use crate::nodes::snapshot::{NodeLink, Snapshot};
use crate::request::error::RequestError;
use crate::request::target::Target;

/// The most replicas that are asked before a refusal counts. Those whose engines get the request also cost its retry budget.
const MAX_ASKED: usize = 4;
/// Another node is asked as well once one has sent nothing for this long, neither for this request nor for others.
const HEDGE_DELAY: Duration = Duration::from_millis(500);
/// The same for each token of this prompt and of those before it: a slow machine tokenizes a hundred thousand a second, and sends nothing meanwhile.
const HEDGE_DELAY_PER_TOKEN: Duration = Duration::from_micros(10);
/// The same for a JSON schema, which a node compiles first, and for images, which its engine decodes first. Either can take seconds.
const HEDGE_DELAY_FOR_PREPARATION: Duration = Duration::from_secs(3);
/// A node that sends no first message within this time counts as silent, even if the client's deadline has passed.
const MIN_FAILURE_TIME: Duration = Duration::from_secs(1);
/// A request is refused if the queue takes this many times as long as its deadline leaves.
const QUEUE_MARGIN: u32 = 3;
/// A held request whose replica is full tries again after this time, or up to twice as long.
const FULL_QUEUE_PAUSE_MS: u64 = 250;
/// Deadlines are sent in whole milliseconds, so the node may see one pass earlier by this much.
const DEADLINE_RESOLUTION: Duration = Duration::from_millis(1);

/// How a replica is called.
pub(crate) struct Call<'a> {
    pub(crate) snapshot: &'a Snapshot,
    pub(crate) candidate: &'a Candidate,
    pub(crate) node: &'a Arc<NodeLink>,
    pub(crate) channel: NodeChannel,
    /// The part of the prompt that the replica probably has in its cache.
    pub(crate) hit: ExpectedHit,
    /// Whether the engine is to put the request on probation.
    pub(crate) is_suspect: bool,
}

/// A call with retries and hedging, and the replicas that it has tried.
pub(crate) struct HedgedCall<'a, F> {
    dispatch: &'a Dispatch,
    target: &'a Target,
    context: &'a CallContext,
    /// None for a call that generates nothing.
    request: Option<&'a ClientRequest>,
    /// The length of the text or prompt in tokens.
    tokens: u32,
    /// Whether it is a new request: a continued answer goes first in the queue of a node, and other calls have none.
    waits_in_queue: bool,
    /// Whether the request is held while its model's replicas are silent or restarting. A continued stream has its own wait.
    waits_in_gaps: bool,
    /// The replica that has the tokens of a continued stream in its cache.
    earlier: Option<ReplicaId>,
    call: F,
    tried: Mutex<Vec<ReplicaId>>,
    asked: AtomicUsize,
    /// Whether one of those asked has not answered, or has not reported lately.
    has_met_silence: AtomicBool,
    /// None for a call that computes nothing.
    retries: Option<Retries<'a>>,
}

impl<'a, T, A, F> HedgedCall<'a, F>
where
    T: Send + 'a,
    A: Future<Output = Result<T, Status>> + Send + 'a,
    F: Fn(Call<'_>) -> A + Sync,
{
    pub(crate) fn new(
        dispatch: &'a Dispatch,
        target: &'a Target,
        context: &'a CallContext,
        request: Option<&'a ClientRequest>,
        tokens: u32,
        call: F,
    ) -> Self {
        let tried = Mutex::default();
        let asked = AtomicUsize::new(0);
        Self {
            dispatch,
            target,
            context,
            request,
            tokens,
            waits_in_queue: false,
            waits_in_gaps: dispatch.batch_line.is_none(),
            earlier: None,
            call,
            tried,
            asked,
            has_met_silence: AtomicBool::new(false),
            retries: None,
        }
    }

    /// Charges the failures of engines to the request, and stops once it may have no further attempt.
    pub(crate) fn with_retries(self, retries: Retries<'a>) -> Self {
        Self { retries: Some(retries), ..self }
    }

    /// Tells whether it begins a stream or continues one. A new request is refused if it would wait in a queue for too long.
    pub(crate) fn for_stream(self, is_new: bool) -> Self {
        Self { waits_in_queue: is_new, waits_in_gaps: self.waits_in_gaps && is_new, ..self }
    }

    /// Prefers the replica that has computed the stream so far.
    pub(crate) fn with_earlier(self, earlier: Option<ReplicaId>) -> Self {
        Self { earlier, ..self }
    }

    /// Leaves out these replicas.
    pub(crate) fn without(self, replicas: &[ReplicaId]) -> Self {
        Self { tried: Mutex::new(replicas.to_vec()), ..self }
    }

    /// Calls replicas until one accepts the request. It waits through a short gap, and with autoscaling for a replica to start.
    pub(crate) async fn run(&self) -> Result<T, RequestError> {
        if self.tried.lock().is_empty() && self.wakes() {
            self.dispatch.wake_queue.count_arrival(&self.target.model);
        }

        match self.try_or_wake().await {
            Err(error) if self.waits_in_gaps => Box::pin(self.wait_through_gap(error)).await,
            outcome => outcome,
        }
    }

    async fn wait_through_gap(&self, mut error: RequestError) -> Result<T, RequestError> {
        let mut gap = GapWait::new(self.dispatch, self.target, self.context);
        loop {
            let is_first_wait = !gap.has_waited();
            gap.wait(error, self.round_outcome()).await?;
            if is_first_wait {
                self.record(|| Step::Told("no replica answers: waiting for one to return".to_owned()));
            }

            self.forget_tried();
            error = match self.try_or_wake().await {
                Ok(answer) => return Ok(answer),
                Err(error) => error,
            };
        }
    }

    fn round_outcome(&self) -> RoundOutcome {
        if self.has_met_silence.load(Relaxed) {
            RoundOutcome::Silence
        } else if self.asked.load(Relaxed) > 0 {
            RoundOutcome::Refusals
        } else {
            RoundOutcome::NoReplica
        }
    }

    fn forget_tried(&self) {
        self.has_met_silence.store(false, Relaxed);
        self.tried.lock().clear();
        self.asked.store(0, Relaxed);
    }

    async fn try_or_wake(&self) -> Result<T, RequestError> {
        if self.wakes() {
            // Boxed, because the future of every request would have room for it.
            return Box::pin(self.run_or_hold()).await;
        }
        self.try_replicas().await
    }

    fn wakes(&self) -> bool {
        self.dispatch.batch_line.is_none()
            && self.dispatch.current.load().wakes(self.target, &self.context.tenant)
    }

    async fn run_or_hold(&self) -> Result<T, RequestError> {
        let Dispatch { current, wake_queue, random, stop, .. } = self.dispatch;
        let model = &self.target.model;

        let has_no_replica = || current.load().table.ready(model).next().is_none();
        let mut held = None;
        loop {
            let replaced = current.replaced();
            let had_no_replica = has_no_replica();
            let error = match self.try_replicas().await {
                Err(error) if is_retryable(&error) && self.wakes() => error,
                outcome => return outcome,
            };

            // All held requests reach the first replica at once, and those that do not fit keep their place.
            let is_full = held.is_some() && error.reason == Reason::QueueFull;
            if !is_full && !had_no_replica && !has_no_replica() {
                return Err(error);
            }

            let place = match &held {
                Some(place) => place,
                None => {
                    self.record(|| {
                        Step::Told("the model has no ready replica: waiting until one has started".to_owned())
                    });
                    held.insert(wake_queue.hold(model, &self.context.tenant)?)
                }
            };

            let next_try = async {
                if is_full {
                    sleep(Duration::from_millis(
                        FULL_QUEUE_PAUSE_MS + random.next_u64() % FULL_QUEUE_PAUSE_MS,
                    ))
                    .await;
                } else {
                    replaced.await;
                }
            };
            place.wait(next_try, self.context, stop).await?;
            self.forget_tried();
        }
    }

    async fn try_replicas(&self) -> Result<T, RequestError> {
        let mut refusal: Option<RequestError> = None;
        while self.asked.load(Relaxed) < MAX_ASKED {
            let replaced = self.dispatch.current.replaced();
            let snapshot = self.dispatch.current.load_full();
            let version = self.target.version.as_deref();
            let constraints =
                self.retries.map(|retries| retries.check(version)).transpose()?.unwrap_or_default();
            let (candidate, hit) = match self.pick(&snapshot, constraints.version.as_deref().or(version)) {
                Ok(picked) => picked,
                Err(why)
                    if self.tried.lock().is_empty()
                        && snapshot.may_be_incomplete(&why)
                        && self.dispatch.wait_for_reports(replaced, self.context).await =>
                {
                    continue;
                }
                // It sends the client to another coordinator.
                Err(why @ (NoReplica::OtherGateway { .. } | NoReplica::Stale { .. })) => {
                    return Err(snapshot.no_replica_error(&why));
                }
                // Why the tried replicas refused is more useful than that none is left.
                Err(why) => return Err(refusal.unwrap_or_else(|| snapshot.no_replica_error(&why))),
            };

            self.tried.lock().push(candidate.fence.replica);
            if !candidate.computes_as(&self.target.numerics_class) {
                refusal.get_or_insert_with(|| other_class(&self.target.numerics_class));
                continue;
            }

            self.asked.fetch_add(1, Relaxed);
            let outcome = match self.check_queue(&snapshot, candidate) {
                Ok(()) => self.ask(&snapshot, candidate, hit, constraints.is_suspect).await,
                Err(refused) => Err(refused),
            };

            let error = match outcome {
                Err(error) if is_retryable(&error) => error,
                outcome => return outcome,
            };
            refusal = Some(match refusal {
                Some(earlier) => most_specific(earlier, error),
                None => error,
            });
        }

        let text = "several replicas did not answer: send the request again";
        Err(refusal.unwrap_or_else(|| RequestError::new(Reason::NoReplica, text)))
    }

    /// Picks a replica if this gateway may serve the request. One snapshot decides both.
    fn pick<'s>(
        &self,
        snapshot: &'s Snapshot,
        version: Option<&str>,
    ) -> Result<(&'s Candidate, ExpectedHit), NoReplica> {
        let dispatch = self.dispatch;
        let gateway = GatewayPosition { region: &dispatch.region, quorum_age: snapshot.quorum_age };
        admit(&snapshot.state, gateway, &self.context.tenant, self.target.name())?;

        let adapter =
            self.target.adapter.as_ref().map(|adapter| WantedAdapter::new(&snapshot.state, adapter));
        let options = PickContext {
            region: &dispatch.region,
            permitted: snapshot.permitted_regions(&self.context.tenant),
            exclude: &self.tried.lock(),
            adapter: adapter.as_ref(),
            prefix: self
                .request
                .map(|request| dispatch.prefixes.find(&request.cache.prefix))
                .unwrap_or_default(),
            random: dispatch.random.next_u64(),
        };

        let model = &self.target.model;
        let in_flight = |replica| snapshot.in_flight(replica);
        let mut picked = pick(&snapshot.table, model, version, &options, in_flight)?;
        if let Some(earlier) = self.earlier {
            picked = picked.or_earlier(earlier, &snapshot.table, model, &options, in_flight);
        }

        self.record(|| Step::picked(&picked));
        Ok((picked.candidate, picked.hit))
    }

    /// Refuses a request whose deadline would pass in the queue, even if that were several times as fast as estimated.
    fn check_queue(&self, snapshot: &Snapshot, candidate: &Candidate) -> Result<(), RequestError> {
        let waits_last = self.waits_in_queue && self.context.priority != Priority::High;
        let limits = self.context.remaining().into_iter().chain(self.dispatch.queue_timeout);
        let Some(left) = limits.min().filter(|_| waits_last) else { return Ok(()) };

        let queue_time = candidate.queue_time(snapshot.in_flight(candidate.rank));
        if queue_time <= left.saturating_mul(QUEUE_MARGIN) {
            return Ok(());
        }

        let text = format!(
            "the request may wait {left:.1?}, but the queue time is about {queue_time:.0?}: allow more time, or retry later"
        );
        Err(RequestError::new(Reason::QueueFull, text))
    }

    fn record(&self, step: impl FnOnce() -> Step) {
        if let Some(request) = self.request {
            request.record.add(step());
        }
    }

    /// Asks one replica; others as well once its node is silent.
    async fn ask(
        &self,
        snapshot: &Snapshot,
        candidate: &Candidate,
        hit: ExpectedHit,
        is_suspect: bool,
    ) -> Result<T, RequestError> {
        let node = candidate.node;
        let Some(link) = snapshot.node(candidate) else { return Err(lost(node)) };
        let answer = pin!(self.answer(snapshot, candidate, link, hit, is_suspect));
        let before = snapshot.in_flight(candidate.rank).prompt_tokens;
        let tokenizing = HEDGE_DELAY_PER_TOKEN * self.tokens.saturating_add(before);

        let is_slow = self
            .request
            .is_some_and(|request| !request.message.json_schema.is_empty() || request.has_images());
        let preparing = if is_slow { HEDGE_DELAY_FOR_PREPARATION } else { Duration::ZERO };
        let silence = pin!(link.breaker.wait_for_silence(HEDGE_DELAY + tokenizing + preparing));
        let answer = match select(answer, silence).await {
            Either::Left((outcome, _)) => return outcome,
            Either::Right(((), answer)) => answer,
        };

        self.record(|| {
            Step::Told(format!("{node} is silent: sending a hedged request to another replica, if any"))
        });
        self.first_of(answer, self.hedge()).await
    }

    /// Tries other replicas while the first call waits.
    fn hedge(&self) -> BoxFuture<'_, Result<T, RequestError>> {
        Box::pin(self.try_replicas())
    }

    /// Returns what a silent replica answers, or what the others do.
    async fn first_of(
        &self,
        silent: Pin<&mut (impl Future<Output = Result<T, RequestError>> + Send)>,
        others: BoxFuture<'_, Result<T, RequestError>>,
    ) -> Result<T, RequestError> {
        match select(silent, others).await {
            Either::Left((Err(error), others)) if is_retryable(&error) => {
                others.await.map_err(|other| most_specific(other, error))
            }
            Either::Right((Err(error), silent)) if is_retryable(&error) => {
                silent.await.map_err(|other| most_specific(error, other))
            }
            Either::Left((outcome, _)) | Either::Right((outcome, _)) => outcome,
        }
    }

    /// Calls one replica and waits for its first message. Remembers whether its node answered.
    async fn answer(
        &self,
        snapshot: &Snapshot,
        candidate: &Candidate,
        node: &Arc<NodeLink>,
        hit: ExpectedHit,
        is_suspect: bool,
    ) -> Result<T, RequestError> {
        let id = candidate.node;
        let Some(channel) = snapshot.channel(candidate, node, self.dispatch.thread) else {
            return Err(lost(id));
        };

        let started = Instant::now();
        let latest = started + START_TIMEOUT;
        let until = self.context.deadline.map_or(latest, |deadline| deadline.min(latest));
        let pending_call = node.breaker.begin_call();
        let on_replica = snapshot.replica_breaker(candidate).map(CircuitBreaker::begin_call);
        let outcome =
            timeout_at(until, (self.call)(Call { snapshot, candidate, node, channel, hit, is_suspect }))
                .await;

        let took = started.elapsed();
        let is_answered = match &outcome {
            Ok(Ok(_)) => true,
            // Only a node gives a reason; the connection does not.
            Ok(Err(status)) => Reason::of(status).is_some(),
            Err(_) => false,
        };

        self.has_met_silence.fetch_or(!is_answered || candidate.age + took > REPORT_DELAY, Relaxed);

        let is_late = self.context.remaining().is_some_and(|left| left < DEADLINE_RESOLUTION);

        // A client that waits for less gives the node no chance.
        if is_answered || !is_late || took >= MIN_FAILURE_TIME {
            pending_call.end(is_answered, took);
        }

        if let Some(pending_call) = on_replica.filter(|_| is_answered) {
            // An engine that fails at once would otherwise look idle, and get the most requests.
            pending_call.end(!matches!(&outcome, Ok(Err(status)) if is_replica_fault(status)), took);
        }

        let error = match outcome {
            Ok(Ok(answer)) => {
                if let Some(request) = self.request {
                    self.dispatch.prefixes.record(&request.cache.prefix, candidate.rank, hit);
                }
                return Ok(answer);
            }
            _ if is_late => {
                return Err(RequestError::new(
                    Reason::DeadlineExceeded,
                    "the deadline passed before the first token",
                ));
            }
            Ok(Err(status)) => node_error(status, id),
            Err(_) => lost(id),
        };
        tracing::debug!(node = %id, replica = %candidate.fence.replica, reason = error.reason.as_str(), %error, "replica refused a request");

        self.record(|| {
            let reason = error.reason.as_str();
            Step::Told(if is_answered {
                format!("{id} refuses: {reason}")
            } else {
                format!("{id} does not answer")
            })
        });

        Err(match self.retries {
            Some(retries) => retries.charge(error, candidate.fence.replica),
            None => error,
        })
    }
}
