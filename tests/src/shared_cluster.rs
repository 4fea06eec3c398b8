//! Clusters that several tests share. cargo-nextest runs each test in a process of its own, so they find the cluster by its folder.
#![expect(clippy::disallowed_methods, reason = "a test controls real processes in real time")]

use std::fs::File;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::{CommandExt, parent_id};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use anyhow::{Context, Result, anyhow};

use crate::binary;
use crate::cluster::{GGUF_MODEL, TestCluster, UP, link_default_model};
use crate::program::stdout_of;

/// One coordinator and one node with the default model, for tests that change nothing that another test could see.
pub static READ_ONLY_CLUSTER: SharedCluster =
    SharedCluster::new("read-only", &["--coordinators", "1", "--nodes", "1", "--threads", "1"]);

/// Starts `up` in the background and prints its process id. Kills it once no test holds the lock `users`, since an idle cluster
/// takes CPU time from the other tests. Removes the folder when the test runner has ended.
const DETACH: &str = r#"runner=$1 folder=$2; shift 2
(
  "$@" >"$folder/cluster/up.log" 2>&1 &
  echo $!; exec >/dev/null 8>"$folder/starting" 9>"$folder/users"
  until sleep 3; flock 8; flock --nonblock 9; do flock --unlock 8; done
  kill -KILL $!; wait; sleep 1; rm -rf "$folder/cluster" "$folder/up.pid"
  exec 8>&- 9>&-
  tail --pid="$runner" --follow /dev/null; sleep 5; rm -rf "$folder"
) 2>/dev/null &"#;

/// A cluster that the first test that needs it starts, and that ends when no test uses it.
#[derive(Debug)]
pub struct SharedCluster {
    name: &'static str,
    options: &'static [&'static str],
    /// The cluster, and the shared lock that keeps it running until this process ends.
    started: OnceLock<Result<(TestCluster, File)>>,
}

impl SharedCluster {
    /// Sets a name that no other shared cluster has, and the options of `helixflow up`; starts nothing yet.
    #[must_use]
    pub const fn new(name: &'static str, options: &'static [&'static str]) -> Self {
        Self { name, options, started: OnceLock::new() }
    }

    /// Returns the running cluster.
    ///
    /// # Errors
    /// When it did not start.
    pub fn get(&self) -> Result<&TestCluster> {
        let started = self.started.get_or_init(|| self.find_or_start()).as_ref();
        started.map(|(cluster, _)| cluster).map_err(|error| anyhow!("{error:#}"))
    }

    fn find_or_start(&self) -> Result<(TestCluster, File)> {
        let (runner, folder) = match std::env::var("NEXTEST_RUN_ID") {
            Ok(run) => (parent_id(), std::env::temp_dir().join(format!("helixflow-{}-{run}", self.name))),
            Err(_) => (std::process::id(), tempfile::tempdir()?.keep()),
        };
        let data_dir = folder.join("cluster");
        let pid_file = folder.join("up.pid");
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&folder)?;

        let _lock = lock(&folder.join("starting"))?;
        let users = File::create(folder.join("users"))?;
        users.lock_shared()?;
        if !pid_file.exists() {
            std::fs::DirBuilder::new().mode(0o700).create(&data_dir)?;
            link_default_model(&data_dir)?;

            let mut detach = Command::new("sh");
            detach.args(["-c", DETACH, "sh", &runner.to_string()]).arg(&folder);
            detach.arg(binary()?).args(UP).arg(&data_dir).args(self.options);
            detach
                .args(self.options.iter().all(|option| !option.starts_with("--model")).then_some(GGUF_MODEL));

            // The runner kills the process group of a test that fails to end.
            std::fs::write(&pid_file, stdout_of(detach.process_group(0).stdin(Stdio::null()).output()?)?)?;
        }

        Ok((TestCluster::attach(data_dir, std::fs::read_to_string(pid_file)?.trim().parse()?)?, users))
    }
}

/// Waits until no other test holds this lock file, and holds it until the result is dropped.
pub(crate) fn lock(path: &Path) -> Result<File> {
    let file = File::create(path).with_context(|| format!("creating {}", path.display()))?;
    file.lock()?;
    Ok(file)
}
