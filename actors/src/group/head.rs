//! The head of a group: sends each rank a heartbeat with the current order, and acts on the answers.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::{self, BoxStream};
use helixflow_control::{GroupFailure, GroupMonitor, GroupStep, RankStatus};
use helixflow_env::net::grpc::{ChannelOptions, ExpectedServer, KeepAlive, dial};
use helixflow_model::{Fence, NodeId, RankNode};
use helixflow_proto::hello::{Hello, HelloClient};
use helixflow_proto::v1::group_service_client::GroupServiceClient;
use helixflow_proto::v1::{self, GroupOrder};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;

use super::GroupLinks;
use super::rank::{Rank, state_from_wire};
use crate::host::ShardStatusText;

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
/// Time limit for one heartbeat.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

type Client = GroupServiceClient<HelloClient<Channel>>;

/// The head's part in a group. Dropping it tells the followers to end.
pub(super) struct Head {
    links: GroupLinks,
    rank: Arc<Rank>,
    /// The host and the sequences of the rendezvous.
    offer: (IpAddr, u32),
    notes: ShardStatusText,
    order: watch::Sender<GroupOrder>,
    /// For each follower, its client or the problem with its address.
    followers: Vec<Result<Client, String>>,
}

impl Head {
    pub(super) fn new(
        links: GroupLinks,
        fence: Fence,
        rank: Arc<Rank>,
        offer: (IpAddr, u32),
        notes: ShardStatusText,
    ) -> Self {
        let followers = rank.group.members.iter().skip(1).map(|member| client(&links, member)).collect();
        let order = GroupOrder {
            fence: Some(fence.into()),
            attempt: links.env.random.next_u64(),
            ..GroupOrder::default()
        };
        Self { links, rank, offer, notes, order: watch::Sender::new(order), followers }
    }

    /// Leads the group until it has failed.
    pub(super) async fn run(self) {
        let (began, ranks) = (Instant::now(), self.rank.group.members.len());
        let (mut monitor, mut answers) = (GroupMonitor::new(ranks), vec![v1::RankStatus::default(); ranks]);
        let mut heartbeats = stream::select_all((0..ranks).map(|rank| self.heartbeats(rank)));
        while let Some((rank, answer)) = heartbeats.next().await {
            let now = began.elapsed();
            let status = RankStatus {
                state: state_from_wire(answer.state()),
                detail: answer.detail.clone(),
                progress: answer.progress,
            };
            monitor.record(rank, status, now);
            answers[rank] = answer;
            if let Some(failure) = monitor.failure(now) {
                return self.fail(failure, &answers);
            }
            self.rank.view.send_modify(|view| {
                (view.is_suspect, view.group_progress, view.least_active) =
                    (monitor.is_suspect(now), monitor.progress(), monitor.least_active());
            });
            if let Err(error) = self.update_order(&monitor, &answers).await {
                return self.rank.fail(error.to_string(), None);
            }
        }
    }

    /// Returns the answers of one rank. Each has its own pace, so a silent one delays no other.
    fn heartbeats(&self, rank: usize) -> BoxStream<'static, (usize, v1::RankStatus)> {
        let follower = rank.checked_sub(1).and_then(|index| self.followers.get(index)).cloned();
        let state = (self.order.subscribe(), Arc::clone(&self.rank), follower, Duration::ZERO);
        let beats = stream::unfold(state, move |(orders, own, mut follower, pause)| async move {
            sleep(pause).await;
            let order = orders.borrow().clone();
            let answer = match &mut follower {
                None => Ok(own.receive(order)),
                Some(Ok(client)) => call(client, order).await,
                Some(Err(problem)) => Err(problem.clone()),
            };
            let answer =
                answer.unwrap_or_else(|detail| v1::RankStatus { detail, ..v1::RankStatus::default() });
            Some(((rank, answer), (orders, own, follower, HEARTBEAT_INTERVAL)))
        });
        beats.boxed()
    }

    async fn update_order(&self, monitor: &GroupMonitor, answers: &[v1::RankStatus]) -> std::io::Result<()> {
        let (mut order, work) = (self.order.borrow().clone(), self.rank.view.borrow().work);
        let step = match monitor.step() {
            GroupStep::Gather => v1::GroupStep::Gather,
            GroupStep::Check => v1::GroupStep::Check,
            GroupStep::Start if work.is_some() => v1::GroupStep::Serve,
            GroupStep::Start => v1::GroupStep::Start,
        };
        if step == v1::GroupStep::Check && order.probe_addresses.is_empty() {
            order.probe_addresses = answers.iter().map(|answer| answer.probe_address.clone()).collect();
        }
        if step == v1::GroupStep::Start && order.rendezvous.is_none() {
            order.rendezvous = Some(self.links.rendezvous(self.offer.0, self.offer.1).await?);
        }
        if let Some((rank, RankStatus { detail, .. })) =
            monitor.awaited().filter(|_| step < v1::GroupStep::Start)
        {
            let separator = if detail.is_empty() { "" } else { ": " };
            self.notes.set(format!("waiting for {}{separator}{detail}", self.rank.name(rank)));
        }
        let (is_busy, steps) = work.unwrap_or_default();
        self.order.send_replace(GroupOrder { step: step.into(), is_busy, steps, ..order });
        Ok(())
    }

    fn fail(&self, failure: GroupFailure, answers: &[v1::RankStatus]) {
        let own = &self.rank;
        let (rank, cause) = match failure {
            GroupFailure::Ended(rank, cause) => (rank, format!("{} has ended: {cause}", own.name(rank))),
            GroupFailure::Frozen(rank, limit) => {
                (rank, format!("the engine of {} has been stopped for {limit:?}", own.name(rank)))
            }
            GroupFailure::Restarted(rank) => (rank, format!("{} has been restarted", own.name(rank))),
            GroupFailure::Stuck(rank, limit, detail) => {
                (rank, format!("{} has made no progress for {limit:?}: {detail}", own.name(rank)))
            }
            GroupFailure::Unreachable(rank, limit, error) => {
                let address = own.group.members.get(rank).map_or("", |member| &member.address);
                (
                    rank,
                    format!(
                        "{} has not reached {} at {address} for {limit:?}: {error}",
                        own.name(0),
                        own.name(rank)
                    ),
                )
            }
        };
        // Of a pair with the head, the follower is exchanged, since the head keeps the restart budget.
        let third = answers
            .get(rank)
            .and_then(|answer| answer.blamed)
            .map(NodeId)
            .filter(|node| Some(*node) != own.node(0));
        own.fail(cause, third.or(own.node(rank)));
    }
}

impl Drop for Head {
    /// A follower that misses this order ends after its timeout.
    fn drop(&mut self) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let error = self.rank.view.borrow().failure.as_ref().map(ToString::to_string).unwrap_or_default();
        let order = GroupOrder { step: v1::GroupStep::End.into(), error, ..self.order.borrow().clone() };
        for mut client in self.followers.drain(..).flatten() {
            let order = order.clone();
            runtime.spawn(async move { call(&mut client, order).await });
        }
    }
}

fn client(links: &GroupLinks, member: &RankNode) -> Result<Client, String> {
    let options = ChannelOptions {
        connect_timeout: Some(CALL_TIMEOUT),
        keep_alive: Some(KeepAlive {
            interval: Duration::from_secs(1),
            timeout: CALL_TIMEOUT,
            while_idle: true,
        }),
        windows: None,
        server: ExpectedServer::node(&member.uuid, &links.region),
    };
    let channel = dial(&links.env.network, &member.address, &options).map_err(|error| error.to_string())?;
    Ok(GroupServiceClient::new(HelloClient::new(channel, Hello::new(links.cluster.clone()))))
}

async fn call(client: &mut Client, order: GroupOrder) -> Result<v1::RankStatus, String> {
    match timeout(CALL_TIMEOUT, client.sync(order)).await {
        Ok(Ok(answer)) => Ok(answer.into_inner()),
        Ok(Err(error)) => Err(error.message().to_owned()),
        Err(_) => Err("no answer".to_owned()),
    }
}
