//! The proxies under test: a coordinator, and the proxies that it is compared with.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use helixflow_env::Env;
use helixflow_env::net::pick_free_ports;
use helixflow_tests::cluster::TestCluster;
use serde_json::json;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::pass_through;

const TIMEOUT: Duration = Duration::from_secs(20);

static CLUSTER: OnceLock<String> = OnceLock::new();

/// The id of the cluster, which the node's calls have to name.
pub(crate) fn cluster() -> &'static str {
    CLUSTER.get().map_or("", String::as_str)
}

/// The coordinator of a local cluster. The cluster's own node stays idle.
pub(crate) struct Gateway {
    /// Stops with this.
    _cluster: TestCluster,
    address: String,
    api: String,
    pid: u32,
}

impl Gateway {
    pub(crate) fn start() -> Result<Self> {
        let started =
            TestCluster::start(&["--no-tls", "--coordinators", "1", "--nodes", "1", "--threads", "1"])?;
        let record = started.record()?;
        let coordinator = started.process("coordinator-1")?;
        CLUSTER.get_or_init(|| record.cluster);
        let api = coordinator.api.context("the coordinator has no HTTP interface")?;
        Ok(Self { _cluster: started, address: coordinator.grpc, api, pid: coordinator.pid })
    }

    pub(crate) fn cluster(&self) -> &'static str {
        cluster()
    }

    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// The address of its HTTP interface.
    pub(crate) fn api(&self) -> &str {
        &self.api
    }

    pub(crate) const fn pid(&self) -> u32 {
        self.pid
    }
}

/// Another proxy, killed when this is dropped.
pub(crate) struct Proxy {
    child: Child,
    address: String,
    _folder: TempDir,
}

impl Proxy {
    /// Starts Envoy, HAProxy or our own one in front of the node.
    pub(crate) async fn start(name: &str, program: &Path, node: &str) -> Result<Self> {
        let ports = pick_free_ports(&Env::real(), 1)?;
        let address = ports.first().context("a free port")?.to_string();
        let folder = tempfile::tempdir()?;
        let config = folder.path().join("config");
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL"]).arg(program);

        let text = match name {
            "envoy" => {
                command.args(["--disable-hot-restart", "--log-level", "error", "--config-yaml"]);
                let text = envoy(&address, node, "HTTP2")?.to_string();
                command.arg(&text);
                text
            }
            pass_through::ARGUMENT => {
                command.args([name, &address, node]);
                String::new()
            }
            _ => {
                command.arg("-f").arg(&config);
                haproxy(&address, node)
            }
        };
        std::fs::write(&config, text)?;

        let mut child = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn()?;
        let began = Instant::now();
        while Env::real().network.connect(address.clone()).await.is_err() {
            if child.try_wait()?.is_some() || began.elapsed() > TIMEOUT {
                bail!("{name} does not start: its message is above");
            }
            sleep(Duration::from_millis(50)).await;
        }

        Ok(Self { child, address, _folder: folder })
    }

    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        // Killing a process that has already ended fails, which is fine.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The same protocol on both sides, HTTP1 or HTTP2, and one route, with Envoy's defaults for everything else.
pub(crate) fn envoy(listen: &str, node: &str, protocol: &str) -> Result<serde_json::Value> {
    let address = |text: &str| {
        let (host, port) = text.rsplit_once(':').context("host:port")?;
        let port: u16 = port.parse()?;
        anyhow::Ok(json!({ "socket_address": { "address": host, "port_value": port } }))
    };

    let manager = json!({
        "@type": "type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager",
        "stat_prefix": "bench",
        "codec_type": protocol,
        "generate_request_id": true,
        "stream_idle_timeout": "0s",
        "route_config": { "virtual_hosts": [{
            "name": "all", "domains": ["*"],
            "routes": [{ "match": { "prefix": "/" }, "route": { "cluster": "node", "timeout": "0s" } }],
        }] },
        "http_filters": [{
            "name": "envoy.filters.http.router",
            "typed_config": { "@type": "type.googleapis.com/envoy.extensions.filters.http.router.v3.Router" },
        }],
    });

    let explicit = match protocol {
        "HTTP2" => json!({ "http2_protocol_options": {} }),
        _ => json!({ "http_protocol_options": {} }),
    };
    let upstream = json!({
        "@type": "type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions",
        "explicit_http_config": explicit,
    });

    let filter = json!({ "name": "envoy.filters.network.http_connection_manager", "typed_config": manager });
    Ok(json!({ "static_resources": {
        "listeners": [{ "name": "in", "address": address(listen)?, "filter_chains": [{ "filters": [filter] }] }],
        "clusters": [{
            "name": "node", "type": "STATIC", "connect_timeout": "1s",
            "typed_extension_protocol_options": { "envoy.extensions.upstreams.http.v3.HttpProtocolOptions": upstream },
            "load_assignment": {
                "cluster_name": "node",
                "endpoints": [{ "lb_endpoints": [{ "endpoint": { "address": address(node)? } }] }],
            },
        }],
    } }))
}

fn haproxy(listen: &str, node: &str) -> String {
    format!(
        "global\n  maxconn 1000\ndefaults\n  mode http\n  timeout connect 1s\n  timeout client 1h\n  timeout server 1h\n\
         frontend in\n  bind {listen} proto h2\n  default_backend node\n\
         backend node\n  server node {node} proto h2\n"
    )
}
