//! The status of a database: its records, the keys that it needs, and its replication.

use std::collections::BTreeMap;

use futures::TryStreamExt;
use helixflow_env::Disk;
use helixflow_model::{Bytes, Region};
use serde::Serialize;
use tokio_postgres::types::Type;

use super::keys::EncryptionKeys;
use super::replication::CHANNEL_PATTERN;
use super::{Database, DatabaseError};
use crate::{DatabaseConfig, PostgresConfig};

/// Whether the session's settings write the parameters of some statements to the server's log.
pub(super) const LOGS_PARAMETERS: &str = "SELECT current_setting('log_parameter_max_length_on_error') <> '0'
    OR current_setting('log_parameter_max_length') <> '0' AND (current_setting('log_statement') IN ('mod', 'all')
        OR current_setting('log_min_duration_statement') <> '-1' OR current_setting('log_min_duration_sample') <> '-1'
        OR current_setting('log_transaction_sample_rate') <> '0')";

/// Whether the first copy of a subscribed table is unfinished, and has failed at least once.
const HAS_FAILING_COPY: &str =
    "SELECT EXISTS (SELECT FROM pg_subscription_rel JOIN pg_stat_subscription_stats ON subid = srsubid
    WHERE srsubstate NOT IN ('s', 'r') AND sync_error_count > 0 AND subname ~ $1)";

/// The state of a database.
#[derive(Debug, Default, Serialize)]
pub struct DatabaseStatus {
    /// The number of usage records.
    pub usage: i64,
    /// The number of audit records.
    pub audit: i64,
    /// The number of records by the id of each key other than the current one. Such a key is still needed.
    pub earlier_keys: BTreeMap<String, i64>,
    /// For each other region, how many bytes of this server's log it has not confirmed; `None` while it does not receive.
    pub lag_bytes: BTreeMap<Region, Option<i64>>,
    /// What endangers the database, each with its remedy.
    pub warnings: Vec<String>,
}

/// Returns the state of a database, whose schema it brings up to date.
pub async fn status(
    config: &PostgresConfig,
    database: &DatabaseConfig,
    disk: &dyn Disk,
) -> Result<DatabaseStatus, DatabaseError> {
    let keys = EncryptionKeys::read(config, disk)?;
    let mut connection = Database::open(config, database, disk).await?;
    let mut status = DatabaseStatus::default();
    for (table, total) in [("usage", &mut status.usage), ("audit", &mut status.audit)] {
        let count = format!("SELECT encryption_key, count(*) FROM helixflow.{table} GROUP BY 1");
        let mut counts = connection.scan(&count, &[]).await?;
        while let Some(row) = counts.try_next().await? {
            let key: String = row.try_get(0)?;
            let rows: i64 = row.try_get(1)?;
            *total += rows;
            if key != keys.current {
                *status.earlier_keys.entry(key).or_default() += rows;
            }
        }
    }

    if connection.query_one(LOGS_PARAMETERS, &[]).await?.try_get(0)? {
        let warning = "its server writes the record keys to its log: set log_parameter_max_length and log_parameter_max_length_on_error to 0";
        status.warnings.push(warning.to_owned());
    }

    if connection.query_one(HAS_FAILING_COPY, &[(&CHANNEL_PATTERN, Type::TEXT)]).await?.try_get(0)? {
        let warning = "the first copy of another region's records fails, so no new ones arrive: run `helixflow database replicate` again";
        status.warnings.push(warning.to_owned());
    }

    let slots = connection.slots(config, &database.region).await?;
    for (name, slot) in &slots.unused {
        status.warnings.push(format!(
            "the replication slot {name} is for a region that is not in the configuration, and keeps {} of WAL: \
             drop it with `helixflow database replicate --prune`",
            Bytes(slot.lag_bytes.unsigned_abs())
        ));
    }

    let is_unlimited = "SELECT current_setting('max_slot_wal_keep_size') = '-1'";
    if slots.subscribers.values().any(Option::is_some)
        && connection.query_one(is_unlimited, &[]).await?.try_get(0)?
    {
        status
            .warnings
            .push("its disk fills up while another database is down: set max_slot_wal_keep_size".to_owned());
    }

    for (region, slot) in slots.subscribers {
        status.lag_bytes.insert(region, slot.filter(|slot| slot.is_active).map(|slot| slot.lag_bytes));
    }

    Ok(status)
}
