//! Rate limit and quota sync: reports usage to the leader and receives shares of the remainder, immediately when a request
//! is waiting and otherwise twice a second.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use helixflow_env::net::grpc::{self, ChannelOptions, ExpectedServer};
use helixflow_env::{Env, Network};
use helixflow_gateway::quotas::{MAX_WAITING, Quotas, RedisCounters, Waiting};
use helixflow_model::{CoordinatorId, RequestId, Role};
use helixflow_policy::quotas::{Grant, QuotaReport, Source};
use helixflow_policy::state::{ClusterState, Consumer};
use helixflow_proto::context::CallContext;
use helixflow_proto::hello::{Hello, HelloClient};
use helixflow_proto::v1::ShareQuotasRequest;
use helixflow_proto::v1::quota_service_client::QuotaServiceClient;
use helixflow_raft::{Handle, RaftRole};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout};
use tonic::Status;
use tonic::transport::Channel;

use super::ledger::{MAX_CONSUMERS, QuotaLedger};
use super::wire::{grant_from_wire, usage_to_wire};
use crate::cluster::check_outcome;

/// How often shares are reported: often enough that what is not needed soon goes back.
const INTERVAL: Duration = Duration::from_millis(500);
/// Time limit for the leader's answer, which a new one gives after a second.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a request waits for what other coordinators hold: they give it back by the second report.
const MAX_SHARE_WAIT: Duration = Duration::from_millis(1200);
/// How often the tokens of the month are recorded in the replicated state: what a lost leader had not recorded is forgotten.
const RECORD_INTERVAL: Duration = Duration::from_secs(5);

const OPTIONS: ChannelOptions = ChannelOptions {
    connect_timeout: Some(LEADER_TIMEOUT),
    keep_alive: None,
    windows: None,
    server: ExpectedServer::Role(Role::Coordinator),
};

type LeaderClient = QuotaServiceClient<HelloClient<Channel>>;

/// The task that keeps this coordinator's shares current.
pub(crate) struct Exchange {
    quotas: Arc<Quotas>,
    waiting: mpsc::Receiver<Waiting>,
    raft: Handle,
    ledger: Arc<QuotaLedger>,
    network: Arc<dyn Network>,
    random: Arc<dyn helixflow_env::Randomness>,
    hello: Hello,
    /// The connection to the leader at this address.
    leader: Option<(String, LeaderClient)>,
    /// The leader of the last regular report.
    reported_to: Option<CoordinatorId>,
    /// A leader that has not answered, and until when it is not asked again.
    silent: Option<(CoordinatorId, Instant)>,
    /// Requests that wait for what other coordinators hold.
    postponed: Vec<Waiting>,
    /// What was used while the leader did not answer.
    untold: BTreeMap<Consumer, (u32, u64)>,
}

impl Exchange {
    /// Returns it with what admits requests.
    pub(crate) fn new(
        raft: Handle,
        env: &Env,
        hello: Hello,
        ledger: Arc<QuotaLedger>,
        redis: Option<Arc<RedisCounters>>,
    ) -> (Arc<Quotas>, Self) {
        let (quotas, waiting) = Quotas::new(raft.state(), Arc::clone(&env.wall_clock), redis);
        let exchange = Self {
            quotas: Arc::clone(&quotas),
            waiting,
            raft,
            ledger,
            network: Arc::clone(&env.network),
            random: Arc::clone(&env.random),
            hello,
            leader: None,
            reported_to: None,
            silent: None,
            postponed: Vec::new(),
            untold: BTreeMap::new(),
        };
        (quotas, exchange)
    }

    pub(crate) async fn run(mut self) {
        let mut ticks = interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut recorded = Instant::now();
        loop {
            let mut waiting = Vec::new();
            tokio::select! {
                _ = ticks.tick() => {
                    self.report_all().await;
                    waiting = std::mem::take(&mut self.postponed);
                }
                // `Quotas` holds the other end, and this task holds `Quotas`.
                _ = self.waiting.recv_many(&mut waiting, MAX_CONSUMERS / 4) => {}
            }

            if !waiting.is_empty() {
                self.serve(waiting).await;
            }

            if recorded.elapsed() >= RECORD_INTERVAL {
                recorded = Instant::now();
                self.record();
            }
        }
    }

    async fn report_all(&mut self) {
        if self.raft.status().role == RaftRole::Leader {
            self.ledger.lead();
        } else {
            for (consumer, tokens) in self.ledger.follow() {
                self.untold.entry(consumer).or_default().1 += tokens;
            }
        }

        self.ledger.forget_idle();
        let leader = self.raft.status().leader;
        let is_new_leader = leader.is_some() && std::mem::replace(&mut self.reported_to, leader) != leader;
        let report = self.quotas.shares().report_all(is_new_leader, self.quotas.now());
        if !report.is_empty() || !self.untold.is_empty() {
            self.settle(report).await;
        }
    }

    /// Answers requests that need more than this coordinator holds. While others hold something, they wait until it goes back.
    async fn serve(&mut self, waiting: Vec<Waiting>) {
        let consumers =
            waiting.iter().flat_map(|waiting| waiting.quotas.iter().map(|(consumer, _)| consumer));
        let report = self.quotas.shares().report_waiting(consumers, self.quotas.now());
        self.settle(report).await;

        for waiter in waiting {
            let admitted = self.quotas.shares().admit(&waiter.quotas, self.quotas.now());
            match admitted {
                Err(exceeded)
                    if exceeded.may_pass
                        && waiter.since.elapsed() < MAX_SHARE_WAIT
                        && self.postponed.len() < MAX_WAITING =>
                {
                    self.postponed.push(waiter);
                }
                // Whoever does not wait any more drops the admission.
                admitted => drop(waiter.answer.send(admitted.map(|()| self.quotas.admission(waiter.quotas)))),
            }
        }
    }

    /// Tells a report to the leader and takes what it grants, or this coordinator's own part if it does not answer.
    async fn settle(&mut self, report: Vec<(Consumer, QuotaReport)>) {
        let state = Arc::clone(&self.raft.state().borrow());
        let (grants, source) = match self.ask_leader(&report, &state).await {
            Ok(grants) => {
                self.ledger.end_alone();
                (grants, Source::Leader)
            }
            Err(problem) => {
                tracing::debug!(
                    problem,
                    "no quota shares from the leader; using this coordinator's fallback share"
                );
                (self.ledger.settle_alone(self.raft.status().id, &report, &state), Source::Alone)
            }
        };

        let mut shares = self.quotas.shares();
        let now = self.quotas.now();
        for ((consumer, _), grant) in report.into_iter().zip(grants) {
            shares.accept(consumer, grant, source, now);
        }
    }

    /// Returns a grant for each consumer of the report.
    async fn ask_leader(
        &mut self,
        report: &[(Consumer, QuotaReport)],
        state: &ClusterState,
    ) -> Result<Vec<Grant>, String> {
        let mut told = report.to_vec();
        for (consumer, usage) in &mut told {
            if let Some((requests, tokens)) = self.untold.remove(consumer) {
                usage.requests = usage.requests.saturating_add(requests);
                usage.tokens = usage.tokens.saturating_add(tokens);
            }
        }

        let earlier = std::mem::take(&mut self.untold).into_iter();
        let earlier = earlier.map(|(consumer, (requests, tokens))| {
            (consumer, QuotaReport { requests, tokens, ..QuotaReport::default() })
        });
        told.extend(earlier);

        let answer = self.call_leader(&told, state).await;
        if answer.is_err() {
            let used = told.into_iter().filter(|(_, usage)| usage.requests > 0 || usage.tokens > 0);
            self.untold = used.map(|(consumer, usage)| (consumer, (usage.requests, usage.tokens))).collect();
        }

        answer
    }

    async fn call_leader(
        &mut self,
        told: &[(Consumer, QuotaReport)],
        state: &ClusterState,
    ) -> Result<Vec<Grant>, String> {
        let raft = self.raft.status();
        let leader = raft.leader.ok_or("no leader is known")?;
        if self.silent.is_some_and(|(silent, until)| silent == leader && Instant::now() < until) {
            return Err("the leader recently failed to answer".to_owned());
        }

        if leader == raft.id {
            let grants_from = self.ledger.lead();
            if Instant::now() < grants_from {
                self.ledger.note(raft.id, told);
                sleep_until(grants_from).await;
            }
            return Ok(self.ledger.settle(raft.id, told, state));
        }

        let address = state.coordinators().get(&leader).map(|coordinator| coordinator.grpc.clone());
        let address = address.ok_or("the address of the leader is not registered yet")?;
        if self.leader.as_ref().is_none_or(|(connected, _)| *connected != address) {
            let channel = grpc::dial(&self.network, &address, &OPTIONS).map_err(|error| error.to_string())?;
            let client = QuotaServiceClient::new(HelloClient::new(channel, self.hello.clone()));
            self.leader = Some((address, client));
        }

        let Some((_, client)) = &mut self.leader else { return Err("there is no connection".to_owned()) };
        let mut grants = Vec::with_capacity(told.len());
        for part in told.chunks(MAX_CONSUMERS) {
            let usages = part.iter().map(usage_to_wire).collect();
            let call = client.share_quotas(ShareQuotasRequest { coordinator: raft.id.0, usages });
            let answer = timeout(LEADER_TIMEOUT, call).await.map_err(|_| {
                self.silent = Some((leader, Instant::now() + LEADER_TIMEOUT));
                "no answer in time"
            })?;
            let answer = answer.map_err(|status| status.message().to_owned())?.into_inner();
            grants.extend(answer.grants.iter().map(grant_from_wire));
        }

        Ok(grants)
    }

    /// Records the tokens of the month in the replicated state, while this coordinator leads.
    fn record(&self) {
        let records = self.ledger.take_records(self.quotas.month(), &self.raft.state().borrow());
        if records.is_empty() {
            return;
        }

        let raft = self.raft.clone();
        let random = Arc::clone(&self.random);
        tokio::spawn(async move {
            for command in records {
                let context = CallContext::new(RequestId::from_random(random.next_u64()));
                let written =
                    raft.propose(command, context).await.map_err(Status::from).and_then(check_outcome);
                if let Err(error) = written {
                    tracing::warn!(%error, "a few seconds of token usage were not recorded for monthly quotas");
                }
            }
        });
    }
}
