//! A connection that keeps no state in its session, so that it works through a pooler in transaction mode, such as PgBouncer.
//!
//! Settings last for one transaction, and statements are unnamed: tokio-postgres prepares a named statement unless the types of its
//! parameters are given.

use std::time::Duration;

use futures::{Stream, TryStreamExt};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Config, Row, Transaction};
use tokio_postgres_rustls::MakeRustlsConnect;

use super::DatabaseError;

/// For a connection to another region, with TLS and the password.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// For a batch, which takes a fraction of a second.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(20);
/// The trigger must see what others have committed. A transaction of a process that is cut off must not keep its locks, and a
/// statement that was given up must not keep waiting for one.
const SETTINGS: &str =
    "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; SET LOCAL idle_in_transaction_session_timeout = '20s';
    SET LOCAL lock_timeout = '10s'; SET LOCAL client_min_messages = warning";

/// The parameters of a statement, with their types.
pub(super) type Parameters<'a> = &'a [(&'a (dyn ToSql + Sync), Type)];

/// A connection, which ends when this is dropped.
pub(super) struct Database {
    client: Client,
    _connection: JoinSet<Result<(), tokio_postgres::Error>>,
}

impl Database {
    pub(super) async fn connect(mut server: Config, tls: MakeRustlsConnect) -> Result<Self, DatabaseError> {
        server
            .application_name("helixflow")
            .keepalives_idle(STATEMENT_TIMEOUT)
            .tcp_user_timeout(STATEMENT_TIMEOUT);

        let connected = timeout(CONNECT_TIMEOUT, server.connect(tls)).await;
        let (client, connection) = connected.map_err(|_| DatabaseError::Timeout)??;
        let mut task = JoinSet::new();
        task.spawn(connection);
        Ok(Self { client, _connection: task })
    }

    /// Begins a transaction, which is rolled back unless it is committed. The caller sets the time limit with [`in_time`].
    pub(super) async fn begin(&mut self) -> Result<Transaction<'_>, DatabaseError> {
        let transaction = self.client.transaction().await?;
        transaction.batch_execute(SETTINGS).await?;
        Ok(transaction)
    }

    /// Runs a statement in its own transaction, and returns the number of changed rows.
    pub(super) async fn execute(
        &mut self,
        statement: &str,
        parameters: Parameters<'_>,
    ) -> Result<u64, DatabaseError> {
        in_time(async {
            let transaction = self.begin().await?;
            let count = transaction.execute_typed(statement, parameters).await?;
            transaction.commit().await?;
            Ok(count)
        })
        .await
    }

    /// Runs a query in its own transaction.
    pub(super) async fn query(
        &mut self,
        query: &str,
        parameters: Parameters<'_>,
    ) -> Result<Vec<Row>, DatabaseError> {
        in_time(async {
            let transaction = self.begin().await?;
            let rows = transaction.query_typed(query, parameters).await?;
            transaction.commit().await?;
            Ok(rows)
        })
        .await
    }

    /// Runs a query that always has a row in its own transaction.
    pub(super) async fn query_one(
        &mut self,
        query: &str,
        parameters: Parameters<'_>,
    ) -> Result<Row, DatabaseError> {
        self.query(query, parameters).await?.pop().ok_or(DatabaseError::NoRow)
    }

    /// Streams the rows of a query that may read a whole table. The caller sets the time limit.
    pub(super) async fn scan(
        &self,
        query: &str,
        parameters: Parameters<'_>,
    ) -> Result<impl Stream<Item = Result<Row, DatabaseError>> + Unpin + use<>, DatabaseError> {
        // There is no transaction block, whose idle timeout would end the connection of a slow reader.
        let rows = self.client.query_typed_raw(query, parameters.to_vec()).await?;
        Ok(Box::pin(rows.err_into()))
    }
}

/// Applies the time limit of a statement.
pub(super) async fn in_time<T>(
    work: impl Future<Output = Result<T, DatabaseError>>,
) -> Result<T, DatabaseError> {
    timeout(STATEMENT_TIMEOUT, work).await.map_err(|_| DatabaseError::Timeout)?
}
