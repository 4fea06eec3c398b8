//! Chats through the engine's own route.

use std::borrow::Cow;

use futures::TryStreamExt;
use futures::stream::{BoxStream, StreamExt, once, select_all, try_unfold};
use helixflow_engine::schedule::SinkResponse;
use helixflow_model::{Sampling, TokenId, Usage};
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::{AnswerPrefix, ChoiceEnd, FinishReason};
use serde_json::{Map, Value};

use super::calls::Calls;
use super::handoff::EngineInput;
use crate::attached::choice::bias::with_frequency_penalty;
use crate::attached::choice::parsed::{ParsedChoice, Prefill};
use crate::attached::client::Events;
use crate::attached::dialect::ChoiceRequest;
use crate::attached::dialect::chat::{self, ChatEvent, ChatUsage};
use crate::attached::error::EngineError;
use crate::attached::traffic::PendingPrompt;
use crate::backend::{BackendRequest, EngineChat, RequestSink};

/// A chunk or the end of a choice, and what the choice adds to the request's usage.
type Message = (Event, Usage);

impl Calls {
    /// Sends one choice of a chat, and returns its events once the engine has accepted it.
    pub(crate) async fn open_chat(
        &self,
        request: &BackendRequest,
        members: &Map<String, Value>,
        choice: &ChoiceRequest<'_>,
        context: usize,
    ) -> Result<Events, EngineError> {
        // Only the engine knows how much room the prompt leaves. It refuses a limit beyond that, and without one it stops at the context.
        let mut has_limit = (choice.max_tokens as usize) < context;
        let mut members = Cow::Borrowed(members);
        let mut may_miss_image = request.chat.as_ref().is_some_and(|chat| chat.has_images);
        let mut efforts = self.efforts.begin(request.chat.as_ref());

        loop {
            let mut body = chat::body(self.api, choice, &members, request.parsed_chat().is_some());
            efforts.apply(&mut body);
            if let Some(members) = body.as_object_mut().filter(|_| !has_limit) {
                members.remove("max_tokens");
            }

            let has_budget = members.contains_key(EngineChat::THINKING_BUDGET);
            let opened = async {
                let mut events = self.open(body, EngineInput::Chat).await?;
                request.accepted.cancel();

                // After status 200, vLLM refuses a budget in the first event, and misses an image in the second.
                for index in 0..if may_miss_image { 2 } else { usize::from(has_budget) } {
                    events.peek(index).await?.as_deref().map(ChatEvent::read).transpose()?;
                }

                Ok(events)
            };

            match opened.await {
                Err(EngineError::Refused(text)) if chat::is_overflow(&text) => {
                    if !std::mem::take(&mut has_limit) {
                        return Err(EngineError::Overflow(text));
                    }
                }
                // vLLM takes a budget only with a reasoning parser, and agents send one to every model.
                Err(EngineError::Refused(text))
                    if text.contains(EngineChat::THINKING_BUDGET) && has_budget =>
                {
                    members.to_mut().remove(EngineChat::THINKING_BUDGET);
                }
                // vLLM's two caches of images drift apart, as after a refused request. The failure mends them.
                Err(EngineError::Failed(_)) if may_miss_image => may_miss_image = false,
                Err(EngineError::Refused(text)) if efforts.retry_after(&text) => {}
                Err(error) => return Err(error.on_optional_route()),
                Ok(events) => {
                    efforts.remember();
                    return Ok(events);
                }
            }
        }
    }

    /// Runs all choices of a chat whose answer the engine parses. Returns its usage, or `None` if the client is gone.
    pub(crate) async fn run_parsed(
        &self,
        chat: &EngineChat,
        context: usize,
        request: &BackendRequest,
        sink: &mut dyn RequestSink,
        pending: &PendingPrompt<'_>,
    ) -> Result<Option<Usage>, EngineError> {
        let choice = |number| once(self.parsed_choice(chat, context, request, number)).try_flatten().boxed();
        let mut choices = select_all(request.open_choices().map(choice));
        let replayed =
            u32::try_from(request.generated.iter().map(Vec::len).sum::<usize>()).unwrap_or(u32::MAX);
        let mut usage = Usage { prompt: chat.estimated_tokens, replayed, ..Usage::default() };
        let mut cached = None;
        let mut timing = self.decode_watch.begin(chat.estimated_tokens, request.sampling.choices);

        while let Some((event, used)) = choices.try_next().await? {
            pending.record_output();
            if let Event::Chunk(chunk) = &event {
                timing.record(chunk.token_ids.len().max(1));
            }

            if let Event::ChoiceEnd(_) = event {
                usage.prompt = if used.prompt == 0 { usage.prompt } else { used.prompt };
                usage.generated = usage.generated.saturating_add(used.generated);
                // Later choices find the prompt of the first one in the cache.
                cached = Some(used.cached.min(cached.unwrap_or(u32::MAX)));
            }

            if sink.forward(event) == SinkResponse::Disconnected {
                return Ok(None);
            }
        }

        Ok(Some(Usage { cached: cached.filter(|_| self.api.takes_cache_salt).unwrap_or(0), ..usage }))
    }

    async fn parsed_choice<'a>(
        &'a self,
        chat: &EngineChat,
        context: usize,
        request: &BackendRequest,
        number: u32,
    ) -> Result<BoxStream<'a, Result<Message, EngineError>>, EngineError> {
        let BackendRequest { sampling, generated, .. } = request;
        let generated = generated.get(number as usize).cloned().unwrap_or_default();
        let sent = request.sent_text.get(number as usize).cloned().unwrap_or_default();
        let prefix = sent.prefix.as_ref().filter(|_| request.continuation.is_some());

        let mut parameters = ChoiceRequest {
            model: &self.model,
            prompt_tokens: 0,
            priority: request.priority,
            sampling,
            max_tokens: 1,
            seed: request.choice_seed(number),
            ends: &sampling.end_tokens(&[]),
            salt: request.salt(),
            schema: request.json_schema.as_ref(),
            allowed: &[],
            echo: false,
        };

        let (members, prefill) =
            self.with_answer_prefix(request, chat, prefix, &generated, &parameters, context).await?;
        let prefilled = prefill.as_ref().map_or(0, |prefill| prefill.prefix.tokens);
        if prefilled >= sampling.max_tokens {
            let end =
                ChoiceEnd { choice: number, reason: FinishReason::Length.into(), ..ChoiceEnd::default() };
            return Ok(once(async { Ok((Event::ChoiceEnd(end), Usage::default())) }).boxed());
        }

        let mut rest =
            Sampling { min_tokens: sampling.min_tokens.saturating_sub(prefilled), ..sampling.clone() };
        if self.api.returns_chat_token_ids {
            rest.logit_bias =
                with_frequency_penalty(sampling, generated.get(..prefilled as usize).unwrap_or_default());
        }

        parameters.sampling = &rest;
        parameters.max_tokens =
            (sampling.max_tokens - prefilled).min(u32::try_from(context).unwrap_or(u32::MAX));

        let events = self.open_chat(request, &members, &parameters, context).await?;
        let state = Some((events, ParsedChoice::new(number, generated, &sent).after(prefill)));
        Ok(try_unfold(state, move |state| async move {
            let Some((mut events, mut choice)) = state else { return Ok(None) };
            let message = self.next_message(&mut events, &mut choice).await?;
            let rest = matches!(message.0, Event::Chunk(_)).then_some((events, choice));
            Ok(Some((message, rest)))
        })
        .boxed())
    }

    /// Returns the members of a chat whose prompt ends with the prefix of its answer, or the unchanged ones if the engine cannot
    /// continue that. `one_token` is the request for a single token.
    async fn with_answer_prefix<'a>(
        &self,
        request: &BackendRequest,
        chat: &'a EngineChat,
        prefix: Option<&AnswerPrefix>,
        generated: &[TokenId],
        one_token: &ChoiceRequest<'_>,
        context: usize,
    ) -> Result<(Cow<'a, Map<String, Value>>, Option<Prefill>), EngineError> {
        // Token ids would replace the images. With stop strings, the engine has held back the text of the last tokens.
        let takes_tokens =
            self.api.returns_chat_token_ids && !chat.has_images && one_token.sampling.stop.is_empty();
        let unchanged = (Cow::Borrowed(&chat.members), None);

        let Some((prefix, tokens)) =
            prefix.and_then(|prefix| Some((prefix.clone(), generated.get(..prefix.tokens as usize)?)))
        else {
            return Ok(unchanged);
        };

        if takes_tokens {
            let prompt =
                [&self.rendered_prompt(request, &chat.members, one_token, context).await?, tokens].concat();
            let members = chat::with_prompt(&chat.members, &prompt);

            // vLLM ignores the ids before 0.28, and since 0.36 without `--enable-prompt-token-ids`.
            if self.rendered_prompt(request, &members, one_token, context).await?.len() == prompt.len() {
                return Ok((Cow::Owned(members), Some(Prefill::tokens(prefix, prompt.len()))));
            }
        }

        // A message cannot end inside its reasoning, and templates differ in what they keep of it.
        if prefix.bytes != prefix.content.len() as u64 || prefix.content.trim().is_empty() {
            return Ok(unchanged);
        }

        Ok((Cow::Owned(chat.with_answer(prefix.content.trim_end())), Some(Prefill::text(prefix))))
    }

    /// Returns the tokens of a chat from the first event of an answer, since the route that tokenizes ignores some of its members. The
    /// prefill is not wasted: the continuation finds it in the prefix cache.
    async fn rendered_prompt(
        &self,
        request: &BackendRequest,
        members: &Map<String, Value>,
        one_token: &ChoiceRequest<'_>,
        context: usize,
    ) -> Result<Vec<TokenId>, EngineError> {
        let sampling = Sampling { min_tokens: 0, ..one_token.sampling.clone() };
        let choice = ChoiceRequest { sampling: &sampling, ..*one_token };
        let first = self.open_chat(request, members, &choice, context).await?.next().await?;
        let tokens = ChatEvent::read(&first.ok_or_else(EngineError::unfinished)?)?
            .and_then(|event| event.prompt_token_ids);
        tokens
            .ok_or_else(|| EngineError::CannotContinue("it does not report the tokens of a chat".to_owned()))
    }

    async fn next_message(
        &self,
        events: &mut Events,
        choice: &mut ParsedChoice,
    ) -> Result<Message, EngineError> {
        while let Some(event) = events.next().await?.map(|data| ChatEvent::read(&data)).transpose()?.flatten()
        {
            choice.usage = event.usage.unwrap_or(choice.usage);
            if event.prompt_progress.is_some() {
                self.traffic.count_prefill_step();
            }

            let Some(first) = event.choices.into_iter().next() else { continue };
            let before = choice.tokens();
            let chunk = choice.push(first)?;
            (before..choice.tokens()).for_each(|_| self.traffic.count_token());
            if let Some(chunk) = chunk {
                return Ok((Event::Chunk(chunk), Usage::default()));
            }
        }

        let usage @ ChatUsage { prompt_tokens, completion_tokens, .. } = choice.usage;
        let generated = completion_tokens.unwrap_or(u32::try_from(choice.tokens()).unwrap_or(u32::MAX));
        let prompt = prompt_tokens.unwrap_or(0).saturating_sub(choice.prefilled());
        let cached = usage.cached_tokens().filter(|_| choice.prefilled() == 0).unwrap_or(0);
        Ok((Event::ChoiceEnd(choice.end()?), Usage { prompt, cached, generated, replayed: 0 }))
    }
}
