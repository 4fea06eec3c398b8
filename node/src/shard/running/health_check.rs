//! The health check of an engine: counts of steps and layers prove that a busy engine makes progress, a probe request
//! that an idle one works.
//!
//! A living engine is stopped only after its probes have failed, or have had no answer, for its whole stall limit.

use std::time::Duration;

use futures::future::{BoxFuture, try_join_all};
use futures::{FutureExt, TryFutureExt};
use helixflow_actors::{EngineStop, GroupLink, ShardError};
use helixflow_control::{EngineSign, StallTimer};
use helixflow_engine::schedule::{RequestEvent, SinkResponse};
use helixflow_engine::{EngineProgress, Sink};
use helixflow_model::{ModelTask, StopEvidence, TokenId};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};
use tonic::Status;

use crate::backend::{Backend, BackendRequest, Caller, RequestSink, RunningRequest};
use crate::shard::response::own_requests::OwnRequests;

/// An engine without progress for this long gets a probe request. It costs one step, some hundredths of a second of
/// one core.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// How often a probe without an answer looks for other signs of the engine.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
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
    ranks: Vec<Mutex<RankHealth>>,
    /// The probes and quick checks at each rank.
    pub(super) own_requests: Vec<OwnRequests>,
}

/// The recent signs of life of one rank.
struct RankHealth {
    origin: Instant,
    progress: EngineProgress,
    /// Since when it has shown nothing, and has been able to.
    idle_since: Instant,
    timer: StallTimer,
}

impl RankHealth {
    fn new(engine: &dyn Backend, rank: usize) -> Self {
        let now = Instant::now();
        let timer = StallTimer::new(engine.stall_limit());

        Self { origin: now, progress: engine.progress(rank), idle_since: now, timer }
    }

    /// Returns whether the rank has computed something since the last call.
    fn has_advanced(&mut self, progress: EngineProgress) -> bool {
        std::mem::replace(&mut self.progress, progress) != progress
    }

    fn observe(&mut self, sign: EngineSign) {
        self.timer.observe(sign, self.origin.elapsed());
        if sign != EngineSign::Failing {
            self.idle_since = Instant::now();
        }
    }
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
        on_all(engine, |rank| probe_after_start(engine, rank, &prompt)).await?;
        Ok(Self::resume(engine, prompt))
    }

    /// Begins to check an engine that has shown before that it works. One failed probe must not stop it.
    pub(crate) fn resume(engine: &dyn Backend, prompt: Vec<TokenId>) -> Self {
        let ranks = (0..engine.ranks()).map(|rank| Mutex::new(RankHealth::new(engine, rank)));
        let own_requests = (0..engine.ranks()).map(|_| OwnRequests::default()).collect();

        Self { prompt, ranks: ranks.collect(), own_requests }
    }

    /// Fails when the engine has stopped, or a rank has failed its probes for the stall limit.
    pub(crate) async fn check(
        &self,
        engine: &dyn Backend,
        group: Option<&GroupLink>,
    ) -> Result<(), EngineStop> {
        if let Some(failure) = engine.failure() {
            return Err(EngineStop::exited(ShardError::transient(ProbeError::Stopped(failure))));
        }

        let outcome = on_all(engine, |rank| self.check_rank(engine, rank, group)).await;
        outcome.map_err(|error| EngineStop { evidence: StopEvidence::FailedProbes, error })
    }

    async fn check_rank(
        &self,
        engine: &dyn Backend,
        rank: usize,
        group: Option<&GroupLink>,
    ) -> Result<(), ProbeError> {
        let health = &self.ranks[rank];
        if health.lock().has_advanced(engine.progress(rank)) {
            health.lock().observe(EngineSign::Working);
        }
        if health.lock().idle_since.elapsed() < PROBE_INTERVAL {
            return Ok(());
        }

        // A group is probed also while it is out of contact, since only an engine with work notices that a member is gone for good.
        health.lock().observe(EngineSign::Failing);
        let _probing = self.own_requests[rank].begin();
        let mut probe = send_probe(engine, rank, &self.prompt, IDLE_PROBE_TOKENS);

        loop {
            let answer = timeout(SAMPLE_INTERVAL, &mut probe).await.ok();
            let mut health = health.lock();

            let sign = if health.has_advanced(engine.progress(rank)) || matches!(answer, Some(Ok(()))) {
                EngineSign::Working
            } else if engine.is_out_of_files() || group.is_some_and(GroupLink::is_out_of_contact) {
                EngineSign::Unknown
            } else {
                EngineSign::Failing
            };
            health.observe(sign);

            match answer {
                Some(Err(_)) if engine.is_out_of_files() => return Ok(()),
                Some(Err(error)) if health.timer.has_expired() || engine.is_external() => return Err(error),
                Some(Err(error)) => {
                    tracing::info!(rank, %error, "a probe has failed; the engine gets another");
                    return Ok(());
                }
                None if health.timer.has_expired() => return Err(stalled(engine, rank)),
                None if sign == EngineSign::Failing => {}
                _ => return Ok(()),
            }
        }
    }
}

/// Any failure counts here, since the engine has yet to show that it works at all.
async fn probe_after_start(engine: &dyn Backend, rank: usize, prompt: &[TokenId]) -> Result<(), ProbeError> {
    let before = engine.progress(rank);
    let probe = send_probe(engine, rank, prompt, STARTUP_PROBE_TOKENS);

    match timeout(engine.stall_limit(), probe).await {
        Ok(outcome) => outcome,
        // It is slow, but it computes.
        Err(_) if engine.progress(rank) != before => Ok(()),
        Err(_) => Err(stalled(engine, rank)),
    }
}

fn stalled(engine: &dyn Backend, rank: usize) -> ProbeError {
    engine.record_stall(rank);
    ProbeError::Stalled(engine.stall_limit())
}

/// Lets the engine compute a little, and discards the result. Dropping the future cancels the request.
fn send_probe<'a>(
    engine: &'a dyn Backend,
    rank: usize,
    prompt: &'a [TokenId],
    tokens: u32,
) -> BoxFuture<'a, Result<(), ProbeError>> {
    Box::pin(async move {
        let (_request, end) = submit_probe(engine, rank, prompt, tokens)
            .map_err(|status| ProbeError::Refused(status.message().to_owned()))?;

        let outcome = end.await.ok_or(ProbeError::Dropped)?;
        outcome.map_err(|status| ProbeError::Failed(status.message().to_owned()))
    })
}

/// The outcome of a probe; `None` if the engine has dropped it.
type ProbeEnd = BoxFuture<'static, Option<Result<(), Status>>>;

fn submit_probe(
    engine: &dyn Backend,
    rank: usize,
    prompt: &[TokenId],
    tokens: u32,
) -> Result<(RunningRequest, ProbeEnd), Status> {
    if let Some(probe) = engine.probe(rank) {
        return Ok((Box::new(()), probe.map(Some).boxed()));
    }

    if engine.task() == ModelTask::Embed {
        let (sender, mut embeddings) = mpsc::channel(1);
        let caller = Caller { rank: Some(rank), ..Caller::default() };
        let request = engine.embed(vec![prompt.to_vec()], sender, caller)?;

        let end = async move { embeddings.recv().await.map(|embedding| embedding.map(drop)) };
        return Ok((request, end.boxed()));
    }

    let (done, end) = oneshot::channel();
    let sink = Box::new(ProbeSink(Some(done)));
    let request = engine.submit(BackendRequest::probe(rank, prompt.to_vec(), tokens), sink)?;
    Ok((request, end.map(Result::ok).boxed()))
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

#[cfg(test)]
mod tests {
    use helixflow_model::LoadReport;
    use tokio::time::sleep;

    use super::*;
    use crate::backend::BackendCall;

    const STALL_LIMIT: Duration = Duration::from_secs(120);

    /// An engine whose probes fail in a span of seconds after its start.
    struct FlakyEngine {
        started: Instant,
        failing: std::ops::Range<u64>,
        hangs: bool,
        is_external: bool,
        is_out_of_files: bool,
    }

    impl Backend for FlakyEngine {
        fn probe(&self, _: usize) -> Option<BackendCall<'static, ()>> {
            Some(match self.failing.contains(&self.started.elapsed().as_secs()) {
                true if self.hangs => std::future::pending().boxed(),
                true => std::future::ready(Err(Status::unavailable("connection closed"))).boxed(),
                false => std::future::ready(Ok(())).boxed(),
            })
        }

        fn is_out_of_files(&self) -> bool {
            self.is_out_of_files
        }

        fn is_external(&self) -> bool {
            self.is_external
        }

        fn stall_limit(&self) -> Duration {
            STALL_LIMIT
        }

        fn numerics(&self) -> &'static str {
            ""
        }

        fn context(&self) -> usize {
            0
        }

        fn submit(&self, _: BackendRequest, _: Box<dyn RequestSink>) -> Result<RunningRequest, Status> {
            Err(Status::unimplemented("it takes only probes"))
        }

        fn load(&self) -> LoadReport {
            LoadReport::default()
        }

        fn progress(&self, _: usize) -> EngineProgress {
            EngineProgress::default()
        }

        fn failure(&self) -> Option<String> {
            None
        }

        fn drain(&self) {}

        fn shut_down(&self) {}
    }

    fn failing(seconds: std::ops::Range<u64>) -> FlakyEngine {
        FlakyEngine {
            started: Instant::now(),
            failing: seconds,
            hangs: false,
            is_external: false,
            is_out_of_files: false,
        }
    }

    /// Checks an engine for ten minutes, and returns the second in which it is stopped.
    async fn stopped_at(engine: FlakyEngine) -> Option<u64> {
        let health = HealthCheck::start(&engine, Vec::new()).await.unwrap();
        while engine.started.elapsed() < Duration::from_secs(600) {
            sleep(Duration::from_secs(1)).await;
            if let Err(stop) = health.check(&engine, None).await {
                assert_eq!(stop.evidence, StopEvidence::FailedProbes);
                return Some(engine.started.elapsed().as_secs());
            }
        }

        None
    }

    #[tokio::test(start_paused = true)]
    async fn failed_probes_within_the_stall_limit_stop_no_engine() {
        assert_eq!(stopped_at(failing(10..11)).await, None);
        assert_eq!(stopped_at(failing(10..129)).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn an_engine_is_stopped_once_its_probes_have_failed_or_hung_for_the_stall_limit() {
        assert_eq!(stopped_at(failing(10..600)).await, Some(130));
        assert_eq!(stopped_at(FlakyEngine { hangs: true, ..failing(10..600) }).await, Some(130));
    }

    #[tokio::test(start_paused = true)]
    async fn probes_that_never_leave_the_node_stop_no_engine() {
        assert_eq!(stopped_at(FlakyEngine { is_out_of_files: true, ..failing(10..600) }).await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn an_external_engine_leaves_the_routing_with_its_first_failed_probe() {
        assert_eq!(stopped_at(FlakyEngine { is_external: true, ..failing(10..11) }).await, Some(10));
    }
}
