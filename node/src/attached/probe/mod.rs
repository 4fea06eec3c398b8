//! Asks each engine of a node for its version, flags, architectures and parsers, once for each image or installation.

mod facts;
mod run;

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use helixflow_env::Env;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio::time::{Instant, timeout_at};

pub(crate) use self::facts::{EngineFacts, Implementation};
pub(crate) use self::run::Probe;
use crate::attached::config::EngineConfig;
use crate::attached::process::container::ContainerRuntime;
use crate::attached::process::invocation::node_path;
use crate::attached::process::user::EngineUser;
use crate::background;
use crate::config::NodeConfig;

/// The reason why an engine behind a wrapper is not asked.
pub(crate) const UNKNOWN_PYTHON: &str =
    "its Python is unknown, so set `python` for it in the node's configuration";
/// An admin waits for an answer until the question is this old.
const PATIENCE: Duration = Duration::from_secs(80);
/// An engine that has failed to answer is left alone for this many times as long as that took, so that it delays few starts.
const RETRY_FACTOR: u32 = 10;

/// The facts of an engine, or the reason why they are unknown.
pub(crate) type Answer = Result<EngineFacts, String>;

/// The probes of a node's engines.
pub(crate) struct EngineProbes {
    node: NodeConfig,
    env: Env,
    /// The probes by the files of their answers: one for each engine, and one for each further image that it runs.
    slots: parking_lot::Mutex<BTreeMap<PathBuf, Arc<Slot>>>,
}

/// The probe of one engine.
struct Slot {
    config: EngineConfig,
    env: Env,
    data_dir: PathBuf,
    /// The file that keeps the answer.
    file: PathBuf,
    user: Option<String>,
    /// The latest failure, and the time of the next attempt. The lock lets one question run at a time.
    failure: tokio::sync::Mutex<Option<(String, Instant)>>,
    /// The start of the question that is running.
    began: parking_lot::Mutex<Option<Instant>>,
}

/// An answer in the node's data directory.
#[derive(Serialize, Deserialize)]
struct StoredAnswer {
    /// The hash of everything that the answer depends on.
    fingerprint: String,
    facts: EngineFacts,
}

impl EngineProbes {
    pub(crate) fn new(config: &NodeConfig, env: &Env) -> Self {
        Self { node: config.clone(), env: env.clone(), slots: Default::default() }
    }

    /// Returns the probe of an engine, which may have a deployment's image; `None` if it is of a kind that cannot be asked.
    fn slot(&self, config: &EngineConfig) -> Option<Arc<Slot>> {
        let configured = self.node.engines.iter().find(|engine| engine.name == config.name)?;
        configured.package()?;

        let further_image = config.image.as_deref().filter(|_| config.image != configured.image);
        let file = self.answer_file(&config.name, further_image);
        let new_slot = || Slot {
            config: EngineConfig { image: config.image.clone(), ..configured.clone() },
            env: self.env.clone(),
            data_dir: self.node.data_dir.clone(),
            file: file.clone(),
            user: self.node.engine_user.clone(),
            failure: Default::default(),
            began: Default::default(),
        };

        Some(Arc::clone(self.slots.lock().entry(file.clone()).or_insert_with(|| Arc::new(new_slot()))))
    }

    fn answer_file(&self, engine: &str, further_image: Option<&str>) -> PathBuf {
        let suffix = further_image.map(|image| format!("@{}", hex::encode(Sha256::digest(image))));
        self.node.data_dir.join(format!("engine-{engine}{}.json", suffix.unwrap_or_default()))
    }

    /// Forgets the answers from an image that the node has removed.
    pub(crate) fn forget(&self, image: &str) {
        for engine in &self.node.engines {
            let file = self.answer_file(&engine.name, Some(image));
            self.slots.lock().remove(&file);

            // Most engines have never been asked in this image.
            let _ = self.env.disk.remove_file(&file);
        }
    }

    /// Asks the engines that are installed, so that the first `model add` need not wait. Pulls no image.
    pub(crate) async fn ask_all(&self) {
        for slot in self.node.engines.iter().filter_map(|engine| self.slot(engine)) {
            if slot.config.image.is_none() || slot.image_id().await.is_some() {
                // A failure is logged, and reported to whoever needs the answer.
                let _ = slot.answer().await;
            }
        }
    }

    /// Returns the answer of an engine; `None` if it is of a kind that cannot be asked.
    pub(crate) async fn answer(&self, config: &EngineConfig) -> Option<Answer> {
        // In a task of its own, the question outlasts a caller that gives up.
        let task = tokio::spawn(self.slot(config)?.answer());
        Some(task.await.unwrap_or_else(|error| Err(error.to_string())))
    }

    /// Returns an engine's answer, or `None` if the deadline passes first.
    pub(crate) async fn answer_by(&self, config: &EngineConfig, deadline: Option<Instant>) -> Option<Answer> {
        let began = self.slot(config)?.began.lock().unwrap_or_else(Instant::now);
        let deadline = deadline.map_or(began + PATIENCE, |deadline| deadline.min(began + PATIENCE));
        let pending = "it is still starting, or its image is being pulled";
        timeout_at(deadline, self.answer(config)).await.unwrap_or_else(|_| Some(Err(pending.to_owned())))
    }
}

impl Slot {
    async fn answer(self: Arc<Self>) -> Answer {
        let mut failure = self.failure.lock().await;
        let disk = self.env.disk.as_ref();
        let python = self.config.find_python(disk, &node_path()).ok_or(UNKNOWN_PYTHON)?;

        let stored =
            disk.read(&self.file).ok().and_then(|bytes| serde_json::from_slice::<StoredAnswer>(&bytes).ok());
        if let Some(StoredAnswer { fingerprint, facts }) = stored
            && fingerprint == self.fingerprint(&python, &facts).await
        {
            return Ok(facts);
        }

        if let Some((problem, _)) = failure.as_ref().filter(|(_, retry)| Instant::now() < *retry) {
            return Err(problem.clone());
        }

        let began = Instant::now();
        let engine = self.config.name.as_str();
        *self.began.lock() = Some(began);

        let answer = self.ask(python.clone()).await;
        *self.began.lock() = None;
        *failure = answer
            .as_ref()
            .err()
            .map(|problem| (problem.clone(), Instant::now() + began.elapsed() * RETRY_FACTOR));

        let facts = answer.inspect_err(|error| {
            tracing::warn!(engine, error, "engine does not report its version and flags");
        })?;
        tracing::info!(engine, version = facts.version, "engine has reported its version and flags");

        let stored = StoredAnswer { fingerprint: self.fingerprint(&python, &facts).await, facts };
        if let Err(error) = serde_json::to_vec(&stored)
            .map_err(Into::into)
            .and_then(|json| disk.write_durably(&self.file, &json))
        {
            tracing::warn!(engine, %error, "answer of the engine cannot be stored, so it will be asked again");
        }

        Ok(stored.facts)
    }

    async fn ask(&self, python: Vec<String>) -> Answer {
        let user =
            self.user.as_deref().map(EngineUser::find).transpose().map_err(|error| error.to_string())?;
        let config = &self.config;
        let data_dir = self.data_dir.as_path();
        let number = self.env.random.next_u64();
        let pulls = config.image.is_some() && self.image_id().await.is_none();
        Probe { config, python, pulls, path: &node_path(), user, data_dir, number, gpu: None }.run().await
    }

    /// Returns the id of the image that the engine's name for it stands for now; `None` if it has not been pulled.
    async fn image_id(&self) -> Option<String> {
        let (runtime, image) = ContainerRuntime::of(&self.config).zip(self.config.image.clone())?;
        background::run(move || runtime.image_id(&image)).await?
    }

    async fn fingerprint(&self, python: &[String], facts: &EngineFacts) -> String {
        let changed =
            |path: &PathBuf| path.metadata().ok().map(|file| (file.ino(), file.mtime(), file.mtime_nsec()));
        let paths: Vec<_> = facts.paths.iter().filter(|_| self.config.image.is_none()).map(changed).collect();
        let EngineConfig { environment, container_arguments, .. } = &self.config;
        let all =
            (run::SCRIPT, python, &self.user, environment, container_arguments, self.image_id().await, paths);
        hex::encode(Sha256::digest(format!("{all:?}")))
    }
}
