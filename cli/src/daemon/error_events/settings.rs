//! Validates the `sentry` table of the configuration.

use helixflow_env::config::ConfigError;
use helixflow_env::sentry::SentryConfig;
use helixflow_model::Region;
use sentry::ClientOptions;
use sentry::transports::DefaultTransportFactory;
use sentry::types::Dsn;

/// The longest name of an environment that Sentry accepts.
const MAX_ENVIRONMENT_BYTES: usize = 64;

/// Returns the SDK's options for a region, if it has a DSN. The DSNs of all regions are checked.
///
/// `sentry::init` is avoided: it obeys `SENTRY_DSN` and `SSL_VERIFY`, and its integrations send panic messages as they are.
pub(crate) fn options(config: &SentryConfig, region: &Region) -> Result<Option<ClientOptions>, ConfigError> {
    let release = concat!("helixflow@", env!("CARGO_PKG_VERSION"));
    let mut options = ClientOptions::new().release(release).transport(DefaultTransportFactory);
    for (owner, dsn) in &config.dsn {
        let dsn = dsn.parse::<Dsn>().map_err(|error| ConfigError::Value {
            key: "sentry.dsn",
            problem: format!(
                "the DSN of {owner} is not valid ({error}): copy it from Client Keys in the settings of the Sentry project; \
                 it has the form https://KEY@HOST/PROJECT"
            ),
        })?;

        if owner == region {
            options.dsn = Some(dsn);
        }
    }

    if let Some(name) = &config.environment {
        let has_length = (1..=MAX_ENVIRONMENT_BYTES).contains(&name.len());
        if !has_length || name == "None" || name.contains(|c: char| c == '/' || c.is_whitespace()) {
            let problem = format!(
                "Sentry refuses {name:?}: give 1 to {MAX_ENVIRONMENT_BYTES} bytes without spaces or '/', such as \"production\""
            );
            return Err(ConfigError::Value { key: "sentry.environment", problem });
        }

        options = options.environment(name.clone());
    }

    Ok(options.dsn.is_some().then_some(options))
}
