//! Moves conversations off a replica that is about to stop, so that their next turn is still cached.
//!
//! For example, an admin drains node 2. Replica 7 there holds a conversation of 90,000 tokens, whose user is reading the last answer.
//!
//! 1. The gateway still has the conversation's last request. Routing says that replica 7 is stopping, and picks replica 9 as the successor.
//! 2. The gateway sends that request to replica 9 as a *warm-up*. Replica 9 pulls or computes the prompt's blocks.
//! 3. Meanwhile the gateway tells node 2, four times a second, that one conversation is pending. Node 2 keeps the engine running.
//! 4. The warm-up ends. From now on the conversation is routed to replica 9, and node 2 hears that nothing is pending and stops the engine.
//!
//! If no replica takes the conversation, the gateway gives up, so that node 2 need not wait. The next turn then computes its whole prompt.
//! The same holds once an engine has crashed during the conversation's warm-up, which might crash every other one too.
//!
//! Routing decides which conversations move, and where. A warm-up passes no admission and has no usage record, so no tenant pays for it.
//!
//! ```text
//! state     the handover of one conversation: its running warm-up, its refusals, and when to give up
//! warm_up   the call that caches one conversation on its successor
//! progress  the counts of pending, warm and cold conversations for one stopping replica
//! ```

mod progress;
mod state;
mod warm_up;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt, TryStreamExt};
use helixflow_model::{DataRank, Epoch, Fence, HandoverProgress, ReplicaId, RequestId};
use helixflow_policy::routing::{
    Candidate, GatewayPosition, HandoverNeed, InFlight, Pick, PickContext, WantedAdapter, admit,
    handover_need, pick_successor, sort_for_warm_ups,
};
use helixflow_proto::context::CallContext;
use helixflow_proto::v1::UpdateHandoverRequest;
use tokio::time::{Instant, sleep_until, timeout};

use self::progress::ReplicaProgress;
use self::state::Handover;
use self::warm_up::{IdleConversation, WarmUpResult};
use crate::dispatch::Dispatch;
use crate::dispatch::client_request::ClientRequest;
use crate::dispatch::conversations::Conversation;
use crate::dispatch::prompt_cache::TenantSalt;
use crate::nodes::snapshot::Snapshot;

/// How often the gateway looks for due warm-ups and reports to the stopping replicas. A node stops waiting for a silent gateway.
const ROUND_INTERVAL: Duration = Duration::from_millis(250);
/// How long a report to a node may take.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the gateway looks for conversations to forget while none has to move.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);
/// Most warm-ups that one gateway runs at a time.
const MAX_WARM_UPS: usize = 16;

/// The handovers of one gateway.
pub(crate) struct Handovers {
    dispatch: Dispatch,
    /// The conversations that have to move, by their ids.
    handovers: BTreeMap<u64, Handover>,
    /// The stopping replicas that hold, or have held, conversations of this gateway.
    stopping: BTreeMap<Fence, ReplicaProgress>,
    running_warm_ups: FuturesUnordered<BoxFuture<'static, WarmUpResult>>,
    running_reports: FuturesUnordered<BoxFuture<'static, ()>>,
    /// The time of the last look at all conversations, and the epoch of the cluster's state then.
    last_sweep: Option<(Instant, Epoch)>,
}

impl Handovers {
    pub(crate) fn new(dispatch: Dispatch) -> Self {
        Self {
            dispatch,
            handovers: BTreeMap::new(),
            stopping: BTreeMap::new(),
            running_warm_ups: FuturesUnordered::new(),
            running_reports: FuturesUnordered::new(),
            last_sweep: None,
        }
    }

    /// Runs for as long as it is polled.
    pub(crate) async fn run(mut self) {
        loop {
            if self.is_sweep_due() {
                self.start_due_warm_ups();
                self.report_to_stopping_replicas();
            }

            // An idle gateway must use no CPU, so it sleeps until it has a conversation again.
            if self.dispatch.conversations.is_empty()
                && self.stopping.is_empty()
                && self.running_warm_ups.is_empty()
            {
                self.dispatch.conversations.arrived.notified().await;
            }

            self.drive_calls_until(Instant::now() + ROUND_INTERVAL).await;
        }
    }

    /// Whether this round has to look at the conversations. They are kept for hours, and nearly always nothing concerns them.
    fn is_sweep_due(&self) -> bool {
        let snapshot = self.dispatch.current.load();
        let is_moving =
            snapshot.table.may_need_handovers() || !self.handovers.is_empty() || !self.stopping.is_empty();

        // A change of the state may have removed a model or a tenant, whose conversations must be forgotten at once.
        let is_outdated = |(time, epoch): (Instant, Epoch)| {
            time.elapsed() >= SWEEP_INTERVAL || epoch != snapshot.state.epoch()
        };

        is_moving || self.last_sweep.is_none_or(is_outdated)
    }

    /// Polls the running warm-ups and reports until the next round is due.
    async fn drive_calls_until(&mut self, next_round: Instant) {
        loop {
            tokio::select! {
                biased;
                () = sleep_until(next_round) => return,
                Some(result) = self.running_warm_ups.next() => self.finish_warm_up(result),
                Some(()) = self.running_reports.next() => {}
            }
        }
    }

    /// Starts the warm-ups that are due.
    fn start_due_warm_ups(&mut self) {
        let snapshot = self.dispatch.current.load_full();
        let conversations = self.live_conversations(&snapshot);
        self.last_sweep = Some((Instant::now(), snapshot.state.epoch()));

        // A rank gets one warm-up at a time, so that its live requests keep most of each step.
        let mut busy_ranks: BTreeSet<DataRank> =
            self.handovers.values().filter_map(Handover::successor).collect();

        // A handover that is not carried over into this round is dropped, which cancels its warm-up.
        let mut earlier_handovers = std::mem::take(&mut self.handovers);
        let mut unfinished = BTreeSet::new();

        for idle in &conversations {
            let id = idle.conversation.id;
            let earlier = earlier_handovers.remove(&id);
            let Some(handover) = self.advance(&snapshot, idle, earlier, &mut busy_ranks) else {
                continue;
            };

            if !handover.is_given_up() {
                unfinished.insert(id);
            }
            self.handovers.insert(id, handover);
        }

        // A stopping replica waits only for the conversations that may still move.
        let live: BTreeSet<u64> = conversations.iter().map(|idle| idle.conversation.id).collect();
        for progress in self.stopping.values_mut() {
            progress.settle(&unfinished, &live);
        }
    }

    /// Returns the conversations that a handover could still help, in the order of their warm-ups, and forgets all others.
    fn live_conversations(&self, snapshot: &Snapshot) -> Vec<IdleConversation> {
        let mut live = Vec::new();

        for conversation in self.dispatch.conversations.all() {
            let idle = self.with_idle_time(&conversation).filter(|idle| {
                idle.describe().is_worth_keeping(&snapshot.state, &snapshot.table)
                    && self.may_continue(snapshot, &conversation)
            });

            match idle {
                Some(idle) => live.push(idle),
                None => self.dispatch.conversations.forget(&conversation),
            }
        }

        sort_for_warm_ups(live, IdleConversation::describe)
    }

    /// Adds the time since the conversation's last turn. Returns `None` if its replica is no longer known to have had that turn.
    fn with_idle_time(&self, conversation: &Arc<Conversation>) -> Option<IdleConversation> {
        let prefix = self.dispatch.prefixes.find(&conversation.request.cache.prefix);
        let idle_at_home = prefix.idle_at(conversation.home)?;

        // A warm-up counts as a use of the cache, but it is no turn. So the idle time from before it is added.
        let idle_time = idle_at_home + conversation.earlier_idle;
        Some(IdleConversation { conversation: Arc::clone(conversation), idle_time })
    }

    /// Whether the tenant could send the conversation's next turn to this gateway, and would find the same cache.
    fn may_continue(&self, snapshot: &Snapshot, conversation: &Conversation) -> bool {
        let ClientRequest { cache, context, target, .. } = &*conversation.request;
        let state = &snapshot.state;

        // An erasure and a restore change the tenant's salt, and new weights of an adapter change its hash.
        let has_same_salt = cache.salt == TenantSalt::of(state, &context.tenant);
        let adapter_sha256 =
            state.adapters().get(target.name()).map_or("", |adapter| &adapter.weights.sha256);
        let has_same_adapter = adapter_sha256 == target.adapter_sha256();

        let gateway = GatewayPosition { region: &self.dispatch.region, quorum_age: snapshot.quorum_age };

        has_same_salt
            && has_same_adapter
            && snapshot.table.contains(&target.model)
            && state.may_use(&context.tenant, target.name())
            && admit(state, gateway, &context.tenant, target.name()).is_ok()
    }

    /// Takes one conversation's handover a step further. Returns `None` if the conversation need not move, or can no longer.
    fn advance(
        &mut self,
        snapshot: &Snapshot,
        idle: &IdleConversation,
        earlier: Option<Handover>,
        busy_ranks: &mut BTreeSet<DataRank>,
    ) -> Option<Handover> {
        let conversation = &idle.conversation;
        let need = self.need(snapshot, conversation);

        // A new turn may have taken the conversation to a third replica. The earlier attempts then no longer apply.
        let earlier = earlier.filter(|handover| handover.involves(conversation.home));

        let mut handover = match need {
            HandoverNeed::Stopping(_) | HandoverNeed::OtherVersion => {
                earlier.unwrap_or_else(|| Handover::new(conversation.home))
            }
            // A running warm-up may finish even so, since its work would be lost otherwise.
            HandoverNeed::None | HandoverNeed::Missed => earlier.filter(Handover::is_warming_up)?,
        };

        if handover.is_due() {
            self.try_warm_up(snapshot, idle, &mut handover, busy_ranks);
        }

        // Only a stopping replica waits. A conversation that follows a canary's share holds nobody up.
        if let HandoverNeed::Stopping(replica) = need {
            self.stopping.entry(replica.fence).or_default().add(conversation.id);
        }

        Some(handover)
    }

    /// Asks routing whether the conversation has to leave its replica.
    fn need<'a>(&self, snapshot: &'a Snapshot, conversation: &Conversation) -> HandoverNeed<'a> {
        let target = &conversation.request.target;
        let version = target.version.as_deref();
        let in_flight = |rank| snapshot.in_flight(rank);

        self.with_pick_context(snapshot, &conversation.request, &[], |context| {
            handover_need(&snapshot.table, &target.model, version, conversation.home, context, in_flight)
        })
    }

    /// Starts a warm-up if the conversation has a successor that is free.
    fn try_warm_up(
        &self,
        snapshot: &Snapshot,
        idle: &IdleConversation,
        handover: &mut Handover,
        busy_ranks: &mut BTreeSet<DataRank>,
    ) {
        let request = &idle.conversation.request;

        let successor = self.choose_successor(snapshot, request, handover.refused_by(), busy_ranks);
        let Some(successor) = successor.filter(|_| !handover.is_refused_too_often()) else {
            let has_ready_replica = snapshot.table.ready(&request.target.model).next().is_some();
            handover.record_no_successor(has_ready_replica);
            return;
        };

        // Waiting for a busy successor is no reason to give up. A later round tries again.
        handover.record_successor();
        let rank = successor.candidate.rank;
        if busy_ranks.len() >= MAX_WARM_UPS || busy_ranks.contains(&rank) {
            return;
        }

        if request.retries(&self.dispatch).is_suspect() {
            handover.give_up();
            return;
        }

        // The warm-up ends early if the conversation is forgotten, as after an erasure, or if the handover is dropped.
        let cancel = idle.conversation.forgotten.child_token();
        let warm_up = self.dispatch.warm_up(snapshot, idle.clone(), &successor, cancel.clone());
        self.running_warm_ups.push(warm_up);

        busy_ranks.insert(rank);
        handover.record_start(rank, cancel.drop_guard());
    }

    /// Asks routing for the replica that is to get the conversation.
    fn choose_successor<'a>(
        &self,
        snapshot: &'a Snapshot,
        request: &ClientRequest,
        refused_by: &[ReplicaId],
        busy_ranks: &BTreeSet<DataRank>,
    ) -> Option<Pick<'a>> {
        let ClientRequest { target, cache, .. } = request;

        // No load report shows a running warm-up yet. Without this estimate, all conversations would choose the same successor.
        let in_flight = |rank| {
            let live = snapshot.in_flight(rank);
            let warm_up_tokens = if busy_ranks.contains(&rank) { cache.prefix.tokens() } else { 0 };
            InFlight { prompt_tokens: live.prompt_tokens.saturating_add(warm_up_tokens), ..live }
        };

        self.with_pick_context(snapshot, request, refused_by, |context| {
            pick_successor(&snapshot.table, &target.model, target.version.as_deref(), context, in_flight)
        })
    }

    /// Calls a routing function with the constraints that the conversation's next turn will have.
    fn with_pick_context<T>(
        &self,
        snapshot: &Snapshot,
        request: &ClientRequest,
        exclude: &[ReplicaId],
        decide: impl FnOnce(&PickContext<'_>) -> T,
    ) -> T {
        let adapter =
            request.target.adapter.as_ref().map(|adapter| WantedAdapter::new(&snapshot.state, adapter));

        decide(&PickContext {
            region: &self.dispatch.region,
            permitted: snapshot.permitted_regions(&request.context.tenant),
            exclude,
            prefix: self.dispatch.prefixes.find(&request.cache.prefix),
            adapter: adapter.as_ref(),
            random: self.dispatch.random.next_u64(),
        })
    }

    /// Routes the conversation to its successor from now on, or notes that the successor has refused it.
    fn finish_warm_up(&mut self, result: WarmUpResult) {
        let WarmUpResult { idle, successor, usage, error } = result;
        let IdleConversation { conversation, idle_time } = idle;

        let retries = conversation.request.retries(&self.dispatch);
        let has_crashed = error.is_some_and(|error| retries.charge_warm_up(&error, successor.replica));

        // A cancelled warm-up ends here too. Its handover is gone by then, or has another successor.
        let Some(handover) = self.handovers.get_mut(&conversation.id) else { return };
        if handover.successor() != Some(successor) {
            return;
        }

        match usage {
            Some(usage) => {
                handover.record_success();
                self.dispatch.prefixes.record_cached(&conversation.request.cache.prefix, successor);
                self.dispatch.conversations.rehome(&conversation, successor, idle_time);

                for (fence, progress) in &mut self.stopping {
                    if fence.replica == conversation.home.replica {
                        progress.record_warm(conversation.id, &usage);
                    }
                }
            }
            None if has_crashed => handover.give_up(),
            None => handover.record_refusal(successor.replica),
        }

        // The successor is free again, so the next conversation need not wait for the next round.
        self.start_due_warm_ups();
    }

    /// Tells each stopping replica how many of its conversations are left, and forgets the replicas that need no further report.
    fn report_to_stopping_replicas(&mut self) {
        let snapshot = self.dispatch.current.load_full();

        for (fence, mut progress) in std::mem::take(&mut self.stopping) {
            let Some(replica) = snapshot.table.callable().find(|candidate| candidate.fence == fence) else {
                continue;
            };

            let due_report = progress.report(Instant::now());
            if let Some(counts) = due_report
                && let Some(call) = self.send_report(&snapshot, replica, counts)
            {
                self.running_reports.push(call);
            }

            // A replica that is still leaving may get further turns, which add to the same counts.
            if due_report.is_some() || snapshot.table.is_leaving(fence) {
                self.stopping.insert(fence, progress);
            }
        }
    }

    /// Returns the call that sends a replica its progress, or `None` if there is no way to its node.
    fn send_report(
        &self,
        snapshot: &Snapshot,
        replica: &Candidate,
        progress: HandoverProgress,
    ) -> Option<BoxFuture<'static, ()>> {
        let node = snapshot.node(replica)?;
        let channel = snapshot.channel(replica, node, self.dispatch.thread)?;

        let context = CallContext::new(RequestId::from_random(self.dispatch.random.next_u64()));
        let request = UpdateHandoverRequest {
            fence: Some(replica.fence.into()),
            incarnation: snapshot.incarnation(),
            coordinator: self.dispatch.conversations.coordinator.0,
            progress: Some(progress.into()),
        };

        let call = async move {
            let replies = channel.call([&request, &UpdateHandoverRequest::default()], &context).await?;
            replies.try_collect::<Vec<_>>().await
        };

        // A lost report needs no retry, since the next round sends another.
        Some(timeout(REPORT_TIMEOUT, call).map(drop).boxed())
    }
}
