//! The LoRA adapters of one engine: loads each with its first request, and unloads the longest idle ones.
//!
//! vLLM keys its prefix cache by an adapter's name and path, so both contain the hash of its files. They also contain a serial number,
//! so that a load never meets the unload of an earlier copy.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use helixflow_actors::ShardError;
use helixflow_control::{RetryPolicy, adapters_to_unload};
use helixflow_model::{ModelId, WeightsId};
use helixflow_proto::error::{Reason, status};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::EngineClient;
use crate::attached::config::EngineConfig;
use crate::attached::dialect::kind::EngineKind;
use crate::attached::error::EngineError;
use crate::backend::AdapterRequest;
use crate::background;
use crate::weights::StagingFolder;

/// After a failed load, requests get its error for this long.
const RETRY_PAUSE: Duration = Duration::from_secs(10);
const MAX_CONCURRENT_LOADS: usize = 8;

type Failure = (Reason, String);

struct Entry {
    name: String,
    load: Shared<BoxFuture<'static, Result<Arc<StagingFolder>, Failure>>>,
    failed: Arc<OnceLock<(Instant, Failure)>>,
    last_used: Mutex<Instant>,
}

/// The adapters of an engine.
pub(crate) struct AdapterSet {
    client: EngineClient,
    kind: &'static EngineKind,
    /// The engine's name for the base.
    base: String,
    folder: Arc<StagingFolder>,
    max_loaded: usize,
    call_limit: Duration,
    is_asleep: Arc<tokio::sync::Mutex<bool>>,
    /// By hash. Each further owner of an entry is a request.
    entries: Mutex<BTreeMap<String, Arc<Entry>>>,
    serial: AtomicU64,
    turns: Semaphore,
    /// The node's main runtime, which keeps downloads off the threads that serve streams.
    runtime: Handle,
}

/// Keeps an adapter loaded for one request.
pub(crate) struct AdapterUse {
    entry: Arc<Entry>,
    adapter: ModelId,
    /// The `model` of requests to the engine.
    pub(crate) model: String,
}

impl AdapterUse {
    pub(crate) async fn wait_until_loaded(&self) -> Result<(), Status> {
        self.entry.load.clone().await.map(drop).map_err(|failure| self.error(&failure))
    }

    fn error(&self, (reason, problem): &Failure) -> Status {
        status(*reason, format!("the adapter {} cannot be loaded: {problem}", self.adapter))
    }
}

impl Drop for AdapterUse {
    fn drop(&mut self) {
        *self.entry.last_used.lock() = Instant::now();
    }
}

impl AdapterSet {
    pub(crate) fn new(
        config: &EngineConfig,
        client: EngineClient,
        base: String,
        folder: Arc<StagingFolder>,
        max_loaded: u32,
        is_asleep: Arc<tokio::sync::Mutex<bool>>,
    ) -> Self {
        Self {
            client,
            kind: config.kind(),
            base,
            folder,
            max_loaded: max_loaded as usize,
            call_limit: config.stall_limit(),
            is_asleep,
            entries: Mutex::default(),
            serial: AtomicU64::new(0),
            turns: Semaphore::new(MAX_CONCURRENT_LOADS),
            runtime: Handle::current(),
        }
    }

    pub(crate) fn loaded(&self) -> Vec<WeightsId> {
        self.entries
            .lock()
            .iter()
            .filter(|(_, entry)| entry.failed.get().is_none())
            .map(|(hash, _)| WeightsId::of_hash(hash))
            .collect()
    }

    /// Starts to load an adapter unless the engine has it. The load goes on if its request leaves.
    pub(crate) fn acquire(self: &Arc<Self>, adapter: &AdapterRequest) -> Result<AdapterUse, Status> {
        let mut entries = self.entries.lock();
        entries.retain(|_, entry| entry.failed.get().is_none_or(|(at, _)| at.elapsed() < RETRY_PAUSE));
        let entry = Arc::clone(
            entries.entry(adapter.sha256.clone()).or_insert_with(|| self.begin_load(adapter.clone())),
        );
        let is_idle = |entry: &Arc<Entry>| Arc::strong_count(entry) == 1 && entry.load.peek().is_some();
        let sound = entries.iter().filter(|(_, entry)| entry.failed.get().is_none());
        let sound: Vec<_> = sound
            .map(|(hash, entry)| (hash, is_idle(entry).then(|| entry.last_used.lock().elapsed())))
            .collect();
        let idle: Vec<String> =
            adapters_to_unload(sound.into_iter(), self.max_loaded).into_iter().cloned().collect();
        for entry in idle.iter().filter_map(|hash| entries.remove(hash)) {
            self.runtime.spawn(Arc::clone(self).unload(entry));
        }
        let model = (self.kind.adapter_model)(&self.base, &entry.name);
        let used = AdapterUse { entry, adapter: adapter.name.clone(), model };
        match used.entry.failed.get() {
            Some((_, failure)) => Err(used.error(failure)),
            None => Ok(used),
        }
    }

    fn begin_load(self: &Arc<Self>, adapter: AdapterRequest) -> Arc<Entry> {
        let (name, failed) = (
            format!("lora-{}-{}", adapter.sha256, self.serial.fetch_add(1, Relaxed)),
            Arc::new(OnceLock::new()),
        );
        let (set, own_name, own_failed) = (Arc::clone(self), name.clone(), Arc::clone(&failed));
        let task = self.runtime.spawn(async move {
            set.load(&own_name, &adapter).await.map(Arc::new).inspect_err(|failure| {
                tracing::warn!(adapter = %adapter.name, error = failure.1, "adapter cannot be loaded");
                own_failed.get_or_init(|| (Instant::now(), failure.clone()));
            })
        });
        let load = task.map(|ended| ended.unwrap_or_else(|_| Err(stopping()))).boxed().shared();
        // Its result must be known even if no request waits any more.
        self.runtime.spawn(load.clone());
        Arc::new(Entry { name, load, failed, last_used: Instant::now().into() })
    }

    async fn load(&self, name: &str, adapter: &AdapterRequest) -> Result<StagingFolder, Failure> {
        let unfetched = |error: ShardError| {
            (
                if error.retry_policy() == RetryPolicy::Retry {
                    Reason::ModelLoading
                } else {
                    Reason::UnknownAdapter
                },
                error.to_string(),
            )
        };
        let _turn = self.turns.acquire().await;
        let (source, _pin) = (adapter.fetch)().await.map_err(unfetched)?;
        let (folder, own_name, files) = (Arc::clone(&self.folder), name.to_owned(), adapter.files.clone());
        let staged =
            background::run(move || folder.stage(&own_name, &source, &files)).await.ok_or_else(stopping)?;
        let staged = staged.map_err(|error| unfetched(error.into()))?;
        self.call(
            self.kind.adapter_routes[0],
            json!({ "lora_name": name, "lora_path": staged.path.to_string_lossy() }),
        )
        .await?;
        Ok(staged)
    }

    async fn unload(self: Arc<Self>, entry: Arc<Entry>) {
        if let Err((_, error)) =
            self.call(self.kind.adapter_routes[1], json!({ "lora_name": entry.name })).await
        {
            tracing::info!(error, "adapter was not unloaded");
        }
        background::run(move || drop(entry)).await;
    }

    /// The error of an engine that still answers is the adapter's, and must not count against the replica.
    async fn call(&self, route: &str, body: Value) -> Result<(), Failure> {
        let is_asleep = self.is_asleep.lock().await;
        if *is_asleep {
            return Err(stopping());
        }
        match timeout(self.call_limit, self.client.command(route, &body)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error @ EngineError::AdminUnauthorized)) => {
                Err((Reason::UnknownAdapter, error.to_string()))
            }
            Ok(Err(error)) if self.client.get("/v1/models").await.is_some() => {
                let error = error.to_string().replace(&*self.folder.path.to_string_lossy(), "…");
                Err((Reason::UnknownAdapter, format!("{error}; correct its files, and add it again")))
            }
            Ok(Err(error)) => Err((Reason::NoReplica, error.to_string())),
            Err(_) => Err((Reason::ModelLoading, "the engine took too long: retry later".to_owned())),
        }
    }
}

fn stopping() -> Failure {
    (Reason::Draining, "the replica has stopped: send the request again".to_owned())
}
