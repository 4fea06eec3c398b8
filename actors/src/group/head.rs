//! The head of a group: sends each member a heartbeat with the current order, and acts on the answers.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::{self, BoxStream};
use helixflow_control::{GroupFailure, GroupMemberStatus, GroupMonitor, GroupStep};
use helixflow_model::NodeId;
use helixflow_proto::v1::{self, GroupOrder};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::GroupLinks;
use super::followers::{Followers, call};
use super::member::{Member, state_from_wire};
use crate::host::ShardStatusText;

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);

/// The head's part in a group. Dropping it tells the followers to end.
pub(super) struct Head {
    links: GroupLinks,
    member: Arc<Member>,
    /// `None` if the engines were started by an earlier process of the node.
    start: Option<GroupStart>,
    order: watch::Sender<GroupOrder>,
    followers: Followers,
}

/// The values that the head needs until the engines start.
pub(super) struct GroupStart {
    /// The head's address.
    pub(super) host: IpAddr,
    /// The batch size of every member.
    pub(super) sequences: u32,
    pub(super) notes: ShardStatusText,
}

impl Head {
    pub(super) fn new(
        links: GroupLinks,
        followers: Followers,
        member: Arc<Member>,
        start: Option<GroupStart>,
    ) -> Self {
        let last_order = member.view.borrow().order.clone();
        let order = last_order.unwrap_or_else(|| GroupOrder {
            fence: Some(followers.fence.into()),
            attempt: links.env.random.next_u64(),
            ..GroupOrder::default()
        });

        Self { links, member, start, order: watch::Sender::new(order), followers }
    }

    /// Leads the group until it has failed.
    pub(super) async fn run(self) {
        let began = Instant::now();
        let size = self.member.group.members.len();
        let mut monitor =
            if self.start.is_some() { GroupMonitor::new(size) } else { GroupMonitor::resumed(size) };
        let mut answers = vec![v1::RankStatus::default(); size];
        let mut heartbeats = stream::select_all((0..size).map(|index| self.heartbeats(index)));
        while let Some((index, answer)) = heartbeats.next().await {
            let now = began.elapsed();
            let status = GroupMemberStatus {
                state: state_from_wire(answer.state()),
                detail: answer.detail.clone(),
                progress: answer.progress,
            };

            monitor.record(index, status, now);
            answers[index] = answer;

            let is_stopping = self.member.view.borrow().is_stopping;
            if let Some(failure) = monitor.failure(now, is_stopping) {
                return self.fail(failure, &answers);
            }

            self.member.view.send_modify(|view| {
                view.is_suspect = monitor.is_suspect(now);
                view.is_out_of_contact = !monitor.has_contact(now);
                view.frozen = monitor.frozen();
                view.group_progress = monitor.progress();
                view.least_active = monitor.least_active();
            });

            if let Err(error) = self.update_order(&monitor, &answers).await {
                return self.member.fail(error.to_string(), None);
            }
        }
    }

    /// Returns the answers of one member. Each has its own pace, so a silent one delays no other.
    fn heartbeats(&self, index: usize) -> BoxStream<'static, (usize, v1::RankStatus)> {
        let follower =
            index.checked_sub(1).and_then(|index| Some(self.followers.clients.get(index)?.1.clone()));
        let state = (self.order.subscribe(), Arc::clone(&self.member), follower, Duration::ZERO);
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
            Some(((index, answer), (orders, own, follower, HEARTBEAT_INTERVAL)))
        });
        beats.boxed()
    }

    async fn update_order(&self, monitor: &GroupMonitor, answers: &[v1::RankStatus]) -> std::io::Result<()> {
        let mut order = self.order.borrow().clone();
        let work = self.member.view.borrow().work;
        let step = match monitor.step() {
            GroupStep::Gather => v1::GroupStep::Gather,
            GroupStep::Check => v1::GroupStep::Check,
            GroupStep::Start if work.is_some() => v1::GroupStep::Serve,
            GroupStep::Start => v1::GroupStep::Start,
        };

        if step == v1::GroupStep::Check && order.probe_addresses.is_empty() {
            order.probe_addresses = answers.iter().map(|answer| answer.probe_address.clone()).collect();
        }

        if let Some(start) = &self.start
            && step == v1::GroupStep::Start
            && order.rendezvous.is_none()
        {
            order.wakes = answers
                .iter()
                .all(|answer| answer.sleeper.is_some() && answer.sleeper == self.member.sleeper);
            order.rendezvous = Some(self.links.rendezvous(start.host, start.sequences).await?);
        }

        if let Some(start) = self.start.as_ref().filter(|_| step < v1::GroupStep::Start)
            && let Some((index, GroupMemberStatus { detail, .. })) = monitor.awaited()
        {
            let separator = if detail.is_empty() { "" } else { ": " };
            start.notes.set(format!("waiting for {}{separator}{detail}", self.member.name(index)));
        }

        order.is_asleep = self.member.view.borrow().is_asleep;
        let (has_requests, steps) = work.unwrap_or_default();
        let is_busy = has_requests || self.member.view.borrow().is_held;
        self.order.send_replace(GroupOrder { step: step.into(), is_busy, steps, ..order });
        Ok(())
    }

    fn fail(&self, failure: GroupFailure, answers: &[v1::RankStatus]) {
        let own = &self.member;
        let (index, cause) = match failure {
            GroupFailure::Ended(index, cause) => (index, format!("{} has ended: {cause}", own.name(index))),
            GroupFailure::Frozen(index, limit) => {
                (index, format!("the engine of {} has been stopped for {limit:?}", own.name(index)))
            }
            GroupFailure::Restarted(index) => (index, format!("{} has been restarted", own.name(index))),
            GroupFailure::Stuck(index, limit, detail) => {
                (index, format!("{} has made no progress for {limit:?}: {detail}", own.name(index)))
            }
            GroupFailure::Unreachable(index, limit, error) => {
                let address = own.group.members.get(index).map_or("", |member| &member.address);
                (
                    index,
                    format!(
                        "{} has not reached {} at {address} for {limit:?}: {error}",
                        own.name(0),
                        own.name(index)
                    ),
                )
            }
        };

        // Of a pair with the head, the follower is exchanged, since the head keeps the restart budget.
        let third = answers
            .get(index)
            .and_then(|answer| answer.blamed)
            .map(NodeId)
            .filter(|node| Some(*node) != own.node(0));
        own.fail(cause, third.or(own.node(index)));
    }
}

impl Drop for Head {
    /// A follower that misses this order ends when the coordinators start the next generation, or remove the replica.
    fn drop(&mut self) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let error = self.member.view.borrow().failure.as_ref().map(ToString::to_string).unwrap_or_default();
        let order = GroupOrder { step: v1::GroupStep::End.into(), error, ..self.order.borrow().clone() };
        for mut client in self.followers.clients.drain(..).flat_map(|(_, client)| client) {
            let order = order.clone();
            runtime.spawn(async move { call(&mut client, order).await });
        }
    }
}
