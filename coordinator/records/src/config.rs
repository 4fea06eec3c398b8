//! Usage and audit record configuration: the `records` table of a coordinator's configuration.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use helixflow_env::config::{self, ConfigError};
use helixflow_model::Region;
use serde::Deserialize;

use crate::postgres::check_url;

/// A hundred years, which every calendar can still compute with.
const MAX_RETENTION_DAYS: u32 = 36_500;

/// What is recorded, where, and for how long.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RecordsConfig {
    /// Records the usage of each request. Admin actions are always recorded.
    pub usage: bool,
    /// Records older than this are deleted. The default covers a yearly audit.
    pub retention_days: u32,
    /// The size limit of this coordinator's usage files in MiB. Its audit files have the same limit.
    pub max_mib: u32,
    /// Moves the records to PostgreSQL. Without it, they stay in files.
    pub postgres: Option<PostgresConfig>,
}

impl Default for RecordsConfig {
    fn default() -> Self {
        Self { usage: true, retention_days: 400, max_mib: 1024, postgres: None }
    }
}

/// PostgreSQL.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PostgresConfig {
    /// At most one database per region. A coordinator writes to its region's database, and fails over to the next one in
    /// this list.
    pub databases: Vec<DatabaseConfig>,
    /// A file with the password, for URLs that contain none.
    #[serde(default, deserialize_with = "config::path")]
    pub password_file: Option<PathBuf>,
    /// The CA certificates that verify the servers. The default is the public web PKI.
    #[serde(default, deserialize_with = "config::path")]
    pub authorities: Option<PathBuf>,
    /// A file with the encryption keys, one per line and the current key first. Without it, they are read from
    /// `HELIXFLOW_RECORD_KEYS`.
    #[serde(default, deserialize_with = "config::path")]
    pub keys_file: Option<PathBuf>,
    /// The `sslmode` with which the servers connect to each other. The default is `verify-full`, unless the URL of the
    /// publishing database has `verify-ca` or no TLS.
    #[serde(default)]
    pub replication_sslmode: Option<ReplicationSslMode>,
    /// The `sslrootcert` with which the servers verify each other: a path on the servers, or `system` from PostgreSQL 16 on.
    /// The default is `~/.postgresql/root.crt` of the server's user.
    #[serde(default)]
    pub replication_sslrootcert: Option<String>,
}

/// An `sslmode` of libpq.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ReplicationSslMode {
    /// No TLS.
    Disable,
    /// TLS without verification.
    Require,
    /// TLS with a certificate from a trusted CA.
    VerifyCa,
    /// TLS with a certificate from a trusted CA that has the host name.
    VerifyFull,
}

/// One database.
#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DatabaseConfig {
    /// The region of the database.
    pub region: Region,
    /// `postgres://USER@HOST:PORT/DATABASE`, optionally with `sslmode` and `sslrootcert`.
    pub url: String,
    /// The URL of the server itself, if `url` names a pooler or a local proxy. Only replication uses it.
    #[serde(default)]
    pub direct_url: Option<String>,
}

impl fmt::Debug for DatabaseConfig {
    /// The address may contain a password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DatabaseConfig").field("region", &self.region).finish_non_exhaustive()
    }
}

impl RecordsConfig {
    /// Checks what can be checked without files and connections.
    pub fn check(&self) -> Result<(), ConfigError> {
        let value = |key, problem: String| Err(ConfigError::Value { key, problem });
        if !(1..=MAX_RETENTION_DAYS).contains(&self.retention_days) {
            return value("records.retention_days", format!("give 1 to {MAX_RETENTION_DAYS}"));
        }

        if self.max_mib == 0 {
            return value(
                "records.max_mib",
                "give at least 1; `usage = false` records no requests".to_owned(),
            );
        }

        let Some(PostgresConfig { databases, .. }) = &self.postgres else { return Ok(()) };
        let key = "records.postgres.databases";
        let regions: BTreeSet<_> = databases.iter().map(|database| &database.region).collect();
        if databases.is_empty() || regions.len() < databases.len() {
            return value(key, "give at least one database, and at most one in each region".to_owned());
        }

        databases.iter().try_for_each(check_url)
    }

    pub(crate) fn retention(&self) -> Duration {
        Duration::from_hours(24) * self.retention_days
    }
}
