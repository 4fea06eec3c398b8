//! Turns the calls that a client has not allowed into text, so that it never runs them. Pure.
//!
//! A node keeps the model from making such a call wherever it can. It cannot if the engine parses the answer, or if the call stands at
//! the end of unclosed reasoning.

use std::collections::{BTreeMap, BTreeSet};

use helixflow_proto::v1::chat_delta::Kind;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::{ChatDelta, ChatInput, GenerateResponse};

/// The filter of one stream.
pub(super) struct ForbiddenCalls {
    callable: BTreeSet<String>,
    choices: BTreeMap<u32, ChoiceCalls>,
}

#[derive(Default)]
struct ChoiceCalls {
    /// The number of calls that have become text.
    removed: u32,
    is_latest_removed: bool,
}

impl ForbiddenCalls {
    /// Returns `None` if the model may call all tools of the chat.
    pub(super) fn of(chat: &ChatInput) -> Option<Self> {
        chat.restricts_tools().then(|| Self {
            callable: chat.callable_tools().into_iter().map(|tool| tool.name.clone()).collect(),
            choices: BTreeMap::new(),
        })
    }

    /// Rewrites the deltas of the stream's next message.
    pub(super) fn rewrite(&mut self, message: &mut GenerateResponse) {
        let (choice, deltas) = match &mut message.event {
            Some(Event::Chunk(chunk)) => (chunk.choice, &mut chunk.deltas),
            Some(Event::ChoiceEnd(end)) => (end.choice, &mut end.deltas),
            _ => return,
        };

        let calls = self.choices.entry(choice).or_default();
        deltas.retain_mut(|delta| calls.rewrite(delta, &self.callable));
    }
}

impl ChoiceCalls {
    /// Returns whether the client gets the delta.
    fn rewrite(&mut self, delta: &mut ChatDelta, callable: &BTreeSet<String>) -> bool {
        match &mut delta.kind {
            Some(Kind::Call(call)) if callable.contains(&call.name) => {
                self.is_latest_removed = false;
                call.index = call.index.saturating_sub(self.removed);
            }
            Some(Kind::Call(call)) => {
                self.is_latest_removed = true;
                self.removed += 1;
                *delta = Kind::Text(format!("\n{} ", call.name)).into();
            }
            Some(Kind::Arguments(json)) if self.is_latest_removed => {
                *delta = Kind::Text(std::mem::take(json)).into();
            }
            Some(Kind::MalformedCall(_)) => return !self.is_latest_removed,
            _ => {}
        }

        true
    }
}
