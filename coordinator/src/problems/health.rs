//! The health of all coordinators: their disks, clocks, certificates, backups, webhooks and links. Each coordinator polls the others, because one with
//! a full disk cannot write to the Raft log. The same polls copy the counts of prompts, so that every coordinator knows the whole traffic.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use helixflow_env::Env;
use helixflow_env::net::{Tls, grpc};
use helixflow_gateway::TrafficLog;
use helixflow_model::{CoordinatorId, NodeId, RequestId, Role};
use helixflow_policy::capacity::TrafficHistory;
use helixflow_policy::state::ClusterState;
use helixflow_proto::context::{CallContext, attach};
use helixflow_proto::hello::{Hello, HelloClient};
use helixflow_proto::v1::operations_service_client::OperationsServiceClient;
use helixflow_proto::v1::{
    CertificateValidity, CoordinatorHealth, CoordinatorStorage, DescribeHealthRequest,
};
use helixflow_raft::Handle;
use helixflow_records::Recorder;
use tokio::runtime::Handle as Runtime;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::wire::{traffic_from_wire, traffic_to_wire};
use super::write_probe::WriteProbe;
use crate::clock::AgreedClock;
use crate::config::CoordinatorConfig;
use crate::digests::CHANNEL_OPTIONS;
use crate::notifications::Receivers;

const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// A coordinator that has had no contact with a majority for this long polls sooner, to learn whether the others have one.
const URGENT_QUORUM_AGE: Duration = Duration::from_secs(3);
const URGENT_POLL_INTERVAL: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// The outcome of this coordinator's last backup; `None` if it has scheduled backups, but does not lead or has not tried one.
pub(crate) type BackupOutcome = Option<Result<(), String>>;

/// Measures this coordinator's health, and remembers the last answers of the others. Clones share them.
#[derive(Clone)]
pub(crate) struct HealthMonitor {
    id: CoordinatorId,
    data_dir: PathBuf,
    has_database: bool,
    env: Env,
    recorder: Recorder,
    tls: Option<Arc<Tls>>,
    receivers: Arc<Receivers>,
    probe: WriteProbe,
    clock: Arc<AgreedClock>,
    has_only_local_backups: bool,
    pub(crate) local_backup_error: watch::Sender<Option<String>>,
    pub(crate) backup: watch::Sender<BackupOutcome>,
    /// The nodes that this coordinator hears or reaches only through others.
    pub(crate) relayed_nodes: watch::Sender<BTreeSet<NodeId>>,
    pub(crate) traffic: Arc<TrafficLog>,
    /// `None` for a coordinator that has not answered the last poll.
    others: watch::Sender<BTreeMap<CoordinatorId, Option<Answer>>>,
    /// The coordinators that have not answered the last poll, each with the end of the first poll that it missed.
    silent_since: watch::Sender<BTreeMap<CoordinatorId, Instant>>,
}

/// The health of another coordinator, and when it has arrived.
#[derive(Clone)]
struct Answer {
    health: CoordinatorHealth,
    at: Instant,
}

impl Answer {
    /// Returns the present time by that coordinator's clock.
    fn clock_unix_ms(&self) -> Option<i64> {
        Some(self.health.clock_unix_ms?.saturating_add(self.at.elapsed().as_millis() as i64))
    }

    /// Returns the health with its clock and its ages advanced to the present.
    fn present_health(&self) -> CoordinatorHealth {
        let advance = |age_ms: u64| age_ms.saturating_add(milliseconds(self.at.elapsed()));
        let answer_ages = self.health.answer_ages_ms.iter().map(|(id, age_ms)| (*id, advance(*age_ms)));

        CoordinatorHealth {
            clock_unix_ms: self.clock_unix_ms(),
            quorum_age_ms: self.health.quorum_age_ms.map(advance),
            answer_ages_ms: answer_ages.collect(),
            ..self.health.clone()
        }
    }
}

fn milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

impl HealthMonitor {
    pub(crate) fn new(
        config: &CoordinatorConfig,
        env: Env,
        recorder: Recorder,
        tls: Option<Arc<Tls>>,
        receivers: Arc<Receivers>,
        clock: Arc<AgreedClock>,
    ) -> Self {
        Self {
            id: config.id,
            data_dir: config.data_dir.clone(),
            has_database: config.records.postgres.is_some(),
            traffic: TrafficLog::new(config.id, Arc::clone(&env.wall_clock)),
            env,
            recorder,
            tls,
            receivers,
            probe: WriteProbe::default(),
            clock,
            has_only_local_backups: config.local_backups && config.backups.is_none(),
            local_backup_error: watch::Sender::default(),
            backup: watch::Sender::new(config.backups.is_none().then_some(Ok(()))),
            relayed_nodes: watch::Sender::default(),
            others: watch::Sender::default(),
            silent_since: watch::Sender::default(),
        }
    }

    pub(crate) fn own_storage(&self) -> CoordinatorStorage {
        CoordinatorStorage {
            disk_free_bytes: self.env.disk.free_space(&self.data_dir).ok(),
            records_stalled: self.recorder.is_stalled(),
            has_database: self.has_database,
        }
    }

    pub(crate) fn own(&self) -> CoordinatorHealth {
        let validities = self.tls.iter().flat_map(|tls| tls.validities());
        let certificates = validities.map(|(kind, from_unix_s, until_unix_s)| {
            (kind.to_owned(), CertificateValidity { from_unix_s, until_unix_s })
        });

        let expired = self.tls.iter().flat_map(|tls| tls.expired_callers());
        let expired_nodes = expired.filter(|caller| caller.role == Role::Node).map(|node| node.name);

        CoordinatorHealth {
            clock_unix_ms: Some(self.clock.machine_unix_ms()),
            expired_nodes: expired_nodes.collect(),
            has_only_local_backups: self.has_only_local_backups,
            local_backup_error: self.local_backup_error.borrow().clone().unwrap_or_default(),
            storage: Some(self.own_storage()),
            write_time_ms: self.probe.time().map(milliseconds),
            write_error: self.probe.error().unwrap_or_default(),
            certificates: certificates.collect(),
            backup_error: self.backup.borrow().clone().map(|outcome| outcome.err().unwrap_or_default()),
            webhooks: self.receivers.last_errors(),
            relayed_nodes: self.relayed_nodes.borrow().iter().map(|node| node.0).collect(),

            // Only the answer to a poll has these.
            traffic: Vec::new(),
            quorum_age_ms: None,
            answer_ages_ms: BTreeMap::new(),
        }
    }

    /// Answers the poll of another coordinator.
    pub(crate) fn answer_poll(
        &self,
        request: DescribeHealthRequest,
        quorum_age: Option<Duration>,
    ) -> CoordinatorHealth {
        let share = |first_minute| self.traffic.with_history(|history, _| history.share(first_minute));
        let traffic = request.traffic_from_minute.map(share).unwrap_or_default();

        let others = self.others.borrow();
        let answer_ages = others
            .iter()
            .filter_map(|(id, answer)| Some((id.0, milliseconds(answer.as_ref()?.at.elapsed()))));

        CoordinatorHealth {
            traffic: traffic.into_iter().map(traffic_to_wire).collect(),
            quorum_age_ms: quorum_age.map(milliseconds),
            answer_ages_ms: answer_ages.collect(),
            ..self.own()
        }
    }

    /// Returns the health of this coordinator and of those that the last poll has asked.
    pub(crate) fn all(&self) -> BTreeMap<CoordinatorId, Option<CoordinatorHealth>> {
        let mut all: BTreeMap<_, _> = self
            .others
            .borrow()
            .iter()
            .map(|(id, answer)| (*id, answer.as_ref().map(Answer::present_health)))
            .collect();

        all.insert(self.id, Some(self.own()));
        all
    }

    /// Returns how long each coordinator that does not answer has been silent.
    pub(crate) fn silent_for(&self) -> BTreeMap<CoordinatorId, Duration> {
        self.silent_since.borrow().iter().map(|(id, since)| (*id, since.elapsed())).collect()
    }

    /// Returns the storage of this coordinator and of those that have answered the last poll.
    pub(crate) fn storage(&self) -> BTreeMap<CoordinatorId, CoordinatorStorage> {
        let others = self.others.borrow();
        let others = others.iter().filter_map(|(id, answer)| Some((*id, answer.as_ref()?.health.storage?)));
        others.chain([(self.id, self.own_storage())]).collect()
    }

    /// Returns the names of the webhooks of the other coordinators.
    pub(crate) fn webhooks_of_others(&self) -> BTreeSet<String> {
        let others = self.others.borrow();
        others.values().flatten().flat_map(|answer| answer.health.webhooks.keys().cloned()).collect()
    }

    /// Probes the disk on a thread of `disk_runtime` and polls the other coordinators, for as long as it is polled itself.
    pub(crate) async fn run(self, raft: Handle, hello: Hello, disk_runtime: Runtime) {
        let probing = self.probe.clone().run(Arc::clone(&self.env.disk), self.data_dir.clone(), disk_runtime);
        join(probing, self.poll_others(raft, hello)).await;
    }

    async fn poll_others(&self, raft: Handle, hello: Hello) {
        let mut channels: BTreeMap<(CoordinatorId, String), Option<Channel>> = BTreeMap::new();
        let mut first_minutes: BTreeMap<CoordinatorId, u64> = BTreeMap::new();

        loop {
            wait_for_next_poll(&raft).await;
            let state = Arc::clone(&raft.state().borrow());
            channels.retain(|(id, address), _| {
                state.coordinators().get(id).is_some_and(|coordinator| coordinator.grpc == *address)
            });

            for (id, other) in state.coordinators().iter().filter(|(id, _)| **id != self.id) {
                let dial = || grpc::dial(&self.env.network, &other.grpc, &CHANNEL_OPTIONS).ok();
                channels.entry((*id, other.grpc.clone())).or_insert_with(dial);
            }

            let open = channels.iter().filter_map(|((id, _), channel)| Some((*id, channel.clone()?)));
            let ask = async |(id, channel)| {
                let traffic_from_minute = Some(first_minutes.get(&id).copied().unwrap_or_default());
                let message = DescribeHealthRequest { traffic_from_minute };
                let health = describe_health(&self.env, channel, &hello, message).await.ok();
                (id, health.map(|health| Answer { health, at: Instant::now() }))
            };
            let mut answers = join_all(open.map(ask).collect::<Vec<_>>()).await;
            first_minutes = self.copy_traffic(&mut answers, &first_minutes, &state);

            self.clock.compare(answers.iter().filter_map(|(_, answer)| answer.as_ref()?.clock_unix_ms()));
            self.note_silence(&answers);
            self.others.send_replace(answers.into_iter().collect());
        }
    }

    fn note_silence(&self, answers: &[(CoordinatorId, Option<Answer>)]) {
        let now = Instant::now();
        let silent = answers.iter().filter(|(_, answer)| answer.is_none());

        self.silent_since.send_modify(|since| {
            *since = silent.map(|(id, _)| (*id, since.get(id).copied().unwrap_or(now))).collect();
        });
    }

    /// Moves the counts of prompts from the answers into the history. Returns the minute from which each coordinator is asked next.
    fn copy_traffic(
        &self,
        answers: &mut [(CoordinatorId, Option<Answer>)],
        asked_from: &BTreeMap<CoordinatorId, u64>,
        state: &ClusterState,
    ) -> BTreeMap<CoordinatorId, u64> {
        let served: BTreeSet<_> = state.pools().map(|pool| &pool.key.id).collect();
        let mut first_minutes = BTreeMap::new();

        self.traffic.with_history(|history, now| {
            for (id, answer) in answers {
                let Some(answer) = answer else {
                    first_minutes.extend(asked_from.get(id).map(|minute| (*id, *minute)));
                    continue;
                };

                let minutes: Vec<_> = answer.health.traffic.drain(..).filter_map(traffic_from_wire).collect();
                first_minutes.insert(*id, TrafficHistory::next_to_ask(&minutes, now));
                history.learn(minutes);
            }

            history.forget(now, |pool| served.contains(pool));
        });

        first_minutes
    }
}

async fn wait_for_next_poll(raft: &Handle) {
    let began = Instant::now();

    while began.elapsed() < POLL_INTERVAL {
        sleep(URGENT_POLL_INTERVAL).await;
        if raft.status().quorum_age.is_none_or(|age| age >= URGENT_QUORUM_AGE) {
            return;
        }
    }
}

async fn describe_health(
    env: &Env,
    channel: Channel,
    hello: &Hello,
    message: DescribeHealthRequest,
) -> Result<CoordinatorHealth, Status> {
    let mut client = OperationsServiceClient::new(HelloClient::new(channel, hello.clone()));
    in_time(client.describe_health(request(env, message))).await
}

fn request<T>(env: &Env, message: T) -> Request<T> {
    let mut request = Request::new(message);
    attach(&CallContext::new(RequestId::from_random(env.random.next_u64())), request.metadata_mut());
    request
}

async fn in_time<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Status> {
    let answer = timeout(CALL_TIMEOUT, call).await;
    Ok(answer.map_err(|_| Status::deadline_exceeded("the coordinator does not answer"))??.into_inner())
}
