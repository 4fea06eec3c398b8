//! The calls to Docker or Podman that pull, describe and remove images.

use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::Duration;

use helixflow_model::ImageName;
use tokio::process::Command;
use tokio::time::timeout;

use crate::attached::process::container::ContainerRuntime;

/// The time limit of a pull. An engine's image has tens of gigabytes.
const PULL_TIMEOUT: Duration = Duration::from_secs(2 * 3600);
/// The time limit of the other calls. A removal deletes those gigabytes.
const CALL_TIMEOUT: Duration = Duration::from_secs(300);
/// The most characters of the runtime's error that are quoted.
const MAX_QUOTED: usize = 300;
/// The format in which the runtime prints an image's id, and then all its names.
const DESCRIPTION: &str =
    "--format={{.Id}}{{range .RepoTags}} {{.}}{{end}}{{range .RepoDigests}} {{.}}{{end}}";

/// An image that the machine has.
pub(super) struct LocalImage {
    /// The id, without its algorithm, which only Docker prints.
    pub(super) id: String,
    /// The tags and the digests by which the machine knows the image.
    pub(super) names: Vec<ImageName>,
}

impl LocalImage {
    /// Returns the digest that the image has in a repository.
    pub(super) fn digest_in(&self, repository: &str) -> Option<&str> {
        self.names.iter().filter(|name| name.repository == repository).find_map(|name| name.digest.as_deref())
    }
}

impl ContainerRuntime {
    /// Describes an image by its name or its id; `None` if the machine does not have it.
    pub(super) async fn describe_image(&self, image: &str) -> Option<LocalImage> {
        let output = self.output(&["image", "inspect", DESCRIPTION, image], CALL_TIMEOUT).await.ok()?;
        let mut words = output.split_whitespace();

        Some(LocalImage {
            id: bare_id(words.next()?),
            names: words.filter_map(|name| ImageName::parse(name).ok()).collect(),
        })
    }

    /// Returns the ids of all images that the machine has.
    pub(super) async fn image_ids(&self) -> Result<BTreeSet<String>, String> {
        let output = self.output(&["image", "ls", "--all", "--quiet", "--no-trunc"], CALL_TIMEOUT).await?;
        Ok(output.split_whitespace().map(bare_id).collect())
    }

    pub(super) async fn pull(&self, image: &str) -> Result<(), String> {
        self.output(&["pull", "--quiet", image], PULL_TIMEOUT).await.map(drop)
    }

    /// Removes one name of an image, and with the last one the image, unless a container uses that.
    pub(super) async fn remove_image(&self, name: &str) -> Result<(), String> {
        self.output(&["image", "rm", name], CALL_TIMEOUT).await.map(drop)
    }

    /// Returns the output of a subcommand, or the last line of its error. Dropping the future ends the call.
    async fn output(&self, arguments: &[&str], limit: Duration) -> Result<String, String> {
        let mut words = self.0.iter().map(String::as_str).chain(arguments.iter().copied());
        let program = words.next().unwrap_or_default();

        let mut command = Command::new(program);
        command.args(words).env_remove("NOTIFY_SOCKET").stdin(Stdio::null()).kill_on_drop(true);

        let output = timeout(limit, command.output()).await;
        let output = output.map_err(|_| format!("{program} took more than {} s", limit.as_secs()))?;
        let output = output.map_err(|error| format!("{program} cannot be started: {error}"))?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }

        let errors = String::from_utf8_lossy(&output.stderr);
        let last_line = errors.lines().map(str::trim).rfind(|line| !line.is_empty());
        Err(last_line.unwrap_or("the runtime printed no error").chars().take(MAX_QUOTED).collect())
    }
}

fn bare_id(id: &str) -> String {
    id.trim_start_matches("sha256:").to_owned()
}
