//! The sleeping engines of a node. An engine falls asleep when its replica has drained, and the next replica on its GPUs wakes it.
//! The sleepers of a group keep their heartbeats, so all end when one does.

use std::sync::Arc;
use std::time::Duration;

use helixflow_actors::{GpuWatch, RunningShard, StandbyLink};
use helixflow_control::{DesiredShard, StandbyOrders, sleepers_to_stop, wakes};
use helixflow_model::{Bytes, GpuId, Permille, Sleeper};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::sleeping_engine::SleepingEngine;
use crate::attached::{Member, Survivor};
use crate::config::NodeConfig;
use crate::shard::running::node_shard::NodeShard;

/// A sleeper's share of a GPU that is simulated or shared, where it cannot be measured: 2 of 80 GiB.
const ASSUMED_GPU_MEMORY: Permille = Permille(25);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

struct Entry {
    id: Arc<()>,
    sleeper: Sleeper,
    /// `None` while the engine falls asleep.
    engine: Option<Asleep>,
}

/// An engine that a shard can wake.
pub(super) enum Asleep {
    Own(SleepingEngine),
    /// An earlier process of the node has put it to sleep. It is adopted when it wakes, since that needs its model's tokenizer.
    Survivor(Box<Survivor>),
}

impl Asleep {
    pub(super) fn member(&self) -> &Member {
        match self {
            Self::Own(engine) => engine.member(),
            Self::Survivor(survivor) => &survivor.member,
        }
    }
}

/// The sleepers of a node.
pub(crate) struct Sleepers {
    /// The most recently used one first.
    entries: Mutex<Vec<Entry>>,
    host_memory: Bytes,
    sleep_memory: Bytes,
    timeout: Duration,
    link: StandbyLink,
    closed: CancellationToken,
}

impl Sleepers {
    pub(crate) fn new(config: &NodeConfig, link: StandbyLink) -> Self {
        let sleepers = Self {
            entries: Mutex::default(),
            host_memory: config.host_memory(),
            sleep_memory: config.sleep_memory.unwrap_or(Bytes(u64::MAX)),
            timeout: Duration::from_secs(config.sleep_timeout_s.into()),
            link,
            closed: CancellationToken::new(),
        };
        sleepers.change(|_| {});
        sleepers
    }

    /// Stops all sleepers, and accepts no more.
    pub(crate) fn close(&self) {
        self.closed.cancel();
    }

    /// Changes the entries, and reports them.
    fn change<T>(&self, change: impl FnOnce(&mut Vec<Entry>) -> T) -> T {
        let mut entries = self.entries.lock();
        let result = change(&mut entries);
        self.link.report.send_modify(|report| {
            let report = report.get_or_insert_default();
            report.sleepers = entries.iter().map(|entry| entry.sleeper.clone()).collect();
            report.free_sleep_memory = Bytes(
                self.host_memory
                    .min(self.sleep_memory)
                    .0
                    .saturating_sub(report.sleepers.iter().map(|sleeper| sleeper.host_memory.0).sum()),
            );
        });

        result
    }

    /// Stops the sleepers that do not fit. Those that a shard is about to wake take precedence.
    fn enforce_limits(&self, entries: &mut Vec<Entry>, allowance: impl Fn(&GpuId) -> Permille) {
        let orders = self.link.orders.borrow();
        entries.sort_by_key(|entry| !orders.assigned.iter().any(|shard| wakes(shard, &entry.sleeper)));

        let sleepers = entries.iter().map(|entry| &entry.sleeper);
        let memory = orders.left_to_sleepers(self.host_memory, &sleepers).min(self.sleep_memory);
        for index in sleepers_to_stop(sleepers, memory, allowance).into_iter().rev() {
            let Sleeper { model, host_memory, gpu_memory, .. } = entries.remove(index).sleeper;
            tracing::info!(%model, %host_memory, gpu_permille = gpu_memory.0, "sleeping engine stopped for lack of host or GPU memory");
        }
    }

    /// Puts the engine of a drained shard to sleep, if it may sleep and fits.
    pub(super) fn admit(self: &Arc<Self>, shard: &NodeShard, gpus: &GpuWatch) {
        let Some((assignment, engine)) = SleepingEngine::of(shard) else { return };
        let sleeper = describe(assignment, shard.gpus(), Permille(0));

        let is_wanted = |orders: &StandbyOrders| orders.keeps(&sleeper) && !orders.restarts_engine(&sleeper);
        if self.closed.is_cancelled() || !is_wanted(&self.link.orders.borrow()) {
            return;
        }

        let id = Arc::new(());
        self.change(|entries| {
            entries.insert(0, Entry { id: Arc::clone(&id), sleeper: sleeper.clone(), engine: None });
            self.enforce_limits(entries, |_| Permille::WHOLE);
        });

        let keeper = Keeper { all: Arc::clone(self), id, sleeper, gpus: gpus.clone() };
        tokio::spawn(keeper.run(engine, assignment.replica.gpu_share == Permille::WHOLE));
    }

    /// Lists an engine that an earlier process has put to sleep, so that the first shards can wake it.
    pub(crate) fn adopt(&self, survivor: Survivor) {
        let record = &survivor.record;
        let gpu_memory = record.sleep.map_or(ASSUMED_GPU_MEMORY, |sleep| sleep.gpu_memory);
        let sleeper = describe(&record.shard, record.gpus.clone(), gpu_memory);

        let engine = Some(Asleep::Survivor(Box::new(survivor)));
        self.change(|entries| entries.push(Entry { id: Arc::new(()), sleeper, engine }));
    }

    /// Begins to apply the timeout and the coordinators' orders to the adopted sleepers.
    pub(crate) fn watch_adopted(self: &Arc<Self>, gpus: &GpuWatch) {
        for Entry { id, sleeper, engine } in self.entries.lock().iter() {
            let Some(Asleep::Survivor(survivor)) = engine else { continue };
            let slept_for = survivor.record.sleep.map(|sleep| sleep.since.elapsed()).unwrap_or_default();

            let keeper = Keeper {
                all: Arc::clone(self),
                id: Arc::clone(id),
                sleeper: sleeper.clone(),
                gpus: gpus.clone(),
            };
            tokio::spawn(keeper.keep(self.timeout.saturating_sub(slept_for)));
        }
    }

    /// Takes the sleeper that a shard can wake, and stops those that keep too much of the shard's GPUs.
    pub(super) fn take_for(&self, shard: &DesiredShard, gpus: &[GpuId]) -> Option<Asleep> {
        self.change(|entries| {
            let is_own = |entry: &mut Entry| {
                entry.engine.is_some()
                    && wakes(shard, &entry.sleeper)
                    && entry.sleeper.gpus == gpus.iter().cloned().collect()
            };
            let own = entries.extract_if(.., is_own).next();
            self.enforce_limits(entries, |gpu| {
                if gpus.contains(gpu) { Sleeper::allowance(&shard.spec) } else { Permille::WHOLE }
            });

            own?.engine
        })
    }
}

fn describe(
    DesiredShard { spec, replica }: &DesiredShard,
    gpus: Vec<GpuId>,
    gpu_memory: Permille,
) -> Sleeper {
    Sleeper {
        model: spec.id.clone(),
        version: spec.version.clone(),
        gpus: gpus.into_iter().collect(),
        host_memory: Sleeper::host_memory_of(spec),
        gpu_memory,
        members: replica.members(),
    }
}

/// The task that accompanies one sleeper.
struct Keeper {
    all: Arc<Sleepers>,
    id: Arc<()>,
    sleeper: Sleeper,
    gpus: GpuWatch,
}

impl Keeper {
    async fn run(self, engine: SleepingEngine, owns_gpus: bool) {
        if !self.may_stay() {
            return self.remove();
        }

        match self.all.closed.run_until_cancelled(self.fall_asleep(engine, owns_gpus)).await {
            Some(Ok(())) => {
                let timeout = self.all.timeout;
                self.keep(timeout).await;
            }
            Some(Err(error)) => {
                tracing::warn!(model = %self.sleeper.model, error, "engine cannot sleep, and is stopped");
                self.remove();
            }
            None => self.remove(),
        }
    }

    /// Lets the engine sleep for this long at most.
    async fn keep(self, timeout: Duration) {
        let since = Instant::now();
        let wait = async {
            while self.may_stay() && since.elapsed() < timeout {
                sleep(CHECK_INTERVAL).await;
            }
        };

        self.all.closed.run_until_cancelled(wait).await;
        self.remove();
    }

    /// Stops the engine, unless a shard has taken it.
    fn remove(&self) {
        self.all.change(|entries| entries.retain(|entry| !self.is_own(entry)));
    }

    fn is_own(&self, entry: &Entry) -> bool {
        Arc::ptr_eq(&entry.id, &self.id)
    }

    /// A quarantined GPU cannot be reset while a process has it open.
    fn may_stay(&self) -> bool {
        let is_alive =
            |entry: &Entry| entry.engine.as_ref().is_none_or(|retired| retired.member().is_alive());
        let is_listed = self.all.entries.lock().iter().any(|entry| self.is_own(entry) && is_alive(entry));

        // A restarted node has no orders until a coordinator answers.
        let orders = self.all.link.orders.borrow();
        let is_wanted = orders.deployed.is_none() || orders.keeps(&self.sleeper);

        is_listed
            && is_wanted
            && self.gpus.first_unavailable(&Vec::from_iter(self.sleeper.gpus.clone())).is_none()
    }

    async fn fall_asleep(&self, engine: SleepingEngine, owns_gpus: bool) -> Result<(), String> {
        engine.fall_asleep().await.map_err(|error| error.to_string())?;
        let measured = if owns_gpus { self.measure().await } else { None };
        let kept = measured.unwrap_or(ASSUMED_GPU_MEMORY);
        if kept > Sleeper::MAX_GPU_MEMORY {
            return Err(format!(
                "it keeps {} % of a GPU's memory: check the engine's sleep_arguments",
                kept.0 / 10
            ));
        }

        self.all.change(|entries| {
            let Some(entry) = entries.iter_mut().find(|entry| self.is_own(entry)) else { return };
            engine.member().set_lease(None);
            engine.member().record_sleep(kept);
            entry.sleeper.gpu_memory = kept;
            entry.engine = Some(Asleep::Own(engine));
            tracing::info!(model = %self.sleeper.model, "engine sleeps");

            // A shard that waits for a GPU applies its own allowance, after it has taken its sleeper.
            let shards = self.all.link.orders.borrow().assigned.clone();
            let assigned: Vec<_> =
                shards.iter().filter(|_| owns_gpus).flat_map(|shard| &shard.replica.gpus).collect();
            self.all.enforce_limits(entries, |gpu| {
                if assigned.contains(&gpu) { Permille::WHOLE } else { Sleeper::MAX_GPU_MEMORY }
            });
        });

        Ok(())
    }

    /// Returns the largest used share of its GPUs that no other sleeper accounts for.
    async fn measure(&self) -> Option<Permille> {
        let free =
            futures::future::join_all(self.sleeper.gpus.iter().map(|gpu| self.gpus.free_memory(gpu))).await;
        let entries = self.all.entries.lock();
        let others = |gpu| {
            entries
                .iter()
                .filter(|entry| entry.sleeper.gpus.contains(gpu))
                .map(|entry| entry.sleeper.gpu_memory.0)
                .sum::<u16>()
        };

        self.sleeper
            .gpus
            .iter()
            .zip(free)
            .filter_map(|(gpu, free)| Some(Permille(Permille::WHOLE.0.saturating_sub(free?.0 + others(gpu)))))
            .max()
    }
}
