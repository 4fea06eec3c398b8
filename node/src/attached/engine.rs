//! An attached engine as the backend of a replica.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{BoxStream, StreamExt, try_unfold};
use helixflow_engine::kv::CacheSalt;
use helixflow_engine::sampling::SampledToken;
use helixflow_engine::schedule::{Request, RequestEvent, RequestLimits, RequestRefusal, SinkResponse};
use helixflow_engine::{EngineProgress, check_texts};
use helixflow_model::{FinishReason, LoadReport, ModelTask, Sampling, TokenId, Usage};
use helixflow_proto::error::{Reason, invalid_argument, invalid_argument_because, status};
use tokio_stream::StreamMap;
use tonic::Status;

use super::choice::{ChoiceOptions, ChoiceReader, Step};
use super::client::EngineClient;
use super::dialect::{ChoiceRequest, EngineApi, embeddings, read_scores};
use super::error::EngineError;
use super::partial_tokens::PartialTokens;
use super::process::EngineProcess;
use super::segments::{Segments, Verdict};
use super::token_names::TokenNames;
use super::traffic::{OpenSequences, Rejection, Traffic};
use crate::shard::{
    AttachedOptions, Backend, ChatRoute, EmbeddingSender, PROBE_PRIORITY, RequestSink, RunningRequest,
    refusal_status, text_status, wrong_task,
};

/// Texts that an engine embeds in one call: an answer of any model stays within its limit.
const MAX_TEXTS_PER_CALL: usize = 64;
/// Tokens of one call, unless its only text is longer. Only the end of a call shows that the engine makes progress.
const MAX_TOKENS_PER_CALL: usize = 4096;
/// How often the engine's metrics are read.
const METRICS_INTERVAL: Duration = Duration::from_secs(2);

/// The parameters that have the same name at the engine, which may allow a smaller range.
const PARAMETERS: [&str; 7] =
    ["temperature", "repetition_penalty", "top_p", "top_k", "min_p", "min_tokens", "max_tokens"];

/// The steps of a choice.
type Steps = BoxStream<'static, Result<Step, EngineError>>;

/// An engine that has generated.
pub(crate) struct AttachedEngine {
    pub(super) calls: Calls,
    /// `None` for an engine that somebody else runs.
    pub(super) process: Option<EngineProcess>,
    pub(super) context: usize,
    /// What computes the same tokens, apart from the model.
    pub(super) numerics: String,
    pub(super) stall_limit: Duration,
    /// What its model computes.
    pub(super) task: ModelTask,
    pub(super) chat_route: ChatRoute,
    /// Reads the engine's metrics.
    pub(super) _metrics: AbortOnDrop,
}

/// What a request to the engine needs.
#[derive(Clone)]
pub(super) struct Calls {
    pub(super) client: EngineClient,
    pub(super) api: &'static dyn EngineApi,
    /// The model's name at the engine.
    pub(super) model: String,
    pub(super) partial: Arc<PartialTokens>,
    pub(super) names: Arc<TokenNames>,
    pub(super) traffic: Arc<Traffic>,
    /// Those of this request.
    pub(super) options: Arc<AttachedOptions>,
}

impl Backend for AttachedEngine {
    fn numerics(&self) -> &str {
        &self.numerics
    }

    fn context(&self) -> usize {
        self.context
    }

    fn takes_schemas(&self) -> bool {
        true
    }

    fn submit(
        &self,
        request: Request,
        options: AttachedOptions,
        sink: Box<dyn RequestSink>,
    ) -> Result<RunningRequest, Status> {
        if self.task != ModelTask::Generate {
            return Err(wrong_task(self.task, ModelTask::Generate));
        }
        if options.parsed_chat().is_none() {
            // A continuation may repeat padding ids beyond the vocabulary, whose number only the engine knows.
            let sampled = request.generated.iter().flatten().map(|token| token.0 as usize + 1);
            let vocab_size = sampled.fold(self.calls.partial.vocab_size as usize, usize::max);
            let limits = RequestLimits { context: self.context, vocab_size, pages: usize::MAX };
            limits.check(&request).map_err(|refusal: RequestRefusal| refusal_status(&refusal))?;
        }
        if let Some(field) = self.calls.api.unsupported(&request.sampling) {
            return Err(invalid_argument(
                field,
                format!("unsupported parameter for this replica's engine: {field}"),
            ));
        }
        let tenant = (request.priority != PROBE_PRIORITY).then_some(request.salt);
        let place = self.enter(request.sampling.choices, tenant)?;
        let calls = Calls { options: Arc::new(options), ..self.calls.clone() };
        let task = tokio::spawn(serve(calls, self.context, request, sink, place));
        Ok(Box::new(AbortOnDrop(task.abort_handle())))
    }

    fn task(&self) -> ModelTask {
        self.task
    }

    fn as_attached(&self) -> Option<&AttachedEngine> {
        Some(self)
    }

    fn embed(
        &self,
        texts: Vec<Vec<TokenId>>,
        sender: EmbeddingSender,
        tenant: Option<CacheSalt>,
    ) -> Result<RunningRequest, Status> {
        let vocab_size = self.calls.partial.vocab_size as usize;
        check_texts(&texts, self.context, vocab_size).map_err(|refusal| text_status(&refusal))?;
        let (place, calls) = (self.enter(1, tenant)?, self.calls.clone());
        let task = tokio::spawn(async move {
            let _place = place;
            calls.embed(&texts, &sender).await;
        });
        Ok(Box::new(AbortOnDrop(task.abort_handle())))
    }

    fn load(&self) -> LoadReport {
        self.calls.traffic.load()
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

    /// The process ends when this is dropped.
    fn shut_down(&self) {}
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
        self.calls.traffic.enter(count, tenant).map_err(|rejection| {
            let is_full = matches!(rejection, Rejection::Full { .. });
            status(if is_full { Reason::QueueFull } else { Reason::NoReplica }, rejection.to_string())
        })
    }
}

/// Ends a task when it is dropped.
pub(super) struct AbortOnDrop(pub(super) tokio::task::AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Lets the engine compute a request, and passes the tokens on.
async fn serve(
    calls: Calls,
    context: usize,
    request: Request,
    mut sink: Box<dyn RequestSink>,
    _place: OpenSequences,
) {
    let request = Arc::new(request);
    let outcome = match calls.options.parsed_chat() {
        Some(chat) => calls.run_parsed(chat, context, &request, sink.as_mut()).await,
        None => calls.run(context, &request, sink.as_mut()).await,
    };
    match outcome {
        Ok(Some(usage)) => drop(sink.emit(RequestEvent::End { usage })),
        // The client is gone.
        Ok(None) => {}
        Err(error) => {
            let is_continued = request.generated.iter().any(|tokens| !tokens.is_empty());
            let field = match &*calls.options {
                AttachedOptions { chat: Some(_), .. } => "messages",
                AttachedOptions { json_schema: Some(_), .. } => "response_format",
                _ => "prompt",
            };
            sink.fail(error_status(&error, field, is_continued));
        }
    }
}

impl Calls {
    /// Starts to read how full the KV cache is.
    pub(super) fn read_metrics(&self) -> AbortOnDrop {
        let calls = self.clone();
        let task = tokio::spawn(async move {
            let mut ticks = tokio::time::interval(METRICS_INTERVAL);
            loop {
                ticks.tick().await;
                let metrics = calls.client.get("/metrics").await.unwrap_or_default();
                calls.traffic.set_kv_usage(calls.api.kv_usage(&String::from_utf8_lossy(&metrics)));
            }
        });
        AbortOnDrop(task.abort_handle())
    }

    /// Runs all choices of a request. Returns its usage, or `None` if the client is gone.
    async fn run(
        &self,
        context: usize,
        request: &Arc<Request>,
        sink: &mut dyn RequestSink,
    ) -> Result<Option<Usage>, EngineError> {
        let mut pending = Some(self.traffic.begin_prefill());
        let is_new = request.generated.iter().all(Vec::is_empty);
        let alternatives = request.sampling.prompt_logprobs.filter(|_| is_new);
        if let Some(alternatives) = alternatives
            && sink.emit(RequestEvent::Prompt(self.score_prompt(request, alternatives).await?))
                == SinkResponse::Disconnected
        {
            return Ok(None);
        }
        let mut choices = StreamMap::new();
        for number in 0..request.sampling.choices {
            choices.insert(number, self.choice(context, request, number));
        }
        let earlier = request.generated.iter().map(Vec::len).sum::<usize>();
        let earlier = u32::try_from(earlier).unwrap_or(u32::MAX);
        let prompt = u32::try_from(request.prompt.len()).unwrap_or(u32::MAX);
        let prompt = self.options.chat.as_ref().map_or(prompt, |chat| chat.estimated_tokens);
        let mut usage = Usage { prompt, generated: earlier, replayed: earlier, ..Usage::default() };
        while let Some((choice, step)) = choices.next().await {
            let (response, end) = match step? {
                Step::Token { index, token, logprobs } => {
                    drop(pending.take());
                    usage.generated += 1;
                    let response = sink.emit(RequestEvent::Token { choice, index, token, logprobs });
                    (response, (response == SinkResponse::Stop).then_some(FinishReason::Stop))
                }
                Step::Prompt(tokens) => {
                    usage.prompt = tokens;
                    continue;
                }
                Step::End { finish, cached } => {
                    // Scoring has just put the prompt into the cache.
                    usage.cached = if alternatives.is_some() { 0 } else { usage.cached.max(cached) };
                    (SinkResponse::Continue, Some(finish))
                }
            };
            if response == SinkResponse::Disconnected {
                return Ok(None);
            }
            if let Some(finish) = end {
                // Dropping its stream ends the choice at the engine.
                choices.remove(&choice);
                if sink.emit(RequestEvent::ChoiceEnd { choice, finish }) == SinkResponse::Disconnected {
                    return Ok(None);
                }
            }
        }
        Ok(Some(usage))
    }

    /// Returns the prompt's tokens with their log-probabilities. It takes a request of its own, which all choices share.
    async fn score_prompt(
        &self,
        request: &Request,
        alternatives: u32,
    ) -> Result<Vec<SampledToken>, EngineError> {
        let body = self.api.body(&ChoiceRequest {
            model: &self.model,
            prompt: &request.prompt,
            sampling: &Sampling { logprobs: Some(alternatives), ..Sampling::default() },
            max_tokens: 1,
            seed: 0,
            ends: &[],
            salt: request.salt,
            schema: None,
            echo: true,
        });
        let first = self.client.stream(self.api.path(), &body).await?.next().await?;
        self.traffic.count_token();
        read_scores(&first.unwrap_or_default(), &request.prompt, alternatives, &self.names)
    }

    /// Returns the steps of one choice, which begins with the first call for a step.
    fn choice(&self, context: usize, request: &Arc<Request>, number: u32) -> Steps {
        let earlier = request.generated.get(number as usize).map_or(&[][..], Vec::as_slice);
        let state = (self.clone(), Arc::clone(request), Segments::new(&self.options, earlier), None);
        let steps = try_unfold(state, move |(calls, request, mut segments, mut reader)| async move {
            let step = calls.next_step(context, &request, number, &mut segments, &mut reader).await?;
            Ok(step.map(|step| (step, (calls, request, segments, reader))))
        });
        steps.boxed()
    }

    /// `reader` reads the current segment. Dropping it ends the request at the engine.
    async fn next_step(
        &self,
        context: usize,
        request: &Request,
        number: u32,
        segments: &mut Segments,
        reader: &mut Option<ChoiceReader>,
    ) -> Result<Option<Step>, EngineError> {
        loop {
            if reader.is_none() {
                *reader = self.begin_segment(context, request, number, segments).await?;
            }
            let Some(current) = reader else {
                return Ok(Some(Step::End { finish: FinishReason::Length, cached: 0 }));
            };
            let mut step = current.next().await?;
            let verdict = match &mut step {
                Some(Step::Token { token, .. }) => segments.push(*token),
                // The engine would count what an earlier segment has put into its cache.
                Some(Step::End { cached, .. }) if !segments.tokens().0.is_empty() => {
                    *cached = 0;
                    Verdict::Continue
                }
                _ => Verdict::Continue,
            };
            if verdict != Verdict::Continue {
                *reader = None;
            }
            if verdict != Verdict::Discard {
                return Ok(step);
            }
        }
    }

    /// Sends the request for a segment. Returns `None` if the choice may have no more tokens.
    async fn begin_segment(
        &self,
        context: usize,
        request: &Request,
        number: u32,
        segments: &Segments,
    ) -> Result<Option<ChoiceReader>, EngineError> {
        let Request { prompt, sampling, seed, eos, salt, .. } = request;
        let room = u32::try_from(context.saturating_sub(prompt.len())).unwrap_or(u32::MAX);
        let (appended, repeated) = segments.tokens();
        let first_index = u32::try_from(appended.len()).unwrap_or(u32::MAX);
        let max_tokens = sampling.max_tokens.min(room).saturating_sub(first_index);
        if max_tokens == 0 {
            return Ok(None);
        }
        let ends = sampling.end_tokens(eos);
        let parameters = ChoiceRequest {
            model: &self.model,
            prompt: &[prompt, appended].concat(),
            sampling: &Sampling {
                min_tokens: sampling.min_tokens.saturating_sub(first_index),
                ..sampling.clone()
            },
            max_tokens,
            seed: choice_seed(*seed, number),
            ends: &ends,
            salt: *salt,
            schema: self.options.json_schema.as_ref().filter(|_| segments.has_schema()),
            echo: false,
        };
        let events = match &self.options.chat {
            Some(chat) => self.open_chat(chat, &parameters, context).await?,
            None => self.client.stream(self.api.path(), &self.api.body(&parameters)).await?,
        };
        let options = ChoiceOptions {
            api: self.api,
            partial: Arc::clone(&self.partial),
            names: Arc::clone(&self.names),
            traffic: Arc::clone(&self.traffic),
            logprobs: sampling.logprobs,
            ends,
            generated: repeated.to_vec(),
            first_index,
            is_chat: self.options.chat.is_some(),
        };
        Ok(Some(ChoiceReader::new(events, options)))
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
                let _ = sender.send(Err(error_status(&error, "input", false))).await;
                false
            }
        }
    }

    /// Returns the embeddings of a few texts.
    pub(super) async fn embed_some(&self, texts: &[Vec<TokenId>]) -> Result<Vec<Vec<f32>>, EngineError> {
        let answer = self.client.call(embeddings::PATH, &embeddings::body(&self.model, texts)).await?;
        embeddings::read(answer, texts.len())
    }

    /// Generates one token.
    pub(super) async fn try_out(&self, token: TokenId) -> Result<(), EngineError> {
        let sampling = Sampling { max_tokens: 1, ignore_eos: true, ..Sampling::default() };
        let request = Request {
            prompt: vec![token],
            generated: Vec::new(),
            sampling,
            constraints: Vec::new(),
            seed: 0,
            eos: Vec::new(),
            salt: Default::default(),
            priority: 0,
        };
        match self.choice(2, &Arc::new(request), 0).next().await {
            Some(Ok(Step::Token { .. })) => Ok(()),
            Some(Err(error)) => Err(error),
            Some(Ok(Step::Prompt(_) | Step::End { .. })) | None => {
                Err(EngineError::Failed("the engine has generated nothing".to_owned()))
            }
        }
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

/// Returns the seed of one choice: choices of a request differ, and the first one has the request's own seed.
pub(super) const fn choice_seed(seed: u64, number: u32) -> u64 {
    // An odd constant spreads the numbers over all bits.
    seed.wrapping_add((number as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15))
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
        | EngineError::Unauthorized
        | EngineError::NotFound(_) => status(Reason::NoReplica, text),
        // The replica now waits for its model, which takes an operator, so the gateway must not wait for the replica.
        EngineError::WrongModel { .. } => status(Reason::ModelLoading, text),
        EngineError::Refused(_) => invalid_argument(refused_parameter(&text).unwrap_or(field), text),
        EngineError::Overflow(_) => invalid_argument_because(Reason::PromptTooLong, field, text),
        EngineError::Incomplete => status(Reason::Internal, text),
        EngineError::Differs { .. } => status(Reason::CannotResume, text),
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
            ("400 Bad Request: temperature must be in [0, 2], got 3.0.", Some("temperature")),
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
