//! Waits until an engine that is starting serves the expected model and computes a token.

use std::time::Duration;

use helixflow_actors::{GroupLink, ShardStatusText};
use helixflow_control::{StartLimit, StartTimeout};
use helixflow_env::Disk;
use helixflow_model::{ModelTask, TokenId};
use tokio::time::{Instant, sleep, timeout};

use crate::attached::client::served_model::ExpectedModel;
use crate::attached::config::api_key::EngineKey;
use crate::attached::error::{EngineError, LaunchError};
use crate::attached::process::EngineProcess;
use crate::attached::request::calls::Calls;
use crate::background;

/// How often an engine that is starting is tried.
const TRY_INTERVAL: Duration = Duration::from_millis(250);
/// Limit for the first token, once the engine accepts requests: some compile kernels then.
const FIRST_TOKEN_TIMEOUT: Duration = Duration::from_secs(120);

/// The fewest samples of an engine's progress within its `start_stall_limit_s`.
const PROGRESS_SAMPLES: u32 = 10;
/// The longest time between two samples, so that `status` shows a recent line.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

/// The startup probe of one engine.
pub(super) struct StartupProbe<'a> {
    pub(super) model: &'a ExpectedModel<'a>,
    pub(super) task: ModelTask,
    pub(super) prompt: TokenId,
    /// `None` for an externally managed engine.
    pub(super) process: Option<&'a EngineProcess>,
    /// The group of which the engine is the head.
    pub(super) group: Option<&'a GroupLink>,
    pub(super) disk: &'a dyn Disk,
}

/// The result of an engine's readiness probe.
pub(super) struct ReadyEngine {
    pub(super) task: ModelTask,
    pub(super) lists_models: bool,
}

impl StartupProbe<'_> {
    /// Tries the engine until it computes, and sets the model's name in `calls`.
    pub(super) async fn wait(
        &self,
        calls: &mut Calls,
        notes: &ShardStatusText,
    ) -> Result<ReadyEngine, LaunchError> {
        let mut last = EngineError::Failed("it has not answered".to_owned());
        let exceeded = tokio::select! {
            outcome = self.retry(calls, notes, &mut last) => return outcome,
            exceeded = self.wait_for_timeout() => exceeded,
        };

        let name = self.model.config.name.clone();
        let last_line = self.process.map(|process| process.last_new_line.describe()).unwrap_or_default();
        let last = format!("{last}{last_line}");

        Err(match exceeded {
            StartLimit::Total(limit) => LaunchError::TimedOut { name, limit, last },
            StartLimit::Stall(limit) => LaunchError::Stalled { name, limit, last },
        })
    }

    /// Follows the engine's progress until its start has taken too long.
    async fn wait_for_timeout(&self) -> StartLimit {
        let config = self.model.config;
        let began = Instant::now();
        let mut timeout = StartTimeout::new(config.start_limit(), config.start_stall_limit());
        let interval = SAMPLE_INTERVAL.min(config.start_stall_limit() / PROGRESS_SAMPLES);

        // In a group, each member samples its own engine.
        let own_process = self.process.filter(|_| self.group.is_none());
        let mut progress = own_process.map(|process| process.start_progress(config.start_stall_limit()));
        let mut group_progress = None;

        loop {
            let (deadline, limit) = timeout.deadline();
            let Some(left) = deadline.checked_sub(began.elapsed()) else { return limit };
            sleep(left.min(interval)).await;

            // The head is silent while it waits for a member that loads more slowly.
            let latest = self.group.map(GroupLink::progress);
            if std::mem::replace(&mut group_progress, latest) != latest {
                timeout.record_progress(began.elapsed());
            }

            let Some(mut sampled) = progress.take() else { continue };
            if let Some((has_progress, sampled)) = background::run(move || (sampled.sample(), sampled)).await
            {
                progress = Some(sampled);
                if has_progress {
                    timeout.record_progress(began.elapsed());
                }
            }
        }
    }

    /// Tries the engine until it computes or cannot. `last` gets the error of each attempt.
    async fn retry(
        &self,
        calls: &mut Calls,
        notes: &ShardStatusText,
        last: &mut EngineError,
    ) -> Result<ReadyEngine, LaunchError> {
        let name = self.model.config.name.clone();
        let began = Instant::now();
        loop {
            if let Some(exit) = self.process.and_then(EngineProcess::exit) {
                return Err(LaunchError::Ended { name, exit });
            }

            *last = match timeout(FIRST_TOKEN_TIMEOUT, self.attempt(calls)).await {
                Ok(Ok(ready)) => return Ok(ready),
                Ok(Err(source @ (EngineError::Refused(_) | EngineError::NotFound(_)))) => {
                    return Err(LaunchError::Unfit { name, source });
                }
                Ok(Err(source @ EngineError::Unauthorized)) if !self.reload_key(calls) => {
                    return Err(LaunchError::Unfit { name, source });
                }
                Ok(Err(error)) => error,
                Err(_) => EngineError::Failed("it accepts requests and generates nothing".to_owned()),
            };

            notes.set(match self.process {
                Some(process) => {
                    let last_line = process.last_new_line.describe();
                    format!("starting the engine {name} for {} s{last_line}", began.elapsed().as_secs())
                }
                None => format!("waiting for the engine {name}: {last}"),
            });
            sleep(TRY_INTERVAL).await;
        }
    }

    /// Reads the key file of an externally managed engine again, since its key may be rotating. Returns whether there was a key.
    fn reload_key(&self, calls: &mut Calls) -> bool {
        let file = self.model.config.api_key_file.as_ref().filter(|_| self.process.is_none());
        let key = file.and_then(|file| EngineKey::read(self.disk, file).ok());
        key.map(|key| calls.client.set_key(key)).is_some()
    }

    async fn attempt(&self, calls: &mut Calls) -> Result<ReadyEngine, EngineError> {
        let listed = calls.client.models().await?;
        calls.model = self.model.choose(&listed)?;
        Ok(ReadyEngine { task: self.compute(calls).await?, lists_models: !listed.is_empty() })
    }

    /// Lets the engine compute a little. Returns what its model computes.
    async fn compute(&self, calls: &Calls) -> Result<ModelTask, EngineError> {
        let embed = async || calls.embed_some(&[vec![self.prompt]]).await.map(|_| ModelTask::Embed);
        match self.task {
            ModelTask::Embed => embed().await,
            ModelTask::Rerank | ModelTask::Transcribe => calls.probe(self.task).await.map(|()| self.task),
            ModelTask::Generate => match calls.try_out(self.prompt).await {
                // An engine with an embedding model refuses to generate, or lacks the route.
                Err(refusal @ (EngineError::Refused(_) | EngineError::NotFound(_))) => {
                    embed().await.map_err(|_| refusal)
                }
                generated => generated.map(|()| self.task),
            },
        }
    }
}
