//! Files and batches, for the HTTP API and for gRPC.
//!
//! ```text
//! catalog    the operations of clients and admins
//! upload     stores a file as it arrives
//! runner     takes the lease, and gives batches their places
//! job        validates a batch, and ends it if it cannot go on
//! line_pool  runs its lines on spare capacity
//! line       one of them, and the form of its result
//! results    commits their results and their usage
//! input      reads and validates a file
//! upkeep     expiry, and the removal of parts without an owner
//! repair     replaces lost and damaged copies
//! export     a tenant's data, for its export and its erasure
//! store      the parts of files, in an object store or on two coordinators
//! objects    one place for parts
//! ```

pub(crate) mod catalog;
mod export;
mod input;
mod job;
pub(crate) mod line;
mod line_pool;
mod objects;
mod repair;
mod results;
pub(crate) mod runner;
pub(crate) mod store;
mod upkeep;
pub(crate) mod upload;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use helixflow_env::Env;
use helixflow_model::{CoordinatorId, Epoch, Region, TenantId, UnixMillis};
use helixflow_policy::state::{BatchChange, ClusterState, Command};
use helixflow_proto::error::Reason;
use helixflow_proto::hello::Hello;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

pub use self::objects::{DiskObjects, Objects};
use self::store::Peers;
use crate::dispatch::crash_memory::Propose;
use crate::nodes::catch_up::ConfirmState;
use crate::request::error::RequestError;

/// Time limit for this coordinator to apply a committed write.
const APPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// The services that files and batches need.
pub struct BatchSetup {
    /// Clocks, randomness and network.
    pub env: Env,
    /// This cluster's identity.
    pub hello: Hello,
    /// This coordinator.
    pub id: CoordinatorId,
    /// The replicated state.
    pub state: watch::Receiver<Arc<ClusterState>>,
    /// Confirms that the state is current.
    pub confirm_state: ConfirmState,
    /// Changes the state.
    pub propose: Propose,
    /// This coordinator's disk.
    pub local: Arc<dyn Objects>,
    /// The object store.
    pub shared: Option<Arc<dyn Objects>>,
    /// The region of that store. Without it, the files of a tenant that is restricted to regions stay on disks.
    pub shared_region: Option<Region>,
}

/// The files and batches of the cluster, as one coordinator reaches them.
pub struct Batches {
    setup: BatchSetup,
    peers: Peers,
    /// The prefixes of the uploads that this coordinator receives.
    uploads: Mutex<BTreeSet<String>>,
    /// The prefixes of the parts that it has stored since the upkeep last looked.
    written: Mutex<BTreeSet<String>>,
}

impl Batches {
    /// Connects to nothing yet.
    pub fn new(setup: BatchSetup) -> Arc<Self> {
        Arc::new(Self {
            setup,
            peers: Peers::default(),
            uploads: Mutex::default(),
            written: Mutex::default(),
        })
    }

    fn state(&self) -> Arc<ClusterState> {
        Arc::clone(&self.setup.state.borrow())
    }

    pub(crate) fn now(&self) -> UnixMillis {
        UnixMillis(u64::try_from(self.setup.env.wall_clock.now_unix_ms()).unwrap_or_default())
    }

    /// Returns a state with every acknowledged write, since a client's next call may reach another coordinator.
    pub(crate) async fn confirmed(&self) -> Result<Arc<ClusterState>, RequestError> {
        self.state_at((self.setup.confirm_state)().await.ok_or_else(no_quorum)?).await
    }

    /// Makes a change, and returns a state that has it.
    async fn change(&self, change: BatchChange) -> Result<Arc<ClusterState>, RequestError> {
        let propose = || {
            (self.setup.propose)(Command::ChangeBatches { change: Box::new(change.clone()), now: self.now() })
        };

        // A client's own repetition would have a new id, and so might run a batch twice.
        let epoch = match propose().await.map_err(RequestError::from) {
            Err(error) if error.reason == Reason::OutcomeUnknown => propose().await?,
            outcome => outcome?,
        };
        self.state_at(epoch).await
    }

    async fn state_at(&self, epoch: Epoch) -> Result<Arc<ClusterState>, RequestError> {
        let mut state = self.setup.state.clone();
        let applied = timeout(APPLY_TIMEOUT, state.wait_for(|state| state.epoch() >= epoch)).await;
        applied.ok().and_then(Result::ok).map(|state| Arc::clone(&state)).ok_or_else(no_quorum)
    }
}

fn no_quorum() -> RequestError {
    RequestError::new(
        Reason::NoQuorum,
        "files and batches need a majority of the coordinators: retry, or call another coordinator",
    )
}

/// Returns the regions to which a tenant is restricted; empty if it may use all.
fn regions_of(state: &ClusterState, tenant: &TenantId) -> BTreeSet<Region> {
    state.tenant_settings().get(tenant).map(|settings| settings.regions.clone()).unwrap_or_default()
}

/// Returns the coordinators that may have the data of a tenant with these regions.
fn coordinators_in(state: &ClusterState, regions: &BTreeSet<Region>) -> Vec<CoordinatorId> {
    let all = state.coordinators().iter();
    all.filter(|(_, coordinator)| regions.is_empty() || regions.contains(&coordinator.region))
        .map(|(id, _)| *id)
        .collect()
}
