//! Introspection of the supervision tree: the actors and tasks, their activities and their restart counts.
//!
//! Every actor keeps its own [`ActorStatus`] up to date and readers read them all. So no actor has to answer, and the
//! tree can be read while one of them hangs.

mod actor_status;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;

pub(crate) use actor_status::ActorStatus;

/// The role of an actor or of a supervised task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum ActorKind {
    /// Brings the node to its desired state and restarts the others.
    Supervisor,
    /// Reads one GPU and sets its clock limit.
    #[serde(rename = "board")]
    #[strum(serialize = "board")]
    Gpu,
    /// Builds the reports.
    Telemetry,
    /// Sends the reports to one coordinator.
    Link,
    /// Joins the cluster and receives the desired state.
    Membership,
    /// Runs one shard.
    Shard,
}

impl ActorKind {
    /// Every kind.
    pub const ALL: [Self; 6] =
        [Self::Supervisor, Self::Gpu, Self::Telemetry, Self::Link, Self::Membership, Self::Shard];
}

/// The state of an actor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum ActorState {
    /// It is not useful yet.
    Starting,
    /// It works.
    Running,
    /// It has failed, and restarts after a pause.
    Pausing,
    /// It finishes what it has, then ends.
    Draining,
    /// It has failed too often, or in a way that a restart does not cure.
    Failed,
}

/// How much of a restart budget is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restarts {
    /// Restarts within the window that ends now.
    pub spent: usize,
    /// The most restarts within a window.
    pub most: usize,
    /// The length of the window, in seconds.
    pub window_seconds: u64,
}

/// One actor and those under it. Fields are added, never renamed: scripts read this as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActorReport {
    /// Its role.
    pub kind: ActorKind,
    /// Its name among those of its kind; empty where there is only one.
    pub name: String,
    /// Its state.
    pub state: ActorState,
    /// What it does, or why it does not.
    pub doing: String,
    /// For how long it has done that, in milliseconds.
    pub doing_for_ms: u64,
    /// The number of messages that wait for it.
    pub mailbox: usize,
    /// Its restart budget; none for the supervisor, which is never restarted.
    pub restarts: Option<Restarts>,
    /// The actors that it supervises.
    pub children: Vec<ActorReport>,
}

impl ActorReport {
    /// Returns this actor and all under it, parents before children.
    pub fn all(&self) -> Vec<&Self> {
        std::iter::once(self).chain(self.children.iter().flat_map(Self::all)).collect()
    }
}

/// The status of every actor, by kind and name: the supervisor is the first.
type Statuses = BTreeMap<(ActorKind, String), ActorStatus>;

/// The actors of a node and their latest status.
#[derive(Clone, Debug)]
pub struct ActorTree {
    statuses: watch::Sender<Statuses>,
    /// When the node's actors started; restart budgets count their time from here.
    pub(crate) started: Instant,
}

impl ActorTree {
    pub(crate) fn new() -> Self {
        Self { statuses: watch::Sender::default(), started: Instant::now() }
    }

    /// Returns the status of this actor, which it keeps across restarts; a new one where there is none.
    pub(crate) fn status(&self, kind: ActorKind, name: &str) -> ActorStatus {
        let key = (kind, name.to_owned());
        if let Some(status) = self.statuses.borrow().get(&key) {
            return status.clone();
        }

        let status = ActorStatus::new();
        self.statuses.send_modify(|statuses| drop(statuses.insert(key, status.clone())));
        status
    }

    /// Removes an actor that will not be restarted.
    pub(crate) fn remove(&self, kind: ActorKind, name: &str) {
        self.statuses.send_modify(|statuses| drop(statuses.remove(&(kind, name.to_owned()))));
    }

    /// Returns the whole tree as it is now. A node has one supervisor, and all others are its children.
    pub fn latest(&self) -> ActorReport {
        let supervisor = self.status(ActorKind::Supervisor, "");
        let mut supervisor = supervisor.report(ActorKind::Supervisor, "", self.started);
        let statuses = self.statuses.borrow();
        let children = statuses.iter().filter(|((kind, _), _)| *kind != ActorKind::Supervisor);
        supervisor.children =
            children.map(|((kind, name), status)| status.report(*kind, name, self.started)).collect();
        supervisor
    }
}
