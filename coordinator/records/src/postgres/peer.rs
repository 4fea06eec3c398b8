//! A database as its administrator uses it to set up replication. The administrator need not be a superuser.

use helixflow_env::Disk;
use helixflow_model::Region;
use tokio::sync::Mutex;
use tokio_postgres::Config;
use tokio_postgres::config::Host;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;

use super::status::LOGS_PARAMETERS;
use super::{Database, DatabaseAddress, DatabaseError, in_time, verification};
use crate::{DatabaseConfig, PostgresConfig, ReplicationSslMode};

/// Keeps parameters out of the server's log, as far as the administrator may change that.
const QUIET: &str = "SET LOCAL log_parameter_max_length_on_error = 0;
    DO $$ BEGIN SET LOCAL log_parameter_max_length = 0; EXCEPTION WHEN insufficient_privilege THEN NULL; END $$";
/// Runs the statement in a setting. The server logs a failed statement and its context, so the error is raised anew without them.
const RUN_HIDDEN: &str = "DO $$ BEGIN EXECUTE current_setting('helixflow.statement');
    EXCEPTION WHEN query_canceled OR OTHERS THEN RAISE '%', SQLERRM USING ERRCODE = SQLSTATE; END $$";

/// A user of all databases who may set up replication. The databases connect to each other as this user.
pub struct Administrator {
    /// The user name.
    pub user: String,
    /// The password, if the servers ask for one.
    pub password: Option<String>,
}

/// The administrator's connection to a database. Its errors name the database.
pub(super) struct ReplicationPeer {
    pub(super) region: Region,
    /// How another server connects to this database, with the password.
    pub(super) connection_string: String,
    database: Mutex<Database>,
}

impl ReplicationPeer {
    /// Brings the schema up to date, and checks what would otherwise fail later in the server's background workers.
    pub(super) async fn open(
        postgres: &PostgresConfig,
        config: &DatabaseConfig,
        administrator: &Administrator,
        disk: &dyn Disk,
    ) -> Result<Self, DatabaseError> {
        let mut owner = Database::open(postgres, config, disk).await?;
        let settings =
            "SELECT current_database()::text, current_user::text, current_setting('wal_level') = 'logical',
            least(current_setting('max_logical_replication_workers')::bigint, current_setting('max_worker_processes')::bigint - 1)";
        let settings = owner.query_one(settings, &[]).await?;
        if !settings.try_get::<_, bool>(2)? {
            return Err(DatabaseError::WalLevel);
        }

        if settings.try_get::<_, i64>(3)? < postgres.databases.len() as i64 {
            return Err(DatabaseError::Workers(postgres.databases.len()));
        }

        let mut address = DatabaseAddress::parse(config.direct_url.as_ref().unwrap_or(&config.url))?;
        address.server.dbname(settings.try_get::<_, String>(0)?).user(&administrator.user);
        address.server.password(administrator.password.as_deref().unwrap_or_default());

        let mut database =
            Database::connect(address.server.clone(), verification(postgres, &address, disk)?).await?;
        check_membership(&mut database, settings.try_get(1)?).await?;

        Ok(Self {
            region: config.region.clone(),
            connection_string: connection_string(postgres, &address),
            database: Mutex::new(database),
        })
    }

    /// Runs statements in one transaction.
    pub(super) async fn run(&self, statements: &str) -> Result<(), DatabaseError> {
        let mut database = self.database.lock().await;
        let run = async {
            let transaction = database.begin().await?;
            transaction.batch_execute(statements).await?;
            Ok(transaction.commit().await?)
        };
        in_time(run).await.map_err(|error| self.explain(error))
    }

    /// Runs a statement that contains a password. Only a superuser can switch the logging of statements off, so the statement is
    /// sent as a parameter.
    pub(super) async fn run_secret(&self, statement: &str) -> Result<(), DatabaseError> {
        let mut database = self.database.lock().await;
        let run = async {
            let transaction = database.begin().await?;
            transaction.batch_execute(QUIET).await?;
            if transaction.query_typed_one(LOGS_PARAMETERS, &[]).await?.try_get(0)? {
                return Err(DatabaseError::LogsParameters);
            }

            let store = "SELECT set_config('helixflow.statement', $1, true) IS NULL";
            transaction.execute_typed(store, &[(&statement, Type::TEXT)]).await?;
            transaction.batch_execute(RUN_HIDDEN).await?;
            Ok(transaction.commit().await?)
        };
        in_time(run).await.map_err(|error| self.explain(error))
    }

    /// Returns whether `SELECT FROM rows` finds any.
    pub(super) async fn has(&self, rows: &str) -> Result<bool, DatabaseError> {
        let found = self.database.lock().await.query(&format!("SELECT FROM {rows}"), &[]).await;
        Ok(!found.map_err(|error| self.explain(error))?.is_empty())
    }

    /// Returns the first column of a query, which is text.
    pub(super) async fn names(&self, query: &str) -> Result<Vec<String>, DatabaseError> {
        let rows = self.database.lock().await.query(query, &[]).await;
        let names = rows.and_then(|rows| rows.iter().map(|row| Ok(row.try_get(0)?)).collect());
        names.map_err(|error| self.explain(error))
    }

    /// Adds the region, and the remedy for the refusals that managed services cause.
    fn explain(&self, error: DatabaseError) -> DatabaseError {
        let code = if let DatabaseError::Server(refusal) = &error { refusal.code() } else { None };
        let error = match code {
            Some(&SqlState::INSUFFICIENT_PRIVILEGE) => DatabaseError::Privilege(error.to_string()),
            Some(&SqlState::CONNECTION_FAILURE) => DatabaseError::Publisher(error.to_string()),
            _ => error,
        };
        DatabaseError::In(self.region.clone(), Box::new(error))
    }
}

/// Publishing needs the privileges of the tables' owner, and from PostgreSQL 16 on a subscription applies its rows as that owner.
async fn check_membership(database: &mut Database, owner: &str) -> Result<(), DatabaseError> {
    let query = "SELECT format('GRANT %I TO %I', $1, current_user) WHERE NOT (pg_has_role($1::name, 'USAGE')
        AND pg_has_role($1::name, CASE WHEN current_setting('server_version_num')::int >= 160000 THEN 'SET' ELSE 'MEMBER' END))";
    match database.query(query, &[(&owner, Type::TEXT)]).await?.pop() {
        Some(grant) => Err(DatabaseError::Membership(grant.try_get(0)?)),
        None => Ok(()),
    }
}

fn connection_string(postgres: &PostgresConfig, address: &DatabaseAddress) -> String {
    let host = |host: &Host| match host {
        Host::Tcp(name) => name.clone(),
        Host::Unix(folder) => folder.display().to_string(),
    };

    let mode = match postgres.replication_sslmode {
        Some(ReplicationSslMode::Disable) => "disable",
        Some(ReplicationSslMode::Require) => "require",
        Some(ReplicationSslMode::VerifyCa) => "verify-ca",
        None if !address.is_encrypted() => "disable",
        None if address.is_verify_ca => "verify-ca",
        Some(ReplicationSslMode::VerifyFull) | None => "verify-full",
    };

    let server: &Config = &address.server;
    let values = [
        ("host", server.get_hosts().iter().map(host).collect::<Vec<_>>().join(",")),
        ("port", server.get_ports().iter().map(u16::to_string).collect::<Vec<_>>().join(",")),
        ("dbname", server.get_dbname().unwrap_or_default().to_owned()),
        ("user", server.get_user().unwrap_or_default().to_owned()),
        ("password", String::from_utf8_lossy(server.get_password().unwrap_or_default()).into_owned()),
        ("sslmode", mode.to_owned()),
    ];

    let root = postgres.replication_sslrootcert.clone().map(|path| ("sslrootcert", path));
    let pairs: Vec<_> =
        values.into_iter().chain(root).map(|(key, value)| format!("{key}='{}'", escape(&value))).collect();
    pairs.join(" ")
}

/// Escapes text for the quotes of a connection string, and for `E'…'`.
pub(super) fn escape(text: &str) -> String {
    text.replace('\\', "\\\\").replace('\'', "\\'")
}
