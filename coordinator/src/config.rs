//! The coordinator's configuration: TOML, unknown keys refused, checked before any port is opened.
//!
//! The members are recorded in the Raft log, not here: a cluster is created once, by an explicit bootstrap.

use std::net::IpAddr;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::time::Duration;

use helixflow_cache::SemanticCacheConfig;
use helixflow_env::Disk;
use helixflow_env::config::{self, ConfigError};
use helixflow_env::consul::ConsulConfig;
use helixflow_env::net::{GrpcPort, HttpPort, TlsConfig, check_endpoint};
use helixflow_env::sentry::SentryConfig;
use helixflow_env::service::DEFAULT_DRAIN_TIMEOUT_S;
use helixflow_gateway::quotas::RedisConfig;
use helixflow_gateway::{
    CorsConfig, DEFAULT_HANDOVER_TIMEOUT_S, DEFAULT_HOLD_TIMEOUT_S, ImagesConfig, ResponsesConfig,
};
use helixflow_model::{ClusterId, CoordinatorId, Identity, Region};
use helixflow_policy::replica_checks::DEFAULT_CHECK_INTERVAL_S;
pub use helixflow_raft::Timings;
use helixflow_records::RecordsConfig;
use serde::Deserialize;

use crate::access::TokenIssuer;
use crate::backups::BackupConfig;
use crate::batches::BatchConfig;
use crate::certificates::{MAX_FURTHER_HOSTS, hosts};
use crate::console::ConsoleConfig;
use crate::notifications::NotificationsConfig;

/// The configuration of one coordinator.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CoordinatorConfig {
    /// The id of the cluster.
    pub cluster: ClusterId,
    /// The coordinator's id. Ids start at 1 and are never reused.
    pub id: CoordinatorId,
    /// The region in which the coordinator runs.
    pub region: Region,
    /// The directory of the Raft log, the snapshot and the lock file. It is created if missing.
    #[serde(deserialize_with = "config::path")]
    pub data_dir: PathBuf,
    /// The gRPC port for clients, nodes and admins.
    pub grpc: GrpcPort,
    /// The port for the other coordinators.
    pub raft: GrpcPort,
    /// The port for metrics and probes. It has neither TLS nor authentication.
    pub http: HttpPort,
    /// The port of the OpenAI- and Anthropic-compatible HTTP API and the web page. Without it, the HTTP API is off.
    #[serde(default)]
    pub api: Option<HttpPort>,
    /// Lets web pages of other origins call the HTTP API from a browser. Without it, none may.
    #[serde(default)]
    pub cors: Option<CorsConfig>,
    /// The web console: its address, its sign-ins and its identity provider.
    #[serde(default)]
    pub console: ConsoleConfig,
    /// Gives HTTP errors OpenAI's codes, such as `context_length_exceeded`, in place of reasons such as `PROMPT_TOO_LONG`.
    #[serde(default)]
    pub openai_error_codes: bool,
    /// Lets requests name images by URL. Without it, they must send data URLs.
    #[serde(default)]
    pub images: Option<ImagesConfig>,
    /// Seconds that a request may wait for its first token before it is refused with `QUEUE_FULL`. Without it, a request waits until
    /// its own deadline.
    #[serde(default)]
    pub queue_timeout_s: Option<NonZeroU32>,
    /// Seconds that a request for a model with autoscaling may wait for a replica to start. It also shortens the 30 s for which any
    /// request waits for a replica that is silent or restarting.
    #[serde(default = "default_hold_timeout")]
    pub hold_timeout_s: u32,
    /// Seconds for which conversations stay on a replica that is about to stop, while other replicas are warmed up with them. With 0,
    /// the gateway keeps no conversations, and hands none over.
    #[serde(default = "default_handover_timeout")]
    pub handover_timeout_s: u32,
    /// Seconds between the quick checks of a replica that serves requests. The other times of these checks are multiples of it. With 0,
    /// replicas are neither checked nor compared in speed. The leader's value applies.
    #[serde(default = "default_check_interval")]
    pub replica_check_interval_s: u32,
    /// Seconds for which running streams may finish after SIGTERM. Those on the built-in engine resume elsewhere at once if their
    /// clients can.
    #[serde(default = "default_drain_timeout")]
    pub drain_timeout_s: u32,
    /// The stored responses of the Responses API.
    #[serde(default)]
    pub responses: ResponsesConfig,
    /// OIDC issuers whose access tokens are accepted in place of an API key.
    #[serde(default)]
    pub issuers: Vec<TokenIssuer>,
    /// Keeps the rate limit counters in Redis. Without it, the coordinators keep them.
    #[serde(default)]
    pub redis: Option<RedisConfig>,
    /// Usage and audit records.
    #[serde(default)]
    pub records: RecordsConfig,
    /// Keeps recent backups in the folder `backups` of `data_dir`.
    #[serde(default = "default_local_backups")]
    pub local_backups: bool,
    /// Scheduled backups in an object store or a shared folder.
    #[serde(default)]
    pub backups: Option<BackupConfig>,
    /// The webhooks that are told of problems, and the monitor that is pinged. Give every coordinator the same.
    #[serde(default)]
    pub notifications: NotificationsConfig,
    /// The files of the Batch API. Without an object store, each is in the `data_dir` of two coordinators.
    #[serde(default)]
    pub batches: BatchConfig,
    /// The semantic cache. Without it, the cache is off.
    #[serde(default)]
    pub answer_cache: Option<SemanticCacheConfig>,
    /// Raft heartbeats, election timeouts and node leases.
    #[serde(default)]
    pub timings: Timings,
    /// Enables gRPC server reflection.
    #[serde(default = "default_reflection")]
    pub reflection: bool,
    /// Coordinators that add this one to their cluster if it is not a member yet: gRPC addresses, or names in DNS or
    /// Consul.
    #[serde(default, deserialize_with = "config::one_or_more")]
    pub join: Vec<String>,
    /// Joins as an observer, which never votes.
    #[serde(default)]
    pub observer: bool,
    /// The coordinator's certificate for mTLS. Without it, anyone who can reach the ports has admin permissions.
    #[serde(default)]
    pub tls: Option<TlsConfig>,
    /// Further names and IP addresses for a certificate from the built-in CA, such as that of a load balancer.
    #[serde(default)]
    pub certificate_hosts: Vec<String>,
    /// A folder with the files `coordinator`, `node` and `operator`. Whoever has the secret in one gets a certificate for that role
    /// without a join token.
    #[serde(default, deserialize_with = "config::path")]
    pub enrollment_secrets: Option<PathBuf>,
    /// The OTLP collector that receives traces, as `http://HOST:PORT`. Without it, no traces are exported.
    #[serde(default)]
    pub otlp_endpoint: Option<String>,
    /// Reports errors and panics to Sentry.
    #[serde(default)]
    pub sentry: Option<SentryConfig>,
    /// Registers this process with a Consul agent.
    #[serde(default)]
    pub consul: Option<ConsulConfig>,
    /// Not a key: this configuration as TOML without its secrets, for support bundles.
    #[serde(skip)]
    pub masked_text: String,
}

const fn default_local_backups() -> bool {
    true
}

const fn default_reflection() -> bool {
    true
}

const fn default_handover_timeout() -> u32 {
    DEFAULT_HANDOVER_TIMEOUT_S
}

const fn default_check_interval() -> u32 {
    DEFAULT_CHECK_INTERVAL_S
}

const fn default_hold_timeout() -> u32 {
    DEFAULT_HOLD_TIMEOUT_S
}

const fn default_drain_timeout() -> u32 {
    DEFAULT_DRAIN_TIMEOUT_S
}

impl CoordinatorConfig {
    pub(crate) fn drain_timeout(&self) -> Duration {
        Duration::from_secs(self.drain_timeout_s.into())
    }

    /// Reads and checks a file.
    pub fn load(disk: &dyn Disk, path: &Path) -> Result<Self, ConfigError> {
        let config: Self = config::read_daemon(disk, path)?;
        config.check()?;
        Ok(config)
    }

    /// The identity in its certificate.
    pub(crate) fn identity(&self) -> Identity {
        Identity::coordinator(self.id, self.region.clone())
    }

    /// The names and addresses in its certificate, if it advertises this `host:port`.
    pub fn hosts(&self, advertised: &str) -> Vec<String> {
        [hosts(advertised), self.certificate_hosts.clone()].concat()
    }

    /// Checks each value, and values against each other.
    pub fn check(&self) -> Result<(), ConfigError> {
        let value = |key, problem: String| Err(ConfigError::Value { key, problem });
        if self.id.0 == 0 {
            return value("id", "0 is not a valid id: give each coordinator its own, from 1".to_owned());
        }

        for (key, port) in [("grpc.advertise", &self.grpc), ("raft.advertise", &self.raft)] {
            port.check().map_err(|problem| ConfigError::Value { key, problem })?;
        }
        if let Err(error) = self.join.iter().try_for_each(|endpoint| check_endpoint(endpoint)) {
            return value("join", error.to_string());
        }

        let is_name =
            |host: &str| host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.*".contains(&byte));
        let is_host = |host: &String| !host.is_empty() && (is_name(host) || host.parse::<IpAddr>().is_ok());
        if self.certificate_hosts.len() > MAX_FURTHER_HOSTS || !self.certificate_hosts.iter().all(is_host) {
            let problem =
                format!("give at most {MAX_FURTHER_HOSTS} host names or IP addresses, without ports");
            return value("certificate_hosts", problem);
        }

        if self.enrollment_secrets.is_some() && self.tls.is_none() {
            return value("enrollment_secrets", "enrollment needs mTLS: also set tls.certificate".to_owned());
        }

        self.consul.iter().try_for_each(ConsulConfig::check)?;
        self.cors.iter().try_for_each(CorsConfig::check)?;
        self.images.iter().try_for_each(ImagesConfig::check)?;
        self.console.check()?;
        self.responses.check()?;

        TokenIssuer::check_all(&self.issuers)?;
        self.redis.iter().try_for_each(RedisConfig::check)?;
        self.records.check()?;
        self.batches.check()?;
        self.backups.iter().try_for_each(BackupConfig::check)?;
        self.notifications.check()?;
        self.answer_cache.iter().try_for_each(SemanticCacheConfig::check)?;
        self.timings.check()
    }

    /// Returns `host:port` as others will reach a port that is not bound yet; `key` names it in the error.
    pub(crate) fn address_before_start(port: &GrpcPort, key: &'static str) -> Result<String, ConfigError> {
        if port.advertise.is_none() && port.listen.port() == 0 {
            let problem = "port 0 is chosen at the start: give the one that others will reach".to_owned();
            return Err(ConfigError::Value { key, problem });
        }
        Ok(port.advertised(port.listen))
    }
}

#[cfg(test)]
mod tests {
    use helixflow_env::Env;

    use super::*;

    const COMPLETE: &str = r#"
        cluster = "alpha"
        id = 1
        region = "eu-1"
        data_dir = "/var/lib/helixflow"
        grpc = { listen = "127.0.0.1:7100", advertise = "coordinator-1:7100" }
        raft = { listen = "127.0.0.1:7200" }
        http = { listen = "127.0.0.1:7300" }
        timings = { heartbeat_ms = 50 }
    "#;

    fn load(text: &str) -> Result<CoordinatorConfig, String> {
        let env = Env::simulated(1);
        env.disk.write_durably("/c.toml".as_ref(), text.as_bytes()).expect("a write");
        CoordinatorConfig::load(env.disk.as_ref(), "/c.toml".as_ref()).map_err(|error| {
            let source = std::error::Error::source(&error).map(ToString::to_string).unwrap_or_default();
            format!("{error} {source}")
        })
    }

    #[test]
    fn a_configuration_is_read_and_missing_keys_take_their_defaults() {
        let config = load(COMPLETE).expect("a good file");
        assert_eq!(config.timings.heartbeat, Duration::from_millis(50));
        assert_eq!(config.timings.election_max, Timings::default().election_max);
        assert_eq!(config.grpc.advertised(config.grpc.listen), "coordinator-1:7100");
        assert_eq!(config.raft.advertised(config.raft.listen), "127.0.0.1:7200");
    }

    #[test]
    fn an_invalid_value_is_refused_by_its_key() {
        let change = |from: &str, to: &str| load(&COMPLETE.replace(from, to)).expect_err("a bad file");
        for (from, to, key) in [
            ("id = 1", "id = 0", "id"),
            ("id = 1", "id = 1\njoin = 'srv://'", "join"),
            ("id = 1", "id = 1\nconsul = { address = 'agent' }", "consul.address"),
            ("id = 1", "id = 1\nrecords.retention_days = 0", "records.retention_days"),
            ("id = 1", "id = 1\nrecords.max_mib = 0", "records.max_mib"),
            ("id = 1", "id = 1\nrecords.postgres.databases = []", "records.postgres.databases"),
            (
                "id = 1",
                "id = 1\nrecords.postgres.databases = [{ region = 'eu-1', url = 'db' }]",
                "url of eu-1",
            ),
            ("id = 1", "id = 1\nbackups.store = 'bucket'", "backups.store"),
            ("id = 1", "id = 1\nbackups = { store = 's3://b', interval_s = 0 }", "backups.interval_s"),
            ("id = 1", "id = 1\nnotifications.delay_s = 0", "notifications.delay_s"),
            ("id = 1", "id = 1\nnotifications.heartbeat = {}", "either url or url_file"),
            ("id = 1", "id = 1\nnotifications.webhooks = [{ name = 'a', url = 'chat/a' }]", "https://"),
            (
                "id = 1",
                "id = 1\nnotifications.webhooks = [{ name = 'a b', url = 'http://a' }]",
                "webhooks.name",
            ),
            ("id = 1", "id = 1\nanswer_cache.threshold = 0.9", "embedding_model"),
            (
                "id = 1",
                "id = 1\nanswer_cache = { embedding_model = 'e', threshold = 95 }",
                "answer_cache.threshold",
            ),
            ("id = 1", "id = 1\nanswer_cache = { embedding_model = 'e', qdrant.url = 'q:1' }", "qdrant.url"),
            ("id = 1", "id = 1\ncertificate_hosts = ['llm.example:8000']", "certificate_hosts"),
            ("id = 1", "id = 1\nenrollment_secrets = '/run/helixflow'", "enrollment_secrets"),
            ("id = 1", "id = 1\nconsole.url = 'llm.example'", "console.url"),
            (
                "id = 1",
                "id = 1\nconsole.oidc = { issuer = 'http://a', client_id = 'b', groups = [] }",
                "oidc.issuer",
            ),
            ("id = 1", "id = 1\ncolour = 3", "colour"),
            ("heartbeat_ms = 50", "heartbeat_ms = 0", "timings.heartbeat_ms"),
            ("heartbeat_ms = 50", "heartbeat_ms = 200", "timings.election_min_ms"),
            ("heartbeat_ms = 50", "heartbeat_ms = 101", "timings.election_max_ms"),
            ("heartbeat_ms = 50", "election_max_ms = 150", "timings.election_max_ms"),
            ("heartbeat_ms = 50", "node_lease_ms = 3999", "timings.node_lease_ms"),
            ("heartbeat_ms = 50", "hartbeat_ms = 50", "hartbeat_ms"),
            ("coordinator-1:7100", "coordinator-1", "grpc.advertise"),
            ("127.0.0.1:7200", "0.0.0.0:7200", "raft.advertise"),
            ("region = \"eu-1\"", "region = \"eu 1\"", "region"),
        ] {
            let error = change(from, to);
            assert!(error.contains(key), "{to:?} gave {error:?}");
        }
    }

    #[test]
    fn the_error_for_a_missing_file_names_its_path() {
        let env = Env::simulated(1);
        let error = CoordinatorConfig::load(env.disk.as_ref(), "/none.toml".as_ref()).expect_err("no file");
        assert!(error.to_string().contains("/none.toml"));
    }
}
