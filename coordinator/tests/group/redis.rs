//! Real Redis servers for the tests: one with a replica and Sentinels, or a cluster. The processes end with the test.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use helixflow_coordinator::{OnRedisFailure, RedisConfig, RedisMode};
use helixflow_env::Env;
use helixflow_env::net::pick_free_ports;
use tokio::time::sleep;

use crate::cluster::eventually;

/// How long a master is silent before the others replace it, in milliseconds.
const FAILOVER_AFTER_MS: u32 = 1000;

/// Returns the path of one of Redis's programs.
fn program(name: &str) -> PathBuf {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/tools/bin").join(name);
    assert!(path.exists(), "there is no {}: install it with `make test-tools`", path.display());
    path
}

/// Runs a command of `redis-cli`, and returns what it prints.
pub(crate) fn ask(port: u16, arguments: &[&str]) -> String {
    let port = port.to_string();
    let output = Command::new(program("redis-cli")).args(["-p", &port]).args(arguments).output();
    String::from_utf8_lossy(&output.expect("redis-cli").stdout).trim().to_owned()
}

struct Server {
    port: u16,
    process: Child,
}

impl Server {
    async fn start(folder: &Path, port: u16, options: &[&str]) -> Self {
        let dir = folder.join(port.to_string());
        std::fs::create_dir(&dir).expect("a folder");

        let text = format!(
            "port {port}\nbind 127.0.0.1\ndir {}\nsave \"\"\nrepl-diskless-sync-delay 0\n",
            dir.display()
        );
        let config = dir.join("redis.conf");
        Env::real().disk.write_durably(&config, text.as_bytes()).expect("a configuration");

        let mut command = Command::new(program("redis-server"));
        let process = command.arg(config).args(options).stdout(Stdio::null()).spawn().expect("redis-server");
        let server = Self { port, process };
        eventually("Redis", async || (ask(port, &["ping"]) == "PONG").then_some(())).await;
        server
    }

    fn kill(&mut self) {
        self.process.kill().expect("a process to kill");
        self.process.wait().expect("its end");
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Waits until each replica has all that its master has; others could not take over.
async fn wait_for_replicas(servers: &[Server]) {
    eventually("a copy at each replica", async || {
        let is_ready = |server: &Server| {
            let info = ask(server.port, &["info", "replication"]);
            info.contains("role:master") || info.contains("master_link_status:up")
        };
        servers.iter().all(is_ready).then_some(())
    })
    .await;
}

/// Some servers that work together.
pub(crate) struct Redis {
    /// Masters first.
    servers: Vec<Server>,
    sentinels: Vec<Server>,
    _folder: tempfile::TempDir,
}

impl Redis {
    /// Starts a master with a replica, and three Sentinels.
    pub(crate) async fn with_sentinels(env: &Env) -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let ports = ports(env, 5);
        let master = ports[0].to_string();
        let servers = vec![
            Server::start(folder.path(), ports[0], &[]).await,
            Server::start(folder.path(), ports[1], &["--replicaof", "127.0.0.1", &master]).await,
        ];

        let mut sentinels = Vec::new();
        for port in &ports[2..] {
            sentinels.push(Server::start(folder.path(), *port, &["--sentinel"]).await);
            let _ = ask(*port, &["sentinel", "monitor", "main", "127.0.0.1", &master, "2"]);
            let silence = FAILOVER_AFTER_MS.to_string();
            let _ = ask(*port, &["sentinel", "set", "main", "down-after-milliseconds", &silence]);
        }

        let redis = Self { servers, sentinels, _folder: folder };
        eventually("a group of Sentinels", async || {
            let knows_all = |sentinel: &Server| {
                let known = ask(sentinel.port, &["sentinel", "master", "main"]);
                let number = |name| {
                    let mut lines = known.lines().skip_while(|line| *line != name);
                    lines.nth(1).and_then(|value| value.parse().ok()).unwrap_or(0_u32)
                };
                number("num-slaves") == 1 && number("num-other-sentinels") == 2
            };
            redis.sentinels.iter().all(knows_all).then_some(())
        })
        .await;

        wait_for_replicas(&redis.servers).await;
        redis
    }

    /// Starts a cluster of three masters with a replica each.
    pub(crate) async fn cluster(env: &Env) -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let ports = ports(env, 12);
        let timeout = FAILOVER_AFTER_MS.to_string();
        let mut servers = Vec::new();
        for port in ports.chunks(2) {
            let bus = port[1].to_string();
            let options =
                ["--cluster-enabled", "yes", "--cluster-port", &bus, "--cluster-node-timeout", &timeout];
            servers.push(Server::start(folder.path(), port[0], &options).await);
        }

        let addresses: Vec<String> =
            servers.iter().map(|server| format!("127.0.0.1:{}", server.port)).collect();
        let mut create = vec!["--cluster", "create"];
        create.extend(addresses.iter().map(String::as_str));
        create.extend(["--cluster-replicas", "1", "--cluster-yes"]);
        let said = ask(servers[0].port, &create);
        assert!(said.contains("All 16384 slots covered"), "{said}");

        let redis = Self { servers, sentinels: Vec::new(), _folder: folder };
        eventually("a cluster of Redis", async || {
            let info = |server: &Server| ask(server.port, &["cluster", "info"]);
            redis.servers.iter().all(|server| info(server).contains("cluster_state:ok")).then_some(())
        })
        .await;

        wait_for_replicas(&redis.servers).await;
        redis
    }

    /// Returns the configuration with which a coordinator uses it.
    pub(crate) fn config(&self, on_failure: OnRedisFailure) -> RedisConfig {
        let is_cluster = self.sentinels.is_empty();
        let servers = if is_cluster { &self.servers } else { &self.sentinels };
        RedisConfig {
            mode: if is_cluster { RedisMode::Cluster } else { RedisMode::Sentinel },
            urls: servers.iter().map(|server| format!("redis://127.0.0.1:{}", server.port)).collect(),
            master: (!is_cluster).then(|| "main".to_owned()),
            on_failure,
            ..RedisConfig::default()
        }
    }

    /// Kills the master that has this key, as the kernel does when memory runs out.
    pub(crate) fn kill_master_of(&mut self, key: &str) {
        let is_master = |server: &Server| {
            ask(server.port, &["role"]).starts_with("master") && ask(server.port, &["exists", key]) == "1"
        };
        let master = self.servers.iter().position(is_master).expect("a master with the key");
        self.servers[master].kill();
    }

    /// Waits until another server has taken over.
    pub(crate) async fn wait_for_failover(&self) {
        let masters = if self.sentinels.is_empty() { 3 } else { 1 };
        eventually("a new master", async || {
            let leads = |server: &&Server| ask(server.port, &["role"]).starts_with("master");
            (self.servers.iter().filter(leads).count() == masters).then_some(())
        })
        .await;

        // Every coordinator has to notice it.
        sleep(Duration::from_secs(1)).await;
    }
}

fn ports(env: &Env, count: usize) -> Vec<u16> {
    pick_free_ports(env, count).expect("free ports").iter().map(std::net::SocketAddr::port).collect()
}
