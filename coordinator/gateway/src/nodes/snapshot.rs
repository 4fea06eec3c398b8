//! The routing snapshot: the routing table, a link to each node in it, and the requests in flight.
//!
//! Requests read the [`CurrentSnapshot`] without a lock; it is replaced as a whole. Links and counts are carried over from
//! one snapshot to the next, and the channel to a node that has left closes with the last stream on it. Most tables differ
//! only in measurements: then links and counts are shared unchanged.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use helixflow_model::{DataRank, ModelId, NodeId, Region, TenantId};
use helixflow_policy::routing::{
    Candidate, EnergyCounter, InFlight, NoReplica, PowerDraw, RoutingTable, ServedVersion,
};
use helixflow_policy::state::{ClusterState, ModelKey, Node, NodeUuid};
use helixflow_proto::error::Reason;
use helixflow_proto::hello::Handshake;
use helixflow_proto::v1::RecipeChat;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;
use tokio::time::{Instant, timeout};

use super::channels::{Channels, NodeChannel, RegionGateways};
use super::circuit_breaker::CircuitBreaker;
use super::refusal;
use super::upstream::Upstream;
use crate::accounting::cost::RequestCost;
use crate::request::error::RequestError;
use crate::request::target::Target;

/// The gateway is ready while a replica's report is no older than this. Nodes report several times a second, and report a
/// replica as ready only if its engine has made progress within a few tens of seconds.
const MAX_REPORT_AGE: Duration = Duration::from_secs(15);

/// A coordinator that has heard nobody for this long is cut off. Nodes and the leader each send something at least once a second.
const CUT_OFF_AFTER: Duration = Duration::from_secs(2);

/// The snapshot that requests use now.
#[derive(Debug, Default)]
pub(crate) struct CurrentSnapshot {
    snapshot: ArcSwap<Snapshot>,
    replaced: Notify,
    /// Set during [`RoutingView::wait_for_first_reports`].
    pub(crate) awaits_first_reports: AtomicBool,
}

impl CurrentSnapshot {
    /// Returns the snapshot for a short read.
    pub(crate) fn load(&self) -> Guard<Arc<Snapshot>> {
        self.snapshot.load()
    }

    /// Returns the snapshot to keep across waits.
    pub(crate) fn load_full(&self) -> Arc<Snapshot> {
        self.snapshot.load_full()
    }

    pub(crate) fn store(&self, next: Snapshot) {
        self.snapshot.store(Arc::new(next));
        self.replaced.notify_waiters();
    }

    /// Waits for the next [`Self::store`]. Called before `load`, it misses no newer snapshot.
    pub(crate) fn replaced(&self) -> Notified<'_> {
        self.replaced.notified()
    }
}

/// A view of the routing table that requests are routed by. Clones share it.
#[derive(Clone)]
pub struct RoutingView(Arc<CurrentSnapshot>);

impl RoutingView {
    pub(crate) fn of(current: &Arc<CurrentSnapshot>) -> Self {
        Self(Arc::clone(current))
    }

    /// Calls `with_table` with the table as a request sees it, and with this gateway's requests in flight at each replica.
    pub fn with_table<T>(&self, look: impl FnOnce(&RoutingTable, &dyn Fn(DataRank) -> InFlight) -> T) -> T {
        let snapshot = self.0.load();
        look(&snapshot.table, &|replica| snapshot.in_flight(replica))
    }

    /// Waits until a new gateway has heard a majority and each live node, or for `limit`. From this call on and until then, a request that
    /// finds no replica is held.
    pub fn wait_for_first_reports(&self, limit: Duration) -> impl Future<Output = ()> + Send + use<> {
        let current = Arc::clone(&self.0);
        current.awaits_first_reports.store(true, Relaxed);

        async move {
            let informed = async {
                loop {
                    let replaced = current.replaced();
                    let snapshot = current.load_full();
                    if snapshot.has_all_reports && snapshot.quorum_age.is_some() {
                        return;
                    }
                    replaced.await;
                }
            };

            // A node that is down must not keep the others' models from serving.
            let _ = timeout(limit, informed).await;
            current.awaits_first_reports.store(false, Relaxed);
        }
    }

    /// Returns the nodes that this gateway reaches only through another one of its region.
    pub fn relayed_nodes(&self) -> BTreeSet<NodeId> {
        let snapshot = self.0.load();
        let is_relayed =
            |link: &NodeLink| link.upstream.as_ref().is_some_and(|node| node.detours().are_needed());

        let links = snapshot.connections.nodes.iter();
        links.filter(|(_, link)| is_relayed(link)).map(|(id, _)| *id).collect()
    }
}

impl fmt::Debug for RoutingView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Routing").finish_non_exhaustive()
    }
}

/// Immutable, except for the counts.
#[derive(Debug, Default)]
pub(crate) struct Snapshot {
    pub(crate) table: RoutingTable,
    /// The state that it is built from.
    pub(crate) state: Arc<ClusterState>,
    /// How long this coordinator has had no contact with a majority; `None` if it has had none since it started.
    pub(crate) quorum_age: Option<Duration>,
    /// Whether each live node has reported since this process started.
    pub(crate) has_all_reports: bool,
    connections: Arc<Connections>,
    /// The gateways of the other regions.
    gateways: RegionGateways,
    /// The other gateways of this region.
    peers: Option<Arc<[Upstream]>>,
}

/// The links to the nodes of a table, and the requests in flight at its replicas.
#[derive(Debug, Default)]
struct Connections {
    nodes: BTreeMap<NodeId, Arc<NodeLink>>,
    replicas: BTreeMap<DataRank, ReplicaLink>,
}

/// A node, as requests reach it.
#[derive(Debug)]
pub(crate) struct NodeLink {
    uuid: NodeUuid,
    region: Region,
    address: String,
    /// `None` for an invalid address.
    upstream: Option<Arc<Upstream>>,
    handshake: Arc<Handshake>,
    pub(crate) breaker: CircuitBreaker,
}

impl NodeLink {
    fn new(uuid: NodeUuid, region: &Region, address: &str, opener: &Channels) -> Self {
        Self {
            uuid,
            region: region.clone(),
            address: address.to_owned(),
            upstream: opener.node(uuid, region, address).map(Arc::new),
            handshake: Arc::clone(&opener.handshake),
            breaker: CircuitBreaker::default(),
        }
    }
}

/// A replica and its node.
#[derive(Clone, Debug)]
struct ReplicaLink {
    counts: Arc<Counts>,
    node: Arc<NodeLink>,
}

/// This gateway's requests at one replica.
#[derive(Debug, Default)]
struct Counts {
    in_flight: AtomicU32,
    /// Those of them without a first token yet.
    unanswered: AtomicU32,
    /// The tokens of their prompts that are not cached.
    prompt_tokens: AtomicU32,
    /// Until when others are asked first, because its engine has failed.
    breaker: CircuitBreaker,
    /// With the time up to which it has counted.
    energy: Mutex<(EnergyCounter, Option<Instant>)>,
}

impl Counts {
    /// Returns the energy counter in microjoules, and lets it go on with this power. It is read before the number of requests changes.
    fn read_energy(&self, draw: Option<PowerDraw>) -> u64 {
        let (counter, until) = &mut *self.energy.lock();
        let now = Instant::now();
        let microjoules =
            counter.advance(now - until.replace(now).unwrap_or(now), self.in_flight.load(Relaxed));
        counter.draw = draw.unwrap_or(counter.draw);
        microjoules
    }
}

impl Connections {
    /// Returns what another table needs, reusing what `before` has.
    fn next(before: &Self, table: &RoutingTable, state: &ClusterState, opener: &Channels) -> Self {
        let mut nodes: BTreeMap<NodeId, Arc<NodeLink>> = BTreeMap::new();

        // A replica that is not ready for a moment still runs its requests.
        let is_in_use = |(_, link): &(&DataRank, &ReplicaLink)| Arc::strong_count(&link.counts) > 1;
        let in_use = before.replicas.iter().filter(is_in_use);
        let mut replicas: BTreeMap<_, _> = in_use.map(|(id, link)| (*id, link.clone())).collect();
        for candidate in table.callable() {
            let id = candidate.rank;
            let address = candidate.advertise();
            let Some(Node { uuid, region, .. }) = state.nodes().get(&candidate.node) else { continue };
            let link = || {
                let known = before.nodes.get(&candidate.node);
                let known = known.filter(|link| {
                    (link.uuid, &link.region, link.address.as_str()) == (*uuid, region, address)
                });
                known.cloned().unwrap_or_else(|| Arc::new(NodeLink::new(*uuid, region, address, opener)))
            };

            let node = Arc::clone(nodes.entry(candidate.node).or_insert_with(link));
            let counts = before.replicas.get(&id).map(|link| Arc::clone(&link.counts)).unwrap_or_default();
            replicas.insert(id, ReplicaLink { counts, node });
        }

        Self { nodes, replicas }
    }
}

/// Returns each callable replica with its node and the address.
fn endpoints(table: &RoutingTable) -> impl Iterator<Item = (DataRank, NodeId, &str)> {
    table.callable().map(|candidate| (candidate.rank, candidate.node, candidate.advertise()))
}

impl Snapshot {
    /// Returns the snapshot that follows `before`, with a newer table.
    pub(crate) fn next(
        before: &Self,
        table: RoutingTable,
        state: Arc<ClusterState>,
        quorum_age: Option<Duration>,
        opener: &Channels,
    ) -> Self {
        let is_same =
            state.identity() == before.state.identity() && endpoints(&table).eq(endpoints(&before.table));
        let connections = if is_same {
            Arc::clone(&before.connections)
        } else {
            Arc::new(Connections::next(&before.connections, &table, &state, opener))
        };

        let has_same_gateways = state.coordinators() == before.state.coordinators();
        let mut gateways = if has_same_gateways { before.gateways.clone() } else { opener.gateways(&state) };
        let peers = if has_same_gateways { before.peers.clone() } else { gateways.remove(&opener.region) };

        let next = Self { table, state, quorum_age, has_all_reports: false, connections, gateways, peers };
        next.update_power();
        next
    }

    /// Tells the replicas with requests what their GPUs draw now.
    fn update_power(&self) {
        let busy =
            self.connections.replicas.iter().filter(|(_, link)| link.counts.in_flight.load(Relaxed) > 0);
        let busy: BTreeMap<_, _> = busy.collect();
        for candidate in self.table.callable() {
            if let Some(link) = busy.get(&candidate.rank) {
                link.counts.read_energy(Some(self.table.power(candidate)));
            }
        }
    }

    /// Returns the chat sections of the added recipes for a replica's model.
    pub(crate) fn chat_settings(&self, candidate: &Candidate) -> Vec<RecipeChat> {
        let key = candidate
            .shard()
            .map(|shard| ModelKey { id: shard.model.clone(), version: shard.version.clone() });
        let spec = key.and_then(|key| self.state.models().get(&key));

        spec.into_iter().flat_map(|spec| self.state.chat_settings(spec)).cloned().map(Into::into).collect()
    }

    /// The identity of the weights that the state expects in a replica, by which its node checks a request. It is 0 for a replica that is
    /// newer than the state.
    pub(crate) fn weights(&self, candidate: &Candidate) -> u64 {
        let replica = self.state.replicas().get(&candidate.fence.replica);
        let pool = replica.and_then(|replica| self.state.pool(&replica.model));

        pool.map_or(0, |pool| helixflow_model::WeightsId::of(pool.spec).0)
    }

    /// The incarnation of this coordinator's cluster; 0 if it belongs to none.
    pub(crate) fn incarnation(&self) -> u64 {
        self.state.identity().map_or(0, |identity| identity.incarnation.0)
    }

    /// Whether requests can be answered: this coordinator belongs to a cluster, and a ready replica has reported lately or a
    /// request would start one.
    pub(crate) fn is_ready(&self) -> bool {
        let may_sleep = |model| self.state.autoscaling(model).is_some_and(|limits| limits.min == 0);
        self.incarnation() > 0
            && (self.table.candidates().any(|candidate| candidate.age <= MAX_REPORT_AGE)
                || self.state.deployments().keys().any(may_sleep))
    }

    /// Whether a request counts as demand for its model, and waits for a replica if there is none. One that its tenant's regions keep
    /// from the replicas does neither.
    pub(crate) fn wakes(&self, target: &Target, tenant: &TenantId) -> bool {
        let is_reachable = |permitted: &BTreeSet<Region>| {
            let mut ready = self.table.ready(&target.model).peekable();
            if ready.peek().is_some() {
                return ready.any(|candidate| permitted.contains(candidate.region()));
            }

            let regions = self
                .state
                .deployments()
                .get(&target.model)
                .map(|deployment| &deployment.spec.template.regions);
            regions.is_none_or(|regions| regions.is_empty() || !regions.is_disjoint(permitted))
        };
        self.wakes_version(&target.model, target.version.as_deref())
            && self.permitted_regions(tenant).is_none_or(is_reachable)
    }

    fn wakes_version(&self, model: &ModelId, version: Option<&str>) -> bool {
        let deployment =
            self.state.deployments().get(model).filter(|deployment| deployment.spec.autoscaling.is_some());
        deployment.is_some_and(|deployment| version.is_none_or(|version| version == deployment.version))
    }

    /// Whether a version has a ready replica, or a request would wait for one.
    pub(crate) fn accepts_requests(&self, served: &ServedVersion<'_>) -> bool {
        served.ready > 0
            || (served.failure.is_none()
                && self.wakes_version(self.state.base_of(served.model), Some(served.version)))
    }

    /// Returns every version of the models that a tenant may use. An adapter has those of its base.
    pub(crate) fn served_to<'a>(&'a self, tenant: &'a TenantId) -> impl Iterator<Item = ServedVersion<'a>> {
        let adapters = self.state.adapters().values().flat_map(|adapter| {
            self.table
                .served()
                .filter(|served| *served.model == adapter.base)
                .map(|served| ServedVersion { model: &adapter.name, ..served })
        });
        self.table.served().chain(adapters).filter(|served| self.state.may_use(tenant, served.model))
    }

    /// Returns the only regions in which the requests of a tenant are served; `None` if there are no such.
    pub(crate) fn permitted_regions(&self, tenant: &TenantId) -> Option<&BTreeSet<Region>> {
        let settings = self.state.tenant_settings().get(tenant)?;
        Some(&settings.regions).filter(|regions| !regions.is_empty())
    }

    /// Returns what this gateway itself knows of a replica.
    pub(crate) fn in_flight(&self, replica: DataRank) -> InFlight {
        let load = |ReplicaLink { counts, node }: &ReplicaLink| InFlight {
            requests: counts.in_flight.load(Relaxed),
            awaiting_first_token: counts.unanswered.load(Relaxed),
            prompt_tokens: counts.prompt_tokens.load(Relaxed),
            is_silent: node.breaker.is_open() || counts.breaker.is_open(),
        };
        self.connections.replicas.get(&replica).map(load).unwrap_or_default()
    }

    /// Returns the number of this gateway's requests at each replica that has any, in the order of the replicas.
    pub(crate) fn requests(&self) -> Vec<(DataRank, u32)> {
        let counts = self.connections.replicas.iter();
        let counts = counts.map(|(replica, link)| (*replica, link.counts.in_flight.load(Relaxed)));
        counts.filter(|(_, requests)| *requests > 0).collect()
    }

    /// Returns the link to a candidate's node.
    pub(crate) fn node(&self, candidate: &Candidate) -> Option<&Arc<NodeLink>> {
        self.connections.nodes.get(&candidate.node)
    }

    /// Returns the ways to a candidate's node for a thread of the gateway, which has to make the calls itself.
    pub(crate) fn channel(
        &self,
        candidate: &Candidate,
        link: &NodeLink,
        thread: usize,
    ) -> Option<NodeChannel> {
        Some(NodeChannel {
            id: candidate.node,
            node: link.upstream.clone()?,
            gateways: self.gateways.get(candidate.region()).cloned(),
            peers: self.peers.clone(),
            handshake: Arc::clone(&link.handshake),
            thread,
        })
    }

    /// Returns a node if it has a ready replica, and is in the region if one is given.
    pub(crate) fn upstream(&self, id: NodeId, region: Option<&Region>) -> Option<Arc<Upstream>> {
        self.state.nodes().get(&id).filter(|node| region.is_none_or(|region| node.region == *region))?;
        self.connections.nodes.get(&id)?.upstream.clone()
    }

    /// Returns the memory of a replica's failures.
    pub(crate) fn replica_breaker(&self, candidate: &Candidate) -> Option<&CircuitBreaker> {
        Some(&self.connections.replicas.get(&candidate.rank)?.counts.breaker)
    }

    /// Counts a request with this many uncached prompt tokens at a candidate until the returned guard is dropped, which adds its energy to the request's cost.
    pub(crate) fn count_request(
        &self,
        candidate: &Candidate,
        prompt_tokens: u32,
        cost: &RequestCost,
    ) -> Option<InFlightGuard> {
        cost.add_region(candidate.region());
        let link = self.connections.replicas.get(&candidate.rank)?;
        Some(InFlightGuard::new(&link.counts, prompt_tokens, self.table.power(candidate), cost))
    }

    /// Whether a coordinator that has just started may still learn of a replica, or hear from the other coordinators.
    pub(crate) fn may_be_incomplete(&self, why: &NoReplica) -> bool {
        match why {
            NoReplica::UnknownModel { .. } | NoReplica::UnknownVersion { .. } => self.incarnation() == 0,
            NoReplica::OtherGateway { .. } => false,
            NoReplica::Stale { .. } => self.quorum_age.is_none(),
            _ => true,
        }
    }

    /// Whether this coordinator hears neither a quorum nor any node, so that its clients are better off at another one.
    pub(crate) fn is_cut_off(&self) -> bool {
        let has_quorum = self.quorum_age.is_some_and(|age| age < CUT_OFF_AFTER);
        let has_others = self.state.coordinators().len() > 1;

        has_others && !has_quorum && !self.table.has_report_within(CUT_OFF_AFTER)
    }

    /// Returns the error of a request that no replica can take.
    pub(crate) fn no_replica_error(&self, why: &NoReplica) -> RequestError {
        let is_stopped = |model| self.state.versions(model).iter().all(|(_, spec)| spec.replicas == 0);
        self.without_cluster_error().unwrap_or_else(|| match why {
            NoReplica::NoneReady { model } if is_stopped(model) => refusal::scaled_to_zero(model),
            _ => refusal::no_replica(why),
        })
    }

    /// Returns the error of every request while this coordinator belongs to no cluster.
    pub(crate) fn without_cluster_error(&self) -> Option<RequestError> {
        let text = "this coordinator belongs to no cluster yet: try another one, or again in a moment";
        (self.incarnation() == 0).then(|| RequestError::new(Reason::NoReplica, text))
    }

    /// Returns the model as a metrics label. Names that clients invent never become labels.
    pub(crate) fn label(&self, model: Option<&ModelId>) -> String {
        model
            .map(|model| self.state.base_of(model))
            .filter(|model| self.table.contains(model))
            .map_or("other", ModelId::as_str)
            .to_owned()
    }
}

/// Counts one request in flight until it is dropped.
#[derive(Debug)]
pub(crate) struct InFlightGuard {
    counts: Arc<Counts>,
    prompt_tokens: u32,
    is_answered: bool,
    /// The energy counter at its beginning.
    microjoules: u64,
    cost: RequestCost,
    /// The same request at its prefill replica, until the first token.
    prefill: Option<Box<Self>>,
    /// Whether it was given a prefill replica.
    pub(crate) has_prefill: bool,
}

impl InFlightGuard {
    fn new(counts: &Arc<Counts>, prompt_tokens: u32, draw: PowerDraw, cost: &RequestCost) -> Self {
        let microjoules = counts.read_energy(Some(draw));
        let cost = cost.clone();
        counts.in_flight.fetch_add(1, Relaxed);
        counts.unanswered.fetch_add(1, Relaxed);
        counts.prompt_tokens.fetch_add(prompt_tokens, Relaxed);

        Self {
            counts: Arc::clone(counts),
            prompt_tokens,
            is_answered: false,
            microjoules,
            cost,
            prefill: None,
            has_prefill: false,
        }
    }

    pub(crate) fn with_prefill(mut self, prefill: Option<Self>) -> Self {
        self.prefill = prefill.map(Box::new);
        self.has_prefill = true;
        self
    }

    /// Records that the replica's engine has failed the request, so that others are asked first.
    pub(crate) fn record_failure(&self) {
        self.counts.breaker.record_loss(Duration::ZERO);
    }

    /// Records that the first token has arrived.
    pub(crate) fn record_first_token(&mut self) {
        if !std::mem::replace(&mut self.is_answered, true) {
            self.prefill = None;
            self.counts.unanswered.fetch_sub(1, Relaxed);
            self.counts.prompt_tokens.fetch_sub(self.prompt_tokens, Relaxed);
        }
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.record_first_token();
        self.cost.add_energy(self.counts.read_energy(None) - self.microjoules);
        self.counts.in_flight.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_unanswered_until_its_first_token_and_in_flight_until_it_is_dropped() {
        let counts = Arc::new(Counts::default());
        let now = || {
            [&counts.in_flight, &counts.unanswered, &counts.prompt_tokens].map(|count| count.load(Relaxed))
        };

        let begin =
            |tokens| InFlightGuard::new(&counts, tokens, PowerDraw::default(), &RequestCost::default());
        let mut answered = begin(100);
        let cancelled = begin(7);
        assert_eq!(now(), [2, 2, 107]);

        answered.record_first_token();
        answered.record_first_token();
        assert_eq!(now(), [2, 1, 7]);

        drop(cancelled);
        assert_eq!(now(), [1, 0, 0]);

        drop(answered);
        assert_eq!(now(), [0, 0, 0]);
    }
}
