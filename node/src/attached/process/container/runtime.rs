//! Calls to Docker or Podman, other than the one that runs an engine. They block.
#![expect(
    clippy::disallowed_methods,
    reason = "waits for real processes, also in the guard, which has no async runtime"
)]

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::attached::config::EngineConfig;

/// Time limit of a call. The removal of a container waits until its processes have freed their GPU memory.
const CALL_TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(20);
/// The attempts to remove containers, and the pause after a failed one.
const ATTEMPTS: u32 = 4;
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// The command of Docker or Podman.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ContainerRuntime(pub(crate) Vec<String>);

impl ContainerRuntime {
    /// Returns the runtime of an engine with an image.
    pub(crate) fn of(config: &EngineConfig) -> Option<Self> {
        let command = if config.container_runtime.is_empty() {
            vec!["docker".to_owned()]
        } else {
            config.container_runtime.clone()
        };
        config.image.is_some().then_some(Self(command))
    }

    pub(crate) fn is_podman(&self) -> bool {
        self.0.iter().any(|word| word.rsplit('/').next().is_some_and(|name| name.starts_with("podman")))
    }

    /// Returns the id of an image; `None` if it has not been pulled.
    pub(crate) fn image_id(&self, image: &str) -> Option<String> {
        self.call(&["image", "inspect", "--format={{.Id}}", image]).ok()
    }

    /// Returns the names of the devices that Docker has found in CDI specifications. Releases before 28.2 report none.
    pub(crate) fn cdi_devices(&self) -> BTreeSet<String> {
        let names = self.call(&["info", "--format={{range .DiscoveredDevices}}{{.ID}} {{end}}"]);
        names.unwrap_or_default().split_whitespace().map(str::to_owned).collect()
    }

    pub(crate) fn with_label(self, label: String) -> LabelledContainers {
        LabelledContainers { runtime: self.0, label }
    }

    /// Returns the ids of the containers that have a label, and none of the spared ones.
    fn list(&self, label: &str, spared: &[String]) -> io::Result<Vec<String>> {
        let with_label =
            |label: &str| self.call(&["ps", "--all", "--quiet", "--filter", &format!("label={label}")]);

        // In this order, a spared container that is created between two calls is not returned.
        let mut ids: Vec<String> = with_label(label)?.split_whitespace().map(str::to_owned).collect();
        for label in spared {
            let kept = with_label(label)?;
            ids.retain(|id| !kept.split_whitespace().any(|kept| kept == id));
        }

        Ok(ids)
    }

    /// Returns the output of a subcommand, which must be shorter than a pipe's buffer.
    pub(crate) fn call(&self, arguments: &[&str]) -> io::Result<String> {
        let mut words = self.0.iter().map(String::as_str).chain(arguments.iter().copied());
        let failed = |why: &str| {
            io::Error::other(format!("`{} {}` failed: {why}", self.0.join(" "), arguments.join(" ")))
        };

        let mut command = Command::new(words.next().unwrap_or_default());
        command
            .args(words)
            .env_remove("NOTIFY_SOCKET")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());

        let mut child = command.spawn().map_err(|error| failed(&error.to_string()))?;
        let began = Instant::now();
        let status = loop {
            match child.try_wait()? {
                Some(status) => break status,
                None if began.elapsed() < CALL_TIMEOUT => std::thread::sleep(POLL),
                None => {
                    return child.kill().and_then(|()| child.wait()).and(Err(failed("it does not answer")));
                }
            }
        };

        let mut text = String::new();
        if status.success() {
            child.stdout.as_mut().map(|output| output.read_to_string(&mut text)).transpose()?;
            return Ok(text);
        }

        child.stderr.as_mut().map(|output| output.read_to_string(&mut text)).transpose()?;
        Err(failed(text.lines().last().unwrap_or_default()))
    }
}

/// The containers with one label.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LabelledContainers {
    /// The command of Docker or Podman.
    pub runtime: Vec<String>,
    /// The label, as `KEY=VALUE`.
    pub label: String,
}

impl LabelledContainers {
    /// Kills and removes the containers until the runtime lists none. Returns how many there were.
    pub(crate) fn remove(&self) -> io::Result<usize> {
        self.remove_except(&[])
    }

    /// Does the same as [`Self::remove`], but spares the containers that also have one of these labels.
    pub(crate) fn remove_except(&self, spared: &[String]) -> io::Result<usize> {
        let runtime = ContainerRuntime(self.runtime.clone());
        let mut found = 0;
        let mut error = io::Error::other("the runtime keeps listing them");

        for _ in 0..ATTEMPTS {
            let removed = match runtime.list(&self.label, spared) {
                Ok(ids) if ids.is_empty() => return Ok(found),
                Ok(ids) => {
                    found = found.max(ids.len());
                    let arguments = ["rm", "--force"].into_iter().chain(ids.iter().map(String::as_str));
                    runtime.call(&arguments.collect::<Vec<_>>())
                }
                Err(cause) => Err(cause),
            };

            if let Err(cause) = removed {
                error = cause;
                std::thread::sleep(RETRY_PAUSE);
            }
        }

        Err(io::Error::other(format!(
            "the containers with the label {} cannot be removed: {error}",
            self.label
        )))
    }
}
