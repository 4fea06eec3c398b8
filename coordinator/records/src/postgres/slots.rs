//! Reads the replication slots of a database, and exports them as metrics. A slot keeps the server's WAL until its subscriber has
//! confirmed it, so a slot that nobody reads fills the disk.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use helixflow_env::Disk;
use helixflow_model::Region;
use tokio::time::sleep;
use tokio_postgres::types::Type;

use super::replication::{CHANNEL_PATTERN, channel_name};
use super::{Database, DatabaseError};
use crate::{DatabaseConfig, PostgresConfig};

/// Prometheus usually scrapes as often.
const INTERVAL: Duration = Duration::from_secs(15);

#[derive(Clone, Copy)]
pub(super) struct SlotState {
    pub(super) is_active: bool,
    /// The WAL that the subscriber has not confirmed.
    pub(super) lag_bytes: i64,
}

/// The slots that HelixFlow has created in a database.
pub(super) struct ReplicationSlots {
    /// The slot of each other region in the configuration, if there is one.
    pub(super) subscribers: BTreeMap<Region, Option<SlotState>>,
    /// The slots of regions that are no longer in the configuration, by name.
    pub(super) unused: BTreeMap<String, SlotState>,
}

impl Database {
    pub(super) async fn slots(
        &mut self,
        config: &PostgresConfig,
        region: &Region,
    ) -> Result<ReplicationSlots, DatabaseError> {
        let query =
            "SELECT slot_name::text, active, coalesce(pg_current_wal_lsn() - confirmed_flush_lsn, 0)::bigint
                     FROM pg_replication_slots WHERE database = current_database() AND slot_name::text ~ $1";

        let mut unused = BTreeMap::new();
        for row in self.query(query, &[(&CHANNEL_PATTERN, Type::TEXT)]).await? {
            unused.insert(
                row.try_get(0)?,
                SlotState { is_active: row.try_get(1)?, lag_bytes: row.try_get(2)? },
            );
        }

        let subscribers =
            others(config, region).map(|other| (other.clone(), unused.remove(&channel_name(region, other))));
        Ok(ReplicationSlots { subscribers: subscribers.collect(), unused })
    }
}

fn others<'a>(config: &'a PostgresConfig, region: &Region) -> impl Iterator<Item = &'a Region> {
    config.databases.iter().map(|database| &database.region).filter(move |other| *other != region)
}

/// Keeps the metrics current. It watches every database, because a region may have lost its coordinators.
pub(crate) async fn watch_slots(config: PostgresConfig, disk: &dyn Disk) {
    join_all(config.databases.iter().map(|database| watch(&config, database, disk))).await;
}

async fn watch(config: &PostgresConfig, database: &DatabaseConfig, disk: &dyn Disk) {
    loop {
        if let Ok(mut connection) = Database::open(config, database, disk).await {
            while let Ok(slots) = connection.slots(config, &database.region).await {
                export(config, &database.region, Some(&slots));
                sleep(INTERVAL).await;
            }
        }

        export(config, &database.region, None);
        sleep(INTERVAL).await;
    }
}

/// A gauge cannot be removed, so an unknown value is NaN, which no alert compares as true.
fn export(config: &PostgresConfig, region: &Region, slots: Option<&ReplicationSlots>) {
    for other in others(config, region) {
        let labels = [("database", region.to_string()), ("subscriber", other.to_string())];
        let slot = slots.and_then(|slots| *slots.subscribers.get(other)?);
        let is_up = slot.is_some_and(|slot| slot.is_active);
        metrics::gauge!("helixflow_records_replication_up", &labels)
            .set(slots.map_or(f64::NAN, |_| f64::from(is_up)));
        metrics::gauge!("helixflow_records_replication_lag_bytes", &labels)
            .set(slot.map_or(f64::NAN, |slot| slot.lag_bytes as f64));
    }

    metrics::gauge!("helixflow_records_unused_slots", "database" => region.to_string())
        .set(slots.map_or(f64::NAN, |slots| slots.unused.len() as f64));
}
