//! Finds and erases a tenant's data in a database, and collects the database's evidence for compliance policies.
//!
//! An erasure inserts an anonymous copy of each row that counts as further than any entry with a name. So it replaces the row here and in every database that
//! it is replicated to, and an original that is still on its way, from a file or from another region, is dropped when it arrives.

use futures::TryStreamExt;
use helixflow_env::Disk;
use helixflow_model::TenantId;
use serde::Serialize;
use tokio_postgres::types::Type;

use super::keys::EncryptionKeys;
use super::tables::{BATCH_ROWS, TABLES, Table};
use super::{Database, DatabaseAddress, DatabaseError};
use crate::entry::ANONYMOUS;
use crate::{DatabaseConfig, PostgresConfig};

/// Returns the number of a tenant's rows, and anonymises them if `erases`. It decrypts the tenant of every row, so the caller sets a time limit.
pub async fn find_tenant(
    config: &PostgresConfig,
    database: &DatabaseConfig,
    disk: &dyn Disk,
    tenant: &TenantId,
    erases: bool,
) -> Result<u64, DatabaseError> {
    let keys = EncryptionKeys::read(config, disk)?;
    let reader = Database::open(config, database, disk).await?;

    // The reader's connection is busy until its last row, and a tenant's rows may not fit into memory.
    let mut writer = if erases { Some(Database::open(config, database, disk).await?) } else { None };
    let secrets = keys.to_json();
    let mut count = 0;
    let mut unknown_key = None;
    for Table { name, anonymous, .. } in &TABLES {
        let find = format!(
            "SELECT json_build_object('id', id, 'began', began)::text
             FROM helixflow.{name} WHERE helixflow.decrypt(tenant, $1::text::jsonb ->> encryption_key) = $2::text"
        );

        let replace = format!(
            "INSERT INTO helixflow.{name} SELECT copy.* FROM helixflow.{name} AS original
             JOIN jsonb_to_recordset($1::text::jsonb) AS own (id uuid, began timestamptz) USING (id, began),
             jsonb_populate_record(original, '{anonymous}'::jsonb || jsonb_build_object('progress', original.progress | {ANONYMOUS})) AS copy"
        );

        let rows = reader.scan(&find, &[(&secrets, Type::TEXT), (&tenant.as_str(), Type::TEXT)]).await?;
        let mut batches = rows.try_chunks(BATCH_ROWS).map_err(|error| error.1);
        while let Some(batch) = batches.try_next().await? {
            count += batch.len() as u64;
            if let Some(writer) = &mut writer {
                let own: Result<Vec<&str>, _> = batch.iter().map(|row| row.try_get(0)).collect();
                writer.execute(&replace, &[(&format!("[{}]", own?.join(",")), Type::TEXT)]).await?;
            }
        }

        let unreadable = format!(
            "SELECT encryption_key FROM helixflow.{name} WHERE encryption_key <> ALL ($1) AND tenant IS NOT NULL LIMIT 1"
        );
        let mut rows = reader.scan(&unreadable, &[(&keys.ids(), Type::TEXT_ARRAY)]).await?;
        unknown_key = unknown_key.or(rows.try_next().await?);
    }

    match unknown_key {
        Some(row) => Err(DatabaseError::UnknownKey(row.try_get(0)?)),
        None => Ok(count),
    }
}

/// How old the contents of a database are.
#[derive(Debug, Serialize)]
pub struct DatabaseAges {
    /// When its oldest record began.
    pub oldest_unix_ms: Option<i64>,
    /// Since when the current key encrypts there.
    pub key_since_unix_ms: Option<i64>,
}

/// Returns how old the contents of a database are.
pub async fn ages(
    config: &PostgresConfig,
    database: &DatabaseConfig,
    disk: &dyn Disk,
) -> Result<DatabaseAges, DatabaseError> {
    let keys = EncryptionKeys::read(config, disk)?;
    let mut connection = Database::open(config, database, disk).await?;
    let ages = "SELECT (extract(epoch FROM least((SELECT min(began) FROM helixflow.usage), (SELECT min(began) FROM helixflow.audit))) * 1000)::bigint,
                       (SELECT (extract(epoch FROM first_used) * 1000)::bigint FROM helixflow.encryption_keys WHERE id = $1)";
    let row = connection.query_one(ages, &[(&keys.current, Type::TEXT)]).await?;
    Ok(DatabaseAges { oldest_unix_ms: row.try_get(0)?, key_since_unix_ms: row.try_get(1)? })
}

/// Returns whether the connection to an address is encrypted, and whether it stays on this machine.
pub fn protection(url: &str) -> (bool, bool) {
    DatabaseAddress::parse(url).map_or((false, false), |address| (address.is_encrypted(), address.is_local()))
}
