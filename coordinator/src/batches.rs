//! Connects the gateway's files and batches to Raft, the disk and the object store.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use helixflow_checkpoints::{BatchParts, Store, StoreError};
use helixflow_env::Env;
use helixflow_env::config::ConfigError;
use helixflow_gateway::{BatchSetup, Batches, DiskObjects, Objects, Propose};
use helixflow_model::{Epoch, Region, RequestId};
use helixflow_proto::context::CallContext;
use helixflow_proto::hello::Hello;
use helixflow_raft::{Handle, WRITE_DEADLINE};
use serde::Deserialize;
use tokio::runtime::Handle as Runtime;
use tokio::time::Instant;

use crate::cluster::{check_outcome, confirm_state};
use crate::config::CoordinatorConfig;

/// The table `batches` of the configuration.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BatchConfig {
    /// The object store for files, the same for all coordinators. The default is `backups.store`, unless that is a folder.
    #[serde(default)]
    pub store: Option<String>,
    /// The region of that store. A tenant that is restricted to regions uses the store only if it is one of them.
    #[serde(default)]
    pub store_region: Option<Region>,
}

impl BatchConfig {
    pub(crate) fn check(&self) -> Result<(), ConfigError> {
        let checked = self.store.as_deref().map_or(Ok(()), Store::check_address);
        checked.map_err(|error| ConfigError::Value { key: "batches.store", problem: error.to_string() })
    }
}

/// `runtime` may block on the disk.
pub(crate) fn open(
    config: &CoordinatorConfig,
    env: &Env,
    raft: &Handle,
    runtime: Runtime,
) -> Result<Arc<Batches>, StoreError> {
    // Each coordinator may have a backup folder of its own.
    let of_backups = config
        .backups
        .as_ref()
        .map(|backups| backups.store.as_str())
        .filter(|store| !store.starts_with("file:"));

    let store = config.batches.store.as_deref().or(of_backups).map(Store::open).transpose()?;
    Ok(Batches::new(BatchSetup {
        env: env.clone(),
        hello: Hello::new(config.cluster.clone()),
        id: config.id,
        state: raft.state(),
        confirm_state: confirm_state(raft.clone(), Arc::clone(&env.random)),
        propose: propose(raft.clone(), env.clone()),
        local: Arc::new(DiskObjects {
            disk: Arc::clone(&env.disk),
            folder: config.data_dir.join("batches"),
            runtime,
        }),
        shared: store.map(|store| Arc::new(Shared(store.batch_parts(&config.cluster))) as Arc<dyn Objects>),
        shared_region: config.batches.store_region.clone(),
    }))
}

pub(crate) fn propose(raft: Handle, env: Env) -> Propose {
    Arc::new(move |command| {
        let raft = raft.clone();
        let context = CallContext::new(RequestId::from_random(env.random.next_u64()));
        let context = CallContext { deadline: Some(Instant::now() + WRITE_DEADLINE), ..context };
        Box::pin(async move { Ok(Epoch(check_outcome(raft.propose(command, context).await?)?.index)) })
    })
}

struct Shared(BatchParts);

#[tonic::async_trait]
impl Objects for Shared {
    async fn put(&self, name: &str, data: Bytes) -> io::Result<()> {
        self.0.put(name, data).await.map_err(io::Error::other)
    }

    async fn get(&self, name: &str) -> io::Result<Bytes> {
        self.0.get(name).await.map_err(|error| match error {
            StoreError::Missing(_) | StoreError::Damaged(_) => io::Error::new(io::ErrorKind::NotFound, error),
            _ => io::Error::other(error),
        })
    }

    async fn list(&self) -> io::Result<Vec<String>> {
        self.0.list().await.map_err(io::Error::other)
    }

    async fn remove(&self, name: &str) -> io::Result<()> {
        self.0.remove(name).await.map_err(io::Error::other)
    }
}
