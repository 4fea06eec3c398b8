//! Brings the snapshot up to date before a model is called unknown, or an adapter answers with replaced weights.
//!
//! The routing table lags the state, and a follower's state lags the leader's. Clients do not retry 404, so that answer has to wait for
//! every write that has returned.

use std::sync::Arc;

use futures::future::BoxFuture;
use helixflow_model::Epoch;
use helixflow_policy::state::{Adapter, ClusterState};
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use super::snapshot::CurrentSnapshot;

/// Returns the epoch of this coordinator's state once it has every committed write; `None` if no quorum confirms that in time.
pub type ConfirmState = Arc<dyn Fn() -> BoxFuture<'static, Option<Epoch>> + Send + Sync>;

/// Shares confirmations among requests, so that any number of unknown names causes one call to the leader at a time.
pub(crate) struct CatchUp {
    confirm: ConfirmState,
    state: watch::Receiver<Arc<ClusterState>>,
    /// The start and the result of the latest confirmation.
    latest: Mutex<Option<(Instant, Option<Epoch>)>>,
}

impl CatchUp {
    pub(crate) fn new(confirm: ConfirmState, state: watch::Receiver<Arc<ClusterState>>) -> Self {
        Self { confirm, state, latest: Mutex::new(None) }
    }

    /// Returns whether the state has changed an adapter since a snapshot.
    pub(crate) fn is_outdated(&self, adapter: &Adapter) -> bool {
        self.state
            .borrow()
            .adapters()
            .get(&adapter.name)
            .is_none_or(|latest| latest.changed != adapter.changed)
    }

    /// Waits until the snapshot has every write that returned before this call. Returns false if that cannot be confirmed.
    pub(crate) async fn wait(&self, current: &CurrentSnapshot) -> bool {
        let Some(epoch) = self.confirmed_epoch().await else { return false };
        loop {
            let replaced = current.replaced();
            if current.load().state.epoch() >= epoch {
                return true;
            }
            replaced.await;
        }
    }

    async fn confirmed_epoch(&self) -> Option<Epoch> {
        let arrived = Instant::now();
        let mut latest = self.latest.lock().await;
        if let Some((_, epoch)) = latest.filter(|(started, _)| *started > arrived) {
            return epoch;
        }
        latest.insert((Instant::now(), (self.confirm)().await)).1
    }
}
