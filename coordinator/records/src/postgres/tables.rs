//! SQL statements for the usage and audit tables. Entries are sent as JSON, keyed by column name.

use std::time::Duration;

use futures::{StreamExt, stream};
use helixflow_env::Env;
use helixflow_proto::v1::{ReadRecordsRequest, RecordEntry, RecordKind};
use serde::Serialize;
use tokio::time::timeout;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::connection::Parameters;
use super::keys::EncryptionKeys;
use super::{Database, DatabaseError, name_errors};
use crate::entry::{matches, progress};
use crate::{DatabaseConfig, Entries, PostgresConfig};

/// The most rows that one statement writes or removes, so that it holds its locks for a moment only.
pub(super) const BATCH_ROWS: usize = 1000;
/// How long a reader waits for the next row. The first one comes after the server has sorted all.
const READ_TIMEOUT: Duration = Duration::from_mins(10);
/// The columns of both tables that an entry has under the same name.
const COMMON: &str = "id, progress, coordinator, region, request_id, operation, outcome, duration_us";

pub(super) struct Table {
    pub(super) name: &'static str,
    kind: RecordKind,
    /// Its other columns that an entry has under the same name.
    plain: &'static str,
    /// Those that identify somebody.
    encrypted: &'static [&'static str],
    /// What an erasure puts in the place of a tenant's names, as JSON.
    pub(super) anonymous: &'static str,
}

pub(super) const TABLES: [Table; 2] = [
    Table {
        name: "usage",
        kind: RecordKind::Usage,
        plain: ", model, model_version, served_in, prompt_tokens, cached_tokens, generated_tokens, first_token_us, microjoules, cached, \
                other_numerics_from, cache_miss, changed_message",
        encrypted: &["tenant", "user", "api_key"],
        anonymous: r#"{"tenant": null, "user": null, "api_key": null, "request_id": ""}"#,
    },
    Table {
        name: "audit",
        kind: RecordKind::Audit,
        plain: "",
        encrypted: &["tenant", "operator", "address", "details"],
        anonymous: r#"{"tenant": null, "details": null}"#,
    },
];

/// An entry as a statement takes it.
#[derive(Serialize)]
struct NewRow<'a> {
    #[serde(flatten)]
    entry: &'a RecordEntry,
    progress: i64,
}

impl Table {
    /// Joins a piece of SQL for each encrypted column.
    fn each_encrypted(&self, piece: impl Fn(&str) -> String) -> String {
        self.encrypted.iter().map(|column| piece(column)).collect::<Vec<_>>().join(", ")
    }

    /// Takes the entries, the keys and the id of the current one.
    fn insert(&self) -> String {
        let Self { name, plain, .. } = self;
        let columns = self.each_encrypted(|column| format!("\"{column}\""));
        let values = self.each_encrypted(|column| {
            format!("helixflow.encrypt(entry ->> '{column}', $2::text::jsonb ->> $3::text)")
        });

        let without = self.encrypted.join(",");
        format!(
            "INSERT INTO helixflow.{name} ({COMMON}{plain}, began, written, permitted_regions, encryption_key, {columns})
             SELECT {COMMON}{plain}, {began}, {written}, nullif(permitted_regions, '{{}}'), $3::text, {values}
             FROM jsonb_array_elements($1::text::jsonb) AS entry,
                  jsonb_populate_record(NULL::helixflow.{name}, entry - '{{{without}}}'::text[])",
            began = timestamp("(entry ->> 'began_unix_ms')"),
            written = timestamp("(entry ->> 'written_unix_ms')"),
        )
    }

    /// Takes the keys and two times. Returns each row as JSON, and its key if that is unknown.
    fn select(&self) -> String {
        let Self { name, plain, kind, .. } = self;
        let secret = "$1::text::jsonb ->> encryption_key";
        let values = self
            .each_encrypted(|column| format!("helixflow.decrypt(\"{column}\", {secret}) AS \"{column}\""));

        // The sort may write to the disk, so it comes before the decryption.
        format!(
            "SELECT json_strip_nulls(to_json(entry))::text, unknown_key FROM (
                 SELECT {COMMON}{plain}, permitted_regions, {kind} AS kind, {values},
                        (extract(epoch FROM began) * 1000)::bigint AS began_unix_ms,
                        (extract(epoch FROM written) * 1000)::bigint AS written_unix_ms,
                        CASE WHEN {secret} IS NULL THEN encryption_key END AS unknown_key
                 FROM (SELECT * FROM helixflow.{name} WHERE began >= {since} AND began < {until} ORDER BY written OFFSET 0) AS sorted
             ) AS entry",
            kind = *kind as i32,
            since = timestamp("$2"),
            until = timestamp("$3"),
        )
    }

    /// Takes the keys, the id of the current one, and those of the others.
    fn encrypt_anew(&self) -> String {
        let values = self.each_encrypted(|column| {
            let plain = format!("helixflow.decrypt(\"{column}\", $1::text::jsonb ->> encryption_key)");
            format!("\"{column}\" = helixflow.encrypt({plain}, $1::text::jsonb ->> $2::text)")
        });
        let rows = self.some_rows("encryption_key = ANY ($3::text[])");
        format!("UPDATE helixflow.{} SET encryption_key = $2::text, {values} WHERE {rows}", self.name)
    }

    /// Returns the condition for a batch of the rows that meet one, without those that another coordinator works on.
    fn some_rows(&self, condition: &str) -> String {
        let name = self.name;
        format!(
            "(id, began) IN (SELECT id, began FROM helixflow.{name} WHERE {condition} LIMIT {BATCH_ROWS} FOR UPDATE SKIP LOCKED)"
        )
    }
}

/// Converts milliseconds since 1970. Times outside the years 1970 to 9999 become the nearest one within them.
fn timestamp(unix_ms: &str) -> String {
    format!("to_timestamp(least(greatest({unix_ms}::bigint, 0), 253402300799000) / 1000.0)")
}

impl Database {
    /// Writes entries, which may be there already.
    pub(super) async fn insert(
        &mut self,
        entries: &[&RecordEntry],
        keys: &EncryptionKeys,
    ) -> Result<(), DatabaseError> {
        for table in &TABLES {
            let own = entries.iter().filter(|entry| entry.kind() == table.kind);
            let rows: Vec<_> = own.map(|entry| NewRow { entry, progress: progress(entry) }).collect();
            for batch in rows.chunks(BATCH_ROWS) {
                let json = without_nul(&serde_json::json!(batch).to_string());
                let secrets = keys.to_json();
                let parameters: Parameters<'_> =
                    &[(&json, Type::TEXT), (&secrets, Type::TEXT), (&keys.current, Type::TEXT)];
                self.execute(&table.insert(), parameters).await?;
            }
        }

        Ok(())
    }

    /// Keeps the partitions, removes some rows that have expired, and encrypts some with the current key. Returns whether more are left.
    pub(super) async fn maintain(
        &mut self,
        retention: Duration,
        keys: &EncryptionKeys,
    ) -> Result<bool, DatabaseError> {
        let expired = format!("now() - interval '{} seconds'", retention.as_secs());
        let earlier = self.earlier_keys(keys).await?;
        let mut most = 0;
        for table @ Table { name, .. } in &TABLES {
            let partitions = format!("SELECT helixflow.keep_partitions('{name}', {expired})");
            self.execute(&partitions, &[]).await?;

            let remove = format!(
                "DELETE FROM helixflow.{name} WHERE {}",
                table.some_rows(&format!("began < {expired}"))
            );
            most = most.max(self.execute(&remove, &[]).await?);

            if !earlier.is_empty() {
                let statement = table.encrypt_anew();
                let secrets = keys.to_json();
                let parameters: Parameters<'_> =
                    &[(&secrets, Type::TEXT), (&keys.current, Type::TEXT), (&earlier, Type::TEXT_ARRAY)];
                most = most.max(self.execute(&statement, parameters).await?);
            }
        }

        Ok(most >= BATCH_ROWS as u64)
    }

    /// Notes the current key, and returns the ids of those that did not come after it.
    async fn earlier_keys(&mut self, keys: &EncryptionKeys) -> Result<Vec<String>, DatabaseError> {
        let note = "INSERT INTO helixflow.encryption_keys VALUES ($1) ON CONFLICT DO NOTHING";
        self.execute(note, &[(&keys.current, Type::TEXT)]).await?;

        let earlier = "SELECT array(SELECT unnest($2::text[]) EXCEPT SELECT id FROM helixflow.encryption_keys
                       WHERE first_used >= (SELECT first_used FROM helixflow.encryption_keys WHERE id = $1))";
        Ok(self
            .query_one(earlier, &[(&keys.current, Type::TEXT), (&keys.ids(), Type::TEXT_ARRAY)])
            .await?
            .try_get(0)?)
    }
}

/// Replaces the character 0 in JSON, which PostgreSQL refuses with the whole batch.
fn without_nul(json: &str) -> String {
    json.split("\\\\").map(|part| part.replace("\\u0000", "\\ufffd")).collect::<Vec<_>>().join("\\\\")
}

/// Reads the entries that a reader asks for.
pub fn read(
    config: &PostgresConfig,
    database: &DatabaseConfig,
    env: &Env,
    request: &ReadRecordsRequest,
) -> Entries {
    let name = name_errors(database);
    let config = config.clone();
    let database = database.clone();
    let env = env.clone();
    let request = request.clone();
    let entries = async move {
        let keys = EncryptionKeys::read(&config, env.disk.as_ref())?;
        let connection = Database::open(&config, &database, env.disk.as_ref()).await?;
        let statement = TABLES[usize::from(request.kind() == RecordKind::Audit)].select();
        let secrets = keys.to_json();
        let until = request.until_unix_ms.unwrap_or(i64::MAX);
        let parameters: Parameters<'_> =
            &[(&secrets, Type::TEXT), (&request.since_unix_ms, Type::INT8), (&until, Type::INT8)];
        let rows = timeout(READ_TIMEOUT, connection.scan(&statement, parameters)).await;
        let rows = rows.map_err(|_| DatabaseError::Timeout)??;

        let rows = stream::try_unfold((rows, connection), |(mut rows, connection)| async {
            let row =
                timeout(READ_TIMEOUT, rows.next()).await.map_err(|_| DatabaseError::Timeout)?.transpose()?;
            Ok::<_, DatabaseError>(row.map(|row| (row, (rows, connection))))
        });
        Ok::<_, DatabaseError>(futures::TryStreamExt::map_ok(rows, move |row| to_entries(&row, &request)))
    };

    let entries = futures::TryStreamExt::try_flatten(stream::once(entries));
    entries
        .flat_map(move |row| stream::iter(row.unwrap_or_else(|error| vec![Err(name(error).to_string())])))
        .boxed()
}

/// Returns the entry of a row if the reader asks for it, and what is wrong with the row.
fn to_entries(row: &Row, request: &ReadRecordsRequest) -> Vec<Result<RecordEntry, String>> {
    let Some(mut entry) = row.try_get(0).ok().and_then(|json| serde_json::from_str::<RecordEntry>(json).ok())
    else {
        return vec![Err("a row in the database is not as HelixFlow wrote it".to_owned())];
    };

    entry.id.retain(|digit| digit != '-');
    let unknown_key = row.try_get::<_, Option<&str>>(1).ok().flatten();
    let warning = unknown_key.map(|id| DatabaseError::UnknownKey(id.to_owned()).to_string());
    warning.map(Err).into_iter().chain(matches(&entry, request).then_some(Ok(entry))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_character_0_is_replaced() {
        let json = without_nul(&serde_json::json!("\0 \\u0000 \\\0").to_string());
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), "\u{fffd} \\u0000 \\\u{fffd}");
    }
}
