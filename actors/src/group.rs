//! The link between the members of a group: they start, sleep and fail together.
//!
//! ```text
//! followers     the head's calls to the other members
//! head          sends the heartbeats, and carries out the decisions of the group monitor
//! member        the state of one member, and its part in each step; the head has one too
//! reachability  the check that the members reach each other on the engines' network
//! service       answers the heartbeats on a follower
//! ```

mod followers;
mod head;
mod member;
mod reachability;
mod service;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::Range;
use std::sync::atomic::{AtomicU16, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use futures::future::OptionFuture;
use helixflow_control::MemberState;
use helixflow_env::Env;
use helixflow_model::{ClusterId, Fence, GroupAssignment, Region};
use helixflow_proto::v1::{GroupOrder, GroupStep, Rendezvous};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

pub use self::followers::Followers;
use self::head::{GroupStart, Head};
use self::member::{Member, MemberView};
pub use self::service::GroupGrpcService;
use crate::host::{EngineStop, ShardError, ShardStatusText};

/// The ports for the rendezvous. They lie below those of outgoing connections, since an engine may bind them minutes after they were chosen.
const PORTS: Range<u16> = 29_500..31_500;
/// The heartbeats without a request after which a draining follower ends. Gateways learn of the drain meanwhile.
const IDLE_HEARTBEATS: u32 = 4;

/// The groups of one node. Clones share them.
#[derive(Clone, Debug)]
pub struct GroupLinks {
    env: Env,
    cluster: ClusterId,
    /// The region of this node, and so of its groups.
    region: Region,
    members: watch::Sender<BTreeMap<Fence, Weak<Member>>>,
    /// Ports are used in turn, so that a late member of an earlier generation finds none that it knows.
    next_port: Arc<AtomicU16>,
}

/// A member's link to its group. Dropping it ends the group.
#[derive(Debug)]
pub struct GroupLink {
    member: Arc<Member>,
    rendezvous: Rendezvous,
    followers: Followers,
    _task: AbortOnDropHandle<()>,
}

/// The terms on which a member joins its group.
#[derive(Clone, Copy, Debug)]
pub struct MemberOffer {
    /// The member's address on the engines' network.
    pub host: IpAddr,
    /// The size of the batch. That of the head counts for all members.
    pub sequences: u32,
    /// If it has a sleeping engine: the [`GroupLink::attempt`] in which that fell asleep.
    pub sleeper: Option<u64>,
}

/// The start of a group in which an engine runs. A restarted node needs this to take its member's place again.
#[derive(Clone, Debug)]
pub struct GroupSession {
    /// As in [`GroupLink::attempt`].
    pub attempt: u64,
    /// As in [`GroupLink::rendezvous`].
    pub rendezvous: Rendezvous,
    /// Whether the group has generated a token.
    pub has_served: bool,
    /// Whether the group's engines sleep.
    pub is_asleep: bool,
}

/// A sample of a member's engine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EngineActivity {
    /// Whether one of its processes is stopped by a signal.
    pub is_frozen: bool,
    /// Whether its start has made progress since the last sample.
    pub has_progress: bool,
}

impl GroupLinks {
    /// Returns the groups of a node that has none yet.
    pub fn new(env: Env, cluster: ClusterId, region: Region) -> Self {
        let next_port = Arc::new(AtomicU16::new(env.random.next_u64() as u16));
        Self { env, cluster, region, members: watch::Sender::default(), next_port }
    }

    /// Joins a group with a member that has its weights and its GPUs, and waits until all engines may start.
    pub async fn assemble(
        &self,
        fence: Fence,
        group: &GroupAssignment,
        MemberOffer { host, sequences, sleeper }: MemberOffer,
        notes: &ShardStatusText,
    ) -> Result<GroupLink, ShardError> {
        let listener = self.env.network.bind(SocketAddr::new(host, 0)).await;
        let listener =
            listener.map_err(|error| ShardError::transient(format!("cannot listen on {host}: {error}")))?;
        let member = Arc::new(Member::new(group.clone(), listener.local_addr(), sleeper));
        let followers = Followers::connect(self, fence, group);

        self.register(fence, &member);
        notes.set(format!("waiting for {}", member.name(0)));

        let head = (group.rank == 0).then(|| {
            let start = GroupStart { host, sequences, notes: notes.clone() };
            Head::new(self.clone(), followers.clone(), Arc::clone(&member), Some(start))
        });

        let own = Arc::clone(&member);
        let network = Arc::clone(&self.env.network);
        let task = AbortOnDropHandle::new(tokio::spawn(async move {
            let lead = OptionFuture::from(head.map(Head::run));
            tokio::join!(own.run(network.as_ref(), listener), lead);
        }));

        let rendezvous = member.wait_for(|view| view.order.as_ref()?.rendezvous.clone()).await?;
        Ok(GroupLink { member, rendezvous, followers, _task: task })
    }

    /// Joins a group again, with a member whose engine has outlived the node's previous process. The other members have seen only a silence.
    pub fn resume(&self, fence: Fence, group: &GroupAssignment, session: GroupSession) -> GroupLink {
        let GroupSession { attempt, rendezvous, has_served, is_asleep } = session;
        let step = if has_served { GroupStep::Serve } else { GroupStep::Start };
        let last_order = GroupOrder {
            fence: Some(fence.into()),
            attempt,
            step: step.into(),
            rendezvous: Some(rendezvous.clone()),
            is_asleep,
            ..GroupOrder::default()
        };

        let member = Arc::new(Member::resumed(group.clone(), last_order));
        let followers = Followers::connect(self, fence, group);
        self.register(fence, &member);

        let head =
            (group.rank == 0).then(|| Head::new(self.clone(), followers.clone(), Arc::clone(&member), None));
        let own = Arc::clone(&member);
        let task = AbortOnDropHandle::new(tokio::spawn(async move {
            let lead = OptionFuture::from(head.map(Head::run));
            tokio::join!(own.watch_head(), lead);
        }));

        GroupLink { member, rendezvous, followers, _task: task }
    }

    /// Lets a member receive the heartbeats of its group.
    fn register(&self, fence: Fence, member: &Arc<Member>) {
        self.members.send_modify(|members| {
            members.retain(|_, member| member.strong_count() > 0);
            members.insert(fence, Arc::downgrade(member));
        });
    }

    /// Returns a rendezvous on this machine, with ports that are free now.
    pub async fn rendezvous(&self, host: IpAddr, sequences: u32) -> io::Result<Rendezvous> {
        let port = self.free_ports(host, 1).await?.into();
        let rpc_port = self.free_ports(host, 1).await?.into();
        Ok(Rendezvous { host: host.to_string(), port, rpc_port, sequences })
    }

    /// Returns the first of some consecutive ports that are free now.
    pub async fn free_ports(&self, host: IpAddr, count: u16) -> io::Result<u16> {
        // torch.distributed listens on all interfaces.
        let any =
            if host.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
        for _ in PORTS {
            let port = PORTS.start + self.next_port.fetch_add(count, Relaxed) % (PORTS.end - PORTS.start);
            let bound = (port..port + count).map(|port| self.env.network.bind(SocketAddr::new(any, port)));
            if port + count <= PORTS.end && futures::future::try_join_all(bound).await.is_ok() {
                return Ok(port);
            }
        }

        Err(io::Error::other(format!("no port from {} to {} is free", PORTS.start, PORTS.end - 1)))
    }
}

impl GroupLink {
    /// Returns the values that all engines of the group are started with.
    pub const fn rendezvous(&self) -> &Rendezvous {
        &self.rendezvous
    }

    /// Returns this node's index in the group.
    pub fn index(&self) -> u32 {
        self.member.group.rank
    }

    /// Returns the other members. Only the head has any.
    pub const fn followers(&self) -> &Followers {
        &self.followers
    }

    /// Returns the number by which all members know this start of the group.
    pub fn attempt(&self) -> Option<u64> {
        Some(self.member.view.borrow().order.as_ref()?.attempt)
    }

    /// Returns whether all members have engines that fell asleep together, and are to wake them.
    pub fn wakes(&self) -> bool {
        self.member.view.borrow().order.as_ref().is_some_and(|order| order.wakes)
    }

    /// Tells the followers that the engines sleep. Only for the head.
    pub fn announce_sleep(&self) {
        self.member.view.send_modify(|view| view.is_asleep = true);
    }

    /// Waits until the head has put the engines to sleep.
    pub async fn wait_until_asleep(&self) -> Result<(), ShardError> {
        self.member.wait_for(|view| view.order.as_ref()?.is_asleep.then_some(())).await
    }

    /// Records a sample of this member's engine.
    pub fn record(&self, EngineActivity { is_frozen, has_progress }: EngineActivity) {
        self.member.advance(if is_frozen { MemberState::Frozen } else { MemberState::Running });
        self.member.view.send_modify(|view| view.status.progress += u64::from(has_progress));
    }

    /// Ends the group because of this member.
    pub fn fail(&self, cause: String) {
        self.member.fail(cause, None);
    }

    /// Ends the group because of the head's health check, and returns the verdict with the member that is to blame.
    pub fn end(&self, stop: EngineStop) -> EngineStop {
        let frozen = self.member.view.borrow().frozen;
        match frozen {
            Some(index) => {
                let name = self.member.name(index);
                let cause = format!("the engine of {name} has been stopped by a signal: {}", stop.error);
                self.member.fail(cause, self.member.node(index));
            }
            None => self.fail(stop.error.to_string()),
        }

        EngineStop { error: self.failure().unwrap_or(stop.error), ..stop }
    }

    /// Records that the member's shard drains. From then on, the group does not wait long for a silent member.
    pub(crate) fn begin_stop(&self) {
        self.member.view.send_modify(|view| view.is_stopping = true);
    }

    /// Tells the followers that the group has generated, whether it has requests now, and how much it has computed. Only for the head.
    pub fn serve(&self, is_busy: bool, steps: u64) {
        self.member.view.send_modify(|view| view.work = Some((is_busy, steps)));
    }

    /// Keeps draining followers from ending between the turns of conversations. Only for the head.
    pub(crate) fn hold_followers(&self, is_held: bool) {
        self.member.view.send_modify(|view| view.is_held = is_held);
    }

    /// Returns how much the group has computed, according to the head.
    pub fn steps(&self) -> u64 {
        self.member.view.borrow().order.as_ref().map_or(0, |order| order.steps)
    }

    /// Returns a receiver that changes while the head has requests.
    pub fn requests(&self) -> watch::Receiver<()> {
        self.member.requests.subscribe()
    }

    /// Returns why the group has ended; `None` while it runs.
    pub fn failure(&self) -> Option<ShardError> {
        self.member.view.borrow().failure.clone()
    }

    /// Waits until the group has ended.
    pub async fn failed(&self) -> ShardError {
        let Err(error) = self.member.wait_for(|_| None::<std::convert::Infallible>).await;
        error
    }

    /// Returns whether a member may be lost. Only the head knows.
    pub fn is_suspect(&self) -> bool {
        self.member.view.borrow().is_suspect
    }

    /// Returns whether the node of a member does not answer. Only the head knows.
    pub fn is_out_of_contact(&self) -> bool {
        self.member.view.borrow().is_out_of_contact
    }

    /// Returns a count that rises while any engine of the group makes progress with its start. Only the head knows.
    pub fn progress(&self) -> u64 {
        self.member.view.borrow().group_progress
    }

    /// Blames a start that has stalled on the member that fell silent first.
    pub fn blame_stall(&self, error: ShardError) -> ShardError {
        let least_active = self.member.view.borrow().least_active;
        if least_active > 0 {
            self.member.fail(
                format!("{} has not joined: {error}", self.member.name(least_active)),
                self.member.node(least_active),
            );
        }

        self.failure().unwrap_or(error)
    }

    /// Returns whether the head has generated a token.
    pub fn is_serving(&self) -> bool {
        self.member.view.borrow().is_serving()
    }

    /// Waits until it has.
    pub async fn wait_until_serving(&self) -> Result<(), ShardError> {
        self.member.wait_for(|view| view.is_serving().then_some(())).await
    }

    /// Waits until the head has finished its requests, or the group has ended.
    pub async fn wait_until_idle(&self) {
        self.begin_stop();
        self.member.view.send_modify(|view| view.idle_heartbeats = 0);

        let is_idle = |view: &MemberView| (view.idle_heartbeats >= IDLE_HEARTBEATS).then_some(());
        // A group that has ended has no requests.
        let _ = self.member.wait_for(is_idle).await;
    }
}
