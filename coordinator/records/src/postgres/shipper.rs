//! Log shipper: moves entries from the files to the database of the coordinator's region, or to the next database while that
//! one is unavailable.
//!
//! A segment is removed once it is complete and the database has all of it. Until then it may be sent again, after a restart for instance,
//! which the database does not notice.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use helixflow_env::Env;
use helixflow_model::Region;
use helixflow_proto::v1::RecordEntry;
use tokio::time::{Instant, sleep};

use super::keys::EncryptionKeys;
use super::{Database, DatabaseError};
use crate::entry::precedence;
use crate::log::RecordLog;
use crate::{PostgresConfig, frame};

/// The pause between two rounds. Most requests end within one, and then cost one row instead of two.
const INTERVAL: Duration = Duration::from_secs(1);
/// How often a coordinator that writes elsewhere tries the databases that it prefers.
const RETURN_INTERVAL: Duration = Duration::from_secs(10);
/// How often partitions, retention and keys are looked after.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct Shipper {
    /// The databases are in the order in which they are tried.
    config: PostgresConfig,
    env: Env,
    retention: Duration,
    /// The database that is written to, with its place in that order.
    connected: Option<(usize, Database)>,
    /// Why each database failed last, so that it is logged once.
    problems: BTreeMap<usize, String>,
    /// The one after that which failed last: it may connect and still refuse every write, with a full disk for instance.
    try_first: usize,
    next_return: Instant,
    /// When the next maintenance is due, unless there are other keys than these.
    maintenance: (Instant, Vec<String>),
    sent: BTreeMap<PathBuf, Sent>,
}

/// How much of a segment is in a database.
#[derive(Clone, Copy, Default)]
struct Sent {
    length: usize,
    /// Whether entries were left out, because their tenants do not permit the region of that database.
    has_gaps: bool,
    /// Whether the segment has no more.
    is_complete: bool,
}

impl Shipper {
    pub(crate) fn new(mut config: PostgresConfig, env: Env, region: &Region, retention: Duration) -> Self {
        let own = config.databases.iter().position(|database| database.region == *region);
        config.databases.rotate_left(own.unwrap_or(0));

        let now = Instant::now();
        Self {
            config,
            env,
            retention,
            connected: None,
            problems: Default::default(),
            try_first: 0,
            next_return: now,
            maintenance: (now, Vec::new()),
            sent: Default::default(),
        }
    }

    pub(crate) async fn run(mut self, logs: [&RecordLog; 5]) {
        loop {
            self.connect().await;

            let has_more = match self.round(logs).await {
                Ok(has_more) => has_more,
                Err(error) => {
                    if let Some((place, _)) = self.connected.take() {
                        self.tell(place, &error);
                        self.try_first = place + 1;
                    }
                    false
                }
            };

            self.measure(logs);
            if !has_more {
                sleep(INTERVAL).await;
            }
        }
    }

    /// Connects to the first database that answers, unless it is too early to try a better one than the present.
    async fn connect(&mut self) {
        let count = self.config.databases.len();
        let places = match &self.connected {
            Some(_) if Instant::now() < self.next_return => return,
            Some((place, _)) => 0..*place,
            None => self.try_first..self.try_first + count,
        };

        for place in places.map(|place| place % count) {
            match Database::open(&self.config, &self.config.databases[place], self.env.disk.as_ref()).await {
                Ok(database) => {
                    tracing::info!(region = %self.config.databases[place].region, "records are written to a database");
                    self.connected = Some((place, database));
                    self.maintenance.0 = Instant::now();
                    self.sent.retain(|_, sent| !sent.has_gaps);
                    break;
                }
                Err(error) => self.tell(place, &error),
            }
        }

        self.next_return = Instant::now() + RETURN_INTERVAL;
    }

    fn tell(&mut self, place: usize, error: &DatabaseError) {
        let problem = error.to_string();
        if self.problems.insert(place, problem.clone()).is_none_or(|earlier| earlier != problem) {
            let region = &self.config.databases[place].region;
            tracing::warn!(%region, %problem, "database write failed; records go to the next database or wait on disk");
        }
    }

    /// Sends some of each log. Returns whether more is left to do.
    async fn round(&mut self, logs: [&RecordLog; 5]) -> Result<bool, DatabaseError> {
        let Some((place, _)) = self.connected else { return Ok(false) };
        let keys = EncryptionKeys::read(&self.config, self.env.disk.as_ref())?;
        let mut has_more = self.maintain(&keys).await;
        for log in logs {
            let unsent =
                |(_, path): &(i64, PathBuf)| !self.sent.get(path).is_some_and(|sent| sent.is_complete);
            let segments: Vec<_> =
                log.segments().list().unwrap_or_default().into_iter().filter(unsent).collect();
            if let Some((_, oldest)) = segments.first() {
                self.send(log, oldest, &keys).await?;
            }

            has_more |= segments.len() > 1;
        }

        self.sent.retain(|path, _| self.env.disk.exists(path));
        self.problems.remove(&place);
        Ok(has_more)
    }

    /// Returns whether more is left to do. A failure keeps no entry from being sent.
    async fn maintain(&mut self, keys: &EncryptionKeys) -> bool {
        let is_due = Instant::now() >= self.maintenance.0 || self.maintenance.1 != keys.ids();
        let Some((_, database)) = self.connected.as_mut().filter(|_| is_due) else { return false };
        let has_more = database.maintain(self.retention, keys).await.unwrap_or_else(|error| {
            tracing::warn!(%error, "database maintenance (partitions, retention, key rotation) is postponed");
            false
        });

        let pause = if has_more { Duration::ZERO } else { MAINTENANCE_INTERVAL };
        self.maintenance = (Instant::now() + pause, keys.ids());
        has_more
    }

    /// Sends what a segment has gained, and removes it if that was all.
    async fn send(
        &mut self,
        log: &RecordLog,
        path: &Path,
        keys: &EncryptionKeys,
    ) -> Result<(), DatabaseError> {
        let Some((place, database)) = &mut self.connected else { return Ok(()) };
        let _shipment = log.shipment.lock().await;
        let mut sent = self.sent.get(path).copied().unwrap_or_default();
        sent.is_complete = !log.is_open(path);

        let decoded = self.env.disk.read_from(path, sent.length).map(|bytes| frame::decode(&bytes));
        let decoded = decoded.unwrap_or_else(|error| {
            tracing::error!(path = %path.display(), %error, "records cannot be read, and stay in their file");
            sent.has_gaps = true;
            frame::Decoded::default()
        });

        if decoded.damaged > 0 {
            metrics::counter!("helixflow_records_dropped_bytes_total").increment(decoded.damaged as u64);
            tracing::error!(path = %path.display(), bytes = decoded.damaged, "skipped damaged records");
        }

        let region = self.config.databases[*place].region.to_string();
        let is_permitted = |entry: &&RecordEntry| {
            entry.region == region
                || entry.permitted_regions.is_empty()
                || entry.permitted_regions.contains(&region)
        };

        let (permitted, others): (Vec<_>, Vec<_>) = furthest(&decoded.entries).partition(is_permitted);
        database.insert(&permitted, keys).await?;
        sent.length += decoded.length;
        sent.has_gaps |= !others.is_empty();
        self.sent.insert(path.to_owned(), sent);

        if sent.is_complete
            && !sent.has_gaps
            && let Err(error) = self.env.disk.remove_file(path)
        {
            tracing::warn!(path = %path.display(), %error, "records are in the database, and their file cannot be removed");
        }

        Ok(())
    }

    fn measure(&self, logs: [&RecordLog; 5]) {
        let mut waiting = 0;
        for segments in logs.map(RecordLog::segments) {
            for (_, path) in segments.list().unwrap_or_default() {
                let sent = self.sent.get(&path).filter(|sent| !sent.has_gaps).map_or(0, |sent| sent.length);
                waiting += segments.size(&path).unwrap_or(0).saturating_sub(sent as u64);
            }
        }

        metrics::gauge!("helixflow_records_waiting_bytes").set(waiting as f64);
        for (place, database) in self.config.databases.iter().enumerate() {
            let is_used = self.connected.as_ref().is_some_and(|(used, _)| *used == place);
            metrics::gauge!("helixflow_records_database", "database" => database.region.to_string())
                .set(f64::from(is_used));
        }
    }
}

/// Returns, of the entries with one id, the one that got furthest.
fn furthest(entries: &[RecordEntry]) -> impl Iterator<Item = &RecordEntry> {
    let mut best: BTreeMap<&str, &RecordEntry> = BTreeMap::new();
    for entry in entries {
        let known = best.entry(&entry.id).or_insert(entry);
        *known = std::cmp::max_by_key(*known, entry, |entry| precedence(entry));
    }
    best.into_values()
}
