//! Replaces `error_events` in a build without the Cargo feature `sentry`. A configuration with Sentry is refused.

use std::error::Error;

use helixflow_env::config::ConfigError;
use helixflow_env::sentry::SentryConfig;
use helixflow_model::Region;
use tracing_subscriber::layer::Identity;

use crate::daemon::service::Service;

pub(crate) enum ErrorEvents {}

pub(crate) fn options(_: &SentryConfig, _: &Region) -> Result<(), ConfigError> {
    Err(ConfigError::missing_feature("sentry", "sentry"))
}

pub(crate) fn start(service: &Service) -> anyhow::Result<Option<ErrorEvents>> {
    service.sentry.iter().try_for_each(|config| options(config, &service.origin.region))?;
    Ok(None)
}

impl ErrorEvents {
    pub(crate) fn layer(&self) -> Identity {
        match *self {}
    }

    pub(crate) fn report_exit(&self, _: &impl Error) {
        match *self {}
    }

    pub(crate) fn flush(&self) {
        match *self {}
    }
}
