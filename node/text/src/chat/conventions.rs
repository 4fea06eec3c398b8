//! How a model reads a chat, whoever renders it: where its messages may stand, the ids of its calls, and its words for the effort.
//!
//! A node prepares every chat with these conventions before it decides who renders it. So a repair that is added here reaches the
//! models that only their engine can render, such as DeepSeek V4 and Kimi.

use std::collections::BTreeSet;

use super::capabilities::Capability;
use super::effort::EffortWords;
use super::error::ChatError;
use super::history;
use super::interpreter::{TemplateRunner, TemplateSource};
use super::options::RenderOptions;
use super::polyfills;
use super::probes::Probes;
use super::prompt::Message;
use super::template::MAX_TEMPLATE_BYTES;

/// The marker that shows the format of Kimi K2's calls in a template.
const KIMI_ARGUMENTS: &str = "<|tool_call_argument_begin|>";

/// The conventions of one model. They come from its template, and a recipe may replace the public ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChatConventions {
    capabilities: BTreeSet<Capability>,
    /// If false, a system message after the start of the chat becomes a part of the user's message, whatever the template accepts.
    pub later_system_messages: bool,
    /// Whether the id of a call names its tool, as in `functions.read:0`.
    pub named_call_ids: bool,
    /// The model's words for the reasoning effort.
    pub efforts: EffortWords,
}

impl Default for ChatConventions {
    /// Returns the conventions of a model without a template: its messages take a form that every renderer reads.
    fn default() -> Self {
        let mut capabilities = BTreeSet::from(Capability::ALL);
        capabilities.remove(&Capability::SystemAfterResult);
        capabilities.remove(&Capability::ResultsWithoutCall);

        Self {
            capabilities,
            later_system_messages: false,
            named_call_ids: false,
            efforts: EffortWords::default(),
        }
    }
}

impl ChatConventions {
    /// Tests the template of a model whose tokenizer only the engine has. `start` returns what runs the template's code.
    pub fn without_tokenizer(
        source: &str,
        start: impl FnOnce(TemplateSource) -> Result<Box<dyn TemplateRunner>, ChatError>,
    ) -> Result<Self, ChatError> {
        if source.len() > MAX_TEMPLATE_BYTES {
            return Err(ChatError::TemplateTooLong(source.len()));
        }

        // Templates concatenate these two, which fails if they are undefined.
        let named_tokens = ["bos_token", "eos_token"].map(|name| (name.to_owned(), String::new())).into();
        let runner =
            start(TemplateSource { text: source.to_owned(), named_tokens, control_tokens: Vec::new() })?;

        let probes = Probes::new(runner.as_ref());
        let capabilities = Capability::detect(|conversation| probes.render(conversation).ok());
        let conventions = Self::of_template(source, &probes, &capabilities);
        probes.finish()?;

        Ok(conventions)
    }

    /// Returns the conventions of a template that has these capabilities.
    pub(super) fn of_template(source: &str, probes: &Probes<'_>, detected: &BTreeSet<Capability>) -> Self {
        let mut conventions = Self {
            named_call_ids: source.contains(KIMI_ARGUMENTS),
            efforts: EffortWords::detect(source, |word| probes.render_effort(word)),
            ..Self::default()
        };

        // A template that passes no probe cannot run here, and says nothing about its messages.
        if detected.is_empty() {
            return conventions;
        }

        conventions.later_system_messages = true;
        conventions.capabilities.clone_from(detected);

        // The engine may be able to write calls that this crate cannot. A node that renders such a template rewrites them later.
        if !detected.contains(&Capability::Calls) {
            let of_calls = [Capability::Calls, Capability::ParallelCalls, Capability::UserAfterResult];
            conventions.capabilities.extend(of_calls);
        }

        conventions
    }

    /// Rewrites the messages that the model would refuse or misread, and replaces the client's effort by the model's word.
    pub fn prepare(&self, messages: Vec<Message>, options: &mut RenderOptions) -> Vec<Message> {
        options.effort = self.efforts.choose(options);

        let mut supported = self.capabilities.clone();
        if !self.later_system_messages {
            for capability in
                [Capability::SystemAfterResult, Capability::LaterSystem, Capability::RepeatedRoles]
            {
                supported.remove(&capability);
            }
        }

        let mut messages = polyfills::rewrite_messages(messages, &supported);
        if self.named_call_ids {
            history::put_names_into_ids(&mut messages);
        }

        messages
    }
}
