//! Redis configuration: the `redis` table of a coordinator's configuration.

use std::path::PathBuf;

use helixflow_env::config::{self, ConfigError};
use serde::Deserialize;

use super::redis::check_urls;

/// Redis, as the configuration has it.
#[derive(Clone, Debug, Deserialize)]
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
    #[serde(default, deserialize_with = "optional_path")]
    pub password_file: Option<PathBuf>,
    /// What happens to requests while Redis is unavailable.
    #[serde(default)]
    pub on_failure: OnRedisFailure,
}

fn optional_path<'de, D: serde::Deserializer<'de>>(value: D) -> Result<Option<PathBuf>, D::Error> {
    config::path(value).map(Some)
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
        Ok(())
    }
}
