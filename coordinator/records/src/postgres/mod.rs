//! Records in PostgreSQL: a database in each region, joined by logical replication.
//!
//! The rule that merges entries is a trigger, in `migrations/1_tables.sql`. Only inserts are replicated: each database removes and
//! encrypts anew by itself.

mod compliance;
mod connection;
mod keys;
mod replication;
mod shipper;
mod tables;

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};

use helixflow_env::config::ConfigError;
use helixflow_env::net::{TlsError, tls_with_authorities};
use helixflow_env::{Disk, config};
use helixflow_model::Region;
use tokio_postgres::Config;
use tokio_postgres::config::{Host, SslMode};
use tokio_postgres::types::Type;
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::{DatabaseConfig, PostgresConfig};
pub use compliance::{DatabaseAges, ages, find_tenant, protection};
use connection::{Database, in_time};
use keys::EncryptionKeys;
pub use replication::{Administrator, DatabaseStatus, replicate, status};
pub(crate) use shipper::Shipper;
pub use tables::read;

/// The changes of the schema in their order. One that was released never changes.
const MIGRATIONS: [&str; 2] =
    [include_str!("migrations/1_tables.sql"), include_str!("migrations/2_partitions.sql")];

/// Why a database cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DatabaseError {
    /// A file of the configuration cannot be read.
    #[error("records.postgres.{key}: {path} cannot be read: check the path and its permissions")]
    File {
        /// The key that names it.
        key: &'static str,
        /// The file.
        path: PathBuf,
        /// Why not.
        source: io::Error,
    },
    /// There are no good keys.
    #[error(
        "records.postgres.keys_file or HELIXFLOW_RECORD_KEYS must have encryption keys of at least 32 characters: `openssl rand -hex 32` makes one"
    )]
    Keys,
    /// The CAs cannot be used.
    #[error("records.postgres.authorities cannot be used")]
    Authorities(#[from] TlsError),
    /// The address cannot be read.
    #[error("write the url as postgres://USER@HOST:PORT/DATABASE")]
    Url,
    /// The server cannot be reached, or refuses a statement.
    #[error("{}", with_causes(.0))]
    Server(tokio_postgres::Error),
    /// The server is silent.
    #[error("it does not answer in time")]
    Timeout,
    /// A query that always has a result has returned none.
    #[error("it has returned no row: check that the url names a PostgreSQL server")]
    NoRow,
    /// A later release has changed the schema.
    #[error("its schema has version {0}, and this build knows only {known}: update HelixFlow", known = MIGRATIONS.len())]
    NewerSchema(i64),
    /// The server cannot be the source of logical replication.
    #[error("its wal_level is not `logical`: set that in postgresql.conf, and restart the server")]
    WalLevel,
    /// Some rows cannot be read.
    #[error("some names are encrypted with the key {0}: add it to the coordinators' keys")]
    UnknownKey(String),
    /// One of these in a named database.
    #[error("the database of {0}: {1}")]
    In(Region, Box<Self>),
}

impl From<tokio_postgres::Error> for DatabaseError {
    fn from(error: tokio_postgres::Error) -> Self {
        Self::Server(error)
    }
}

/// The server's message comes without its detail, which may quote a row.
fn with_causes(error: &tokio_postgres::Error) -> String {
    if let Some(refusal) = error.as_db_error() {
        return refusal.message().to_owned();
    }
    let causes = std::iter::successors(Some(error as &dyn Error), |cause| (*cause).source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

fn read_text(disk: &dyn Disk, key: &'static str, path: &Path) -> Result<String, DatabaseError> {
    let text = disk.read(path).and_then(config::decode);
    text.map_err(|source| DatabaseError::File { key, path: path.to_owned(), source })
}

pub(crate) fn check_url(DatabaseConfig { region, url }: &DatabaseConfig) -> Result<(), ConfigError> {
    parse_url(url).map(drop).ok_or_else(|| ConfigError::Value {
        key: "records.postgres.databases",
        problem: format!("write the url of {region} as postgres://USER@HOST:PORT/DATABASE"),
    })
}

/// Reads an address. The keys cross the connection, so one to another machine is encrypted unless the address forbids it. The server's
/// certificate and name are always verified.
pub(crate) fn parse_url(url: &str) -> Option<Config> {
    let url =
        url.replace("sslmode=verify-full", "sslmode=require").replace("sslmode=verify-ca", "sslmode=require");
    let mut server: Config = url.parse().ok().filter(|server: &Config| !server.get_hosts().is_empty())?;
    if server.get_ssl_mode() == SslMode::Prefer {
        server.ssl_mode(if is_local(&server) { SslMode::Disable } else { SslMode::Require });
    }
    Some(server)
}

fn is_local(server: &Config) -> bool {
    let is_local = |host: &Host| match host {
        Host::Tcp(name) => {
            name == "localhost" || name.parse().is_ok_and(|ip: std::net::IpAddr| ip.is_loopback())
        }
        Host::Unix(_) => true,
    };
    server.get_hosts().iter().all(is_local) && server.get_hostaddrs().is_empty()
}

/// Reads the password and the CAs.
fn credentials(
    config: &PostgresConfig,
    disk: &dyn Disk,
) -> Result<(Option<String>, MakeRustlsConnect), DatabaseError> {
    let read =
        |key, path: &Option<PathBuf>| path.as_deref().map(|path| read_text(disk, key, path)).transpose();
    let password = read("password_file", &config.password_file)?;
    let tls = tls_with_authorities(read("authorities", &config.authorities)?.as_deref())?;
    Ok((password.map(|text| text.trim_end_matches(['\r', '\n']).to_owned()), MakeRustlsConnect::new(tls)))
}

/// Checks the files and the variable that the configuration names.
pub fn check_files(config: &PostgresConfig, disk: &dyn Disk) -> Result<(), DatabaseError> {
    EncryptionKeys::read(config, disk)?;
    credentials(config, disk).map(drop)
}

impl Database {
    /// Connects as the address says, and brings the schema up to date.
    async fn open(
        config: &PostgresConfig,
        database: &DatabaseConfig,
        disk: &dyn Disk,
    ) -> Result<Self, DatabaseError> {
        let (password, tls) = credentials(config, disk)?;
        let mut server = parse_url(&database.url).ok_or(DatabaseError::Url)?;
        if let Some(password) = password.filter(|_| server.get_password().is_none()) {
            server.password(password);
        }
        let mut database = Self::connect(server, tls).await?;
        in_time(database.migrate()).await?;
        Ok(database)
    }

    /// Applies the missing migrations, all or none. Of coordinators that start together, one does it.
    async fn migrate(&mut self) -> Result<(), DatabaseError> {
        let transaction = self.begin().await?;
        let prepare = "SELECT pg_advisory_xact_lock(hashtext('helixflow.migrations'));
            CREATE SCHEMA IF NOT EXISTS helixflow;
            CREATE TABLE IF NOT EXISTS helixflow.migrations (version bigint PRIMARY KEY, applied timestamptz NOT NULL DEFAULT now())";
        transaction.batch_execute(prepare).await?;
        let applied: i64 = transaction
            .query_typed_one("SELECT count(*) FROM helixflow.migrations", &[])
            .await?
            .try_get(0)?;
        if applied > MIGRATIONS.len() as i64 {
            return Err(DatabaseError::NewerSchema(applied));
        }
        for (version, migration) in (1_i64..).zip(MIGRATIONS).filter(|(version, _)| *version > applied) {
            transaction.batch_execute(migration).await?;
            transaction
                .execute_typed("INSERT INTO helixflow.migrations VALUES ($1)", &[(&version, Type::INT8)])
                .await?;
        }
        Ok(transaction.commit().await?)
    }
}

/// Names the database in its errors.
fn name_errors(database: &DatabaseConfig) -> impl Fn(DatabaseError) -> DatabaseError + use<> {
    let region = database.region.clone();
    move |error| DatabaseError::In(region.clone(), Box::new(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_to_another_machine_is_encrypted_unless_the_address_forbids_it() {
        for (url, mode) in [
            ("postgres://app@db.example/records", Some(SslMode::Require)),
            ("postgres://app@db.example/records?sslmode=prefer", Some(SslMode::Require)),
            ("postgresql://app@db.example/records?sslmode=verify-full", Some(SslMode::Require)),
            ("postgres://app@db.example/records?sslmode=disable", Some(SslMode::Disable)),
            ("postgres://app@127.0.0.1/records", Some(SslMode::Disable)),
            ("postgres://app@localhost/records?sslmode=require", Some(SslMode::Require)),
            ("db.example:5432", None),
            ("", None),
        ] {
            assert_eq!(parse_url(url).map(|server| server.get_ssl_mode()), mode, "{url}");
        }
    }
}
