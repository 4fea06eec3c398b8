//! Redis configuration: the `redis` table of a coordinator's configuration.

use std::path::PathBuf;

use helixflow_env::config::{self, ConfigError};
use serde::Deserialize;

use super::redis::check_urls;

/// Redis, as the configuration has it.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RedisConfig {
    /// The kind of Redis deployment.
    #[serde(default)]
    pub mode: RedisMode,
    /// `redis://HOST:PORT`, or `rediss://` with TLS: of the server, of some of a cluster's servers, or of the Sentinels.
    pub urls: Vec<String>,
    /// The name under which the Sentinels know the master.
    #[serde(default)]
    pub master: Option<String>,
    /// The Redis user, if it is not the default user.
    #[serde(default)]
    pub username: Option<String>,
    /// A file with the password.
    #[serde(default, deserialize_with = "config::path")]
    pub password_file: Option<PathBuf>,
    /// The user of the Sentinels, if it is not the default user.
    #[serde(default)]
    pub sentinel_username: Option<String>,
    /// A file with the password of the Sentinels.
    #[serde(default, deserialize_with = "config::path")]
    pub sentinel_password_file: Option<PathBuf>,
    /// The CA certificates that verify the servers. The default is the system's.
    #[serde(default, deserialize_with = "config::path")]
    pub authorities: Option<PathBuf>,
    /// A client certificate, which Redis and Valkey require with TLS unless `tls-auth-clients` is `no`.
    #[serde(default, deserialize_with = "config::path")]
    pub certificate: Option<PathBuf>,
    /// The private key of the client certificate, if it is not in the same file.
    #[serde(default, deserialize_with = "config::path")]
    pub key: Option<PathBuf>,
    /// What happens to requests while Redis is unavailable.
    #[serde(default)]
    pub on_failure: OnRedisFailure,
}

/// The kinds of Redis.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RedisMode {
    /// One server.
    #[default]
    Single,
    /// A master with replicas and Sentinels.
    Sentinel,
    /// Redis Cluster.
    Cluster,
}

/// What happens to requests while Redis does not answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OnRedisFailure {
    /// The coordinators enforce the limits themselves, as they do without Redis.
    #[default]
    Shares,
    /// Fail open: all requests are admitted.
    Open,
    /// Fail closed: requests that have a limit are refused.
    Closed,
}

impl RedisConfig {
    /// Checks what can be checked without a connection.
    pub fn check(&self) -> Result<(), ConfigError> {
        let value = |key, problem: &str| Err(ConfigError::Value { key, problem: problem.to_owned() });
        check_urls(&self.urls)?;
        if self.mode == RedisMode::Single && self.urls.len() > 1 {
            return value("redis.urls", "a single server has one address: set mode to sentinel or cluster");
        }
        if (self.mode == RedisMode::Sentinel) != self.master.is_some() {
            return value("redis.master", "required if mode is sentinel, and not allowed otherwise");
        }

        if self.mode != RedisMode::Sentinel
            && (self.sentinel_username.is_some() || self.sentinel_password_file.is_some())
        {
            return value("redis.mode", "the credentials of Sentinels need the mode sentinel");
        }

        if self.key.is_some() && self.certificate.is_none() {
            return value("redis.certificate", "required with redis.key");
        }
        if self.has_certificates() && !self.urls.iter().all(|url| is_tls(url)) {
            return value("redis.urls", "certificates need TLS: begin each address with rediss://");
        }

        Ok(())
    }

    pub(super) const fn has_certificates(&self) -> bool {
        self.authorities.is_some() || self.certificate.is_some()
    }
}

pub(super) fn is_tls(url: &str) -> bool {
    url.starts_with("rediss://") || url.starts_with("valkeys://")
}
