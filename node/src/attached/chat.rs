//! Chats through the engine's own route.

use futures::TryStreamExt;
use futures::stream::{BoxStream, StreamExt, once, select_all, try_unfold};
use helixflow_engine::schedule::{Request, SinkResponse};
use helixflow_model::Usage;
use helixflow_proto::v1::ChatRenderer;
use helixflow_proto::v1::generate_response::Event;

use super::client::Events;
use super::dialect::ChoiceRequest;
use super::dialect::chat::{self, ChatEvent, ChatUsage};
use super::engine::{Calls, choice_seed};
use super::error::EngineError;
use super::parsed_choice::ParsedChoice;
use crate::shard::{EngineChat, RequestSink};

/// A chunk or the end of a choice, and what the choice adds to the request's usage.
type Message = (Event, Usage);

impl Calls {
    /// Sends one choice of a chat, and returns its events once the engine has accepted it.
    pub(super) async fn open_chat(
        &self,
        chat: &EngineChat,
        request: &ChoiceRequest<'_>,
        context: usize,
    ) -> Result<Events, EngineError> {
        let mut body = chat::body(self.api, request, &chat.members, chat.renderer == ChatRenderer::Engine);
        // Only the engine knows how much room the prompt leaves. It refuses a limit beyond that, and without one it stops at the context.
        let mut has_limit = (request.max_tokens as usize) < context;
        loop {
            if let Some(members) = body.as_object_mut().filter(|_| !has_limit) {
                members.remove("max_tokens");
            }
            match self.client.stream(chat::PATH, &body).await {
                Err(EngineError::Refused(text)) if chat::is_overflow(&text) => {
                    if !std::mem::take(&mut has_limit) {
                        return Err(EngineError::Overflow(text));
                    }
                }
                Err(error) => return Err(error.on_optional_route()),
                Ok(events) => {
                    self.options.accepted.cancel();
                    return Ok(events);
                }
            }
        }
    }

    /// Runs all choices of a chat whose answer the engine parses. Returns its usage, or `None` if the client is gone.
    pub(super) async fn run_parsed(
        &self,
        chat: &EngineChat,
        context: usize,
        request: &Request,
        sink: &mut dyn RequestSink,
    ) -> Result<Option<Usage>, EngineError> {
        let choice = |number| once(self.parsed_choice(chat, context, request, number)).try_flatten().boxed();
        let mut choices = select_all((0..request.sampling.choices).map(choice));
        let replayed =
            u32::try_from(request.generated.iter().map(Vec::len).sum::<usize>()).unwrap_or(u32::MAX);
        let (mut usage, mut cached) = (Usage { replayed, ..Usage::default() }, None);
        let mut pending = Some(self.traffic.begin_prefill());
        while let Some((event, used)) = choices.try_next().await? {
            drop(pending.take());
            if let Event::ChoiceEnd(_) = event {
                usage.prompt = if used.prompt == 0 { chat.estimated_tokens } else { used.prompt };
                usage.generated = usage.generated.saturating_add(used.generated);
                // Later choices find the prompt of the first one in the cache.
                cached = Some(used.cached.min(cached.unwrap_or(u32::MAX)));
            }
            if sink.forward(event) == SinkResponse::Disconnected {
                return Ok(None);
            }
        }
        Ok(Some(Usage { cached: cached.filter(|_| self.api.takes_cache_salt()).unwrap_or(0), ..usage }))
    }

    async fn parsed_choice<'a>(
        &'a self,
        chat: &EngineChat,
        context: usize,
        request: &Request,
        number: u32,
    ) -> Result<BoxStream<'a, Result<Message, EngineError>>, EngineError> {
        let Request { sampling, seed, salt, generated, .. } = request;
        let parameters = ChoiceRequest {
            model: &self.model,
            prompt: &[],
            sampling,
            max_tokens: sampling.max_tokens.min(u32::try_from(context).unwrap_or(u32::MAX)),
            seed: choice_seed(*seed, number),
            ends: &sampling.end_tokens(&[]),
            salt: *salt,
            schema: self.options.json_schema.as_ref(),
            echo: false,
        };
        let events = self.open_chat(chat, &parameters, context).await?;
        let generated = generated.get(number as usize).cloned().unwrap_or_default();
        let sent = self.options.sent_text.get(number as usize).copied().unwrap_or_default();
        let state = Some((events, ParsedChoice::new(number, generated, sent)));
        Ok(try_unfold(state, move |state| async move {
            let Some((mut events, mut choice)) = state else { return Ok(None) };
            let message = self.next_message(&mut events, &mut choice).await?;
            let rest = matches!(message.0, Event::Chunk(_)).then_some((events, choice));
            Ok(Some((message, rest)))
        })
        .boxed())
    }

    async fn next_message(
        &self,
        events: &mut Events,
        choice: &mut ParsedChoice,
    ) -> Result<Message, EngineError> {
        while let Some(event) = events.next().await?.map(|data| ChatEvent::read(&data)).transpose()?.flatten()
        {
            choice.usage = event.usage.unwrap_or(choice.usage);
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
        let (prompt, cached) = (prompt_tokens.unwrap_or(0), usage.cached_tokens().unwrap_or(0));
        Ok((Event::ChoiceEnd(choice.end()?), Usage { prompt, cached, generated, replayed: 0 }))
    }
}
