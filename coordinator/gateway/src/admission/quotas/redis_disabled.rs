//! Replaces `redis` in a build without that Cargo feature. A configuration with Redis is refused, so no counters ever exist.

use std::future::Pending;
use std::sync::Arc;

use helixflow_env::config::{ConfigError, missing_feature};
use helixflow_env::{Disk, Randomness};
use helixflow_model::TenantId;
use helixflow_policy::quotas::{Level, QuotaExceeded};

use super::{AppliedQuotas, OnRedisFailure, RedisConfig, Used};

/// This build has no client for Redis.
#[derive(Debug, thiserror::Error)]
#[error("{}", missing_feature("redis"))]
pub struct RedisError;

pub(super) fn check_urls(_: &[String]) -> Result<(), ConfigError> {
    Err(ConfigError::missing_feature("redis", "redis"))
}

pub(super) struct Place {
    pub(super) levels: [Option<Level>; 2],
}

impl Place {
    pub(super) fn spend(&self, _: Used) {}
}

/// Has no values.
pub enum RedisCounters {}

impl RedisCounters {
    /// Fails.
    pub fn new(
        _: RedisConfig,
        _: Arc<dyn Disk>,
        _: &dyn Randomness,
    ) -> Result<(Arc<Self>, Pending<()>), RedisError> {
        Err(RedisError)
    }

    /// Cannot be called.
    pub async fn find_tenant(&self, _: &TenantId, _: bool) -> Result<u64, String> {
        match *self {}
    }

    pub(super) fn miss(&self, _: &AppliedQuotas, _: Used) {
        match *self {}
    }

    pub(super) async fn admit(
        &self,
        _: &AppliedQuotas,
    ) -> Result<Result<Place, QuotaExceeded>, OnRedisFailure> {
        match *self {}
    }
}
