//! The health check of an engine: counts of steps and layers prove that a busy engine makes progress, a probe request
//! that an idle one works.

use std::time::Duration;

use futures::future::try_join_all;
use futures::{FutureExt, TryFutureExt};
use helixflow_actors::ShardError;
use helixflow_engine::schedule::{RequestEvent, SinkResponse};
use helixflow_engine::{EngineProgress, Sink};
use helixflow_model::{ModelTask, TokenId};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tonic::Status;

use crate::backend::{Backend, BackendRequest, Caller, RequestSink, RunningRequest};

/// An engine without progress for this long gets a probe request. It costs one step, some hundredths of a second of
/// one core.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// Tokens of the probe after a load: the first tests the prompt phase, the others test decoding.
const STARTUP_PROBE_TOKENS: u32 = 4;
/// Tokens of a probe of an idle engine.
const IDLE_PROBE_TOKENS: u32 = 1;

/// The reason why a health check failed.
#[derive(Debug, thiserror::Error)]
enum ProbeError {
    #[error("the engine has stopped: {0}")]
    Stopped(String),
    #[error("the engine refused the health probe: {0}")]
    Refused(String),
    #[error("the health probe failed: {0}")]
    Failed(String),
    #[error("the engine generated nothing for {0:?}")]
    Stalled(Duration),
    #[error("the engine dropped the health probe")]
    Dropped,
}

/// Checks the health of one engine, on each of its data-parallel ranks.
pub(crate) struct HealthCheck {
    /// The prompt of a probe.
    prompt: Vec<TokenId>,
    /// The latest progress of each rank, and since when it is unchanged.
    last_progress: Mutex<Vec<(EngineProgress, Instant)>>,
}

/// Waits for the outcome of each rank, and names the first one of several that fails.
async fn on_all<F: Future<Output = Result<(), ProbeError>>>(
    engine: &dyn Backend,
    check: impl Fn(usize) -> F,
) -> Result<(), ShardError> {
    let named = |rank| {
        check(rank).map_err(move |error| match engine.ranks() {
            1 => ShardError::transient(error),
            _ => ShardError::transient(format!("data-parallel rank {rank}: {error}")),
        })
    };
    try_join_all((0..engine.ranks()).map(named)).await.map(drop)
}

impl HealthCheck {
    /// Probes an engine that was just started.
    pub(crate) async fn start(engine: &dyn Backend, prompt: Vec<TokenId>) -> Result<Self, ShardError> {
        on_all(engine, |rank| probe(engine, rank, &prompt, STARTUP_PROBE_TOKENS)).await?;
        let progress = (0..engine.ranks()).map(|rank| (engine.progress(rank), Instant::now()));
        Ok(Self { prompt, last_progress: Mutex::new(progress.collect()) })
    }

    /// Fails when the engine has stopped, or a rank makes no progress and does not answer a probe.
    pub(crate) async fn check(&self, engine: &dyn Backend) -> Result<(), ShardError> {
        if let Some(failure) = engine.failure() {
            return Err(ShardError::transient(ProbeError::Stopped(failure)));
        }
        on_all(engine, |rank| self.check_rank(engine, rank)).await
    }

    async fn check_rank(&self, engine: &dyn Backend, rank: usize) -> Result<(), ProbeError> {
        if self.idle_time(engine, rank) >= PROBE_INTERVAL {
            probe(engine, rank, &self.prompt, IDLE_PROBE_TOKENS).await?;
            self.idle_time(engine, rank);
        }
        Ok(())
    }

    /// Returns the time since a rank last made progress.
    fn idle_time(&self, engine: &dyn Backend, rank: usize) -> Duration {
        let progress = engine.progress(rank);
        let last = &mut self.last_progress.lock()[rank];
        if last.0 != progress {
            *last = (progress, Instant::now());
        }
        last.1.elapsed()
    }
}

/// Lets the engine compute a little, and discards the result.
async fn probe(engine: &dyn Backend, rank: usize, prompt: &[TokenId], tokens: u32) -> Result<(), ProbeError> {
    let refused = |status: Status| ProbeError::Refused(status.message().to_owned());
    let (handle, end): (RunningRequest, _) = if let Some(probe) = engine.probe(rank) {
        (Box::new(()), probe.map(Some).boxed())
    } else if engine.task() == ModelTask::Embed {
        let (sender, mut embeddings) = mpsc::channel(1);
        let caller = Caller { rank: Some(rank), ..Caller::default() };
        let handle = engine.embed(vec![prompt.to_vec()], sender, caller).map_err(refused)?;
        (handle, async move { embeddings.recv().await.map(|embedding| embedding.map(drop)) }.boxed())
    } else {
        let (done, end) = oneshot::channel();
        let sink = Box::new(ProbeSink(Some(done)));
        let handle =
            engine.submit(BackendRequest::probe(rank, prompt.to_vec(), tokens), sink).map_err(refused)?;
        (handle, end.map(Result::ok).boxed())
    };

    let limit = engine.stall_limit();
    let before = engine.progress(rank);
    let outcome = tokio::time::timeout(limit, end).await;
    drop(handle);

    match outcome {
        // It is busy with other requests.
        Err(_) if engine.progress(rank) != before => Ok(()),
        Ok(Some(Ok(()))) => Ok(()),
        Ok(Some(Err(status))) => Err(ProbeError::Failed(status.message().to_owned())),
        Ok(None) => Err(ProbeError::Dropped),
        Err(_) => {
            engine.record_stall(rank);
            Err(ProbeError::Stalled(limit))
        }
    }
}

/// Reports the end of a probe.
struct ProbeSink(Option<oneshot::Sender<Result<(), Status>>>);

impl ProbeSink {
    fn end(&mut self, result: Result<(), Status>) {
        if let Some(done) = self.0.take() {
            // The receiver is gone if the probe has timed out.
            let _ = done.send(result);
        }
    }
}

impl RequestSink for ProbeSink {
    fn fail(&mut self, status: Status) {
        self.end(Err(status));
    }
}

impl Sink for ProbeSink {
    fn emit(&mut self, event: RequestEvent) -> SinkResponse {
        match event {
            RequestEvent::End { .. } => self.end(Ok(())),
            RequestEvent::Failed(failure) => self.end(Err(Status::unknown(failure.to_string()))),
            RequestEvent::Prompt(_) | RequestEvent::Token { .. } | RequestEvent::ChoiceEnd { .. } => {}
        }
        SinkResponse::Continue
    }
}
