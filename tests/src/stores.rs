//! Real servers for a test: PostgreSQL, S3 as rclone serves it, Redis and Qdrant. Each has a temporary folder and a port of this machine.
#![expect(clippy::disallowed_methods, reason = "a test controls real processes in real time")]

mod authority;
mod pooler;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use helixflow_env::Env;
use helixflow_env::net::pick_free_ports;
use tempfile::TempDir;

use crate::cluster::TIMEOUT;
use crate::program::{TestProcess, stdout_of};
use crate::{http, python, tool, workspace_root};
pub use authority::issue_certificate;
pub use pooler::TestPooler;

/// The password of all users of a [`TestDatabase`].
pub const PASSWORD: &str = "it's a \\ password";

/// Waits until a condition holds.
///
/// # Errors
/// When it does not hold in time.
pub fn wait_until(what: &str, mut holds: impl FnMut() -> bool) -> Result<()> {
    let began = Instant::now();
    while !holds() {
        ensure!(began.elapsed() < TIMEOUT, "waited {TIMEOUT:?} for {what}");
        std::thread::sleep(Duration::from_millis(200));
    }
    Ok(())
}

/// Returns all files under a folder that contain a text. Files may vanish meanwhile.
#[must_use]
pub fn files_with(folder: &Path, text: &str) -> String {
    let found = Command::new("grep").args(["-rlsaF", "--", text]).arg(folder).output();
    found.map_or_else(|error| error.to_string(), |found| String::from_utf8_lossy(&found.stdout).into_owned())
}

fn free_port() -> Result<u16> {
    Ok(pick_free_ports(&Env::real(), 1)?.first().context("a free port")?.port())
}

/// A server with the database `helixflow`, which belongs to an ordinary user of that name.
#[derive(Debug)]
pub struct TestDatabase {
    server: Option<TestProcess>,
    folder: TempDir,
    port: u16,
    /// What the names of its programs end with.
    suffix: &'static str,
}

impl TestDatabase {
    /// Creates and starts one with Debian's PostgreSQL, which is the oldest version that HelixFlow supports.
    ///
    /// # Errors
    /// When it does not start.
    pub fn create() -> Result<Self> {
        Self::create_with("")
    }

    /// Creates and starts one with PostgreSQL 18.
    ///
    /// # Errors
    /// When it does not start.
    pub fn create_recent() -> Result<Self> {
        Self::create_with("-18")
    }

    fn create_with(suffix: &'static str) -> Result<Self> {
        let mut database = Self { server: None, folder: tempfile::tempdir()?, port: free_port()?, suffix };
        database.create_anew()?;
        Ok(database)
    }

    /// Loses all data, and starts empty at the same address.
    ///
    /// # Errors
    /// When it does not start.
    pub fn create_anew(&mut self) -> Result<()> {
        self.crash()?;
        let _ = std::fs::remove_dir_all(self.data());
        let password = self.folder.path().join("password");
        std::fs::write(&password, PASSWORD)?;

        let mut initdb = Self::command(&format!("initdb{}", self.suffix))?;
        initdb.args([
            "--no-sync",
            "--no-locale",
            "--encoding=UTF8",
            "--auth=scram-sha-256",
            "--username=postgres",
            "--pwfile",
        ]);

        stdout_of(initdb.arg(password).arg(self.data()).output()?)?;
        self.start()?;
        self.administer(&format!("CREATE USER helixflow PASSWORD $${PASSWORD}$$"))?;
        self.administer("CREATE DATABASE helixflow OWNER helixflow").map(drop)
    }

    /// PostgreSQL refuses to run as root. In a namespace, root has another name and keeps its files.
    fn command(name: &str) -> Result<Command> {
        let program = tool(name)?;
        if !rustix::process::geteuid().is_root() {
            return Ok(Command::new(program));
        }

        let mut command = Command::new("unshare");
        command.args(["--user", "--map-user=65534", "--map-group=65534"]).arg(program);
        Ok(command)
    }

    /// Starts it with the data that it has.
    ///
    /// # Errors
    /// When it does not start; the error contains its log.
    pub fn start(&mut self) -> Result<()> {
        let log = helixflow_env::disk::open_for_append(&self.folder.path().join("log"))?;
        let mut server = Self::command(&format!("postgres{}", self.suffix))?;
        server.arg("-D").arg(self.data()).args(["-h", "127.0.0.1", "-k", "", "-p", &self.port.to_string()]);

        // Only processes crash here, not the machine.
        server.args(["--wal_level=logical", "--wal_retrieve_retry_interval=500ms", "--fsync=off"]);
        self.server = Some(TestProcess::start(server.stdout(Stdio::null()).stderr(log))?);
        wait_until("PostgreSQL", || self.administer("SELECT 1").is_ok()).with_context(|| self.log())
    }

    /// Restarts it with TLS and a certificate for these names, and returns the path of its CA.
    ///
    /// # Errors
    /// When it does not start.
    pub fn enable_tls(&mut self, names: Option<&str>) -> Result<PathBuf> {
        issue_certificate(&self.data(), names)?;
        self.administer("ALTER SYSTEM SET ssl = on")?;
        self.crash()?;
        self.start()?;
        Ok(self.data().join("ca.crt"))
    }

    /// Ends all its processes at once, without a checkpoint.
    ///
    /// # Errors
    /// When the signal cannot be sent.
    pub fn crash(&mut self) -> Result<()> {
        let Some(mut server) = self.server.take() else { return Ok(()) };
        Command::new("kill").args(["-QUIT", &server.0.id().to_string()]).status()?;
        server.0.wait()?;
        Ok(())
    }

    /// Returns the folder with its data and its log.
    #[must_use]
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    fn data(&self) -> PathBuf {
        self.folder.path().join("data")
    }

    /// Returns its log.
    #[must_use]
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.folder.path().join("log")).unwrap_or_default()
    }

    /// Returns its address, without the password.
    #[must_use]
    pub fn url(&self) -> String {
        format!("postgres://helixflow@127.0.0.1:{}/helixflow", self.port)
    }

    /// Runs statements as the user `helixflow`, and returns the rows.
    ///
    /// # Errors
    /// When one fails.
    pub fn query(&self, statements: &str) -> Result<String> {
        Self::psql(&self.url(), statements)
    }

    /// The same as the administrator, in the database `postgres`.
    ///
    /// # Errors
    /// When one fails.
    pub fn administer(&self, statements: &str) -> Result<String> {
        self.administer_in("postgres", statements)
    }

    /// The same in another database.
    ///
    /// # Errors
    /// When one fails.
    pub fn administer_in(&self, database: &str, statements: &str) -> Result<String> {
        Self::psql(&format!("postgres://postgres@127.0.0.1:{}/{database}", self.port), statements)
    }

    fn psql(url: &str, statements: &str) -> Result<String> {
        let mut psql = Command::new(tool("psql")?);
        psql.args(["-XqAt", "-v", "ON_ERROR_STOP=1", "-c", statements, url]).env("PGPASSWORD", PASSWORD);
        Ok(stdout_of(psql.output()?)?.trim().to_owned())
    }
}

impl Drop for TestDatabase {
    fn drop(&mut self) {
        let _ = self.crash();
    }
}

/// Writes the password and a key into a folder, and returns the table `records.postgres` for databases with their regions.
///
/// # Errors
/// When the files cannot be written.
pub fn postgres_table(folder: &Path, key: &str, databases: &[(&str, String)]) -> Result<String> {
    let [password, keys] = ["password", "keys"].map(|name| folder.join(name));
    std::fs::write(&password, format!("{PASSWORD}\r\n"))?;
    std::fs::write(&keys, format!("{key}\n"))?;

    let databases: Vec<_> =
        databases.iter().map(|(region, url)| format!("{{ region = {region:?}, url = {url:?} }}")).collect();
    Ok(format!(
        "{{ databases = [{}], password_file = {password:?}, keys_file = {keys:?} }}",
        databases.join(", ")
    ))
}

/// A server with the bucket `bucket`, whose objects are files. Its certificate is from a private CA.
#[derive(Debug)]
pub struct TestBucket {
    _server: TestProcess,
    folder: TempDir,
    endpoint: String,
    authority: String,
}

impl TestBucket {
    /// Starts one.
    ///
    /// # Errors
    /// When it does not start.
    pub fn start() -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let address = format!("127.0.0.1:{}", free_port()?);
        std::fs::create_dir(folder.path().join("bucket"))?;

        let mut server = Command::new(tool("rclone")?);
        server.args(["serve", "s3", "--config=", "--quiet", "--auth-key=tester,secret", "--addr", &address]);
        issue_certificate(folder.path(), Some("IP:127.0.0.1"))?;
        server.args(["--cert=server.crt", "--key=server.key", "."]).current_dir(folder.path());

        let server = TestProcess::start(server.stderr(Stdio::null()))?;
        wait_until("the S3 server", || http::is_open(&address))?;
        let authority = folder.path().join("ca.crt").display().to_string();
        Ok(Self { _server: server, folder, endpoint: format!("https://{address}"), authority })
    }

    /// Returns the environment in which programs use it.
    #[must_use]
    pub fn variables(&self) -> [(&str, &str); 4] {
        [
            ("AWS_ENDPOINT_URL_S3", self.endpoint.as_str()),
            ("AWS_CA_BUNDLE", self.authority.as_str()),
            ("AWS_ACCESS_KEY_ID", "tester"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
        ]
    }

    /// Returns the objects in a folder of the bucket with their sizes.
    ///
    /// # Errors
    /// When they cannot be listed.
    pub fn objects(&self, folder: &str) -> Result<Vec<(PathBuf, u64)>> {
        let mut folders = vec![self.folder.path().join("bucket").join(folder)];
        let mut objects = Vec::new();
        while let Some(folder) = folders.pop() {
            for entry in std::fs::read_dir(folder)? {
                let entry = entry?;
                match entry.metadata() {
                    Ok(found) if found.is_dir() => folders.push(entry.path()),
                    Ok(found) => objects.push((entry.path(), found.len())),
                    // It was removed meanwhile.
                    Err(_) => {}
                }
            }
        }

        Ok(objects)
    }
}

/// One Redis server.
#[derive(Debug)]
pub struct TestRedis {
    _server: TestProcess,
    port: String,
}

impl TestRedis {
    fn command(name: &str) -> Result<Command> {
        Ok(Command::new(tool(name)?))
    }

    /// Starts one.
    ///
    /// # Errors
    /// When it does not start.
    pub fn start() -> Result<Self> {
        let mut server = Self::command("redis-server")?;
        let port = free_port()?.to_string();
        server.args(["--bind", "127.0.0.1", "--port", &port, "--save", ""]).stdout(Stdio::null());
        let redis = Self { _server: TestProcess::start(&mut server)?, port };
        wait_until("Redis", || redis.keys().is_ok())?;
        Ok(redis)
    }

    /// Returns its address.
    #[must_use]
    pub fn url(&self) -> String {
        format!("redis://127.0.0.1:{}", self.port)
    }

    /// Returns all its keys, one in each line.
    ///
    /// # Errors
    /// When it does not answer.
    pub fn keys(&self) -> Result<String> {
        stdout_of(Self::command("redis-cli")?.args(["-p", &self.port, "keys", "*"]).output()?)
    }
}

/// The server that `HELIXFLOW_TEST_QDRANT` names. No registry has one, so without that it is Qdrant's local mode behind its gRPC interface.
#[derive(Debug)]
pub struct TestQdrant {
    _server: TestProcess,
    folder: TempDir,
    port: u16,
}

impl TestQdrant {
    /// Starts one that asks for an API key, and has a certificate from a private CA.
    ///
    /// # Errors
    /// When it does not start.
    pub fn start() -> Result<Self> {
        const KEY: &str = "a-key";

        let folder = tempfile::tempdir()?;
        let ports = pick_free_ports(&Env::real(), 2)?;
        let [port, http_port] = [0, 1].map(|place| ports[place].port());
        std::fs::write(folder.path().join("key"), format!("{KEY}\r\n"))?;
        issue_certificate(folder.path(), Some("IP:127.0.0.1"))?;

        let mut server = match std::env::var_os("HELIXFLOW_TEST_QDRANT") {
            Some(program) => Command::new(program),
            None => {
                let mut local = Command::new(python()?);
                local
                    .arg(workspace_root().join("tests/scripts/qdrant_local.py"))
                    .args([&port.to_string(), KEY]);
                local
            }
        };

        server.current_dir(folder.path()).stdout(Stdio::null()).env("QDRANT__TELEMETRY_DISABLED", "true");
        server.env("QDRANT__SERVICE__ENABLE_TLS", "true");
        server.env("QDRANT__TLS__CERT", "server.crt").env("QDRANT__TLS__KEY", "server.key");
        server.env("QDRANT__SERVICE__HOST", "127.0.0.1").env("QDRANT__SERVICE__API_KEY", KEY);
        server
            .env("QDRANT__SERVICE__GRPC_PORT", port.to_string())
            .env("QDRANT__SERVICE__HTTP_PORT", http_port.to_string());

        let server = TestProcess::start(&mut server)?;
        wait_until("Qdrant", || http::is_open(&format!("127.0.0.1:{port}")))?;
        Ok(Self { _server: server, folder, port })
    }

    /// Returns the table `answer_cache.qdrant`.
    #[must_use]
    pub fn table(&self) -> String {
        format!(
            "{{ url = 'https://127.0.0.1:{}', api_key_file = {:?}, authorities = {:?} }}",
            self.port,
            self.folder.path().join("key"),
            self.folder.path().join("ca.crt")
        )
    }
}
