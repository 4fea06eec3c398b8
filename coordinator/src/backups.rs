//! Backups on a schedule: the leader writes them to an object store, and removes those that have expired.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use helixflow_checkpoints::{Backups, Store, StoreError};
use helixflow_env::Env;
use helixflow_env::config::ConfigError;
use helixflow_model::{ClusterId, RequestId};
use helixflow_proto::context::CallContext;
use serde::Deserialize;
use tokio::time::{Instant, sleep, timeout};

use crate::raft::{Backup, Consistency, Handle, READ_DEADLINE, RaftRole};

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
    /// The time between two backups in seconds; 900 by default.
    #[serde(default = "default_interval_s")]
    pub interval_s: u32,
    /// How far back a restore can go; 30 by default.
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

pub(crate) struct BackupSchedule {
    config: BackupConfig,
    backups: Backups,
    raft: Handle,
    env: Env,
    /// When the newest backup was taken, as far as this leader knows.
    newest: Option<i64>,
    next_prune: Instant,
}

impl BackupSchedule {
    pub(crate) fn new(
        config: BackupConfig,
        cluster: &ClusterId,
        raft: Handle,
        env: Env,
    ) -> Result<Self, StoreError> {
        let backups = Store::open(&config.store)?.backups(cluster);
        Ok(Self { config, backups, raft, env, newest: None, next_prune: Instant::now() })
    }

    pub(crate) async fn run(mut self) {
        metrics::counter!("helixflow_backup_errors_total").increment(0);
        loop {
            sleep(CHECK_INTERVAL.min(Duration::from_secs(self.config.interval_s.into()))).await;
            if self.raft.status().role != RaftRole::Leader {
                self.newest = None;
                continue;
            }
            let problem = match timeout(TIMEOUT, AssertUnwindSafe(self.back_up()).catch_unwind()).await {
                Ok(Ok(Ok(()))) => continue,
                Ok(Ok(Err(error))) => error.to_string(),
                // It would end one leader after the other.
                Ok(Err(_)) => "the store's client has panicked: check its variables".to_owned(),
                Err(_) => "it takes too long".to_owned(),
            };
            metrics::counter!("helixflow_backup_errors_total").increment(1);
            tracing::error!(%problem, "a backup has failed, or the removal of old ones");
        }
    }

    /// Takes a backup if one is due.
    async fn back_up(&mut self) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let now = self.env.wall_clock.now_unix_ms();
        if self.newest.is_none() {
            self.newest = self.backups.times().await?.pop();
        }
        // One from the future, of a wrong clock, must not hold up the next.
        let interval = 0..i64::from(self.config.interval_s) * 1000;
        if self.newest.is_none_or(|newest| !interval.contains(&(now - newest))) {
            let id = RequestId::from_random(self.env.random.next_u64());
            let context =
                CallContext { deadline: Some(Instant::now() + READ_DEADLINE), ..CallContext::new(id) };
            let state = self.raft.read(Consistency::Confirmed, context).await?.state;
            let taken_unix_ms = self.env.wall_clock.now_unix_ms();
            let bytes = Backup { taken_unix_ms, state: Arc::unwrap_or_clone(state) }.to_bytes()?;
            let uploaded = self.backups.put(taken_unix_ms, bytes.into()).await?;
            tracing::debug!(bytes = uploaded.bytes, "backup is taken");
            self.newest = Some(taken_unix_ms);
        }
        metrics::gauge!("helixflow_backup_timestamp_seconds").set((self.newest.unwrap_or(0) / 1000) as f64);
        if Instant::now() >= self.next_prune {
            self.next_prune = Instant::now() + PRUNE_INTERVAL;
            self.backups.prune(now - i64::from(self.config.retention_days) * 86_400_000, now).await?;
        }
        Ok(())
    }
}
