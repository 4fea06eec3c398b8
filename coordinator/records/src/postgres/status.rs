//! The status of a database: its records, the keys that it needs, and its replication.

use std::collections::BTreeMap;

use futures::TryStreamExt;
use helixflow_env::Disk;
use helixflow_model::Region;
use serde::Serialize;
use tokio_postgres::types::Type;

use super::keys::EncryptionKeys;
use super::replication::channel_name;
use super::{Database, DatabaseError};
use crate::{DatabaseConfig, PostgresConfig};

/// Whether the session's settings write the parameters of some statements to the server's log.
pub(super) const LOGS_PARAMETERS: &str = "SELECT current_setting('log_parameter_max_length_on_error') <> '0'
    OR current_setting('log_parameter_max_length') <> '0' AND (current_setting('log_statement') IN ('mod', 'all')
        OR current_setting('log_min_duration_statement') <> '-1' OR current_setting('log_min_duration_sample') <> '-1'
        OR current_setting('log_transaction_sample_rate') <> '0')";

/// The state of a database.
#[derive(Debug, Serialize)]
pub struct DatabaseStatus {
    /// The number of usage records.
    pub usage: i64,
    /// The number of audit records.
    pub audit: i64,
    /// The number of records by the id of each key other than the current one. Such a key is still needed.
    pub earlier_keys: BTreeMap<String, i64>,
    /// For each other region, how many bytes of this server's log it has not confirmed; `None` while it does not receive.
    pub lag_bytes: BTreeMap<Region, Option<i64>>,
}

/// Returns the state of a database, whose schema it brings up to date.
pub async fn status(
    config: &PostgresConfig,
    database: &DatabaseConfig,
    disk: &dyn Disk,
) -> Result<DatabaseStatus, DatabaseError> {
    let keys = EncryptionKeys::read(config, disk)?;
    let mut connection = Database::open(config, database, disk).await?;
    let mut status =
        DatabaseStatus { usage: 0, audit: 0, earlier_keys: BTreeMap::new(), lag_bytes: BTreeMap::new() };
    for (table, total) in [("usage", &mut status.usage), ("audit", &mut status.audit)] {
        let count = format!("SELECT encryption_key, count(*) FROM helixflow.{table} GROUP BY 1");
        let mut counts = connection.scan(&count, &[]).await?;
        while let Some(row) = counts.try_next().await? {
            let (key, rows): (String, i64) = (row.try_get(0)?, row.try_get(1)?);
            *total += rows;
            if key != keys.current {
                *status.earlier_keys.entry(key).or_default() += rows;
            }
        }
    }
    let lag = "SELECT (pg_current_wal_lsn() - confirmed_flush_lsn)::bigint FROM pg_replication_slots WHERE slot_name::text = $1 AND active";
    for other in config.databases.iter().filter(|other| other.region != database.region) {
        let name = channel_name(&database.region, &other.region);
        let row = connection.query(lag, &[(&name, Type::TEXT)]).await?.pop();
        status.lag_bytes.insert(other.region.clone(), row.and_then(|row| row.try_get(0).ok()));
    }
    Ok(status)
}
