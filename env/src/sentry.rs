//! The `sentry` table of a daemon's configuration. DSNs are validated by the Sentry SDK, which only the binary links.

use std::collections::BTreeMap;
use std::fmt;

use helixflow_base::Region;
use serde::de::Error;
use serde::{Deserialize, Deserializer};
use toml::Value;

/// Where errors and panics are reported.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SentryConfig {
    /// The DSN of each region. A process of another region reports nothing.
    #[serde(deserialize_with = "dsn_by_region")]
    pub dsn: BTreeMap<Region, String>,
    /// The environment under which Sentry shows the events.
    #[serde(default)]
    pub environment: Option<String>,
}

/// Shows the regions only, because a DSN contains a key.
impl fmt::Debug for SentryConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SentryConfig")
            .field("regions", &self.dsn.keys())
            .field("environment", &self.environment)
            .finish()
    }
}

/// Reads the table with an error of its own, because serde's would quote the value.
fn dsn_by_region<'de, D: Deserializer<'de>>(deserializer: D) -> Result<BTreeMap<Region, String>, D::Error> {
    let table = match Value::deserialize(deserializer)? {
        // A variable that is filled from a file ends with a line break, and so arrives as a text.
        Value::String(text) => text.trim().parse::<Value>().ok(),
        other => Some(other),
    };

    table.and_then(|table| table.try_into().ok()).ok_or_else(|| {
        D::Error::custom(
            r#"sentry.dsn needs a DSN for each region: write { eu-1 = "https://KEY@HOST/PROJECT" }"#,
        )
    })
}
