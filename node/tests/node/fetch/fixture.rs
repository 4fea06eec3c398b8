//! A temporary weights directory, a small model file and fetch settings for one test.

use std::path::{Path, PathBuf};
use std::time::Duration;

use helixflow_model::{Backoff, Bytes, ModelId, ModelSource, ModelSpec};
use helixflow_node::weights::{FetchError, FetchLimits, FetchProgress, FetchSettings, fetch};
use sha2::{Digest, Sha256};
use tempfile::TempDir;
use tokio::sync::watch;

/// A temporary weights directory with the settings of a fetch; dropping it removes the files.
pub(crate) struct Fixture {
    pub(crate) weights: Vec<u8>,
    pub(crate) settings: FetchSettings,
    folder: TempDir,
}

impl Fixture {
    /// Creates a model file of three million bytes without short repetitions. No hub and no pip are configured, so that a test only reaches what it has set up.
    pub(crate) fn new() -> Self {
        let weights = (0..3_000_000_u32).map(|i| (i.wrapping_mul(2_654_435_761) >> 13) as u8).collect();
        let backoff = Backoff { first: Duration::from_millis(1), longest: Duration::from_millis(2) };
        let limits = FetchLimits { retries: 2, backoff, ..FetchLimits::default() };
        Self {
            weights,
            settings: FetchSettings {
                hub: String::new(),
                pip: Vec::new(),
                limits,
                ..FetchSettings::default()
            },
            folder: tempfile::tempdir().expect("a temporary folder"),
        }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Returns the weights directory.
    pub(crate) fn dir(&self) -> PathBuf {
        self.path("weights")
    }

    /// Returns the path of the model's file with this extension in the weights directory.
    pub(crate) fn cached_path(&self, extension: &str) -> PathBuf {
        self.dir().join(format!("{}.{extension}", self.sha256()))
    }

    pub(crate) fn sha256(&self) -> String {
        hex::encode(Sha256::digest(&self.weights))
    }

    pub(crate) fn write(&self, path: &Path, bytes: &[u8]) {
        std::fs::create_dir_all(path.parent().expect("a parent")).expect("a folder is created");
        std::fs::write(path, bytes).expect("a file is written");
    }

    /// Returns the model's description with these sources.
    pub(crate) fn spec(&self, sources: Vec<ModelSource>) -> ModelSpec {
        ModelSpec {
            layers: 1,
            context: 8,
            sha256: self.sha256(),
            sources,
            ..ModelSpec::fixture(ModelId::new("tiny").expect("a name"), Bytes(self.weights.len() as u64))
        }
    }

    /// Fetches from these sources.
    pub(crate) async fn fetch(&self, sources: Vec<ModelSource>) -> Result<PathBuf, FetchError> {
        fetch(&self.spec(sources), &self.dir(), &self.settings, &watch::Sender::new(FetchProgress::default()))
            .await
    }

    /// Fetches from the configured hub.
    pub(crate) async fn fetch_from_hub(&self) -> Result<PathBuf, FetchError> {
        self.fetch(vec![hub_source()]).await
    }

    /// Asserts that a fetch stored the right bytes under the right name, and left only its lock file behind.
    pub(crate) fn assert_fetched(&self, fetched: Result<PathBuf, FetchError>) {
        let path = fetched.unwrap_or_else(|error| panic!("the fetch failed: {error}"));
        assert_eq!(path, self.cached_path("gguf"));
        assert!(std::fs::read(&path).expect("the file is read") == self.weights, "the file has other bytes");
        assert!(self.leftovers().is_empty(), "left behind: {:?}", self.leftovers());
    }

    /// Returns the files in the weights directory other than the model, its lock and its checksum.
    pub(crate) fn leftovers(&self) -> Vec<String> {
        let entries = std::fs::read_dir(self.dir()).expect("the directory is read");
        entries
            .map(|entry| entry.expect("an entry").file_name().to_string_lossy().into_owned())
            .filter(|name| !name.ends_with(".gguf") && !name.ends_with(".lock") && name != "checksums")
            .collect()
    }
}

/// The source that the test hub serves.
pub(crate) fn hub_source() -> ModelSource {
    ModelSource::Hf {
        repo: "owner/name".to_owned(),
        revision: "0123abc".to_owned(),
        file: "folder/tiny.gguf".to_owned(),
    }
}

/// Returns the error of the only source.
pub(crate) fn only_failure(fetched: Result<PathBuf, FetchError>) -> FetchError {
    match fetched.expect_err("the fetch succeeded") {
        FetchError::AllSourcesFailed { mut failures, .. } if failures.len() == 1 => failures.remove(0).1,
        other => panic!("not the failure of one source: {other:?}"),
    }
}
