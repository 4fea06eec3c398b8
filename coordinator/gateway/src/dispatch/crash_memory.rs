//! The requests that may crash engines. Each gateway knows its own suspects, and the state has the blocked requests of all gateways.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use helixflow_env::WallClock;
use helixflow_model::{Epoch, ReplicaId, TenantId, UnixMillis};
use helixflow_policy::attempts::{AttemptFailure, Incident, Suspects};
use helixflow_policy::state::{BlockedRequest, ClusterState, Command};
use helixflow_proto::error::Reason;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::Status;

use crate::request::error::RequestError;

const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);
/// The blocks that wait for the state. Further ones hold at this gateway only.
const MAX_UNSHARED: usize = 64;
/// The longest wait of a client for the other gateways to learn of its block.
const SHARE_TIMEOUT: Duration = Duration::from_secs(2);
/// The time in which followers apply a committed write.
const APPLY_TIME: Duration = Duration::from_millis(250);

/// Writes a command, and returns its log index. A refusal is an error.
pub type Propose = Arc<dyn Fn(Command) -> BoxFuture<'static, Result<Epoch, Status>> + Send + Sync>;

pub(crate) struct CrashMemory {
    state: watch::Receiver<Arc<ClusterState>>,
    clock: Arc<dyn WallClock>,
    suspects: Mutex<Suspects>,
    unshared: watch::Sender<Vec<BlockedRequest>>,
}

impl CrashMemory {
    pub(crate) fn new(state: watch::Receiver<Arc<ClusterState>>, clock: Arc<dyn WallClock>) -> Self {
        Self { state, clock, suspects: Mutex::default(), unshared: watch::Sender::default() }
    }

    fn now(&self) -> UnixMillis {
        UnixMillis(u64::try_from(self.clock.now_unix_ms()).unwrap_or_default())
    }

    /// Returns the versions that refuse a suspect; `None` for any other request. Only a tenant with suspects pays for the hash.
    pub(super) fn find<'a>(
        &self,
        tenant: &TenantId,
        hash: impl FnOnce() -> &'a str,
    ) -> Option<BTreeSet<String>> {
        let has_blocks = self.state.borrow().blocked_requests().any(|request| request.tenant == *tenant);
        if !has_blocks && !self.suspects.lock().has_tenant(tenant) {
            return None;
        }

        let hash = hash();
        let now = self.now();
        let mut versions = self.suspects.lock().find(tenant, hash, now);
        for request in self
            .state
            .borrow()
            .blocked_requests()
            .filter(|blocked| blocked.hash == hash && blocked.until > now)
        {
            versions.get_or_insert_default().insert(request.model.version.clone());
        }

        versions
    }

    /// Records a failed attempt. Returns whether the request is blocked from now on.
    pub(super) fn record(
        &self,
        tenant: &TenantId,
        hash: &str,
        replica: ReplicaId,
        attempt_failure: AttemptFailure,
    ) -> bool {
        let Some(model) = self.state.borrow().replicas().get(&replica).map(|placed| placed.model.clone())
        else {
            return false;
        };

        let incident = Incident { tenant, hash, replica, version: &model.version };
        let Some(until) = self.suspects.lock().record(incident, attempt_failure, self.now()) else {
            return false;
        };
        self.unshared.send_modify(|waiting| {
            waiting.push(BlockedRequest { tenant: tenant.clone(), hash: hash.to_owned(), model, until });
            waiting.truncate(MAX_UNSHARED);
        });

        true
    }

    pub(super) fn acquit(&self, tenant: &TenantId, hash: &str) {
        self.suspects.lock().acquit(tenant, hash, self.now());
    }

    /// Waits until a request that has just been blocked would be refused at the other gateways too.
    pub(crate) fn wait_until_shared(&self, error: Option<&RequestError>) -> impl Future<Output = ()> + use<> {
        let is_blocked = error.is_some_and(|error| error.reason == Reason::RequestCrashesEngine);
        let unshared = (is_blocked && !self.unshared.borrow().is_empty()).then(|| self.unshared.subscribe());

        // Boxed, because the future of every request would have room for it.
        let wait = unshared.map(|mut unshared| {
            Box::pin(async move {
                let _ = timeout(SHARE_TIMEOUT, unshared.wait_for(Vec::is_empty)).await;
                sleep(APPLY_TIME).await;
            })
        });

        async move {
            if let Some(wait) = wait {
                wait.await;
            }
        }
    }

    /// Writes blocks to the state and forgets old ones, for as long as it is polled.
    pub(crate) async fn share(&self, propose: &Propose) {
        let mut unshared = self.unshared.subscribe();
        loop {
            let _ = timeout(EXPIRY_INTERVAL, unshared.wait_for(|waiting| !waiting.is_empty())).await;
            let request = unshared.borrow().first().cloned().map(Box::new);
            let now = self.now();
            self.suspects.lock().expire(now);

            let has_ended = self.state.borrow().blocked_requests().any(|blocked| blocked.until <= now);
            let count = usize::from(request.is_some());
            if (count > 0 || has_ended)
                && let Err(error) = propose(Command::BlockRequest { request, now }).await
            {
                tracing::debug!(%error, "the other gateways have not learnt of a blocked request");
            }

            self.unshared.send_modify(|waiting| drop(waiting.drain(..count)));
        }
    }
}
