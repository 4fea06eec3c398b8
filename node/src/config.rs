//! The node's configuration: TOML, unknown keys refused, checked before any port is opened.
//!
//! The shards to run come from the cluster's desired state, not from this configuration.

use std::collections::BTreeMap;
use std::num::{NonZeroU16, NonZeroU32};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::attached::check_repositories;
use helixflow_env::Disk;
use helixflow_env::config::{self, ConfigError};
use helixflow_env::consul::ConsulConfig;
use helixflow_env::net::{GrpcPort, HttpPort, TlsConfig, check_endpoint};
use helixflow_env::sentry::SentryConfig;
use helixflow_env::service::DEFAULT_DRAIN_TIMEOUT_S;
use helixflow_model::{Bytes, ClusterId, Region, Zone, check_labels};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::attached::{EngineConfig, check_engines, read_engines};
use crate::device::SimulatedConfig;
use crate::weights::FetchSettings;

/// The most threads that one engine accepts.
const MAX_THREADS: u16 = 256;

/// The processor of the built-in engine. The results are the same.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Processor {
    /// The machine's cores.
    #[default]
    Cpu,
    /// The machine's GPUs.
    Gpu,
    /// The GPU kernels on an emulated device, for tests.
    Emulated,
}

/// The configuration of one node.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeConfig {
    /// The id of the cluster.
    pub cluster: ClusterId,
    /// The region in which the node runs.
    pub region: Region,
    /// The node's failure domain within the region, such as a rack. Replicas are spread over zones.
    #[serde(default)]
    pub zone: Option<Zone>,
    /// The limit for the draw of all GPUs of the node together, in watts.
    #[serde(default)]
    pub power_limit_watts: Option<NonZeroU32>,
    /// Whether the node makes no call that changes a GPU, as on rented or shared GPUs. It still watches them, and records the clock limits that
    /// heat or a power budget would need.
    #[serde(default)]
    pub read_only_gpus: bool,
    /// Labels by which the `node_selector` of a deployment selects this node.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// A name that is unique in the region. It lets a node that has lost its `data_dir` rejoin as the same node.
    #[serde(default)]
    pub machine_name: Option<String>,
    /// The coordinators to join through: addresses, or names in DNS or Consul. The cluster tells the node about later
    /// changes.
    #[serde(deserialize_with = "config::one_or_more")]
    pub coordinators: Vec<String>,
    /// The directory of the node's identity, ledger and lock file. It is created if missing.
    #[serde(deserialize_with = "config::path")]
    pub data_dir: PathBuf,
    /// The directory of model files, which nodes on one machine may share. The default is `weights` in `data_dir`.
    #[serde(default, deserialize_with = "config::path")]
    pub weights_dir: Option<PathBuf>,
    /// The maximum size of `weights_dir`. The files of removed models are evicted first, and those of assigned ones last. The default is the
    /// size of the disk.
    #[serde(default)]
    pub weights_limit: Option<Bytes>,
    /// The percentage of the disk that downloads must leave free. By default, the node evicts unassigned weights to keep 12 % free, but
    /// refuses no download for that.
    #[serde(default)]
    pub weights_reserve_percent: Option<u8>,
    /// The directory that gets the folder `kv-cache`, for KV caches on disk. Nodes must not share it. The default is `data_dir`.
    #[serde(default, deserialize_with = "config::path")]
    pub kv_cache_dir: Option<PathBuf>,
    /// Seconds after its last use at which a block of a KV cache is deleted from disk.
    #[serde(default = "default_kv_cache_max_age")]
    pub kv_cache_max_age_s: u32,
    /// The private network, such as `10.1.0.0/16`, in which engines with a host tier pull KV caches from each other. Pulls are neither
    /// authenticated nor encrypted, so they are off by default.
    #[serde(default, deserialize_with = "private_network")]
    pub kv_pull_network: Option<IpNet>,
    /// The host memory for KV caches and sleeping engines together. The default is half of the machine's memory, or `sleep_memory` if that is more.
    #[serde(default)]
    pub host_memory: Option<Bytes>,
    /// The part of `host_memory` that sleeping engines may take. The default is all of it, and 0 lets no engine sleep.
    #[serde(default)]
    pub sleep_memory: Option<Bytes>,
    /// Seconds after which a sleeping engine is stopped.
    #[serde(default = "default_sleep_timeout")]
    pub sleep_timeout_s: u32,
    /// A file with the access token for Hugging Face, in place of `HF_TOKEN`. It is read for each download.
    #[serde(default, deserialize_with = "config::path")]
    pub hf_token_file: Option<PathBuf>,
    /// The device on which the built-in engine runs.
    #[serde(default)]
    pub processor: Processor,
    /// Compute threads per replica. The default is the number of cores.
    #[serde(default)]
    pub threads: Option<u16>,
    /// Whether the built-in engine decodes speculatively, which changes no token. The default is true.
    #[serde(default)]
    pub speculation: Option<bool>,
    /// The memory that the node offers for weights and KV caches. The default is derived from GPU memory if the node
    /// computes on GPUs, and from the machine's memory otherwise.
    #[serde(default)]
    pub memory: Option<Bytes>,
    /// The KV cache size of one replica. The default is what the model requires.
    #[serde(default)]
    pub kv_memory: Option<Bytes>,
    /// The requests that may wait at each replica of a generative model. The default is 64 on the built-in engine, and four times
    /// `sequences` on an attached one.
    #[serde(default)]
    pub queue_length: Option<NonZeroU16>,
    /// Seconds for which a replica that is being stopped may finish its streams: after a drain, a move, a rollout, a displacement or
    /// SIGTERM. Longer streams then continue on another replica.
    #[serde(default = "default_drain_timeout")]
    pub drain_timeout_s: u32,
    /// Seconds for which attached engines keep running after the node's process has crashed or is restarted, so that the next one can
    /// adopt them. 0 ends them with the process.
    #[serde(default = "default_orphan_timeout")]
    pub orphan_timeout_s: u32,
    /// The gRPC port that the gateways call.
    pub grpc: GrpcPort,
    /// The port for metrics and probes. It has neither TLS nor authentication.
    pub http: HttpPort,
    /// The node's certificate. A cluster with mTLS requires it.
    #[serde(default)]
    pub tls: Option<TlsConfig>,
    /// The OTLP collector that receives traces, as `http://HOST:PORT`. Without it, no traces are exported.
    #[serde(default)]
    pub otlp_endpoint: Option<String>,
    /// Reports errors and panics to Sentry.
    #[serde(default)]
    pub sentry: Option<SentryConfig>,
    /// Registers this process with a Consul agent.
    #[serde(default)]
    pub consul: Option<ConsulConfig>,
    /// Attached engines, which replace the built-in engine. Each is a table, or the name of a shipped configuration:
    /// `engines = ["vllm"]`, `"sglang"` or `"llama-server"`.
    #[serde(default, deserialize_with = "read_engines")]
    pub engines: Vec<EngineConfig>,
    /// The repositories whose images a deployment may name, such as `["vllm/vllm-openai"]`. The default is the repositories of the images
    /// in `engines`, and an empty list permits none.
    #[serde(default)]
    pub allowed_images: Option<Vec<String>>,
    /// The unprivileged user that attached engines run as, without the node's credentials. The default is the node's own user.
    #[serde(default)]
    pub engine_user: Option<String>,
    /// Whether a table of nftables lets only the peers of a replica connect to its engine's ports. It needs `engine_user` and the program
    /// `nft`, and applies to the engines that start from then on.
    #[serde(default)]
    pub engine_firewall: bool,
    /// The network interface, such as `ib0`, on which the engines of a group talk to each other. The default is the one through which
    /// this node reaches the other nodes of the group.
    #[serde(default)]
    pub network_interface: Option<String>,
    /// Whether the node waits for real GPUs at its start, and exits if it finds none. The default is true if it computes on GPUs or has
    /// vLLM or SGLang for them, unless `simulated` differs from its default.
    #[serde(default)]
    pub require_gpus: Option<bool>,
    /// Simulated GPUs for a machine without GPUs.
    #[serde(default)]
    pub simulated: SimulatedConfig,
    /// Not a key: this configuration as TOML without its secrets, for support bundles.
    #[serde(skip)]
    pub masked_text: String,
    /// Not a key: the process with which the engines end in any case, such as `helixflow up`.
    #[serde(skip)]
    pub owner: Option<i32>,
}

/// The private ranges of IPv4, the one that carriers and overlay networks share, and loopback. vLLM's peers have no IPv6.
const PRIVATE_NETWORKS: [&str; 5] =
    ["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "127.0.0.0/8"];

fn private_network<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Option<IpNet>, D::Error> {
    let text = String::deserialize(from)?;
    let is_private = |network: &IpNet| {
        PRIVATE_NETWORKS.iter().flat_map(|all| all.parse::<IpNet>()).any(|all| all.contains(network))
    };

    let problem = || {
        format!(
            "{text:?} is not a private IPv4 network: name one that only the nodes reach, such as \"10.1.0.0/16\""
        )
    };
    text.parse().ok().filter(is_private).map(Some).ok_or_else(|| serde::de::Error::custom(problem()))
}

/// Three days outlast a weekend.
const fn default_sleep_timeout() -> u32 {
    259_200
}

/// Two hours leave time to mend a broken configuration.
const fn default_orphan_timeout() -> u32 {
    7200
}

const fn default_kv_cache_max_age() -> u32 {
    86_400
}

const fn default_drain_timeout() -> u32 {
    DEFAULT_DRAIN_TIMEOUT_S
}

impl NodeConfig {
    /// Reads and checks a file.
    pub fn load(disk: &dyn Disk, path: &Path) -> Result<Self, ConfigError> {
        let config: Self = config::read_daemon(disk, path)?;
        config.check()?;
        Ok(config)
    }

    /// Returns whether the node has attached engines, and leaves them running when its process ends without a stop.
    pub fn keeps_engines(&self) -> bool {
        !self.engines.is_empty() && self.orphan_timeout_s > 0
    }

    pub(crate) fn orphan_timeout(&self) -> Duration {
        Duration::from_secs(self.orphan_timeout_s.into())
    }

    pub(crate) fn host_memory(&self) -> Bytes {
        self.host_memory.unwrap_or_else(|| {
            Bytes(crate::device::machine_memory().0 / 2).max(self.sleep_memory.unwrap_or_default())
        })
    }

    /// Checks each value.
    pub fn check(&self) -> Result<(), ConfigError> {
        let value = |key, problem: String| Err(ConfigError::Value { key, problem });
        if self.coordinators.is_empty() {
            return value("coordinators", "is empty: give the host:port of each coordinator".to_owned());
        }
        if let Err(error) = self.coordinators.iter().try_for_each(|endpoint| check_endpoint(endpoint)) {
            return value("coordinators", error.to_string());
        }

        if self.engine_firewall && self.engine_user.is_none() {
            return value(
                "engine_firewall",
                "needs an engine_user: set that key, or remove this one".to_owned(),
            );
        }
        if self.kv_cache_max_age_s == 0 {
            return value("kv_cache_max_age_s", "is 0: use at least 1".to_owned());
        }
        if let Some(threads) = self.threads.filter(|threads| !(1..=MAX_THREADS).contains(threads)) {
            return value("threads", format!("{threads} is not in the range 1 to {MAX_THREADS}"));
        }

        for (key, bytes) in
            [("memory", self.memory), ("kv_memory", self.kv_memory), ("weights_limit", self.weights_limit)]
        {
            if bytes == Some(Bytes(0)) {
                return value(
                    key,
                    "must be greater than 0: set a number of bytes, or remove the key".to_owned(),
                );
            }
        }

        if let Some(percent @ 100..) = self.weights_reserve_percent {
            return value("weights_reserve_percent", format!("{percent} is not in the range 0 to 99"));
        }

        check_labels(&self.labels).map_err(|problem| ConfigError::Value { key: "labels", problem })?;
        self.consul.iter().try_for_each(ConsulConfig::check)?;
        check_engines(&self.engines)?;
        check_repositories(self.allowed_images.as_deref().unwrap_or_default())
            .map_err(|problem| ConfigError::Value { key: "allowed_images", problem })?;
        self.simulated.check().map_err(|(key, problem)| ConfigError::Value { key, problem })?;

        let value = |problem| ConfigError::Value { key: "grpc.advertise", problem };
        self.grpc.check().map_err(value)
    }

    pub(crate) fn requires_gpus(&self) -> bool {
        let needs_gpu = self.processor == Processor::Gpu || self.engines.iter().any(EngineConfig::needs_gpu);
        self.require_gpus.unwrap_or(needs_gpu && self.simulated == SimulatedConfig::default())
    }

    pub(crate) fn fetch_settings(&self) -> FetchSettings {
        let settings = FetchSettings::from_environment();
        match self.hf_token_file.clone() {
            None => settings,
            token_file => FetchSettings { token: None, token_file, ..settings },
        }
    }

    pub(crate) fn weights_dir(&self) -> PathBuf {
        self.weights_dir.clone().unwrap_or_else(|| self.data_dir.join("weights"))
    }

    pub(crate) fn drain_timeout(&self) -> Duration {
        Duration::from_secs(self.drain_timeout_s.into())
    }

    pub(crate) fn threads(&self) -> usize {
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        self.threads.map_or(cores.min(usize::from(MAX_THREADS)), usize::from)
    }
}

#[cfg(test)]
mod tests {
    use std::error::Error;

    use helixflow_env::Env;

    use super::*;

    const COMPLETE: &str = r#"
        cluster = "alpha"
        region = "eu-1"
        coordinators = ["coordinator-1:7100", "127.0.0.1:7101"]
        data_dir = "/var/lib/helixflow"
        threads = 2
        kv_memory = 1_000_000
        grpc = { listen = "0.0.0.0:7400", advertise = "node-1:7400" }
        http = { listen = "127.0.0.1:7500" }
        simulated = { product = "l4", inlet = 45 }
    "#;
    const SIMULATED: &str = r#"simulated = { product = "l4", inlet = 45 }"#;

    fn load(text: &str) -> Result<NodeConfig, String> {
        let env = Env::simulated(1);
        env.disk.write_durably("/c.toml".as_ref(), text.as_bytes()).expect("a write");
        NodeConfig::load(env.disk.as_ref(), "/c.toml".as_ref()).map_err(|error| {
            let source = error.source().map(ToString::to_string).unwrap_or_default();
            format!("{error} {source}")
        })
    }

    #[test]
    fn a_configuration_is_read_and_missing_keys_take_their_defaults() {
        let config = load(COMPLETE).expect("a good file");
        assert_eq!(config.weights_dir(), Path::new("/var/lib/helixflow/weights"));
        assert_eq!((config.threads(), config.kv_memory, config.memory), (2, Some(Bytes(1_000_000)), None));

        let simulated =
            SimulatedConfig { product: "l4".to_owned(), inlet: 45.0, ..SimulatedConfig::default() };
        assert_eq!(config.simulated, simulated);
        assert_eq!(config.grpc.advertised("127.0.0.1:1".parse().expect("an address")), "node-1:7400");
    }

    #[test]
    fn an_invalid_value_is_refused_by_its_key() {
        for (find, replace, complaint) in [
            ("threads = 2", "thread = 2", "thread"),
            ("threads = 2", "threads = 0", "threads: 0 is not in the range 1 to 256"),
            ("kv_memory = 1_000_000", "kv_memory = 0", "kv_memory: must be greater than 0"),
            ("\"coordinator-1:7100\", \"127.0.0.1:7101\"", "", "coordinators: is empty"),
            ("\"127.0.0.1:7101\"", "\"http://x\"", "coordinators: \"http://x\" is not the host:port"),
            ("\"node-1:7400\"", "\"node-1\"", "grpc.advertise: \"node-1\" is not the host:port"),
            (", advertise = \"node-1:7400\"", "", "grpc.advertise: missing"),
            ("region = \"eu-1\"", "region = \"eu 1\"", "region \"eu 1\" is not valid"),
            ("\"127.0.0.1:7101\"", "\"srv://x:1\"", "write srv://NAME"),
            ("\"127.0.0.1:7101\"", "7101", "a string or a list of strings"),
            ("threads = 2", "consul = { ttl_s = 0 }", "consul.ttl_s"),
            ("region = \"eu-1\"", "", "missing field `region`"),
            (
                SIMULATED,
                "simulated = { product = \"h9\" }",
                "simulated.product: unknown product \"h9\": use one of h100",
            ),
            (
                SIMULATED,
                "simulated = { inlet = 480 }",
                "simulated.inlet: 480 °C is not in the range -20 to 100",
            ),
            (SIMULATED, "simulated = { inlet = nan }", "simulated.inlet: NaN °C"),
            (SIMULATED, "simulated = { boards = 0 }", "simulated.boards: 0 is not in the range 1 to 16"),
            (SIMULATED, "simulated = { colour = 1 }", "unknown field `colour`"),
        ] {
            assert!(COMPLETE.contains(find), "{find}");
            let message = load(&COMPLETE.replace(find, replace)).expect_err(replace);
            assert!(message.contains(complaint), "{replace}: {message}");
        }
    }

    #[test]
    fn the_error_for_a_missing_file_names_its_path() {
        let env = Env::simulated(1);
        let missing = NodeConfig::load(env.disk.as_ref(), "/none.toml".as_ref());
        assert!(missing.is_err_and(|error| error.to_string().contains("/none.toml")));
    }
}
