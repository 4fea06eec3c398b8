//! An attached engine as the backend of a replica.

use std::sync::Arc;
use std::time::Duration;

use helixflow_control::QueuedRequest;
use helixflow_engine::kv::CacheSalt;
use helixflow_engine::schedule::{RequestEvent, RequestLimits};
use helixflow_engine::{EngineProgress, check_texts};
use helixflow_model::{CacheLosses, LoadReport, ModelTask, ReplicaRole, TokenId, WeightsId};
use helixflow_proto::error::{Reason, invalid_argument, invalid_argument_because, stall_status, status};
use helixflow_proto::v1::{ShardTranscribeRequest, Transcription};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use super::adapters::{AdapterSet, AdapterUse};
use super::client::EngineClient;
use super::crash_watch::CrashWatch;
use super::dialect::transfer::Transfer;
use super::dialect::{EngineApi, embeddings, series_of_rank};
use super::error::EngineError;
use super::partial_tokens::PartialTokens;
use super::process::EngineProcess;
use super::token_names::TokenNames;
use super::traffic::{OpenSequences, Rejection, Traffic};
use super::transfer::Handoff;
use crate::backend::{
    Backend, BackendCall, BackendRequest, ChatRoute, EmbeddingSender, EngineChat, PrefillJob, RequestSink,
    RerankTexts, RunningRequest, TicketStream, refusal_status, text_status, wrong_role, wrong_task,
};

/// Texts that an engine embeds in one call: an answer of any model stays within its limit.
const MAX_TEXTS_PER_CALL: usize = 64;
/// Tokens of one call, unless its only text is longer. Only the end of a call shows that the engine makes progress.
const MAX_TOKENS_PER_CALL: usize = 4096;
/// The interval at which the engine's metrics are read.
const METRICS_INTERVAL: Duration = Duration::from_secs(2);

/// The parameters that have the same name at the engine, which may allow a smaller range.
const PARAMETERS: [&str; 7] =
    ["temperature", "repetition_penalty", "top_p", "top_k", "min_p", "min_tokens", "max_tokens"];

/// An engine that has generated, or one of its data-parallel ranks.
#[derive(Clone)]
pub(crate) struct AttachedEngine {
    pub(super) calls: Calls,
    /// `None` for an engine that somebody else runs.
    pub(super) process: Option<Arc<EngineProcess>>,
    pub(super) context: usize,
    /// Its numerics class, without the part that names the model.
    pub(super) numerics: String,
    pub(super) stall_limit: Duration,
    /// The task of its model.
    pub(super) task: ModelTask,
    pub(super) chat_route: ChatRoute,
    pub(super) adapters: Option<Arc<AdapterSet>>,
    /// Reads the engine's metrics, for all its data-parallel ranks.
    pub(super) _metrics: Arc<AbortOnDropHandle<()>>,
}

/// The connection to the engine, with the state that its requests share.
#[derive(Clone)]
pub(super) struct Calls {
    pub(super) client: EngineClient,
    pub(super) api: &'static dyn EngineApi,
    /// The model's name at the engine.
    pub(super) model: String,
    pub(super) partial: Arc<PartialTokens>,
    pub(super) names: Arc<TokenNames>,
    pub(super) traffic: Arc<Traffic>,
    pub(super) crash_watch: Arc<CrashWatch>,
    /// Present in a deployment with prefill replicas.
    pub(super) transfer: Option<Transfer>,
    /// Present in the calls of a request that has been given some.
    pub(super) handoff: Option<Arc<Handoff>>,
}

impl Backend for AttachedEngine {
    fn numerics(&self) -> &str {
        &self.numerics
    }

    fn context(&self) -> usize {
        self.context
    }

    fn is_attached(&self) -> bool {
        true
    }

    fn submit(&self, request: BackendRequest, sink: Box<dyn RequestSink>) -> Result<RunningRequest, Status> {
        if self.task != ModelTask::Generate {
            return Err(wrong_task(self.task, ModelTask::Generate));
        }
        match self.role().filter(|_| request.tenant.is_some()) {
            Some(ReplicaRole::Prefill) => return Err(wrong_role()),
            Some(ReplicaRole::DecodeOnly) if request.prefill.is_none() => return Err(wrong_role()),
            _ => {}
        }
        if request.parsed_chat().is_none() {
            // A continuation may repeat padding ids beyond the vocabulary, whose number only the engine knows.
            let sampled = request.generated.iter().flatten().map(|token| token.0 as usize + 1);
            let vocab_size = sampled.fold(self.calls.partial.vocab_size as usize, usize::max);
            let limits = RequestLimits { context: self.context, vocab_size, pages: usize::MAX };
            let checked = limits.check_input(&request.prompt, &request.generated, &request.sampling);
            checked.map_err(|refusal| refusal_status(&refusal))?;
        }
        if let Some(field) = self.calls.api.unsupported(&request.sampling) {
            return Err(invalid_argument(
                field,
                format!("unsupported parameter for this replica's engine: {field}"),
            ));
        }
        let place = self.enter(request.sampling.choices, request.tenant)?;
        let adapter = self
            .adapters
            .as_ref()
            .zip(request.adapter.as_ref())
            .map(|(set, adapter)| set.acquire(adapter))
            .transpose()?;
        let task = tokio::spawn(serve(self.calls.clone(), self.context, request, adapter, sink, place));
        Ok(Box::new(AbortOnDropHandle::new(task)))
    }

    fn role(&self) -> Option<ReplicaRole> {
        self.calls.transfer.map(Transfer::role)
    }

    fn prefill(&self, job: PrefillJob) -> Result<TicketStream, Status> {
        self.start_prefill(job)
    }

    fn task(&self) -> ModelTask {
        self.task
    }

    fn chat_route(&self) -> Option<ChatRoute> {
        Some(self.chat_route)
    }

    fn tokenize(&self, chat: EngineChat, tenant: CacheSalt) -> BackendCall<'_, Vec<TokenId>> {
        Box::pin(self.tokenize_chat(chat, tenant))
    }

    fn rerank(
        &self,
        texts: RerankTexts,
        pairs: Vec<Vec<TokenId>>,
        sender: EmbeddingSender,
        tenant: CacheSalt,
        is_suspect: bool,
    ) -> Result<RunningRequest, Status> {
        self.start_rerank(texts, pairs, sender, tenant, is_suspect)
    }

    fn transcribe(
        &self,
        request: ShardTranscribeRequest,
        tenant: CacheSalt,
    ) -> Result<BackendCall<'static, Transcription>, Status> {
        self.start_transcription(request, tenant)
    }

    fn probe(&self) -> Option<BackendCall<'static, ()>> {
        self.probe_route()
    }

    fn embed(
        &self,
        texts: Vec<Vec<TokenId>>,
        sender: EmbeddingSender,
        tenant: Option<CacheSalt>,
        is_suspect: bool,
    ) -> Result<RunningRequest, Status> {
        let vocab_size = self.calls.partial.vocab_size as usize;
        check_texts(&texts, self.context, vocab_size).map_err(|refusal| text_status(&refusal))?;
        let (place, mut calls) = (self.enter(1, tenant)?, self.calls.clone());
        let task = tokio::spawn(async move {
            let (turn, traffic) = (calls.wait_for_probation(is_suspect).await, Arc::clone(&calls.traffic));
            let _places = (place, traffic.wait_for_slot(tenant).await);
            calls.begin_attempt(turn, 1);
            calls.embed(&texts, &sender).await;
        });
        Ok(Box::new(AbortOnDropHandle::new(task)))
    }

    fn adapters(&self) -> Option<Vec<WeightsId>> {
        self.adapters.as_ref().map(|set| set.loaded())
    }

    fn load(&self) -> LoadReport {
        self.calls.traffic.load()
    }

    fn cache_losses(&self) -> CacheLosses {
        self.calls.traffic.queue.cache.losses()
    }

    fn progress(&self) -> EngineProgress {
        self.calls.traffic.progress()
    }

    fn failure(&self) -> Option<String> {
        match &self.process {
            Some(process) => process.ended(),
            None => self.calls.client.model_mismatch(),
        }
    }

    fn stall_limit(&self) -> Duration {
        self.stall_limit
    }

    fn drain(&self) {
        self.calls.traffic.drain();
    }

    fn record_stall(&self) {
        self.calls.traffic.record_stall();
    }

    /// The process ends when this is dropped.
    fn shut_down(&self) {
        self.calls.traffic.stop();
    }
}

impl AttachedEngine {
    /// Admits this many sequences.
    pub(super) fn enter(&self, count: u32, tenant: Option<CacheSalt>) -> Result<OpenSequences, Status> {
        if self.failure().is_some() {
            return Err(status(
                Reason::NoReplica,
                "the engine has failed; send the request to another replica",
            ));
        }
        if let (Some(process), Some(_)) = (&self.process, tenant) {
            process.note_request();
        }
        self.calls.traffic.enter(count, tenant).map_err(|rejection| {
            let is_full = matches!(rejection, Rejection::Full { .. });
            status(if is_full { Reason::QueueFull } else { Reason::NoReplica }, rejection.to_string())
        })
    }
}

/// Lets the engine compute a request, and passes the tokens on.
async fn serve(
    mut calls: Calls,
    context: usize,
    mut request: BackendRequest,
    adapter: Option<AdapterUse>,
    mut sink: Box<dyn RequestSink>,
    _place: OpenSequences,
) {
    if let Some(adapter) = &adapter {
        calls.model.clone_from(&adapter.model);
        let loaded = tokio::select! {
            loaded = adapter.wait_until_loaded() => loaded,
            error = calls.traffic.stopped() => Err(error_status(&error, "model", false)),
        };
        if let Err(status) = loaded {
            return sink.fail(status);
        }
    }
    request.cache_epoch = calls.traffic.cache_epoch();
    calls.handoff =
        request.prefill.take().map(|peers| Arc::new(Handoff::new(peers, request.prompt_tokens())));
    let (cached, request) = (calls.cached_tokens(&request), Arc::new(request));
    cached.into_iter().for_each(|tokens| sink.expect_cached(tokens));
    let mut queued = queued(&request, cached);
    if calls.handoff.is_some() {
        queued.uncached = 0;
    }
    let (turn, traffic) = (calls.wait_for_probation(request.is_suspect).await, Arc::clone(&calls.traffic));
    let pending = traffic.begin_prefill(traffic.wait_for_turn(request.tenant, queued).await);
    if request.tenant.is_some() {
        calls.begin_attempt(turn, request.sampling.choices);
    }
    let run = async {
        match request.parsed_chat() {
            Some(chat) => calls.run_parsed(chat, context, &request, sink.as_mut(), &pending).await,
            None => calls.run(context, &request, sink.as_mut(), &pending).await,
        }
    };
    let outcome = tokio::select! {
        biased;
        error = pending.stopped() => Err(error),
        error = calls.traffic.interrupted(), if request.tenant.is_some() => Err(error),
        error = pending.cache_abandoned(request.cache_epoch), if calls.transfer.is_some() && request.tenant.is_some() => Err(error),
        outcome = run => outcome,
    };
    calls.handoff.iter().for_each(|handoff| sink.record_handoff(handoff.computed_by()));
    match outcome {
        Ok(Some(usage)) => drop(sink.emit(RequestEvent::End { usage })),
        // The client is gone.
        Ok(None) => {}
        Err(error) => {
            let is_continued = request.generated.iter().any(|tokens| !tokens.is_empty());
            let field = match &*request {
                BackendRequest { chat: Some(_), .. } => "messages",
                BackendRequest { json_schema: Some(_), .. } => "response_format",
                _ => "prompt",
            };
            sink.fail(calls.failure_status(&error, field, is_continued).await);
        }
    }
    calls.traffic.queue.cache.release(request.salt(), &request.prompt);
}

/// Describes a request for the queue. `cached` is known from the engine's events, and otherwise the gateway's estimate counts.
fn queued(request: &BackendRequest, cached: Option<u32>) -> QueuedRequest {
    let (hint, tokens) = (request.cache_hint, request.prompt_tokens());
    QueuedRequest {
        tenant: request.tenant.unwrap_or_default().0,
        priority: request.priority,
        sequences: request.open_choices().count() as u32,
        uncached: tokens.saturating_sub(cached.unwrap_or(hint.cached_tokens)),
        is_resumed: request.generated.iter().any(|tokens| !tokens.is_empty()),
        continues_session: hint.continues_session
            && cached.is_none_or(|cached| cached > hint.cached_tokens / 2),
    }
}

/// Starts to read the KV cache usage and the queue of each data-parallel rank.
pub(super) fn read_metrics(
    ranks: Vec<Calls>,
    is_asleep: Arc<tokio::sync::Mutex<bool>>,
) -> AbortOnDropHandle<()> {
    let task = tokio::spawn(async move {
        let Some(first) = ranks.first() else { return };
        let mut ticks = tokio::time::interval(METRICS_INTERVAL);
        loop {
            ticks.tick().await;
            let is_asleep = is_asleep.lock().await;
            if *is_asleep {
                continue;
            }
            let metrics = first.client.get("/metrics").await.unwrap_or_default();
            let metrics = String::from_utf8_lossy(&metrics);
            for (rank, calls) in ranks.iter().enumerate() {
                let own = (ranks.len() > 1).then(|| series_of_rank(&metrics, rank));
                calls.traffic.set_engine_load(calls.api.read_load(own.as_deref().unwrap_or(&metrics)));
            }
        }
    });
    AbortOnDropHandle::new(task)
}

impl Calls {
    /// Returns the cached tokens of a prompt, if the engine reports them and the node has rendered it.
    pub(super) fn cached_tokens(&self, request: &BackendRequest) -> Option<u32> {
        request
            .chat
            .is_none()
            .then(|| self.traffic.queue.cache.cached_tokens(request.salt(), &request.prompt))?
    }

    /// Lets the engine embed texts, a few at a time, and passes the embeddings on.
    async fn embed(&self, texts: &[Vec<TokenId>], sender: &EmbeddingSender) {
        for texts in calls(texts) {
            if !self.pass_on(self.embed_some(texts).await, sender).await {
                return;
            }
        }
    }

    /// Sends the results of one call. Returns whether the call has succeeded.
    pub(super) async fn pass_on(
        &self,
        results: Result<Vec<Vec<f32>>, EngineError>,
        sender: &EmbeddingSender,
    ) -> bool {
        // If sending fails, nobody waits any more, and this task is about to end.
        match results {
            Ok(embeddings) => {
                for embedding in embeddings {
                    self.traffic.count_token();
                    let _ = sender.send(Ok(embedding)).await;
                }
                true
            }
            Err(error) => {
                let _ = sender.send(Err(self.failure_status(&error, "input", false).await)).await;
                false
            }
        }
    }

    /// Returns the embeddings of a few texts.
    pub(super) async fn embed_some(&self, texts: &[Vec<TokenId>]) -> Result<Vec<Vec<f32>>, EngineError> {
        let answer = self.client.call(embeddings::PATH, embeddings::body(&self.model, texts)).await?;
        embeddings::read(answer, texts.len())
    }
}

/// Divides texts into the calls that embed them.
pub(super) fn calls(mut texts: &[Vec<TokenId>]) -> impl Iterator<Item = &[Vec<TokenId>]> {
    std::iter::from_fn(move || {
        let mut tokens = 0;
        let fits = |text: &&Vec<TokenId>| {
            tokens += text.len();
            tokens <= MAX_TOKENS_PER_CALL
        };
        let count = texts.iter().take(MAX_TEXTS_PER_CALL).take_while(fits).count().max(1);
        let (call, rest) = texts.split_at_checked(count)?;
        texts = rest;
        Some(call)
    })
}

/// Returns the status for the client, or for the gateway, which asks another replica. `field` is blamed for a refusal that
/// names no parameter.
pub(super) fn error_status(error: &EngineError, field: &str, is_continued: bool) -> Status {
    let text = error.to_string();
    match error {
        // With tokens, a gateway takes a full queue for that of a client that does not read.
        EngineError::Busy(_) if !is_continued => status(Reason::QueueFull, text),
        EngineError::Busy(_)
        | EngineError::Failed(_)
        | EngineError::Stopped
        | EngineError::RankLost
        | EngineError::Unauthorized
        | EngineError::NotFound(_) => status(Reason::NoReplica, text),
        // The replica now waits for its model, which takes an operator, so the gateway must not wait for the replica.
        EngineError::WrongModel { .. } => status(Reason::ModelLoading, text),
        // Another engine has accepted the request, so it is not the client's fault.
        EngineError::Refused(_) | EngineError::Overflow(_) if is_continued => {
            status(Reason::CannotResume, text)
        }
        EngineError::Refused(_) => invalid_argument(refused_parameter(&text).unwrap_or(field), text),
        EngineError::Overflow(_) => invalid_argument_because(Reason::PromptTooLong, field, text),
        EngineError::Drained => status(Reason::Draining, text),
        EngineError::Incomplete => status(Reason::Internal, text),
        EngineError::Differs { .. } | EngineError::CannotContinue(_) => status(Reason::CannotResume, text),
        EngineError::Stalled => stall_status(Reason::NoReplica, text),
        // Clients would repeat the request after any other kind of error.
        EngineError::CausedStall => stall_status(Reason::InvalidParameter, text),
    }
}

/// Returns the parameter that an engine's message, such as "temperature must be in [0, 2]", is about.
fn refused_parameter(message: &str) -> Option<&'static str> {
    PARAMETERS.into_iter().find(|name| message.contains(&format!("{name} must ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_the_parameter_that_is_out_of_the_engines_range() {
        for (message, parameter) in [
            ("400 Bad BackendRequest: temperature must be in [0, 2], got 3.0.", Some("temperature")),
            ("repetition_penalty must be in (0, 2] (1.0 = no penalty), got 3.0.", Some("repetition_penalty")),
            ("the schema's property temperature has no type", None),
        ] {
            assert_eq!(refused_parameter(message), parameter);
        }
    }

    #[test]
    fn a_call_has_a_bounded_number_of_texts_and_of_tokens() {
        let lengths = |texts: &[usize]| {
            let texts: Vec<_> = texts.iter().map(|length| vec![TokenId(0); *length]).collect();
            calls(&texts).map(<[_]>::len).collect::<Vec<_>>()
        };
        assert_eq!(lengths(&[1; 130]), [64, 64, 2]);
        assert_eq!(lengths(&[5000, 2000, 2000, 2000, 5000]), [1, 2, 1, 1]);
        assert_eq!(lengths(&[]), [0; 0]);
    }
}
