//! Records in PostgreSQL: a database in each region, joined by logical replication.
//!
//! The rule that merges entries is a trigger, in `migrations/1_tables.sql`. Only inserts are replicated: each database removes and
//! encrypts anew by itself.

mod address;
mod compliance;
mod connection;
mod keys;
mod peer;
mod replication;
mod shipper;
mod slots;
mod status;
mod tables;

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};

use helixflow_env::config::ConfigError;
use helixflow_env::net::{tls_with_authorities, tls_without_name_check};
use helixflow_env::{Disk, config};
use helixflow_model::Region;
use tokio_postgres::types::Type;
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::{DatabaseConfig, PostgresConfig};
use address::DatabaseAddress;
pub use compliance::{DatabaseAges, ages, find_tenant, protection};
use connection::{Database, in_time};
use keys::EncryptionKeys;
pub use peer::Administrator;
pub use replication::{prune, replicate};
pub(crate) use shipper::Shipper;
pub(crate) use slots::watch_slots;
pub use status::{DatabaseStatus, status};
pub use tables::read;

/// The changes of the schema in their order. One that was released never changes.
const MIGRATIONS: [&str; 4] = [
    include_str!("migrations/1_tables.sql"),
    include_str!("migrations/2_partitions.sql"),
    include_str!("migrations/3_continuations.sql"),
    include_str!("migrations/4_cache_misses.sql"),
];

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
    #[error("records.postgres.authorities or sslrootcert: {0} has no CA certificate in PEM")]
    Authorities(PathBuf),
    /// The address cannot be read, for this reason.
    #[error("{0}: write the url as postgres://USER@HOST:PORT/DATABASE")]
    Url(String),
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
    /// The server has too few background workers for its subscriptions.
    #[error(
        "each other region needs a replication worker, and a first copy needs one more: set max_logical_replication_workers to at least \
         {0} and max_worker_processes above that, and restart the server"
    )]
    Workers(usize),
    /// The administrator is not a member of the role that owns the tables.
    #[error("the administrator needs the privileges of the tables' owner: run `{0}` on its server")]
    Membership(String),
    /// The server has refused the administrator.
    #[error(
        "{0}: the administrator needs the attribute REPLICATION, and the role pg_create_subscription (PostgreSQL 15: a superuser, or \
         the admin role of a managed service)"
    )]
    Privilege(String),
    /// A server cannot connect to another one.
    #[error("{0}; check direct_url, replication_sslmode and replication_sslrootcert in records.postgres")]
    Publisher(String),
    /// The server would log the administrator's password.
    #[error("its server would log the administrator's password: set log_parameter_max_length = 0 there")]
    LogsParameters,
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
        let remedy = refusal.hint().map(|hint| format!(" ({hint})")).unwrap_or_default();
        let text = format!("{}{remedy}", refusal.message());
        if text.contains("extension \"pgcrypto\"") {
            return format!(
                "{text}: let an administrator create the extension; on Azure, add it to the parameter azure.extensions first"
            );
        }

        return text;
    }

    let causes = std::iter::successors(Some(error as &dyn Error), |cause| (*cause).source());
    let text = causes.map(ToString::to_string).collect::<Vec<_>>().join(": ");
    if text.contains("not valid for name") {
        return format!(
            "{text}; if the server has a CA of its own, name it in `authorities` and end the url with ?sslmode=verify-ca"
        );
    }

    text
}

fn read_text(disk: &dyn Disk, key: &'static str, path: &Path) -> Result<String, DatabaseError> {
    let text = disk.read(path).and_then(config::decode);
    text.map_err(|source| DatabaseError::File { key, path: path.to_owned(), source })
}

pub(crate) fn check_url(
    DatabaseConfig { region, url, direct_url }: &DatabaseConfig,
) -> Result<(), ConfigError> {
    for (name, url) in [("url", Some(url)), ("direct_url", direct_url.as_ref())] {
        url.map(|url| DatabaseAddress::parse(url)).transpose().map_err(|error| ConfigError::Value {
            key: "records.postgres.databases",
            problem: format!("the {name} of {region}: {error}"),
        })?;
    }
    Ok(())
}

fn read_password(config: &PostgresConfig, disk: &dyn Disk) -> Result<Option<String>, DatabaseError> {
    let text =
        config.password_file.as_deref().map(|path| read_text(disk, "password_file", path)).transpose()?;
    Ok(text.map(|text| text.trim_end_matches(['\r', '\n']).to_owned()))
}

/// Returns how a server is verified. Anybody can get a certificate from a public CA, so without a CA file even `verify-ca` checks
/// the host name.
fn verification(
    config: &PostgresConfig,
    address: &DatabaseAddress,
    disk: &dyn Disk,
) -> Result<MakeRustlsConnect, DatabaseError> {
    let key = if address.authorities.is_some() { "databases (sslrootcert)" } else { "authorities" };
    let path = address.authorities.as_deref().or(config.authorities.as_deref());
    let tls = match path.map(|path| read_text(disk, key, path)).transpose()? {
        Some(authorities) if address.is_verify_ca => tls_without_name_check(&authorities),
        authorities => tls_with_authorities(authorities.as_deref()),
    };
    tls.map(MakeRustlsConnect::new)
        .map_err(|_| DatabaseError::Authorities(path.map(Path::to_owned).unwrap_or_default()))
}

/// Checks the files and the variable that the configuration names.
pub fn check_files(config: &PostgresConfig, disk: &dyn Disk) -> Result<(), DatabaseError> {
    EncryptionKeys::read(config, disk)?;
    read_password(config, disk)?;
    for database in &config.databases {
        verification(config, &DatabaseAddress::parse(&database.url)?, disk)?;
    }
    Ok(())
}

impl Database {
    /// Connects as the address says, and brings the schema up to date.
    async fn open(
        config: &PostgresConfig,
        database: &DatabaseConfig,
        disk: &dyn Disk,
    ) -> Result<Self, DatabaseError> {
        let address = DatabaseAddress::parse(&database.url)?;
        let tls = verification(config, &address, disk)?;
        let mut server = address.server;
        if let Some(password) = read_password(config, disk)?.filter(|_| server.get_password().is_none()) {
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
