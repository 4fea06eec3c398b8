//! Sets up full-mesh logical replication between the databases, and reports their status.

use std::collections::BTreeMap;

use futures::TryStreamExt;
use helixflow_env::Disk;
use helixflow_model::Region;
use serde::Serialize;
use tokio::sync::Mutex;
use tokio_postgres::Config;
use tokio_postgres::config::{Host, SslMode};
use tokio_postgres::types::Type;

use super::keys::EncryptionKeys;
use super::{Database, DatabaseAddress, DatabaseError, in_time, name_errors, verification};
use crate::entry::digest;
use crate::{DatabaseConfig, PostgresConfig};

/// So many characters of a region are in a name, which has at most 63.
const NAME_CHARACTERS: usize = 32;

/// A statement with the password must not be logged. Not every administrator may set this.
const QUIET: &str = "DO $$ BEGIN
    SET LOCAL log_min_error_statement = panic; SET LOCAL log_statement = none; SET LOCAL log_min_duration_statement = -1;
    EXCEPTION WHEN insufficient_privilege THEN NULL; END $$";

/// A user of all databases who may set up replication. The databases call each other as this user.
pub struct Administrator {
    /// Its name.
    pub user: String,
    /// Its password, if the servers ask for one.
    pub password: Option<String>,
}

/// A database as its administrator uses it.
struct Peer<'a> {
    config: &'a DatabaseConfig,
    server: Config,
    database: Mutex<Database>,
}

/// Lets each database receive the records of all others. It repairs what is missing, also after a database was created anew, and
/// leaves the rest alone. Returns the sources and targets that it has joined.
pub async fn replicate(
    config: &PostgresConfig,
    administrator: &Administrator,
    disk: &dyn Disk,
) -> Result<Vec<(Region, Region)>, DatabaseError> {
    let mut peers = Vec::new();
    for database in &config.databases {
        peers.push(Peer::open(config, database, administrator, disk).await.map_err(name_errors(database))?);
    }
    let mut joined = Vec::new();
    for source in &peers {
        for target in peers.iter().filter(|target| target.config.region != source.config.region) {
            if join(source, target).await? {
                joined.push((source.config.region.clone(), target.config.region.clone()));
            }
        }
    }
    Ok(joined)
}

impl<'a> Peer<'a> {
    async fn open(
        postgres: &PostgresConfig,
        config: &'a DatabaseConfig,
        administrator: &Administrator,
        disk: &dyn Disk,
    ) -> Result<Self, DatabaseError> {
        // The tables belong to the coordinators' user.
        let mut own = Database::open(postgres, config, disk).await?;
        let settings = "SELECT current_database()::text, current_setting('wal_level') = 'logical'";
        let settings = own.query_one(settings, &[]).await?;
        if !settings.try_get::<_, bool>(1)? {
            return Err(DatabaseError::WalLevel);
        }
        let address = DatabaseAddress::parse(&config.url)?;
        let tls = verification(postgres, &address, disk)?;
        let mut server = address.server;
        server.dbname(settings.try_get::<_, String>(0)?).user(&administrator.user);
        server.password(administrator.password.as_deref().unwrap_or_default());
        let database = Database::connect(server.clone(), tls).await?;
        Ok(Self { config, server, database: Mutex::new(database) })
    }

    async fn run(&self, statement: &str) -> Result<(), DatabaseError> {
        let mut database = self.database.lock().await;
        let run = async {
            let transaction = database.begin().await?;
            transaction.batch_execute(QUIET).await?;
            transaction.batch_execute(statement).await?;
            Ok(transaction.commit().await?)
        };
        in_time(run).await.map_err(name_errors(self.config))
    }

    async fn has(&self, rows: &str) -> Result<bool, DatabaseError> {
        let found = self.database.lock().await.query(&format!("SELECT FROM {rows}"), &[]).await;
        Ok(!found.map_err(name_errors(self.config))?.is_empty())
    }

    /// Returns how another server connects to this one.
    fn connection_string(&self) -> String {
        let host = |host: &Host| match host {
            Host::Tcp(name) => name.clone(),
            Host::Unix(folder) => folder.display().to_string(),
        };
        let server = &self.server;
        let mode = if server.get_ssl_mode() == SslMode::Disable { "disable" } else { "verify-full" };
        let values = [
            ("host", server.get_hosts().iter().map(host).collect::<Vec<_>>().join(",")),
            ("port", server.get_ports().iter().map(u16::to_string).collect::<Vec<_>>().join(",")),
            ("dbname", server.get_dbname().unwrap_or_default().to_owned()),
            ("user", server.get_user().unwrap_or_default().to_owned()),
            ("password", String::from_utf8_lossy(server.get_password().unwrap_or_default()).into_owned()),
            ("sslmode", mode.to_owned()),
        ];
        values.map(|(key, value)| format!("{key}='{}'", escape(&value))).join(" ")
    }
}

/// Escapes text for the quotes of a connection string, and for `E'…'`.
fn escape(text: &str) -> String {
    text.replace('\\', "\\\\").replace('\'', "\\'")
}

/// Returns the name of the publication, the slot and the subscription for one direction.
fn channel_name(source: &Region, target: &Region) -> String {
    let spell = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '_' };
    let readable: String = format!("{source}_to_{target}").chars().map(spell).take(NAME_CHARACTERS).collect();
    let hash = digest(&[source.as_str().as_bytes(), target.as_str().as_bytes()]) as u32;
    format!("helixflow_{readable}_{hash:08x}")
}

/// Lets `target` receive the rows of `source` that may be in its region. Returns false if it does already.
async fn join(source: &Peer<'_>, target: &Peer<'_>) -> Result<bool, DatabaseError> {
    let (name, region) = (channel_name(&source.config.region, &target.config.region), &target.config.region);
    let slot = format!("pg_replication_slots WHERE slot_name = '{name}'");
    let is_subscribed = target.has(&format!("pg_subscription WHERE subname = '{name}'")).await?;
    if is_subscribed && source.has(&format!("{slot} AND wal_status <> 'lost'")).await? {
        return Ok(false);
    }
    if is_subscribed {
        target.run(&format!("ALTER SUBSCRIPTION {name} DISABLE")).await?;
        target.run(&format!("ALTER SUBSCRIPTION {name} SET (slot_name = NONE)")).await?;
        target.run(&format!("DROP SUBSCRIPTION {name}")).await?;
    }
    source.run(&format!("SELECT pg_drop_replication_slot(slot_name) FROM {slot}")).await?;
    let permitted = format!("WHERE (permitted_regions IS NULL OR '{region}' = ANY (permitted_regions))");
    let publish = format!(
        "DROP PUBLICATION IF EXISTS {name};
         CREATE PUBLICATION {name} FOR TABLE helixflow.usage {permitted}, helixflow.audit {permitted}
         WITH (publish = 'insert', publish_via_partition_root = true)"
    );
    source.run(&publish).await?;
    // A subscription that makes its slot itself waits for ever if both databases are on one server.
    source.run(&format!("SELECT pg_create_logical_replication_slot('{name}', 'pgoutput')")).await?;
    let connection = escape(&source.connection_string());
    let subscribe = format!(
        "CREATE SUBSCRIPTION {name} CONNECTION E'{connection}' PUBLICATION {name} WITH (create_slot = false)"
    );
    let subscribed = target.run(&subscribe).await;
    if subscribed.is_err() && !target.has(&format!("pg_subscription WHERE subname = '{name}'")).await? {
        // A slot that nobody reads keeps the server's log from being removed.
        source.run(&format!("SELECT pg_drop_replication_slot('{name}')")).await?;
    }
    subscribed.map(|()| true)
}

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
