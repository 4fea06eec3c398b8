//! The tasks that look after what is stored outside Raft: records, backups, caches, batches and the counters in Redis.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use helixflow_gateway::quotas::RedisCounters;
use helixflow_gateway::{GatewayCache, RecentConversations, ResponseStore};
use tokio::time::sleep;

use super::{DRAIN_TIMEOUT, Tasks};
use crate::backups::{BackupSchedule, BackupStore};
use crate::batches;
use crate::compliance::Stores;
use crate::console::UsageCache;
use crate::error::CoordinatorError;
use crate::local_backups::LocalBackups;
use crate::threads::Threads;

impl Tasks {
    pub(crate) fn keep_records(&mut self, threads: &Threads) {
        self.recording.spawn_on(self.recorder.clone().write(), threads.record_writer.handle());
        self.work_on_records(Box::pin(self.recorder.clone().maintain()), threads);
    }

    /// Runs a task that reads or deletes record files, for as long as they belong to this process.
    pub(super) fn work_on_records(&mut self, work: BoxFuture<'static, ()>, threads: &Threads) {
        let work = self.steps.released.clone().run_until_cancelled_owned(work);
        self.recording.spawn_on(work.map(drop), threads.records.handle());
    }

    /// Opens the stores that the configuration names, and starts what looks after them.
    pub(super) fn open_stores(&mut self, threads: &Threads) -> Result<Stores, CoordinatorError> {
        let config = self.config.clone();
        let env = self.env.clone();
        let raft = self.raft.clone();
        let backups =
            config.backups.clone().map(|backups| BackupStore::open(backups, &config.cluster)).transpose()?;
        if let Some(store) = backups.clone() {
            let schedule = BackupSchedule::new(store, raft.clone(), env.clone(), self.health.backup.clone());
            self.run_until_stopped(Box::pin(schedule.run()));
        }

        // Also without new backups, an erasure has to reach the old ones.
        let local_backups = LocalBackups::new(env.clone(), &config.data_dir, raft.state());
        if config.local_backups {
            let work = Arc::clone(&local_backups).run(self.health.local_backup_error.clone());
            let work = self.steps.stop.clone().run_until_cancelled_owned(work);
            self.running.spawn_on(work.map(|_| Ok(())), threads.disk.handle());
        }

        let cache =
            config.answer_cache.clone().map(|cache| GatewayCache::open(cache, env.clone())).transpose()?;
        if let Some(cache) = cache.clone() {
            self.run_until_stopped(Box::pin(cache.expire()));
        }

        let responses = ResponseStore::new(&config.responses, config.id);
        self.run_until_stopped(Box::pin(Arc::clone(&responses).expire()));
        Ok(Stores {
            batches: batches::open(&config, &env, &raft, threads.records.handle().clone())?,
            responses,
            conversations: RecentConversations::new(
                config.id,
                Duration::from_secs(config.handover_timeout_s.into()),
            ),
            usage: Arc::new(UsageCache::new(self.recorder.clone(), env.clone(), config.region.clone())),
            config,
            env,
            raft,
            recorder: self.recorder.clone(),
            cache,
            redis: self.connect_redis()?,
            backups,
            local_backups,
        })
    }

    fn connect_redis(&self) -> Result<Option<Arc<RedisCounters>>, CoordinatorError> {
        let Some(redis) = self.config.redis.clone() else { return Ok(None) };
        let (counters, work) =
            RedisCounters::new(redis, Arc::clone(&self.env.disk), self.env.random.as_ref())?;
        let stop = self.steps.stop.clone();
        let drain_timeout = self.config.drain_timeout();

        // The last requests still have to give back their places.
        tokio::spawn(async move {
            tokio::select! {
                () = work => {}
                () = async { stop.cancelled().await; sleep(drain_timeout + DRAIN_TIMEOUT).await } => {}
            }
        });

        Ok(Some(counters))
    }
}
