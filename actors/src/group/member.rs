//! One member of a group: its state, and its reaction to the head's orders.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use helixflow_control::{self as control, GroupMemberStatus, MemberState, silence_limit};
use helixflow_env::Network;
use helixflow_env::net::Listener;
use helixflow_model::{GroupAssignment, NodeId};
use helixflow_proto::v1::{self, GroupOrder, GroupStep};
use tokio::sync::watch;
use tokio::time::sleep;

use super::reachability;
use crate::host::ShardError;

/// How often a member looks whether the head's heartbeats have stopped.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// The state that a member's tasks and its engine's supervisor share.
#[derive(Debug)]
pub(super) struct Member {
    pub(super) group: GroupAssignment,
    probe_address: SocketAddr,
    /// As in [`MemberOffer`](super::MemberOffer).
    pub(super) sleeper: Option<u64>,
    pub(super) view: watch::Sender<MemberView>,
    pub(super) requests: watch::Sender<()>,
}

#[derive(Debug, Default)]
pub(super) struct MemberView {
    pub(super) status: GroupMemberStatus,
    pub(super) failure: Option<ShardError>,
    /// The latest order, and the number of orders.
    pub(super) order: Option<GroupOrder>,
    heartbeats: u64,
    /// The latest orders in a row that found the head without a request.
    pub(super) idle_heartbeats: u32,
    /// On the head: whether it has requests, and its steps so far; `None` until it has generated.
    pub(super) work: Option<(bool, u64)>,
    /// On the head: whether further requests may come although the group drains.
    pub(super) is_held: bool,
    /// Whether the member's shard drains, or has drained and left its engine asleep.
    pub(super) is_stopping: bool,
    /// On the head: whether it has put the engines to sleep.
    pub(super) is_asleep: bool,
    /// On the head: the conclusions of the group monitor.
    pub(super) is_suspect: bool,
    pub(super) is_out_of_contact: bool,
    pub(super) frozen: Option<usize>,
    pub(super) group_progress: u64,
    pub(super) least_active: usize,
}

impl MemberView {
    pub(super) fn is_serving(&self) -> bool {
        self.order.as_ref().is_some_and(|order| order.step() == GroupStep::Serve)
    }

    /// Returns the silence of the head that ends this member, if any does.
    fn silence_limit(&self) -> Option<Duration> {
        let has_started = self.order.as_ref().is_some_and(|order| order.rendezvous.is_some());
        let step = if has_started { control::GroupStep::Start } else { control::GroupStep::Check };

        silence_limit(step, self.is_stopping)
    }
}

impl Member {
    pub(super) fn new(group: GroupAssignment, probe_address: SocketAddr, sleeper: Option<u64>) -> Self {
        let status = GroupMemberStatus { state: MemberState::Waiting, ..GroupMemberStatus::default() };
        Self {
            group,
            probe_address,
            sleeper,
            requests: watch::Sender::default(),
            view: watch::Sender::new(MemberView { status, ..MemberView::default() }),
        }
    }

    /// Returns a member whose engine runs, and that has last received this order.
    pub(super) fn resumed(group: GroupAssignment, order: GroupOrder) -> Self {
        // The network is checked only before the engines start.
        let member = Self::new(group, SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)), None);

        member.view.send_modify(|view| {
            view.status.state = MemberState::Running;
            view.work = (order.step() == GroupStep::Serve).then_some((false, 0));
            view.is_asleep = order.is_asleep;
            view.is_stopping = order.is_asleep;
            view.order = Some(order);
        });

        member
    }

    pub(super) fn node(&self, index: usize) -> Option<NodeId> {
        Some(self.group.members.get(index)?.node)
    }

    /// Names a member in a message.
    pub(super) fn name(&self, index: usize) -> String {
        self.node(index).map_or_else(|| format!("member {index}"), |node| format!("member {index} on {node}"))
    }

    pub(super) fn advance(&self, state: MemberState) {
        self.view.send_modify(|view| {
            view.status.state = if view.failure.is_some() { MemberState::Ended } else { state }
        });
    }

    /// Ends the member. The first cause stays.
    pub(super) fn fail(&self, cause: String, blamed: Option<NodeId>) {
        let mut error = ShardError::transient(cause.clone());
        error.blamed = blamed.filter(|node| Some(*node) != self.node(self.group.rank as usize));
        self.view.send_if_modified(|view| {
            let is_first = view.failure.is_none();
            if is_first {
                view.status.state = MemberState::Ended;
                view.status.detail = cause;
                view.failure = Some(error);
            }

            is_first
        });
    }

    /// Waits until `read` finds a value, or the member has ended.
    pub(super) async fn wait_for<T>(&self, read: impl Fn(&MemberView) -> Option<T>) -> Result<T, ShardError> {
        let mut views = self.view.subscribe();
        loop {
            let outcome = {
                let view = views.borrow_and_update();
                view.failure.clone().map(Err).or_else(|| read(&view).map(Ok))
            };
            if let Some(outcome) = outcome {
                return outcome;
            }

            // The sender is `self`, so it cannot be gone.
            let _ = views.changed().await;
        }
    }

    /// Takes a heartbeat, and returns the answer.
    pub(super) fn receive(&self, order: GroupOrder) -> v1::RankStatus {
        self.requests.send_if_modified(|()| order.is_busy);
        let known = self.view.borrow().order.as_ref().map(|previous| (previous.attempt, previous.step()));
        match known {
            Some((attempt, step)) if attempt != order.attempt && step > GroupStep::Gather => {
                self.fail(format!("{} has been restarted", self.name(0)), None);
            }
            _ if order.step() == GroupStep::End && order.error.is_empty() => {
                self.fail(format!("{} has stopped", self.name(0)), None);
            }
            _ if order.step() == GroupStep::End => {
                self.fail(format!("its group has ended: {}", order.error), None);
            }
            // A call that has timed out may still arrive.
            Some((_, step)) if order.step() < step => {}
            _ => self.view.send_modify(|view| {
                view.idle_heartbeats = if order.is_busy { 0 } else { view.idle_heartbeats.saturating_add(1) };
                view.order = Some(order);
                view.heartbeats += 1;
            }),
        }

        let view = self.view.borrow();
        v1::RankStatus {
            state: state_to_wire(view.status.state).into(),
            detail: view.status.detail.clone(),
            probe_address: self.probe_address.to_string(),
            progress: view.status.progress,
            sleeper: self.sleeper,
            blamed: view.failure.as_ref().and_then(|error| error.blamed).map(|node| node.0),
        }
    }

    /// Checks the network when that is ordered, and from then on watches the head's heartbeats.
    pub(super) async fn run(&self, network: &dyn Network, listener: Listener) {
        let addresses = |view: &MemberView| {
            Some(
                view.order.as_ref().filter(|order| order.step() > GroupStep::Gather)?.probe_addresses.clone(),
            )
        };
        let Ok(addresses) = self.wait_for(addresses).await else { return };

        let check = async {
            match reachability::first_unreachable(network, &addresses).await {
                None => self.advance(MemberState::Checked),
                Some((other, error)) => {
                    let [from, to] = [self.group.rank as usize, other].map(|index| self.name(index));
                    let advice = "set `network_interface` on both nodes, and let the firewall pass all TCP ports between them";
                    self.fail(format!("{from} cannot reach {to} at {error}; {advice}"), self.node(other));
                }
            }

            // The other members may still be checking.
            self.wait_for(|view| view.order.as_ref()?.rendezvous.as_ref().map(drop)).await
        };

        let check = async {
            tokio::select! {
                _ = check => {}
                () = reachability::accept_all(listener) => {}
            }
        };
        tokio::join!(check, self.watch_head());
    }

    /// Returns when the member has ended.
    pub(super) async fn watch_head(&self) {
        let mut seen = 0;
        let mut silence = Duration::ZERO;

        while self.view.borrow().failure.is_none() {
            sleep(WATCH_INTERVAL).await;

            // Intervals are counted, so that a pause of this process is no silence of the head.
            let heartbeats = self.view.borrow().heartbeats;
            silence = if heartbeats > seen { Duration::ZERO } else { silence + WATCH_INTERVAL };
            seen = heartbeats;

            let limit = self.view.borrow().silence_limit();
            if let Some(limit) = limit.filter(|limit| silence >= *limit) {
                self.fail(format!("{} has sent no heartbeat for {limit:?}", self.name(0)), None);
            }
        }
    }
}

const STATES: [(MemberState, v1::RankState); 7] = [
    (MemberState::Absent, v1::RankState::Absent),
    (MemberState::Preparing, v1::RankState::Preparing),
    (MemberState::Waiting, v1::RankState::Waiting),
    (MemberState::Checked, v1::RankState::Checked),
    (MemberState::Running, v1::RankState::Running),
    (MemberState::Frozen, v1::RankState::Frozen),
    (MemberState::Ended, v1::RankState::Ended),
];

fn state_to_wire(state: MemberState) -> v1::RankState {
    STATES.into_iter().find_map(|(own, wire)| (own == state).then_some(wire)).unwrap_or_default()
}

pub(super) fn state_from_wire(state: v1::RankState) -> MemberState {
    STATES.into_iter().find_map(|(own, wire)| (wire == state).then_some(own)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use helixflow_env::Env;
    use helixflow_model::RankNode;

    use super::*;

    fn follower(address: SocketAddr) -> Member {
        let member = |node| RankNode { node: NodeId(node), address: String::new(), uuid: String::new() };
        Member::new(GroupAssignment { rank: 1, members: [4, 5, 6].map(member).into() }, address, None)
    }

    #[tokio::test]
    async fn a_failed_check_names_the_pair_and_blames_the_other_node() {
        let network = Env::real().network;
        let listener = network.bind(([127, 0, 0, 1], 0).into()).await.expect("a port");
        let own = listener.local_addr().to_string();
        let member = follower(listener.local_addr());

        // Nothing can listen on port 0.
        let probe_addresses = vec![own.clone(), own, "127.0.0.1:0".to_owned()];
        member.receive(GroupOrder {
            step: GroupStep::Check.into(),
            probe_addresses,
            ..GroupOrder::default()
        });

        member.run(network.as_ref(), listener).await;
        let answer = member.receive(GroupOrder::default());
        assert!(
            answer.detail.starts_with("member 1 on node-5 cannot reach member 2 on node-6 at"),
            "{answer:?}"
        );
        assert_eq!((answer.state(), answer.blamed), (v1::RankState::Ended, Some(6)));
    }

    #[test]
    fn a_member_that_has_started_obeys_no_other_start_of_its_head() {
        let member = follower(([127, 0, 0, 1], 0).into());
        let order =
            |attempt, step: GroupStep| GroupOrder { attempt, step: step.into(), ..GroupOrder::default() };
        for (attempt, step) in [(1, GroupStep::Gather), (2, GroupStep::Gather), (2, GroupStep::Start)] {
            assert_eq!(member.receive(order(attempt, step)).state(), v1::RankState::Waiting);
        }

        assert_eq!(member.receive(order(3, GroupStep::Start)).state(), v1::RankState::Ended);
    }
}
