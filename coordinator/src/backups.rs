//! Scheduled backups to an object store: the leader writes them, removes expired ones, and removes erased tenants from them.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use helixflow_checkpoints::{Backups, Store, StoreError};
use helixflow_env::Env;
use helixflow_env::config::ConfigError;
use helixflow_env::secrets::mask_text;
use helixflow_model::{ClusterId, RequestId, TenantId};
use helixflow_proto::context::CallContext;
use helixflow_raft::{Backup, Consistency, Handle, READ_DEADLINE, RaftRole};
use serde::Deserialize;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::problems::health::BackupOutcome;

/// How often a coordinator looks whether it leads and a backup is due, and the pause after a failure.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// How often expired backups are removed, which reads the list of each one that stays.
const PRUNE_INTERVAL: Duration = Duration::from_hours(24);
/// The time for a backup and for the removal of old ones.
const TIMEOUT: Duration = Duration::from_mins(30);

/// The table `backups` of the configuration.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupConfig {
    /// The object store, such as `s3://bucket/folder`.
    pub store: String,
    /// The interval between backups, in seconds.
    #[serde(default = "default_interval_s")]
    pub interval_s: u32,
    /// How many days back a restore can go.
    #[serde(default = "default_retention_days")]
    pub retention_days: u32,
}

const fn default_interval_s() -> u32 {
    900
}

const fn default_retention_days() -> u32 {
    30
}

impl BackupConfig {
    pub(crate) fn check(&self) -> Result<(), ConfigError> {
        let value = |key, problem: String| ConfigError::Value { key, problem };
        Store::check_address(&self.store).map_err(|error| value("backups.store", error.to_string()))?;
        match (self.interval_s, self.retention_days) {
            (0, _) => Err(value("backups.interval_s", "give at least 1".to_owned())),
            (_, 0) => Err(value("backups.retention_days", "give at least 1".to_owned())),
            _ => Ok(()),
        }
    }
}

type AnyError = Box<dyn std::error::Error + Send + Sync>;

/// The backups of this cluster.
pub(crate) struct BackupStore {
    pub(crate) config: BackupConfig,
    pub(crate) backups: Backups,
    /// Held while they are changed.
    writing: Mutex<()>,
}

impl BackupStore {
    pub(crate) fn open(config: BackupConfig, cluster: &ClusterId) -> Result<Arc<Self>, StoreError> {
        let backups = Store::open(&config.store)?.backups(cluster);
        Ok(Arc::new(Self { config, backups, writing: Mutex::default() }))
    }

    pub(crate) async fn read(&self, unix_ms: i64) -> Result<Backup, AnyError> {
        Ok(Backup::from_bytes(&self.backups.get(unix_ms).await?)?)
    }

    /// Whether it is a folder, of which each coordinator may have its own.
    pub(crate) fn is_folder(&self) -> bool {
        self.config.store.starts_with("file:")
    }

    /// Returns the number of backups that have a tenant, and replaces each by one without it if `erases`.
    pub(crate) async fn find_tenant(
        &self,
        tenant: &TenantId,
        erases: bool,
        raft: &Handle,
    ) -> Result<u64, AnyError> {
        // A backup that is being uploaded may have the tenant.
        drop(self.writing.lock().await);

        let mut count = 0;
        let mut unreadable = None;
        for time in self.backups.times().await? {
            let _writing = self.writing.lock().await;
            let Backup { taken_unix_ms, state } = match self.read(time).await {
                Ok(backup) => backup,
                Err(error) => {
                    unreadable =
                        Some(format!("backup {time} cannot be read: try again, or remove it ({error})"));
                    continue;
                }
            };

            let others = state.without_tenant(tenant);
            count += u64::from(others != state);
            if erases && others != state {
                self.backups.put(time, Backup { taken_unix_ms, state: others }.to_bytes()?.into()).await?;
            }
        }

        let _writing = self.writing.lock().await;

        // Only the leader knows that no backup is being uploaded. It comes first, so what another one finds in a folder is its own.
        if erases && (raft.status().role == RaftRole::Leader || (self.is_folder() && count > 0)) {
            self.backups.remove_unused().await?;
        } else if erases && !self.is_folder() {
            return Err(
                "only a leader that is configured with this store removes old blocks: try again".into()
            );
        }

        unreadable.map_or(Ok(count), |problem| Err(problem.into()))
    }
}

pub(crate) struct BackupSchedule {
    store: Arc<BackupStore>,
    raft: Handle,
    env: Env,
    /// When the newest backup was taken, as far as this leader knows.
    newest: Option<i64>,
    next_prune: Instant,
    /// Receives the outcome of each attempt, for the list of problems.
    outcome: watch::Sender<BackupOutcome>,
}

impl BackupSchedule {
    pub(crate) fn new(
        store: Arc<BackupStore>,
        raft: Handle,
        env: Env,
        outcome: watch::Sender<BackupOutcome>,
    ) -> Self {
        Self { store, raft, env, newest: None, next_prune: Instant::now(), outcome }
    }

    pub(crate) async fn run(mut self) {
        metrics::counter!("helixflow_backup_errors_total").increment(0);
        loop {
            sleep(CHECK_INTERVAL.min(Duration::from_secs(self.store.config.interval_s.into()))).await;

            // A rehearsal may have the original's configuration, and must neither add to its backups nor remove any.
            if self.raft.status().role != RaftRole::Leader || self.raft.state().borrow().is_rehearsal() {
                self.newest = None;
                self.outcome.send_replace(None);
                continue;
            }

            let problem = match timeout(TIMEOUT, AssertUnwindSafe(self.back_up()).catch_unwind()).await {
                Ok(Ok(Ok(()))) => {
                    self.outcome.send_replace(Some(Ok(())));
                    continue;
                }
                Ok(Ok(Err(error))) => error.to_string(),
                // It would end one leader after the other.
                Ok(Err(_)) => "the object store client panicked: check its environment variables".to_owned(),
                Err(_) => "timed out".to_owned(),
            };

            metrics::counter!("helixflow_backup_errors_total").increment(1);
            tracing::error!(%problem, "backup or removal of old backups failed");
            self.outcome.send_replace(Some(Err(mask_text(&problem))));
        }
    }

    /// Takes a backup if one is due.
    async fn back_up(&mut self) -> Result<(), AnyError> {
        let BackupStore { config, backups, writing } = &*self.store;
        let _writing = writing.lock().await;
        let now = self.env.wall_clock.now_unix_ms();

        if self.newest.is_none() {
            self.newest = backups.times().await?.pop();
        }

        // One from the future, of a wrong clock, must not hold up the next.
        let interval = 0..i64::from(config.interval_s) * 1000;
        if self.newest.is_none_or(|newest| !interval.contains(&(now - newest))) {
            let id = RequestId::from_random(self.env.random.next_u64());
            let context =
                CallContext { deadline: Some(Instant::now() + READ_DEADLINE), ..CallContext::new(id) };
            let state = self.raft.read(Consistency::Confirmed, context).await?.state;
            let taken_unix_ms = self.env.wall_clock.now_unix_ms();
            let bytes = Backup { taken_unix_ms, state: Arc::unwrap_or_clone(state) }.to_bytes()?;
            let uploaded = backups.put(taken_unix_ms, bytes.into()).await?;
            tracing::debug!(bytes = uploaded.bytes, "backup completed");
            self.newest = Some(taken_unix_ms);
        }

        metrics::gauge!("helixflow_backup_timestamp_seconds").set((self.newest.unwrap_or(0) / 1000) as f64);
        if Instant::now() >= self.next_prune {
            self.next_prune = Instant::now() + PRUNE_INTERVAL;
            backups.prune(now - i64::from(config.retention_days) * 86_400_000, now).await?;
        }

        Ok(())
    }
}
