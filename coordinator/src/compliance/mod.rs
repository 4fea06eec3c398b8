//! Finds and erases the data of a tenant, and collects the evidence that compliance policies are evaluated over.
//!
//! ```text
//! service       the calls of operators, as steps at each coordinator in turn
//! tenant_data   the steps that search and erase
//! disk_tiers    the steps at the nodes that keep KV caches on disk
//! evidence      the step that describes this coordinator and its stores, and the description of the state
//! ```

mod disk_tiers;
mod engine_network;
mod evidence;
mod service;
mod tenant_data;

use std::fmt::Display;
use std::sync::Arc;

use helixflow_env::Env;
use helixflow_gateway::quotas::RedisCounters;
use helixflow_gateway::{Batches, GatewayCache, RecentConversations, ResponseStore};
use helixflow_proto::v1::Finding;
use helixflow_raft::Handle;
use helixflow_records::Recorder;
use serde_json::Value;

use crate::backups::BackupStore;
use crate::config::CoordinatorConfig;
use crate::local_backups::LocalBackups;
pub(crate) use service::Service;

/// The documents of one message.
const MESSAGE_BYTES: usize = 1 << 20;

/// Tells whether no other coordinator has been in a shared place.
type IsLeft<'a> = &'a (dyn Fn(&String) -> bool + Sync);

/// Everything in which a coordinator keeps data.
pub(crate) struct Stores {
    pub(crate) config: CoordinatorConfig,
    pub(crate) env: Env,
    pub(crate) raft: Handle,
    pub(crate) recorder: Recorder,
    pub(crate) usage: Arc<crate::console::UsageCache>,
    pub(crate) cache: Option<Arc<GatewayCache>>,
    pub(crate) responses: Arc<ResponseStore>,
    pub(crate) conversations: Arc<RecentConversations>,
    pub(crate) batches: Arc<Batches>,
    pub(crate) redis: Option<Arc<RedisCounters>>,
    pub(crate) backups: Option<Arc<BackupStore>>,
    pub(crate) local_backups: Arc<LocalBackups>,
}

impl Stores {
    /// Names a place that belongs to this coordinator.
    fn own(&self, place: &str) -> String {
        format!("{}: {place}", self.config.id)
    }

    fn backup_place(&self, store: &BackupStore) -> String {
        let place = format!("backups in {}", store.config.store);
        if store.is_folder() { self.own(&place) } else { place }
    }
}

fn database_place(region: &impl Display) -> String {
    format!("database of {region}")
}

fn problem(place: String, problem: impl Display) -> Finding {
    Finding { place, problem: problem.to_string(), ..Finding::default() }
}

/// Returns documents in as many findings as they need, and at least in one.
fn documents(place: &str, section: &str, documents: impl IntoIterator<Item = Value>) -> Vec<Finding> {
    let empty = Finding { place: place.to_owned(), section: section.to_owned(), ..Finding::default() };
    let mut findings = Vec::new();
    let mut last = empty.clone();
    let mut bytes = 0;
    for document in documents.into_iter().map(|document| document.to_string()) {
        if bytes > MESSAGE_BYTES {
            findings.push(std::mem::replace(&mut last, empty.clone()));
            bytes = 0;
        }
        bytes += document.len();
        last.documents.push(document);
    }

    findings.push(last);
    findings
}
