//! The stream of events behind all chat APIs, and their sum.

use std::collections::BTreeMap;

use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt, TryStreamExt};
use helixflow_proto::v1::chat_delta::Kind;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::{
    ChatDelta, ChoiceEnd, FinishReason, GenerateResponse, StreamStart, TokenChunk, TokenLogprobs,
    ToolCallStart, Usage,
};

use crate::request::error::RequestError;

pub(super) type EventStream = BoxStream<'static, Result<ChatEvent, RequestError>>;

/// One step of a chat's answer.
#[derive(Debug)]
pub(super) enum ChatEvent {
    Start(Box<StreamStart>),
    /// Tokens that add nothing yet have no `kind`, and an event only for their log-probabilities.
    Delta {
        choice: u32,
        kind: Option<Kind>,
        logprobs: Vec<TokenLogprobs>,
    },
    Finish {
        choice: u32,
        finish: Finish,
    },
    End(ChatUsage),
}

/// The end of a choice.
#[derive(Clone, Debug, Default)]
pub(super) struct Finish {
    pub(super) reason: FinishReason,
    /// The stop string that ended it.
    pub(super) stop: Option<String>,
    /// Whether the client is to run its calls.
    pub(super) has_calls: bool,
    /// The same for a whole response, which has no broken calls.
    has_complete_calls: bool,
    /// The number of tokens before an inexact continuation.
    pub(super) other_numerics_from: Option<u32>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ChatUsage {
    pub(super) tokens: Usage,
    /// The generated tokens up to the end of the reasoning.
    pub(super) reasoning_tokens: u32,
}

/// The counts of a choice so far.
#[derive(Debug, Default)]
struct Tally {
    calls: u32,
    has_malformed_call: bool,
    /// The tokens since the last delta.
    silent_tokens: u32,
}

#[derive(Default)]
struct EventReader {
    tallies: BTreeMap<u32, Tally>,
    reasoning_tokens: u32,
    is_stream: bool,
}

/// Converts the messages of a generation into events.
pub(super) fn events(
    messages: impl Stream<Item = Result<GenerateResponse, RequestError>> + Send + 'static,
    is_stream: bool,
) -> EventStream {
    let mut reader = EventReader { is_stream, ..EventReader::default() };
    messages.map_ok(move |message| stream::iter(reader.push(message)).map(Ok)).try_flatten().boxed()
}

impl EventReader {
    fn push(&mut self, message: GenerateResponse) -> Vec<ChatEvent> {
        match message.event {
            Some(Event::Start(start)) => vec![ChatEvent::Start(Box::new(start))],
            Some(Event::Chunk(TokenChunk { choice, token_ids, logprobs, deltas, .. })) => {
                self.tallies.entry(choice).or_default().silent_tokens += token_ids.len() as u32;
                self.deltas(choice, deltas, logprobs)
            }
            Some(Event::ChoiceEnd(end)) => self.finish(end),
            Some(Event::End(end)) => {
                let tokens = end.usage.unwrap_or_default();
                let reasoning_tokens = self.reasoning_tokens;
                vec![ChatEvent::End(ChatUsage { tokens, reasoning_tokens })]
            }
            None => Vec::new(),
        }
    }

    fn deltas(
        &mut self,
        choice: u32,
        deltas: Vec<ChatDelta>,
        mut logprobs: Vec<TokenLogprobs>,
    ) -> Vec<ChatEvent> {
        let tally = self.tallies.entry(choice).or_default();
        let mut events = Vec::new();
        for ChatDelta { kind, malformed_source } in deltas {
            let Some(kind) = kind else { continue };
            let tokens = std::mem::take(&mut tally.silent_tokens);
            match kind {
                Kind::Reasoning(_) => self.reasoning_tokens += tokens,
                Kind::Call(_) => tally.calls += 1,
                Kind::MalformedCall(_) => {
                    tally.calls = tally.calls.saturating_sub(1);
                    tally.has_malformed_call = true;
                }
                Kind::Text(_) | Kind::Arguments(_) => {}
            }

            events.push(ChatEvent::Delta {
                choice,
                kind: Some(kind),
                logprobs: std::mem::take(&mut logprobs),
            });

            // A whole response has the source in place of a broken call. A stream has sent its arguments already.
            if !self.is_stream && !malformed_source.is_empty() {
                let kind = Some(Kind::Text(malformed_source));
                events.push(ChatEvent::Delta { choice, kind, logprobs: Vec::new() });
            }
        }

        events.extend((!logprobs.is_empty()).then_some(ChatEvent::Delta { choice, kind: None, logprobs }));
        events
    }

    fn finish(&mut self, end: ChoiceEnd) -> Vec<ChatEvent> {
        let choice = end.choice;
        let reason = end.reason();
        let mut events = self.deltas(choice, end.deltas, Vec::new());
        let tally = self.tallies.remove(&choice).unwrap_or_default();

        // A stream has sent the beginning of a broken call, which its client would run with the others.
        let has_calls = tally.calls > 0 && !tally.has_malformed_call;

        // The client must learn that the limit has cut a call off.
        let has_complete_calls = has_calls || (tally.calls > 0 && reason != FinishReason::Length);
        let stop = Some(end.stop).filter(|stop| !stop.is_empty());
        let finish = Finish {
            reason,
            stop,
            has_calls,
            has_complete_calls,
            other_numerics_from: end.other_numerics_from,
        };

        events.push(ChatEvent::Finish { choice, finish });
        events
    }
}

/// The sum of all events.
#[derive(Debug, Default)]
pub(super) struct ChatAnswer {
    pub(super) start: StreamStart,
    pub(super) choices: BTreeMap<u32, ChatAnswerChoice>,
    pub(super) usage: ChatUsage,
}

#[derive(Debug, Default)]
pub(super) struct ChatAnswerChoice {
    pub(super) reasoning: String,
    pub(super) text: String,
    pub(super) logprobs: Vec<TokenLogprobs>,
    /// The valid calls, each with its arguments.
    pub(super) calls: Vec<(ToolCallStart, String)>,
    pub(super) finish: Finish,
}

impl ChatAnswer {
    /// Waits for the end of a stream.
    pub(super) async fn read(mut events: EventStream) -> Result<Self, RequestError> {
        let mut answer = Self::default();
        while let Some(event) = events.try_next().await? {
            answer.add(event);
        }
        Ok(answer)
    }

    fn add(&mut self, event: ChatEvent) {
        match event {
            ChatEvent::Start(start) => self.start = *start,
            ChatEvent::Delta { choice, kind, logprobs } => {
                let choice = self.choices.entry(choice).or_default();
                choice.logprobs.extend(logprobs);
                kind.into_iter().for_each(|kind| choice.add(kind));
            }
            ChatEvent::Finish { choice, finish } => {
                self.choices.entry(choice).or_default().finish =
                    Finish { has_calls: finish.has_complete_calls, ..finish };
            }
            ChatEvent::End(usage) => self.usage = usage,
        }
    }
}

impl ChatAnswerChoice {
    fn add(&mut self, kind: Kind) {
        match kind {
            Kind::Text(text) => self.text.push_str(&text),
            Kind::Reasoning(text) => self.reasoning.push_str(&text),
            Kind::Call(call) => self.calls.push((call, String::new())),
            Kind::Arguments(json) => {
                self.calls.last_mut().into_iter().for_each(|(_, all)| all.push_str(&json));
            }
            Kind::MalformedCall(_) => drop(self.calls.pop()),
        }
    }
}
