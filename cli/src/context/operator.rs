//! The admin's client files: a certificate for each cluster, and the default cluster for commands.

use std::path::{Path, PathBuf};

use anyhow::Context;
use helixflow_env::Env;
use helixflow_env::config::decode;
use serde_json::json;

use crate::context::ca;
use crate::context::environment::user_dir;
use crate::output::terminal::shell_word;

/// `~/.config/helixflow`.
pub(crate) struct OperatorFolder(PathBuf);

impl OperatorFolder {
    pub(crate) fn find() -> anyhow::Result<Self> {
        user_dir("XDG_CONFIG_HOME", ".config").map(Self).context("there is no home directory: set HOME")
    }

    /// Returns the file of the certificate for a cluster.
    pub(crate) fn certificate(&self, cluster: &str) -> PathBuf {
        self.0.join(format!("identity-{}.pem", cluster.replace('/', "_")))
    }

    fn coordinator_note(&self, cluster: &str) -> PathBuf {
        self.0.join(format!("coordinator-{}.path", cluster.replace('/', "_")))
    }

    /// Notes where this machine has the configuration of a cluster's coordinator. Without the note, only the default place is known.
    pub(crate) fn remember_coordinator(&self, env: &Env, cluster: &str, config: &Path) {
        if let Err(error) = ca::write(env, &self.coordinator_note(cluster), &config.display().to_string()) {
            tracing::debug!(%error, "the place of the coordinator's configuration is not noted");
        }
    }

    /// Returns the configuration that was noted for a cluster.
    pub(crate) fn coordinator(&self, env: &Env, cluster: &str) -> Option<PathBuf> {
        env.disk.read(&self.coordinator_note(cluster)).and_then(decode).ok().map(PathBuf::from)
    }

    /// Makes a cluster the one that commands call, unless they call another one. Returns what to tell the user.
    pub(crate) fn save(&self, env: &Env, cluster: &str, endpoints: &[String]) -> anyhow::Result<String> {
        let file = self.0.join("config.toml");
        let identity = self.certificate(cluster);
        let known = env.disk.read(&file).and_then(decode).ok();
        let known = known.and_then(|text| text.parse::<toml::Table>().ok());
        let is_same =
            |table: &toml::Table| table.get("identity").and_then(toml::Value::as_str) == identity.to_str();
        if env.disk.exists(&file) && !known.as_ref().is_some_and(is_same) {
            return Ok(format!(
                "{} names another cluster, so commands for this one need\n  --endpoint {} --identity {}\n\n",
                file.display(),
                endpoints.join(","),
                shell_word(&identity.display().to_string())
            ));
        }

        let text = toml::to_string(&json!({ "endpoint": endpoints.join(","), "identity": identity }))?;
        ca::write(env, &file, &text)?;
        Ok(String::new())
    }

    /// Replaces the coordinators that commands call by the present ones, so that the loss of those that were known first locks nobody out.
    /// A list with another address, such as that of a load balancer, stays.
    pub(crate) fn update_endpoints(
        &self,
        env: &Env,
        cluster: &str,
        present: &[String],
    ) -> anyhow::Result<()> {
        let file = self.0.join("config.toml");
        let identity = self.certificate(cluster);
        let Ok(text) = env.disk.read(&file).and_then(decode) else { return Ok(()) };

        let known: toml::Table = text.parse()?;
        let value = |key: &str| known.get(key).and_then(toml::Value::as_str);
        let Some(endpoint) = value("endpoint") else { return Ok(()) };
        if value("identity") != identity.to_str() {
            return Ok(());
        }

        let are_members =
            endpoint.split(',').all(|address| present.iter().any(|member| member == address.trim()));
        let next = present.join(",");
        if !are_members || endpoint == next {
            return Ok(());
        }

        ca::write(env, &file, &text.replacen(endpoint, &next, 1))
    }
}
