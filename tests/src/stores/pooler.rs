//! PgBouncer in transaction mode, in front of a [`TestDatabase`].

use std::process::Stdio;

use anyhow::Result;

use super::{PASSWORD, TestDatabase, free_port, wait_until};
use crate::program::TestProcess;

/// The number of connections to the server, which take turns.
const POOL_SIZE: usize = 3;

/// A PgBouncer that gives each transaction another connection to the server than the one before.
#[derive(Debug)]
pub struct TestPooler {
    _server: TestProcess,
    url: String,
}

impl TestPooler {
    /// Starts PgBouncer, and fills its pool.
    ///
    /// # Errors
    /// When it does not start.
    pub fn start(database: &TestDatabase) -> Result<Self> {
        let port = free_port()?;
        let folder = database.folder();
        std::fs::write(folder.join("users"), format!("\"helixflow\" \"{PASSWORD}\"\n"))?;

        let settings = format!(
            "[databases]\nhelixflow = host=127.0.0.1 port={}\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\n\
             unix_socket_dir =\nauth_type = scram-sha-256\nauth_file = users\npool_mode = transaction\nserver_round_robin = 1\n\
             default_pool_size = {POOL_SIZE}\nmin_pool_size = {POOL_SIZE}\n",
            database.port
        );
        std::fs::write(folder.join("pgbouncer.ini"), settings)?;

        let mut server = TestDatabase::command("pgbouncer")?;
        let server =
            TestProcess::start(server.arg("pgbouncer.ini").current_dir(folder).stderr(Stdio::null()))?;
        let pooler =
            Self { _server: server, url: format!("postgres://helixflow@127.0.0.1:{port}/helixflow") };

        let count = "SELECT count(*) FROM pg_stat_activity, pg_sleep(0.3) WHERE usename = 'helixflow'";
        wait_until("a full pool", || {
            TestDatabase::psql(&pooler.url, count).is_ok_and(|count| count == POOL_SIZE.to_string())
        })?;
        Ok(pooler)
    }

    /// Returns its address, without the password.
    #[must_use]
    pub fn url(&self) -> String {
        self.url.clone()
    }

    /// Runs a query on each connection of the pool, provided that the pool has no other client.
    ///
    /// # Errors
    /// When the query fails.
    pub fn query_each(&self, query: &str) -> Result<Vec<String>> {
        (0..POOL_SIZE).map(|_| TestDatabase::psql(&self.url, query)).collect()
    }
}
