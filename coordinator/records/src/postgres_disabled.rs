//! Replaces `postgres` in a build without that Cargo feature. A configuration with a database is refused, and every call fails.

use futures::{StreamExt, stream};
use helixflow_env::config::{ConfigError, missing_feature};
use helixflow_env::{Disk, Env};
use helixflow_model::TenantId;
use helixflow_proto::v1::ReadRecordsRequest;

use crate::{DatabaseConfig, Entries, PostgresConfig};

/// This build has no client for PostgreSQL.
#[derive(Debug, thiserror::Error)]
#[error("{}", missing_feature("postgres"))]
pub struct DatabaseError;

pub(crate) fn check_url(_: &DatabaseConfig) -> Result<(), ConfigError> {
    Err(ConfigError::missing_feature("records.postgres", "postgres"))
}

/// Fails.
pub fn check_files(_: &PostgresConfig, _: &dyn Disk) -> Result<(), DatabaseError> {
    Err(DatabaseError)
}

/// Returns only an error.
pub fn read(_: &PostgresConfig, _: &DatabaseConfig, _: &Env, _: &ReadRecordsRequest) -> Entries {
    stream::iter([Err(DatabaseError.to_string())]).boxed()
}

/// Fails.
pub async fn ages(_: &PostgresConfig, _: &DatabaseConfig, _: &dyn Disk) -> Result<(), DatabaseError> {
    Err(DatabaseError)
}

/// Fails.
pub async fn find_tenant(
    _: &PostgresConfig,
    _: &DatabaseConfig,
    _: &dyn Disk,
    _: &TenantId,
    _: bool,
) -> Result<u64, DatabaseError> {
    Err(DatabaseError)
}

/// Returns that a connection would be neither encrypted nor local.
pub fn protection(_: &str) -> (bool, bool) {
    (false, false)
}
