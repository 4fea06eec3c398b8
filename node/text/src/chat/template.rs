//! Renders a chat with the model's own template, and knows what the template supports.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use serde_json::{Map, Value as Json};

use super::capabilities::Capability;
use super::conventions::ChatConventions;
use super::error::ChatError;
use super::history::ReasoningField;
use super::interpreter::{Rendering, TemplateInterpreter, TemplateJob, TemplateRunner, TemplateSource};
use super::options::{Ending, RenderOptions};
use super::polyfills;
use super::probes::Probes;
use super::prompt::{CONTENT, ChatPrompt, Conversation, Message};
use super::support::{ReadBack, TemplateSupport};
use crate::ParserOverrides;
use crate::answer::{AnswerFormat, Opening};
use crate::tokenizer::Tokenizer;

/// Maximum length of a template in bytes; the longest published ones, with tools, have about 20 KiB.
pub const MAX_TEMPLATE_BYTES: usize = 256 << 10;
/// Maximum number of messages in a chat. With so many, a context of a million tokens has 16 for each.
pub const MAX_MESSAGES: usize = 65_536;
/// Follows the text of a message that the model continues, and tells where to cut the prompt.
const CUT: &str = "CUT7THE7PROMPT7HERE";

/// A model's chat template, shared by all requests.
pub struct ChatTemplate {
    runner: Box<dyn TemplateRunner>,
    format: Arc<AnswerFormat>,
    support: TemplateSupport,
    capabilities: BTreeSet<Capability>,
    reasoning: ReasoningField,
    conventions: ChatConventions,
}

impl ChatTemplate {
    /// Parses a trusted template, which then runs in this process. `tokenizer` must belong to the same model.
    pub fn new(source: &str, tokenizer: &Tokenizer) -> Result<Self, ChatError> {
        Self::with_parsers(source, tokenizer, ParserOverrides::default())
    }

    /// Parses a template whose answers are read by these parsers.
    pub fn with_parsers(
        source: &str,
        tokenizer: &Tokenizer,
        parsers: ParserOverrides<'_>,
    ) -> Result<Self, ChatError> {
        Self::with_runner(source, tokenizer, parsers, |source| {
            Ok(Box::new(TemplateInterpreter::new(source)?))
        })
    }

    /// Tests a template whose code is run by what `start` returns.
    pub fn with_runner(
        source: &str,
        tokenizer: &Tokenizer,
        parsers: ParserOverrides<'_>,
        start: impl FnOnce(TemplateSource) -> Result<Box<dyn TemplateRunner>, ChatError>,
    ) -> Result<Self, ChatError> {
        if source.len() > MAX_TEMPLATE_BYTES {
            return Err(ChatError::TemplateTooLong(source.len()));
        }

        let runner = start(TemplateSource {
            text: source.to_owned(),
            named_tokens: tokenizer.named_tokens.clone(),
            control_tokens: tokenizer.control_texts().into_iter().map(str::to_owned).collect(),
        })?;

        let probes = Probes::new(runner.as_ref());
        let render = |conversation: &Conversation| probes.render(conversation);
        let capabilities = Capability::detect(|conversation| render(conversation).ok());
        let reasoning = ReasoningField::detect(|conversation| render(conversation).ok());

        let lists_tools = capabilities.contains(&Capability::Tools);
        let (format, support) =
            ReadBack { render: &render, source, tokenizer, parsers, reasoning, lists_tools }.detect();

        let mut conventions = ChatConventions::of_template(source, &probes, &capabilities);
        conventions.named_call_ids = format.has_names_in_ids();
        probes.finish()?;

        Ok(Self { runner, format, support, capabilities, reasoning, conventions })
    }

    /// Returns how the model reads a chat.
    pub const fn conventions(&self) -> &ChatConventions {
        &self.conventions
    }

    /// Whether the prompt can list tools that the model is free to call.
    pub fn lists_tools(&self) -> bool {
        self.capabilities.contains(&Capability::Tools) || self.format.needs_tool_descriptions()
    }

    /// Returns how the model writes reasoning and tool calls.
    pub const fn answer_format(&self) -> &Arc<AnswerFormat> {
        &self.format
    }

    /// Returns which chats this crate can render and parse with the template.
    pub const fn support(&self) -> TemplateSupport {
        self.support
    }

    /// Whether the model knows its tools, and begins its calls with a known marker.
    pub fn marks_calls(&self) -> bool {
        self.support == TemplateSupport::Full
            && self.capabilities.contains(&Capability::Tools)
            && self.format.call_start.is_some()
    }

    /// Fits a chat that [`ChatConventions::prepare`] has repaired to this crate's rendering: the tools, the calls and the name of the
    /// reasoning. If a JSON schema constrains the answer, even a template without tools gets their descriptions.
    pub fn adapt(&self, conversation: Conversation, has_schema: bool) -> Conversation {
        let can_call = has_schema || self.format.needs_tool_descriptions();
        let mut conversation = polyfills::rewrite_tools(conversation, &self.capabilities, can_call);
        self.reasoning.apply(&mut conversation.messages);

        conversation
    }

    /// Renders a chat up to the start of the assistant's response. The model may call the tools, which are described as in
    /// [`super::Conversation`].
    pub fn render(
        &self,
        messages: &[Message],
        tools: &[Json],
        options: impl Into<RenderOptions>,
    ) -> Result<ChatPrompt, ChatError> {
        let options = options.into();
        let (Rendering { mut text, mark, .. }, opening) = self.render_to_ending(messages, tools, &options)?;

        // Some templates open the reasoning whatever their variables say.
        if opening.is_none() && options.wants_thinking() == Some(false) {
            text.extend(self.format.missing_close(&text));
        }
        let opening = opening.unwrap_or_else(|| self.format.opening(&text));
        Ok(ChatPrompt::new(text, mark, opening))
    }

    /// Renders a chat as an engine with this template does. Also returns the variables that the engine needs for it.
    pub fn render_like_engine(
        &self,
        messages: &[Message],
        tools: &[Json],
        options: &RenderOptions,
    ) -> Result<(ChatPrompt, Map<String, Json>), ChatError> {
        let (Rendering { text, mark, variables }, opening) =
            self.render_to_ending(messages, tools, options)?;
        let opening = opening.unwrap_or_else(|| self.format.opening(&text));
        Ok((ChatPrompt::new(text, mark, opening), variables))
    }

    /// Also returns where the answer begins, if it continues the last message.
    fn render_to_ending(
        &self,
        messages: &[Message],
        tools: &[Json],
        options: &RenderOptions,
    ) -> Result<(Rendering, Option<Opening>), ChatError> {
        let render =
            |messages| self.runner.run(&TemplateJob::Chat(messages, tools.into(), Cow::Borrowed(options)));
        if options.ending != Ending::ContinueLast {
            return Ok((render(messages.into())?, None));
        }

        let (messages, prefill) = with_cut(messages)?;
        let mut rendering = render(messages.into())?;
        rendering.text.truncate(rendering.text.rfind(CUT).ok_or(ChatError::CannotContinue)?);
        Ok((rendering, Some(self.format.opening_after(&prefill))))
    }
}

/// Returns the messages with [`CUT`] after the text of the last one, and that text.
fn with_cut(messages: &[Message]) -> Result<(Vec<Message>, String), ChatError> {
    let mut messages = messages.to_vec();
    let content = messages.last_mut().ok_or(ChatError::NoMessages)?.members.get_mut(CONTENT);
    let text = match content {
        Some(Json::Array(blocks)) => blocks.last_mut().and_then(|block| block.get_mut("text")),
        text => text,
    };
    let Some(Json::String(text)) = text else { return Err(ChatError::CannotContinue) };

    let prefill = text.clone();
    text.push_str(CUT);
    Ok((messages, prefill))
}
