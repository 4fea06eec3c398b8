//! Generation on an attached engine, for an answer whose tokens the node decodes.

use std::sync::Arc;

use futures::stream::{BoxStream, StreamExt, try_unfold};
use helixflow_engine::sampling::{Logprobs, SampledToken};
use helixflow_engine::schedule::{RequestEvent, SinkResponse};
use helixflow_model::{FinishReason, Sampling, TokenId, Usage};
use tokio_stream::StreamMap;

use super::calls::Calls;
use super::handoff::EngineInput;
use crate::attached::choice::segments::{Segments, Verdict, raw_text};
use crate::attached::choice::{ChoiceOptions, ChoiceReader, Step};
use crate::attached::dialect::{ChoiceRequest, read_scores};
use crate::attached::error::EngineError;
use crate::attached::traffic::PendingPrompt;
use crate::backend::{BackendRequest, RequestSink};
use crate::offload::offload;

/// The steps of a choice.
type Steps = BoxStream<'static, Result<Step, EngineError>>;

impl Calls {
    /// Runs all choices of a request. Returns its usage, or `None` if the client is gone.
    pub(crate) async fn run(
        &self,
        context: usize,
        request: &Arc<BackendRequest>,
        sink: &mut dyn RequestSink,
        pending: &PendingPrompt<'_>,
    ) -> Result<Option<Usage>, EngineError> {
        let mut timing = self.decode_watch.begin(request.prompt_tokens(), request.sampling.choices);

        let is_new = request.generated.iter().all(Vec::is_empty);
        let alternatives = request.sampling.prompt_logprobs.filter(|_| is_new);
        if let Some(alternatives) = alternatives
            && sink.emit(RequestEvent::Prompt(self.score_prompt(request, alternatives).await?))
                == SinkResponse::Disconnected
        {
            return Ok(None);
        }

        let mut choices = StreamMap::new();
        for number in request.open_choices() {
            choices.insert(number, self.choice(context, request, number));
        }

        let earlier = request.generated.iter().map(Vec::len).sum::<usize>();
        let earlier = u32::try_from(earlier).unwrap_or(u32::MAX);
        let prompt = request.prompt_tokens();
        let mut usage = Usage { prompt, generated: earlier, replayed: earlier, ..Usage::default() };
        while let Some((choice, step)) = choices.next().await {
            let (response, end) = match step? {
                Step::Token { index, token, logprobs } => {
                    pending.record_output();
                    timing.record(1);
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
        request: &Arc<BackendRequest>,
        alternatives: u32,
    ) -> Result<Vec<SampledToken>, EngineError> {
        let sampling = Sampling { logprobs: Some(alternatives), ..Sampling::default() };
        let choice = ChoiceRequest::for_one_token(
            &self.model,
            request.prompt.len(),
            request.priority,
            &sampling,
            request.salt(),
        );
        let body = (self.api.body)(&ChoiceRequest { echo: true, ..choice });

        let first = self.open(body, EngineInput::Tokens(&[&request.prompt])).await?.next().await?;
        self.traffic.count_token();

        let first = first.unwrap_or_default();
        let request = Arc::clone(request);
        let names = Arc::clone(&self.names);
        offload(first.len(), move || read_scores(&first, &request.prompt, alternatives as usize, &names))
            .await
    }

    /// Returns the steps of one choice, which begins with the first call for a step.
    fn choice(&self, context: usize, request: &Arc<BackendRequest>, number: u32) -> Steps {
        let earlier = request.generated.get(number as usize).map_or(&[][..], Vec::as_slice);
        let carries_penalties = request.sampling.frequency_penalty != 0.0 && !self.api.penalizes_prompt;
        let segments = Segments::new(request, number, earlier, carries_penalties);

        // Boxed, because it is moved for each token.
        let state = Box::new((self.clone(), Arc::clone(request), segments, None));
        let steps = try_unfold(state, move |mut state| async move {
            let (calls, request, segments, reader) = &mut *state;
            let step = calls.next_step(context, request, number, segments, reader).await?;
            Ok(step.map(|step| (step, state)))
        });
        steps.boxed()
    }

    /// `reader` reads the current segment. Dropping it ends the request at the engine.
    async fn next_step(
        &self,
        context: usize,
        request: &BackendRequest,
        number: u32,
        segments: &mut Segments,
        reader: &mut Option<ChoiceReader>,
    ) -> Result<Option<Step>, EngineError> {
        while !segments.is_complete() {
            if let Some((index, token)) =
                segments.forced().filter(|(index, _)| *index < token_limit(context, request))
            {
                *reader = None;
                segments.push(token)?;
                let logprobs = request.sampling.logprobs.map(|_| Logprobs { chosen: 0.0, top: Vec::new() });
                return Ok(Some(Step::Token { index, token, logprobs }));
            }

            let step = self.read_step(context, request, number, segments, reader).await;
            if matches!(step, Err(EngineError::Refused(_))) && segments.drop_bias() {
                *reader = None;
                continue;
            }

            let mut step = step?;
            let verdict = match &mut step {
                Some(Step::Token { token, .. }) => segments.push(*token)?,
                Some(Step::End { finish, cached }) => {
                    // The engine would count what an earlier segment has put into its cache.
                    let prompt = u32::try_from(request.prompt.len()).unwrap_or(u32::MAX);
                    *cached = match segments.tokens().0 {
                        [] => *cached,
                        _ if segments.is_first() => prompt.min(*cached),
                        _ => 0,
                    };

                    match finish {
                        FinishReason::Length => Verdict::Continue,
                        _ => segments.end(&request.sampling.end_tokens(&request.eos))?,
                    }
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

        Ok(Some(Step::End { finish: FinishReason::EndOfSequence, cached: 0 }))
    }

    async fn read_step(
        &self,
        context: usize,
        request: &BackendRequest,
        number: u32,
        segments: &Segments,
        reader: &mut Option<ChoiceReader>,
    ) -> Result<Option<Step>, EngineError> {
        if reader.is_none() {
            // Boxed, because the future of every token would have room for it.
            *reader = Box::pin(self.begin_segment(context, request, number, segments)).await?;
        }
        match reader {
            Some(reader) => reader.next().await,
            None => Ok(Some(Step::End { finish: FinishReason::Length, cached: 0 })),
        }
    }

    /// Sends the request for a segment. Returns `None` if the choice may have no more tokens.
    async fn begin_segment(
        &self,
        context: usize,
        request: &BackendRequest,
        number: u32,
        segments: &Segments,
    ) -> Result<Option<ChoiceReader>, EngineError> {
        let BackendRequest { prompt, sampling, eos, .. } = request;
        let (appended, repeated) = segments.tokens();
        let first_index = u32::try_from(appended.len()).unwrap_or(u32::MAX);
        let max_tokens = token_limit(context, request).saturating_sub(first_index);
        if max_tokens == 0 {
            return Ok(None);
        }

        let ends = sampling.end_tokens(eos);
        let parameters = ChoiceRequest {
            model: &self.model,
            prompt_tokens: prompt.len() + appended.len(),
            priority: request.priority,
            sampling: &segments.sampling(sampling),
            max_tokens,
            seed: request.choice_seed(number),
            ends: &ends,
            salt: request.salt(),
            schema: request.json_schema.as_ref().filter(|_| segments.has_schema()),
            allowed: &segments.allowed(),
            echo: false,
        };

        let events = match &request.chat {
            Some(chat) => {
                let tokenizer = request.continuation.as_ref().and_then(|state| state.tokenizer.as_ref());
                let answer =
                    tokenizer.filter(|_| !appended.is_empty()).map(|tokenizer| raw_text(tokenizer, appended));
                let members = answer.map(|answer| chat.with_raw_answer(&answer));
                self.open_chat(request, members.as_ref().unwrap_or(&chat.members), &parameters, context)
                    .await?
            }
            None => self.open((self.api.body)(&parameters), EngineInput::Tokens(&[prompt, appended])).await?,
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
            is_chat: request.chat.is_some(),
        };
        Ok(Some(ChoiceReader::new(events, options)))
    }

    /// Generates one token.
    pub(crate) async fn try_out(&self, token: TokenId) -> Result<(), EngineError> {
        let request = BackendRequest::probe(0, vec![token], 1);
        match self.choice(2, &Arc::new(request), 0).next().await {
            Some(Ok(Step::Token { .. })) => Ok(()),
            Some(Err(error)) => Err(error),
            Some(Ok(Step::Prompt(_) | Step::End { .. })) | None => {
                Err(EngineError::Failed("the engine has generated nothing".to_owned()))
            }
        }
    }
}

/// Returns the maximum length of an answer.
fn token_limit(context: usize, request: &BackendRequest) -> u32 {
    u32::try_from(context.saturating_sub(request.prompt.len()))
        .unwrap_or(u32::MAX)
        .min(request.sampling.max_tokens)
}
