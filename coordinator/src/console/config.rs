//! The `console` table of a coordinator's configuration.

use std::collections::BTreeSet;
use std::path::PathBuf;

use helixflow_env::config::{self, ConfigError};
use helixflow_gateway::CorsConfig;
use helixflow_model::TenantId;
use helixflow_policy::state::{ConsoleRole, Person, SignIn};
use serde::Deserialize;

use crate::access::secure_url;

/// The web console.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ConsoleConfig {
    /// The URL at which browsers reach the console, if its host is neither the advertised one nor in `certificate_hosts`.
    pub url: Option<String>,
    /// Hours after which a sign-in expires.
    pub sign_in_hours: u32,
    /// The longest lifetime in days of the keys that people create.
    pub max_key_days: u32,
    /// An OpenID Connect provider at which people sign in. Without it, they need a link from `helixflow console`.
    pub oidc: Option<OidcConfig>,
}

impl Default for ConsoleConfig {
    fn default() -> Self {
        Self { url: None, sign_in_hours: 12, max_key_days: 90, oidc: None }
    }
}

/// An OpenID Connect provider.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OidcConfig {
    /// The issuer's URL, exactly as in the `iss` claim.
    pub issuer: String,
    /// The id of the console's registration at the provider.
    pub client_id: String,
    /// A file with that registration's secret. Without it, the console is a public client.
    #[serde(default, deserialize_with = "config::path")]
    pub client_secret_file: Option<PathBuf>,
    /// The CA certificates that verify the provider. The default is the public web PKI.
    #[serde(default, deserialize_with = "config::path")]
    pub authorities: Option<PathBuf>,
    /// The scopes to ask for besides `openid`, separated by spaces. Some providers need `groups`.
    #[serde(default = "default_scope")]
    pub scope: String,
    /// The claim with the name that a person is listed and invited under. People must not be able to choose it.
    #[serde(default = "default_name_claim")]
    pub name_claim: String,
    /// The claim that lists a person's groups.
    #[serde(default = "default_groups_claim")]
    pub groups_claim: String,
    /// The groups that may sign in. The first one of which a person is a member applies.
    pub groups: Vec<GroupMapping>,
}

/// The tenant and the role of a group's members.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GroupMapping {
    /// The group, as the claim names it.
    pub name: String,
    /// The tenant of its members' requests and keys. The first sign-in or limit creates it.
    pub tenant: TenantId,
    /// `member` or `admin`.
    #[serde(default)]
    pub role: ConsoleRole,
}

fn default_scope() -> String {
    "email profile".to_owned()
}

fn default_name_claim() -> String {
    "email".to_owned()
}

fn default_groups_claim() -> String {
    "groups".to_owned()
}

impl ConsoleConfig {
    /// Returns `url` in the form of a browser's `Origin` header.
    pub(super) fn origin(&self) -> Option<String> {
        CorsConfig::normalize_origin(self.url.as_ref()?).ok()
    }

    /// Returns the holder of a sign-in with the role that their groups have now; `None` if those no longer lead to the sign-in's tenant.
    pub(crate) fn present_person(&self, sign_in: &SignIn) -> Option<Person> {
        let person = sign_in.person.clone();

        // A link has the role that an admin has given it.
        if sign_in.groups.is_empty() {
            return Some(person);
        }

        let mapping =
            self.oidc.as_ref()?.groups.iter().find(|mapping| sign_in.groups.contains(&mapping.name))?;
        (mapping.tenant == person.tenant).then_some(Person { role: mapping.role, ..person })
    }

    pub(crate) fn mapped_tenants(&self) -> BTreeSet<TenantId> {
        self.oidc.iter().flat_map(|oidc| &oidc.groups).map(|mapping| mapping.tenant.clone()).collect()
    }

    pub(crate) fn check(&self) -> Result<(), ConfigError> {
        let value = |key, problem: &str| Err(ConfigError::Value { key, problem: problem.to_owned() });
        if self.url.is_some() && self.origin().is_none() {
            return value(
                "console.url",
                "write scheme, host and port without a path, such as https://llm.example:8000",
            );
        }

        if !(1..=720).contains(&self.sign_in_hours) {
            return value("console.sign_in_hours", "give 1 to 720");
        }
        if !(1..=3650).contains(&self.max_key_days) {
            return value("console.max_key_days", "give 1 to 3650");
        }

        match &self.oidc {
            Some(oidc) if secure_url(&oidc.issuer).is_none() => {
                value("console.oidc.issuer", "give a URL with https")
            }
            Some(oidc) if oidc.groups.is_empty() => {
                value("console.oidc.groups", "nobody could sign in: map at least one group")
            }
            _ => Ok(()),
        }
    }
}
