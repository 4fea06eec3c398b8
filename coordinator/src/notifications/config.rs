//! The table `notifications` of a coordinator's configuration.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use helixflow_env::Disk;
use helixflow_env::config::{self, ConfigError};
use helixflow_policy::problems::ProblemSeverity;
use serde::Deserialize;
use url::Url;

/// The heartbeat's name among the webhooks.
pub(super) const HEARTBEAT: &str = "heartbeat";
const MAX_WEBHOOKS: usize = 16;
const MAX_NAME_BYTES: usize = 64;
/// The longest delay. A flapping problem waits 15 times as long, and is remembered for an hour.
const MAX_DELAY_S: u32 = 240;
const DEFAULT_DELAY_S: u32 = 60;

/// The receivers that are told of problems.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NotificationsConfig {
    /// The webhooks that get a message when a problem begins and when it ends.
    #[serde(default)]
    webhooks: Vec<WebhookConfig>,
    /// A monitor that the leader pings while no critical problem lasts.
    #[serde(default)]
    heartbeat: Option<HeartbeatConfig>,
    /// Seconds for which a problem lasts before it is notified, and is gone before its end is. At most 240.
    #[serde(default = "default_delay_s")]
    delay_s: u32,
}

/// One receiver of messages.
#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct WebhookConfig {
    /// The webhook's name in logs, metrics and problems. The cluster remembers by this name what it has been told.
    pub(super) name: String,
    /// The webhook's URL, which is a secret. A user and a password in it are sent as basic authentication.
    #[serde(default)]
    url: Option<String>,
    /// A file with the URL, in place of `url`. It is read for each message.
    #[serde(default, deserialize_with = "config::path")]
    url_file: Option<PathBuf>,
    /// The form of its messages.
    #[serde(default)]
    pub(super) format: WebhookFormat,
    /// Leaves out the problems that are only warnings.
    #[serde(default)]
    only_critical: bool,
}

/// The form of a webhook's messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum WebhookFormat {
    /// A text for the incoming webhooks of Slack, and of chats that imitate them.
    #[default]
    Slack,
    /// Alerts for the API of Prometheus Alertmanager.
    Alertmanager,
}

/// A monitor that raises an alarm when the pings stop.
#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct HeartbeatConfig {
    /// The URL for a `GET` request, which is a secret.
    #[serde(default)]
    url: Option<String>,
    /// A file with the URL, in place of `url`. It is read for each ping.
    #[serde(default, deserialize_with = "config::path")]
    url_file: Option<PathBuf>,
    /// The interval between pings, in seconds.
    #[serde(default = "default_heartbeat_interval_s")]
    interval_s: u32,
}

const fn default_delay_s() -> u32 {
    DEFAULT_DELAY_S
}

const fn default_heartbeat_interval_s() -> u32 {
    60
}

impl Default for NotificationsConfig {
    fn default() -> Self {
        Self { webhooks: Vec::new(), heartbeat: None, delay_s: DEFAULT_DELAY_S }
    }
}

/// Leaves out the URL.
impl fmt::Debug for WebhookConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WebhookConfig").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Leaves out the URL.
impl fmt::Debug for HeartbeatConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HeartbeatConfig").field("interval_s", &self.interval_s).finish_non_exhaustive()
    }
}

impl NotificationsConfig {
    pub(super) fn webhooks(&self) -> &[WebhookConfig] {
        &self.webhooks
    }

    pub(super) const fn heartbeat(&self) -> Option<&HeartbeatConfig> {
        self.heartbeat.as_ref()
    }

    pub(super) fn delay(&self) -> Duration {
        Duration::from_secs(self.delay_s.into())
    }

    /// Returns the name and the URL of each webhook and of the heartbeat.
    pub(super) fn urls(&self) -> impl Iterator<Item = (&str, SecretUrl<'_>)> {
        let webhooks = self.webhooks.iter().map(|webhook| (webhook.name.as_str(), webhook.url()));
        webhooks.chain(self.heartbeat.iter().map(|heartbeat| (HEARTBEAT, heartbeat.url())))
    }

    /// Returns the files that hold a URL. That is `configuration` itself for a URL that stands in it.
    pub fn secret_files<'a>(&'a self, configuration: &'a Path) -> BTreeSet<&'a Path> {
        self.urls().map(|(_, url)| url.file.unwrap_or(configuration)).collect()
    }

    /// Returns the scheme and the host of each URL that can be read. The rest of a URL is a secret.
    pub(crate) fn origins(&self, disk: &dyn Disk) -> Vec<String> {
        let urls = self.urls().filter_map(|(_, url)| url.read(disk).ok());
        urls.map(|url| url.origin().ascii_serialization()).collect()
    }

    /// Returns why each URL in a file cannot be used. That does not keep a coordinator from starting.
    pub fn unusable_urls(&self, disk: &dyn Disk) -> Vec<String> {
        let errors = self.urls().filter_map(|(name, url)| Some((name, url.read(disk).err()?)));
        errors.map(|(name, error)| format!("notifications to {name} would fail: {error}")).collect()
    }

    pub(crate) fn check(&self) -> Result<(), ConfigError> {
        let invalid = |key, problem: String| Err(ConfigError::Value { key, problem });

        if !(1..=MAX_DELAY_S).contains(&self.delay_s) {
            return invalid("notifications.delay_s", format!("give 1 to {MAX_DELAY_S}"));
        }

        if self.heartbeat.as_ref().is_some_and(|heartbeat| heartbeat.interval_s == 0) {
            return invalid("notifications.heartbeat.interval_s", "give at least 1".to_owned());
        }

        if self.webhooks.len() > MAX_WEBHOOKS {
            return invalid("notifications.webhooks", format!("give at most {MAX_WEBHOOKS}"));
        }

        // The error does not quote a name, which may be a misplaced URL.
        let mut names = BTreeSet::from([HEARTBEAT]);
        if !self.webhooks.iter().all(|webhook| is_name(&webhook.name) && names.insert(&webhook.name)) {
            let problem = format!(
                "give each its own name other than {HEARTBEAT}, of at most {MAX_NAME_BYTES} letters, digits, `-` and `_`"
            );
            return invalid("notifications.webhooks.name", problem);
        }

        for (name, url) in self.urls() {
            if let Err(problem) = url.check() {
                return invalid("notifications", format!("{name}: {problem}"));
            }
        }

        Ok(())
    }
}

fn is_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    (1..=MAX_NAME_BYTES).contains(&name.len()) && name.bytes().all(is_allowed)
}

impl WebhookConfig {
    pub(super) fn url(&self) -> SecretUrl<'_> {
        SecretUrl { text: self.url.as_deref(), file: self.url_file.as_deref() }
    }

    pub(super) fn wants(&self, severity: ProblemSeverity) -> bool {
        !self.only_critical || severity == ProblemSeverity::Critical
    }
}

impl HeartbeatConfig {
    pub(super) fn url(&self) -> SecretUrl<'_> {
        SecretUrl { text: self.url.as_deref(), file: self.url_file.as_deref() }
    }

    pub(super) fn interval(&self) -> Duration {
        Duration::from_secs(self.interval_s.into())
    }
}

/// A URL in the configuration or in a file. No error quotes it.
#[derive(Clone, Copy)]
pub(super) struct SecretUrl<'a> {
    text: Option<&'a str>,
    file: Option<&'a Path>,
}

impl SecretUrl<'_> {
    fn check(self) -> Result<(), String> {
        match (self.text, self.file) {
            (Some(text), None) => parse_url(text).map(drop),
            (None, Some(_)) => Ok(()),
            _ => Err("give either url or url_file".to_owned()),
        }
    }

    pub(super) fn read(self, disk: &dyn Disk) -> Result<Url, String> {
        let Some(file) = self.file else { return parse_url(self.text.unwrap_or_default()) };

        // People also write the URL itself into `url_file`, so the path is not quoted either.
        let text = disk.read(file).and_then(config::decode);
        parse_url(&text.map_err(|error| format!("its url_file cannot be read: {error}"))?)
    }
}

fn parse_url(text: &str) -> Result<Url, String> {
    let text = text.trim();
    let url = Url::parse(text).ok().filter(|_| !text.contains(char::is_whitespace));
    url.filter(|url| matches!(url.scheme(), "http" | "https"))
        .ok_or_else(|| "its URL is invalid: give one that begins with https:// or http://".to_owned())
}
