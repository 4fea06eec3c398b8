//! Handovers: warms up other replicas with the conversations of one that is about to stop, and tells its node how many are left.
//!
//! ```text
//! tally    the outcome of each conversation of one replica
//! warm_up  the call that caches one conversation on its successor
//! ```
//!
//! Routing decides which conversations move and where. A warm-up passes no admission and has no record, so no tenant pays for it.

mod tally;
mod warm_up;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt, TryStreamExt};
use helixflow_model::{DataRank, Fence, HandoverProgress, ReplicaId, RequestId};
use helixflow_policy::routing::{
    Candidate, GatewayPosition, HandoverNeed, InFlight, PickContext, WantedAdapter, admit, handover_need,
    pick_successor,
};
use helixflow_proto::context::CallContext;
use helixflow_proto::v1::UpdateHandoverRequest;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::DropGuard;

use self::tally::Tally;
use self::warm_up::WarmUpEnd;
use crate::dispatch::Dispatch;
use crate::dispatch::client_request::ClientRequest;
use crate::dispatch::conversations::Conversation;
use crate::dispatch::prompt_cache::TenantSalt;
use crate::nodes::snapshot::Snapshot;

/// The interval of the rounds, which renew the leases at draining replicas.
const INTERVAL: Duration = Duration::from_millis(250);
const UPDATE_TIMEOUT: Duration = Duration::from_secs(2);
/// A conversation is forgotten after this idle time. Hosted services drop their prompt caches after five minutes too.
const MAX_IDLE: Duration = Duration::from_secs(300);
/// The warm-ups of one gateway at a time, each on a replica of its own.
const MAX_WARM_UPS: usize = 16;
/// A conversation is given up after so many refusals, or when no replica could have taken it for this long.
const MAX_REFUSALS: usize = 3;
const PATIENCE: Duration = Duration::from_secs(3);
/// After this pause it is tried again, but its replica no longer waits for it.
const RETRY_PAUSE: Duration = Duration::from_secs(60);

/// The handovers of one gateway.
pub(crate) struct Handovers {
    dispatch: Dispatch,
    tallies: BTreeMap<Fence, Tally>,
    /// By the id of the conversation.
    moves: BTreeMap<u64, Move>,
    warm_ups: FuturesUnordered<BoxFuture<'static, WarmUpEnd>>,
    updates: FuturesUnordered<BoxFuture<'static, ()>>,
}

/// The attempts to move one conversation.
struct Move {
    from: DataRank,
    refused_by: Vec<ReplicaId>,
    /// The last time at which a replica could have taken it.
    had_successor: Instant,
    given_up: Option<Instant>,
    /// The successor of the running warm-up, and the guard that ends it.
    running: Option<(DataRank, DropGuard)>,
}

impl Handovers {
    pub(crate) fn new(dispatch: Dispatch) -> Self {
        Self {
            dispatch,
            tallies: BTreeMap::new(),
            moves: BTreeMap::new(),
            warm_ups: Default::default(),
            updates: Default::default(),
        }
    }

    /// Runs for as long as it is polled.
    pub(crate) async fn run(mut self) {
        loop {
            let has_work = self.round();
            self.update_nodes();
            if !has_work && self.tallies.is_empty() && self.warm_ups.is_empty() {
                self.dispatch.conversations.arrived.notified().await;
            }

            let next = Instant::now() + INTERVAL;
            loop {
                tokio::select! {
                    biased;
                    () = sleep_until(next) => break,
                    Some(end) = self.warm_ups.next() => self.finish(end),
                    Some(()) = self.updates.next() => {}
                }
            }
        }
    }

    /// Forgets the conversations that have ended, and starts the warm-ups that are due. Returns whether any conversation is kept.
    fn round(&mut self) -> bool {
        let snapshot = self.dispatch.current.load_full();
        let mut kept = Vec::new();
        for conversation in self.dispatch.conversations.all() {
            match self.idle_time(&snapshot, &conversation) {
                Some(idle) => kept.push((idle, conversation)),
                None => self.dispatch.conversations.forget(&conversation),
            }
        }

        // The most recent ones are the most likely to go on.
        kept.sort_by_key(|(idle, conversation)| (*idle, conversation.id));

        let mut before = std::mem::take(&mut self.moves);
        let mut pending = BTreeSet::new();
        let mut busy: BTreeSet<DataRank> =
            before.values().filter_map(|attempts| Some(attempts.running.as_ref()?.0)).collect();
        for (idle, conversation) in &kept {
            let Conversation { id, home, .. } = &**conversation;
            let request = &conversation.request;
            let need = self.route(&snapshot, request, &[], |context| {
                handover_need(
                    &snapshot.table,
                    &request.target.model,
                    request.target.version.as_deref(),
                    *home,
                    context,
                    |rank| snapshot.in_flight(rank),
                )
            });

            let known = before
                .remove(id)
                .filter(|attempts| attempts.from == *home || attempts.successor() == Some(*home));
            let mut attempts = match (need, known) {
                (HandoverNeed::Stopping(_) | HandoverNeed::OtherVersion, known) => {
                    known.unwrap_or_else(|| Move::new(*home))
                }
                (_, Some(known)) if known.running.is_some() => known,
                _ => continue,
            };

            if attempts.is_due() {
                self.start(&snapshot, conversation, *idle, &mut attempts, &mut busy);
            }

            if let HandoverNeed::Stopping(replica) = need {
                self.tallies.entry(replica.fence).or_default().add(*id);
            }

            pending.extend(attempts.given_up.is_none().then_some(*id));
            self.moves.insert(*id, attempts);
        }

        let ids: BTreeSet<u64> = kept.iter().map(|(_, conversation)| conversation.id).collect();
        self.tallies.values_mut().for_each(|tally| tally.settle(&pending, &ids));
        !kept.is_empty()
    }

    /// Returns `None` for a conversation that is over, or that its tenant could no longer continue here. An erasure and a restore
    /// change the tenant's salt.
    fn idle_time(&self, snapshot: &Snapshot, conversation: &Conversation) -> Option<Duration> {
        let ClientRequest { cache, context, target, .. } = &*conversation.request;
        let state = &snapshot.state;
        let gateway = GatewayPosition { region: &self.dispatch.region, quorum_age: snapshot.quorum_age };
        let adapter = state.adapters().get(target.name()).map_or("", |current| &current.weights.sha256);
        let is_valid = cache.salt == TenantSalt::of(state, &context.tenant)
            && snapshot.table.contains(&target.model)
            && adapter == target.adapter_sha256()
            && state.may_use(&context.tenant, target.name())
            && admit(state, gateway, &context.tenant, target.name()).is_ok();

        let idle = self.dispatch.prefixes.find(&cache.prefix).idle_at(conversation.home)?
            + conversation.earlier_idle;
        (is_valid && idle < MAX_IDLE).then_some(idle)
    }

    /// Calls a routing function with the constraints that the conversation's next turn will have.
    fn route<T>(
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

    /// Starts a warm-up unless the conversation's successor is busy with another, or gives the conversation up.
    fn start(
        &self,
        snapshot: &Snapshot,
        conversation: &Arc<Conversation>,
        idle: Duration,
        attempts: &mut Move,
        busy: &mut BTreeSet<DataRank>,
    ) {
        let ClientRequest { target, cache, .. } = &*conversation.request;
        // A running warm-up is in no report yet.
        let own = |rank| {
            let live = snapshot.in_flight(rank);
            let warming = if busy.contains(&rank) { cache.prefix.tokens() } else { 0 };
            InFlight { prompt_tokens: live.prompt_tokens.saturating_add(warming), ..live }
        };

        let successor = self.route(snapshot, &conversation.request, &attempts.refused_by, |context| {
            pick_successor(&snapshot.table, &target.model, target.version.as_deref(), context, own)
        });
        let Some(successor) = successor.filter(|_| attempts.refused_by.len() < MAX_REFUSALS) else {
            if attempts.had_successor.elapsed() >= PATIENCE
                || snapshot.table.ready(&target.model).next().is_none()
            {
                *attempts = Move { given_up: Some(Instant::now()), ..Move::new(attempts.from) };
            }
            return;
        };

        attempts.had_successor = Instant::now();
        if busy.len() < MAX_WARM_UPS && busy.insert(successor.candidate.rank) {
            let cancel = conversation.forgotten.child_token();
            self.warm_ups.push(self.dispatch.warm_up(
                snapshot,
                Arc::clone(conversation),
                idle,
                &successor,
                cancel.clone(),
            ));

            attempts.running = Some((successor.candidate.rank, cancel.drop_guard()));
        }
    }

    fn finish(&mut self, WarmUpEnd { conversation, idle, successor, usage }: WarmUpEnd) {
        let known =
            self.moves.get_mut(&conversation.id).filter(|attempts| attempts.successor() == Some(successor));
        let Some(attempts) = known else { return };
        attempts.running = None;
        attempts.had_successor = Instant::now();

        match usage {
            Some(usage) => {
                attempts.given_up = None;
                self.dispatch.prefixes.record_cached(&conversation.request.cache.prefix, successor);
                self.dispatch.conversations.rehome(&conversation, successor, idle);
                let own =
                    self.tallies.iter_mut().filter(|(fence, _)| fence.replica == conversation.home.replica);
                own.for_each(|(_, tally)| tally.record_warm(conversation.id, &usage));
            }
            None => attempts.refused_by.push(successor.replica),
        }

        self.round();
    }

    /// Sends each stopping replica its progress.
    fn update_nodes(&mut self) {
        let snapshot = self.dispatch.current.load_full();
        let mut tallies = std::mem::take(&mut self.tallies);
        tallies.retain(|fence, tally| {
            let Some(replica) = snapshot.table.callable().find(|candidate| candidate.fence == *fence) else {
                return false;
            };
            let progress = tally.report(Instant::now());
            self.updates.extend(progress.and_then(|progress| self.update(&snapshot, replica, progress)));
            progress.is_some() || snapshot.table.is_leaving(*fence)
        });

        self.tallies = tallies;
    }

    /// A lost update needs no retry, since the next round sends another.
    fn update(
        &self,
        snapshot: &Snapshot,
        replica: &Candidate,
        progress: HandoverProgress,
    ) -> Option<BoxFuture<'static, ()>> {
        let channel = snapshot.channel(replica, snapshot.node(replica)?, self.dispatch.thread)?;
        let context = CallContext::new(RequestId::from_random(self.dispatch.random.next_u64()));
        let update = UpdateHandoverRequest {
            fence: Some(replica.fence.into()),
            incarnation: snapshot.incarnation(),
            coordinator: self.dispatch.conversations.coordinator.0,
            progress: Some(progress.into()),
        };

        let call = async move {
            channel
                .call([&update, &UpdateHandoverRequest::default()], &context)
                .await?
                .try_collect::<Vec<_>>()
                .await
        };
        Some(timeout(UPDATE_TIMEOUT, call).map(drop).boxed())
    }
}

impl Move {
    fn new(from: DataRank) -> Self {
        Self { from, refused_by: Vec::new(), had_successor: Instant::now(), given_up: None, running: None }
    }

    fn successor(&self) -> Option<DataRank> {
        self.running.as_ref().map(|(successor, _)| *successor)
    }

    fn is_due(&self) -> bool {
        self.running.is_none() && self.given_up.is_none_or(|at| at.elapsed() >= RETRY_PAUSE)
    }
}
