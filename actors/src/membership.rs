//! Membership: a task that joins the cluster and receives this node's desired state, from any coordinator that answers.
//!
//! Each attempt asks one coordinator: it joins, then watches until the stream breaks. The next attempt asks the next
//! coordinator. Like a link, the task is ended by aborting it.
//!
//! A restored or recovered cluster takes the node only as an orphan. So the node first asks all other coordinators that it knows, and
//! stays with its own incarnation if any of them accepts it.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use helixflow_env::Env;
use helixflow_model::{Incarnation, NodeId};
use helixflow_proto::error::Reason;
use helixflow_proto::v1;
use helixflow_proto::v1::cluster_service_client::ClusterServiceClient;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::{Status, Streaming};

use crate::channel::{self, CoordinatorChannel, internal_request};
use crate::coordinators::Coordinators;
use crate::distant_coordinators::DistantCoordinators;
use crate::identity::NodeIdentity;
use crate::ledger::Record;
use crate::mailbox::Mailbox;
use crate::node_update::{self, NodeUpdate};
use crate::power::NodePower;
use crate::reconnect::Reconnect;
use crate::tree::ActorStatus;

/// For the answer to a join, or the first answer to a watch: a write through the Raft log, across regions.
const CALL_LIMIT: Duration = Duration::from_secs(5);
/// Failed attempts in a row before a warning: about twenty seconds, which outlasts an election and a restart.
const WARN_AFTER: u32 = 12;
/// How often the inventory is offered again while an unfinished upgrade keeps it from being recorded.
const REGISTER_INTERVAL: Duration = Duration::from_secs(10);

/// What the cluster sends to this node.
#[derive(Debug)]
pub(crate) enum MembershipEvent {
    /// The node's id, and the incarnation that gives it.
    Joined(NodeId, Incarnation),
    /// The desired state and the coordinators.
    Updated(NodeUpdate),
}

/// Joins and watches.
pub(crate) struct Membership {
    pub(crate) identity: NodeIdentity,
    pub(crate) coordinators: watch::Receiver<Coordinators>,
    pub(crate) distant_coordinators: DistantCoordinators,
    /// The record in the node's ledger.
    pub(crate) record: watch::Receiver<Record>,
    /// Whether the cluster drains this node.
    pub(crate) draining: watch::Sender<bool>,
    /// The cluster's refusal while another process is the same node.
    pub(crate) conflict: watch::Sender<Option<String>>,
    pub(crate) standby: crate::StandbyLink,
    pub(crate) started_unix_ms: u64,
    pub(crate) power: Arc<NodePower>,
    pub(crate) supervisor: Mailbox<MembershipEvent>,
    pub(crate) env: Env,
    pub(crate) status: ActorStatus,
}

impl Membership {
    /// Asks one coordinator after the other.
    pub(crate) async fn run(self) -> Infallible {
        let mut reconnect = Reconnect::default();
        let mut attempt = 0_usize;
        let mut failures = 0_u32;
        loop {
            let started = Instant::now();
            let near = self.coordinators.borrow().all().len();
            let coordinators = self.known_coordinators(failures as usize > near);

            if let Some(address) = coordinators.get(attempt % coordinators.len().max(1)) {
                self.status.set_running(format!("asking {address}"));
                let error = match self.follow(address).await {
                    Ok(()) => Status::unavailable("the coordinator closed the stream"),
                    Err(status) => status,
                };
                self.note_conflict(&error);
                failures = if started.elapsed() > 2 * CALL_LIMIT { 0 } else { failures.saturating_add(1) };

                if failures == WARN_AFTER && self.conflict.borrow().is_none() {
                    tracing::warn!(
                        error = error.message(),
                        "no coordinator accepts this node: check that they run; if the node was removed or revoked, join again with a new token"
                    );
                }

                let error = error.message();
                tracing::info!(coordinator = %address, error, "cannot watch the desired state; asking the next coordinator");
                self.status
                    .set_running(format!("asking the next coordinator soon; {address} failed: {error}"));
            }

            attempt = attempt.wrapping_add(1);
            tokio::time::sleep(reconnect.pause(started, &self.env)).await;
        }
    }

    fn note_conflict(&self, error: &Status) {
        if Reason::of(error).as_deref() == Some(Reason::DuplicateNode.as_str())
            && self.conflict.send_replace(Some(error.message().to_owned())).is_none()
        {
            tracing::warn!(
                error = error.message(),
                "the cluster refuses this node until the other process has stopped"
            );
        }
    }

    fn known_coordinators(&self, with_distant: bool) -> Vec<String> {
        let mut addresses: Vec<String> = self.coordinators.borrow().all().into_iter().cloned().collect();

        let mut distant = if with_distant { self.distant_coordinators.addresses() } else { Vec::new() };
        distant.retain(|address| !addresses.contains(address));
        addresses.extend(distant);
        addresses
    }

    fn client(&self, address: &str) -> Result<ClusterServiceClient<CoordinatorChannel>, Status> {
        let channel = channel::open(&self.env, &self.identity.cluster, address);
        Ok(ClusterServiceClient::new(channel.map_err(|error| Status::invalid_argument(error.to_string()))?))
    }

    fn join_request(&self, is_orphaned: bool) -> v1::JoinNodeRequest {
        let record = self.record.borrow();
        let shards = record.accepted.shards.values().filter(|_| is_orphaned);
        let history = v1::NodeHistory {
            incarnation: record.accepted.incarnation.0,
            node: record.node.map_or(0, |node| node.0),
            is_orphaned,
            shards: shards.map(node_update::describe_shard).collect(),
        };

        let NodeIdentity { uuid, region, advertise, memory, gpus, inventory, .. } = self.identity.clone();
        v1::JoinNodeRequest {
            uuid,
            region: region.to_string(),
            advertise,
            memory_bytes: memory.0,
            boards: gpus.into_iter().map(Into::into).collect(),
            inventory: Some(inventory.into()),
            started_unix_ms: self.started_unix_ms,
            history: Some(history),
        }
    }

    async fn join(
        &self,
        client: &mut ClusterServiceClient<CoordinatorChannel>,
        is_orphaned: bool,
    ) -> Result<v1::JoinNodeResponse, Status> {
        let request = internal_request(&self.env, self.join_request(is_orphaned));
        Ok(in_time(client.join_node(request)).await?.into_inner())
    }

    /// Returns whether no coordinator but the one at `address` accepts this node in its present incarnation.
    async fn is_orphaned(&self, address: &str) -> bool {
        let own = self.record.borrow().accepted.incarnation.0;
        let accepts = async |other: String| {
            let Ok(mut client) = self.client(&other) else { return false };
            self.join(&mut client, false).await.is_ok_and(|joined| joined.incarnation <= own)
        };

        let mut others = self.known_coordinators(true);
        others.retain(|other| other != address);
        !join_all(others.into_iter().map(accepts).collect::<Vec<_>>()).await.contains(&true)
    }

    /// Joins at one coordinator and forwards its updates until the stream ends.
    async fn follow(&self, address: &str) -> Result<(), Status> {
        let mut client = self.client(address)?;
        let joined = match self.join(&mut client, false).await {
            Err(refusal) if Reason::of(&refusal).as_deref() == Some(Reason::StaleGeneration.as_str()) => {
                if !self.is_orphaned(address).await {
                    return Err(refusal);
                }

                let joined = self.join(&mut client, true).await?;
                tracing::warn!(
                    coordinator = address,
                    "joined a restored or recovered cluster; the engines keep running"
                );
                joined
            }
            answer => answer?,
        };

        self.conflict.send_replace(None);
        self.supervisor.send(MembershipEvent::Joined(NodeId(joined.node), Incarnation(joined.incarnation)));

        let watch = internal_request(&self.env, v1::WatchNodeRequest { node: joined.node });
        let updates = in_time(client.watch_node(watch)).await?.into_inner();
        self.status.set_running(format!("watching the desired state at {address}"));

        let register = async {
            let mut is_pending = joined.inventory_pending;
            while is_pending {
                tokio::time::sleep(REGISTER_INTERVAL).await;
                is_pending =
                    self.join(&mut client, false).await.map_or(true, |answer| answer.inventory_pending);
            }

            std::future::pending().await
        };

        tokio::select! {
            biased;
            ended = self.forward(updates) => ended,
            never = register => never,
        }
    }

    async fn forward(&self, mut updates: Streaming<v1::NodePart>) -> Result<(), Status> {
        while let Some(mut update) = updates.message().await? {
            self.draining.send_if_modified(|was_draining| {
                std::mem::replace(was_draining, update.draining) != update.draining
            });

            // Before the shards, which must start under it.
            self.power.accept(&update).await;

            self.distant_coordinators.set(std::mem::take(&mut update.distant_coordinators));

            let standby = update.standby.take();
            match node_update::decode(update) {
                Ok(update) => {
                    self.standby.adapter_trials.send_replace(
                        standby.iter().flat_map(|orders| &orders.adapter_trials).cloned().collect(),
                    );
                    let orders =
                        node_update::standby_orders(standby, &update.desired, &self.record.borrow().accepted);
                    self.standby.orders.send_replace(orders);
                    self.supervisor.send(MembershipEvent::Updated(update));
                }
                Err(error) => {
                    tracing::error!(%error, "invalid desired state ignored; upgrade the older of node and coordinator");
                }
            }
        }

        Ok(())
    }
}

async fn in_time<T>(call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let late = |_| Status::deadline_exceeded(format!("no answer within {CALL_LIMIT:?}"));
    tokio::time::timeout(CALL_LIMIT, call).await.map_err(late)?
}
