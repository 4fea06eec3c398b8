//! The stored responses of the Responses API.
//!
//! Each is in the memory of the coordinator that created it, and its id names that coordinator. Prompts stay out of the Raft log, whose
//! entries reach every region and every backup.
//!
//! ```text
//! cache     the responses of each tenant, and which of them to evict; pure
//! remote    reads the responses of other coordinators, and serves them this one's
//! ```

mod cache;
mod remote;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use helixflow_env::Randomness;
use helixflow_env::config::ConfigError;
use helixflow_model::{CoordinatorId, TenantId};
use helixflow_proto::v1::StoredResponse;
use helixflow_proto::v1::find_response_request::Purpose;
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::time::{Instant, sleep};

use cache::ResponseCache;
pub(crate) use remote::{ResponseFinder, ResponseGrpcService};

const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);
/// OpenAI keeps a response for this long.
const MAX_LIFETIME_S: u32 = 30 * 86_400;

/// The responses that a coordinator stores for `previous_response_id`.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ResponsesConfig {
    /// The memory for the responses of all tenants, in MiB. With 0, no response is stored.
    #[serde(default = "default_memory")]
    pub memory_mib: u32,
    /// The seconds after which a response is deleted.
    #[serde(default = "default_lifetime")]
    pub lifetime_s: u32,
}

const fn default_memory() -> u32 {
    256
}

const fn default_lifetime() -> u32 {
    86_400
}

impl Default for ResponsesConfig {
    fn default() -> Self {
        Self { memory_mib: default_memory(), lifetime_s: default_lifetime() }
    }
}

impl ResponsesConfig {
    /// Checks the values.
    pub fn check(&self) -> Result<(), ConfigError> {
        if (1..=MAX_LIFETIME_S).contains(&self.lifetime_s) {
            return Ok(());
        }

        let problem = format!(
            "{} is not in the range 1 to {MAX_LIFETIME_S}: to store nothing, set memory_mib = 0",
            self.lifetime_s
        );
        Err(ConfigError::Value { key: "responses.lifetime_s", problem })
    }
}

/// The responses of one coordinator.
pub struct ResponseStore {
    owner: CoordinatorId,
    lifetime: Duration,
    cache: Mutex<ResponseCache>,
}

impl ResponseStore {
    /// Creates an empty store.
    pub fn new(config: &ResponsesConfig, owner: CoordinatorId) -> Arc<Self> {
        let cache = Mutex::new(ResponseCache::new((config.memory_mib as usize) << 20));
        Arc::new(Self { owner, lifetime: Duration::from_secs(config.lifetime_s.into()), cache })
    }

    /// Removes expired responses for as long as it is polled.
    pub async fn expire(self: Arc<Self>) {
        loop {
            sleep(EXPIRY_INTERVAL).await;
            self.cache.lock().expire(Instant::now());
        }
    }

    /// Returns the responses of a tenant, including those that are being generated.
    pub fn responses_of(&self, tenant: &TenantId) -> Vec<StoredResponse> {
        self.cache.lock().responses_of(tenant)
    }

    /// Removes the responses of a tenant, and returns their number. Those that are being generated will not be stored.
    pub fn erase(&self, tenant: &TenantId) -> u64 {
        self.cache.lock().erase(tenant) as u64
    }

    /// Stores the input of a response that begins. Returns `None` if it is too large.
    pub(crate) fn begin(
        self: &Arc<Self>,
        tenant: &TenantId,
        input: Bytes,
        random: &dyn Randomness,
    ) -> Option<PendingResponse> {
        let id = format!("resp_{}_{:016x}{:016x}", self.owner.0, random.next_u64(), random.next_u64());
        let is_stored = self.cache.lock().insert(tenant, id.clone(), input, Instant::now() + self.lifetime);
        is_stored.then(|| PendingResponse {
            store: Arc::clone(self),
            tenant: tenant.clone(),
            id,
            is_finished: false,
        })
    }

    fn find(&self, tenant: &TenantId, id: &str, purpose: Purpose) -> Option<StoredResponse> {
        let mut cache = self.cache.lock();
        let response = cache.get(tenant, id, Instant::now())?;
        match purpose {
            Purpose::Read => {}
            Purpose::Continue => {
                cache.supersede(tenant, id);
                return Some(response);
            }
            Purpose::Delete => cache.remove(tenant, id),
        }

        Some(StoredResponse { input: Bytes::new(), ..response })
    }
}

/// Returns the coordinator that an id names.
fn owner_of(id: &str) -> Option<CoordinatorId> {
    id.strip_prefix("resp_")?.split_once('_')?.0.parse().ok().map(CoordinatorId)
}

/// A response that is being generated. Dropping it removes its input.
pub(crate) struct PendingResponse {
    store: Arc<ResponseStore>,
    tenant: TenantId,
    pub(crate) id: String,
    is_finished: bool,
}

impl PendingResponse {
    pub(crate) fn finish(mut self, object: Bytes) {
        self.store.cache.lock().finish(&self.tenant, &self.id, object);
        self.is_finished = true;
    }
}

impl Drop for PendingResponse {
    fn drop(&mut self) {
        if !self.is_finished {
            self.store.cache.lock().remove(&self.tenant, &self.id);
        }
    }
}
