//! The requests that may crash engines. Each gateway knows its own suspects, and the state has the blocked requests of all gateways.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use helixflow_env::WallClock;
use helixflow_model::{Epoch, UnixMillis};
use helixflow_policy::attempts::{Incident, RequestIdentity, Suspects};
use helixflow_policy::state::{BlockedRequest, ClusterState, Command};
use helixflow_proto::error::Reason;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::Status;

use crate::request::error::RequestError;

const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);
/// The most blocks that wait for the state, as they do without a quorum. Beyond that, the oldest is dropped.
const MAX_UNSHARED: usize = 64;
/// The pause before a block is proposed again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The longest wait of a client for the other gateways to learn of its block.
const SHARE_TIMEOUT: Duration = Duration::from_secs(2);
/// The time in which followers apply a committed write.
const APPLY_TIME: Duration = Duration::from_millis(250);

/// Writes a command, and returns its log index. A refusal is an error.
pub type Propose = Arc<dyn Fn(Command) -> BoxFuture<'static, Result<Epoch, Status>> + Send + Sync>;

/// The versions that refuse a request, each with the id of its block.
pub(super) type Blocks = BTreeMap<String, String>;

pub(crate) struct CrashMemory {
    state: watch::Receiver<Arc<ClusterState>>,
    clock: Arc<dyn WallClock>,
    suspects: Mutex<Suspects>,
    /// The blocks that the state does not have yet. They hold at this gateway meanwhile.
    unshared: watch::Sender<Vec<BlockedRequest>>,
}

impl CrashMemory {
    pub(crate) fn new(state: watch::Receiver<Arc<ClusterState>>, clock: Arc<dyn WallClock>) -> Self {
        Self { state, clock, suspects: Mutex::default(), unshared: watch::Sender::default() }
    }

    fn now(&self) -> UnixMillis {
        UnixMillis(u64::try_from(self.clock.now_unix_ms()).unwrap_or_default())
    }

    /// Returns the blocks of a suspect; `None` for any other request. Only a tenant with suspects or blocks pays for hashes.
    pub(super) fn find(&self, request: &impl RequestIdentity) -> Option<Blocks> {
        // A block leaves the list only after it has entered the state, so the list is read first.
        let unshared = self.unshared.borrow().clone();
        let state = Arc::clone(&self.state.borrow());

        let applies = |blocked: &&BlockedRequest| {
            blocked.tenant == *request.tenant()
                && blocked.until > self.now()
                && request.repeats(&blocked.hash, blocked.conversation.as_ref())
        };
        let own = unshared.iter().chain(state.blocked_requests()).filter(applies);
        let blocks: Blocks =
            own.map(|blocked| (blocked.model.version.clone(), blocked.id().to_owned())).collect();

        let is_suspect = !blocks.is_empty() || self.suspects.lock().contains(request);
        is_suspect.then_some(blocks)
    }

    /// Records a failed attempt. Returns whether the request is blocked from now on.
    pub(super) fn record(&self, request: &impl RequestIdentity, incident: Incident) -> bool {
        let state = Arc::clone(&self.state.borrow());
        let Some(replica) = state.replicas().get(&incident.replica) else { return false };
        let Some(until) = self.suspects.lock().record(request, incident, self.now()) else { return false };

        let blocked = BlockedRequest {
            tenant: request.tenant().clone(),
            hash: request.hash().to_owned(),
            model: replica.model.clone(),
            until,
            conversation: request.conversation(),
        };

        self.unshared.send_modify(|waiting| {
            if waiting.len() >= MAX_UNSHARED {
                waiting.remove(0);
            }
            waiting.push(blocked);
        });

        true
    }

    pub(super) fn acquit(&self, request: &impl RequestIdentity) {
        self.suspects.lock().acquit(request);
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
            let now = self.now();
            self.suspects.lock().expire(now);

            let request = unshared.borrow().first().cloned();
            let has_ended = self.state.borrow().blocked_requests().any(|blocked| blocked.until <= now);
            if request.is_none() && !has_ended {
                continue;
            }

            let is_shared = self.write(propose, request.clone(), now).await;
            let is_done = |blocked: &BlockedRequest| {
                blocked.until <= now || (is_shared && Some(blocked) == request.as_ref())
            };
            self.unshared.send_modify(|waiting| waiting.retain(|blocked| !is_done(blocked)));

            if !is_shared {
                sleep(RETRY_PAUSE).await;
            }
        }
    }

    /// Writes a block, and returns whether this gateway's state has applied it.
    async fn write(&self, propose: &Propose, request: Option<BlockedRequest>, now: UnixMillis) -> bool {
        let command = Command::BlockRequest { request: request.map(Box::new), now };
        let index = match propose(command).await {
            Ok(index) => index,
            Err(error) => {
                tracing::debug!(%error, "the other gateways have not learnt of a blocked request");
                return false;
            }
        };

        let mut state = self.state.clone();
        timeout(SHARE_TIMEOUT, state.wait_for(|state| state.epoch() >= index)).await.is_ok()
    }
}
