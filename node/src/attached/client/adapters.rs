//! The LoRA adapters of one engine: loads each with its first request, and unloads the longest idle ones.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use helixflow_actors::Followers;
use helixflow_control::{AdapterLog, adapters_to_unload};
use helixflow_model::{AdapterFailure, AdapterLoad, ModelId, WeightsId};
use helixflow_proto::error::{Reason, status};
use helixflow_proto::v1::StageAdapterRequest;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::EngineClient;
use super::adapter_copies::{EarlierCopy, GROUP_FOLDER, LoadError, copy_name, earlier_copies, stage};
use crate::attached::config::EngineConfig;
use crate::attached::dialect::kind::EngineKind;
use crate::attached::error::EngineError;
use crate::backend::AdapterRequest;
use crate::background;
use crate::weights::StagingFolder;

/// After a failed load, requests get its error for this long.
const RETRY_PAUSE: Duration = Duration::from_secs(10);
const MAX_CONCURRENT_LOADS: usize = 8;

struct Entry {
    name: String,
    serial: u64,
    load: Shared<BoxFuture<'static, Result<Arc<StagingFolder>, LoadError>>>,
    failed: Arc<OnceLock<(Instant, LoadError)>>,
    last_used: Mutex<Instant>,
}

/// The adapters of an engine.
pub(crate) struct AdapterSet {
    client: EngineClient,
    kind: &'static EngineKind,
    /// The engine's name for the base.
    base: String,
    folder: Arc<StagingFolder>,
    /// `None` in a group of one. A group has others after each sleep.
    pub(crate) followers: Mutex<Option<Followers>>,
    log: Mutex<AdapterLog>,
    origin: Instant,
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
    set: Arc<AdapterSet>,
    adapter: ModelId,
    /// The `model` of requests to the engine.
    pub(crate) model: String,
}

impl AdapterUse {
    pub(crate) async fn wait_until_loaded(&self) -> Result<(), Status> {
        self.entry.load.clone().await.map(drop).map_err(|failure| self.error(&failure))
    }

    /// Returns the status of a request that has failed because the engine no longer has the adapter. The next request loads it again.
    pub(in crate::attached) async fn check_loss(&self, error: &EngineError) -> Option<Status> {
        let name = &self.entry.name;
        let is_likely = matches!(error, EngineError::NotFound(_)) || error.to_string().contains(name);
        if !is_likely || self.set.client.ask("/v1/models").await?.to_string().contains(&format!("{name}\"")) {
            return None;
        }

        tracing::warn!(adapter = %self.adapter, "the engine has lost an adapter; loading it again");
        self.set.entries.lock().retain(|_, entry| !Arc::ptr_eq(entry, &self.entry));

        Some(
            self.error(&LoadError::new(
                Reason::UnknownAdapter,
                "the engine has lost it: send the request again",
            )),
        )
    }

    fn error(&self, LoadError { reason, message, .. }: &LoadError) -> Status {
        status(*reason, format!("the adapter {} cannot be loaded: {message}", self.adapter))
    }
}

impl Drop for AdapterUse {
    fn drop(&mut self) {
        *self.entry.last_used.lock() = Instant::now();
    }
}

impl AdapterSet {
    pub(in crate::attached) fn new(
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
            followers: Mutex::default(),
            log: Mutex::default(),
            origin: Instant::now(),
            serial: AtomicU64::new(0),
            turns: Semaphore::new(MAX_CONCURRENT_LOADS),
            runtime: Handle::current(),
        }
    }

    /// Takes over the adapters that an earlier process of the node has loaded. They keep their names, and with them their cached prompts.
    pub(in crate::attached) async fn adopt_earlier(self: &Arc<Self>) {
        let copies = earlier_copies(&self.folder);
        let Some(last_serial) = copies.iter().map(|copy| copy.serial).max() else { return };
        self.serial.store(last_serial + 1, Relaxed);

        // The process may have ended in the middle of a load or an unload. If the engine does not say, a request finds out.
        let is_asleep = *self.is_asleep.lock().await;
        let listed = if is_asleep { None } else { self.client.ask("/v1/models").await };
        let listed = listed.map(|models| models.to_string());

        for EarlierCopy { name, sha256, serial, folder } in copies {
            let is_loaded = listed.as_ref().is_none_or(|models| models.contains(&format!("{name}\"")));
            let load = std::future::ready(Ok(Arc::new(folder))).boxed().shared();

            // Only a load that has been awaited counts as finished.
            drop(load.clone().await);
            let entry = Arc::new(Entry {
                name,
                serial,
                load,
                failed: Arc::default(),
                last_used: Instant::now().into(),
            });

            let unused = if is_loaded { self.entries.lock().insert(sha256, entry) } else { Some(entry) };
            if let Some(entry) = unused {
                self.runtime.spawn(Arc::clone(self).unload(entry));
            }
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

    pub(crate) fn loads(&self) -> Vec<AdapterLoad> {
        self.log.lock().loads().to_vec()
    }

    /// Loads an adapter for which there is no request, unless the outcome is known.
    pub(crate) fn try_out(self: &Arc<Self>, adapter: &AdapterRequest) {
        let is_due = self.log.lock().needs_trial(WeightsId::of_hash(&adapter.sha256), self.origin.elapsed());
        if is_due && self.acquire(adapter).is_ok_and(|used| matches!(used.entry.load.peek(), Some(Ok(_)))) {
            self.record(adapter, None);
        }
    }

    /// The end of the replica says nothing about the adapter.
    fn record(&self, adapter: &AdapterRequest, error: Option<&LoadError>) {
        if error.is_none_or(|error| error.reason != Reason::Draining) {
            let failure = error
                .map(|error| AdapterFailure { error: error.message.clone(), is_refusal: error.is_refusal });
            self.log.lock().record(
                AdapterLoad { weights: WeightsId::of_hash(&adapter.sha256), failure },
                self.origin.elapsed(),
            );
        }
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
        let used = AdapterUse { entry, set: Arc::clone(self), adapter: adapter.name.clone(), model };
        match used.entry.failed.get() {
            Some((_, failure)) => Err(used.error(failure)),
            None => Ok(used),
        }
    }

    fn begin_load(self: &Arc<Self>, adapter: AdapterRequest) -> Arc<Entry> {
        let serial = self.serial.fetch_add(1, Relaxed);
        let name = copy_name(&adapter, serial);
        let failed = Arc::new(OnceLock::new());

        let set = Arc::clone(self);
        let own_failed = Arc::clone(&failed);
        let task = self.runtime.spawn(async move {
            let outcome = set.load(&adapter, serial).await;
            set.record(&adapter, outcome.as_ref().err());
            outcome.map(Arc::new).inspect_err(|failure| {
                tracing::warn!(adapter = %adapter.name, error = failure.message, "adapter cannot be loaded");
                own_failed.get_or_init(|| (Instant::now(), failure.clone()));
            })
        });
        let load = task.map(|ended| ended.unwrap_or_else(|_| Err(LoadError::stopping()))).boxed().shared();

        // Its result must be known even if no request waits any more.
        self.runtime.spawn(load.clone());
        Arc::new(Entry { name, serial, load, failed, last_used: Instant::now().into() })
    }

    async fn load(&self, adapter: &AdapterRequest, serial: u64) -> Result<StagingFolder, LoadError> {
        let _turn = self.turns.acquire().await;

        // The head fetches first, so that its followers can take the files from it.
        let staged = stage(&self.folder, adapter, serial).await?;
        let name = copy_name(adapter, serial);

        let followers = self.followers.lock().clone();
        let path = match followers {
            Some(followers) => {
                self.stage_on(followers, adapter, serial).await.map(|()| format!("{GROUP_FOLDER}/{name}"))?
            }
            None => staged.path.to_string_lossy().into_owned(),
        };
        self.call(self.kind.adapter_routes[0], json!({ "lora_name": name, "lora_path": path })).await?;
        Ok(staged)
    }

    async fn stage_on(
        &self,
        followers: Followers,
        adapter: &AdapterRequest,
        serial: u64,
    ) -> Result<(), LoadError> {
        let kept_serials = self
            .entries
            .lock()
            .values()
            .filter(|entry| entry.failed.get().is_none())
            .map(|entry| entry.serial)
            .collect();

        let request =
            StageAdapterRequest { fence: None, adapter: Some(adapter.wire.clone()), serial, kept_serials };
        followers.stage_adapter(request).await.map_err(|(node, error)| {
            let reason = Reason::of(&error).and_then(|name| name.parse().ok());
            let reason = reason.filter(|reason| matches!(reason, Reason::UnknownAdapter | Reason::Draining));
            LoadError::new(
                reason.unwrap_or(Reason::ModelLoading),
                format!("its member on {node} lacks the files: {}", error.message()),
            )
        })
    }

    async fn unload(self: Arc<Self>, entry: Arc<Entry>) {
        if let Err(LoadError { message: error, .. }) =
            self.call(self.kind.adapter_routes[1], json!({ "lora_name": entry.name })).await
        {
            tracing::info!(error, "adapter was not unloaded");
        }
        background::run(move || drop(entry)).await;
    }

    /// The error of an engine that still answers is the adapter's, and must not count against the replica.
    async fn call(&self, route: &str, body: Value) -> Result<(), LoadError> {
        let is_asleep = self.is_asleep.lock().await;
        if *is_asleep {
            return Err(LoadError::stopping());
        }

        match timeout(self.call_limit, self.client.command(route, &body)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error @ EngineError::AdminUnauthorized)) => {
                Err(LoadError::new(Reason::UnknownAdapter, error.to_string()))
            }
            Ok(Err(error)) if self.client.get("/v1/models").await.is_some() => {
                let error = error.to_string().replace(&*self.folder.path.to_string_lossy(), "…");
                let message = format!("{error}; correct its files, and add it again");
                Err(LoadError { reason: Reason::UnknownAdapter, message, is_refusal: true })
            }
            Ok(Err(error)) => Err(LoadError::new(Reason::NoReplica, error.to_string())),
            Err(_) => Err(LoadError::new(Reason::ModelLoading, "the engine took too long: retry later")),
        }
    }
}
