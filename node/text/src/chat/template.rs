//! Renders a chat with the model's own template, and refuses messages and tools that the template ignores.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error as _;
use std::sync::{Arc, OnceLock};

use minijinja::{Environment, ErrorKind, Value};
use serde_json::{Map, Value as Json};

use super::capabilities::Capability;
use super::dialect::translate;
use super::environment::{TIME_VARIABLE, TemplateException, environment};
use super::history::{self, ReasoningField};
use super::marks::{self, ControlText};
use super::options::{Ending, RenderOptions};
use super::polyfills;
use super::prompt::{CONTENT, ChatPrompt, Conversation, Message, RenderTime, visit_texts};
use super::sorting::MARK_VARIABLE;
use super::support::TemplateSupport;
use super::values::{ChatValues, value};
use crate::ParserOverrides;
use crate::answer::{AnswerFormat, Opening};
use crate::encoding::MAX_TEXT_BYTES;
use crate::tokenizer::Tokenizer;

/// Maximum length of a template in bytes; the longest published ones, with tools, have about 20 KiB.
pub const MAX_TEMPLATE_BYTES: usize = 256 << 10;
/// Maximum number of messages in a chat: more than any context holds.
pub const MAX_MESSAGES: usize = 4096;
/// Maximum length of a role's name in bytes.
const MAX_ROLE_BYTES: usize = 32;
const TEMPLATE_NAME: &str = "chat";
/// Follows the text of a message that the model continues, and tells where to cut the prompt.
const CUT: &str = "CUT7THE7PROMPT7HERE";

/// The chat cannot be rendered.
#[derive(Debug, thiserror::Error)]
pub enum ChatError {
    /// The template is longer than [`MAX_TEMPLATE_BYTES`].
    #[error(
        "the model's chat template has {0} bytes, more than {MAX_TEMPLATE_BYTES}; use another model file"
    )]
    TemplateTooLong(usize),
    /// The template is not valid Jinja.
    #[error("the model's chat template is invalid; use another model file, or Generate without a template")]
    Syntax(#[source] minijinja::Error),
    /// The chat has no messages.
    #[error("the chat has no messages; send at least one")]
    NoMessages,
    /// The chat has more than [`MAX_MESSAGES`] messages.
    #[error("the chat has {0} messages, more than {MAX_MESSAGES}; omit the oldest")]
    TooManyMessages(usize),
    /// Messages and tools are longer than [`MAX_TEXT_BYTES`].
    #[error("the messages have {0} bytes in total, more than {MAX_TEXT_BYTES}; omit the oldest")]
    TooLong(usize),
    /// The name of a role is invalid.
    #[error("the role of message {index} must be 1 to 32 letters, digits, '_' or '-', as in \"user\"")]
    RoleName {
        /// The index of the message.
        index: usize,
    },
    /// The template ignores messages of this role.
    #[error("the model's chat template does not support the role {0:?}; use system, user or assistant")]
    UnknownRole(String),
    /// The template ignores tools.
    #[error(
        "the model's chat template does not support tools; omit them, force a call with tool_choice, or use a model with tool calling"
    )]
    NoTools,
    /// The template does not write the text of the message that the model is to continue.
    #[error(
        "the model's chat template does not write the last message, so it cannot be continued; end with a user message"
    )]
    CannotContinue,
    /// The template raised an exception.
    #[error("the model's chat template refuses these messages: {0}")]
    Refused(String),
    /// The rendering exceeded its maximum cost.
    #[error("rendering these messages is too expensive; send fewer or shorter ones")]
    Exhausted,
    /// The template failed.
    #[error(
        "the model's chat template failed on these messages ({0}); change them, or use Generate without a template"
    )]
    Failed(#[source] minijinja::Error),
}

/// A model's chat template, shared by all requests.
pub struct ChatTemplate {
    jinja: Jinja,
    source: String,
    control: Vec<ControlText>,
    format: Arc<AnswerFormat>,
    support: TemplateSupport,
    capabilities: OnceLock<(BTreeSet<Capability>, ReasoningField)>,
}

struct Jinja {
    environment: Environment<'static>,
    named_tokens: BTreeMap<String, String>,
}

/// The output of a template, and the variables that it has accepted.
struct Rendering {
    text: String,
    /// Breaks control tokens in the text.
    mark: char,
    variables: Map<String, Json>,
}

/// The variables of a rendering, apart from messages and tools.
#[derive(Default)]
struct Globals {
    time: RenderTime,
    ending: Ending,
    variables: Vec<(String, Value)>,
}

impl ChatTemplate {
    /// Parses a template. `tokenizer` must belong to the same model.
    pub fn new(source: &str, tokenizer: &Tokenizer) -> Result<Self, ChatError> {
        Self::with_parsers(source, tokenizer, ParserOverrides::default())
    }

    /// Parses a template whose answers are read by these parsers.
    pub fn with_parsers(
        source: &str,
        tokenizer: &Tokenizer,
        parsers: ParserOverrides<'_>,
    ) -> Result<Self, ChatError> {
        if source.len() > MAX_TEMPLATE_BYTES {
            return Err(ChatError::TemplateTooLong(source.len()));
        }
        let mut environment = environment().map_err(ChatError::Syntax)?;
        environment.add_template_owned(TEMPLATE_NAME, translate(source)).map_err(ChatError::Syntax)?;
        let jinja = Jinja { environment, named_tokens: tokenizer.named_tokens.clone() };
        // Some templates assemble their markers from parts, and others name them only in their instructions.
        let written = jinja.render_probe(&history::probe()).unwrap_or_default() + source;
        let format = AnswerFormat::detect(&written, tokenizer, parsers);
        let is_format_known = parsers.tool_calls.is_some() || !format.is_fallback();
        let render = |Conversation { messages, tools }: &Conversation| {
            jinja.render(&ChatValues::new(messages, tools, '\u{e000}', &str::to_owned), &Globals::default())
        };
        Ok(Self {
            support: TemplateSupport::detect(render, is_format_known),
            jinja,
            source: source.to_owned(),
            control: marks::control_texts(&tokenizer.control_texts(), source),
            format: Arc::new(format),
            capabilities: OnceLock::new(),
        })
    }

    /// Returns how the model writes reasoning and tool calls.
    pub const fn answer_format(&self) -> &Arc<AnswerFormat> {
        &self.format
    }

    /// Returns which chats this crate can render and parse with the template.
    pub const fn support(&self) -> TemplateSupport {
        self.support
    }

    /// Rewrites what the template would reject or leave out, such as a system message in the middle of a chat. If a JSON schema
    /// constrains the answer, that includes the tools.
    pub fn adapt(&self, conversation: Conversation, has_schema: bool) -> Conversation {
        // Beyond the limit, `render` refuses the chat.
        if conversation.messages.len() > MAX_MESSAGES {
            return conversation;
        }
        let render = |probe: &Conversation| self.jinja.render_probe(probe);
        let (capabilities, reasoning) =
            self.capabilities.get_or_init(|| (Capability::detect(render), ReasoningField::detect(render)));
        let can_call = has_schema || self.format.needs_tool_descriptions();
        let mut conversation = polyfills::apply(conversation, capabilities, can_call);
        reasoning.apply(&mut conversation.messages);
        if self.format.has_names_in_ids() {
            history::put_names_into_ids(&mut conversation.messages);
        }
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
        if options.ending != Ending::ContinueLast {
            return Ok((self.render_any_effort(messages, tools, options)?, None));
        }
        let (messages, prefill) = with_cut(messages)?;
        let mut rendering = self.render_any_effort(&messages, tools, options)?;
        rendering.text.truncate(rendering.text.rfind(CUT).ok_or(ChatError::CannotContinue)?);
        Ok((rendering, Some(self.format.opening_after(&prefill))))
    }

    /// Each template knows other levels of effort, and some refuse the rest. Those render with their default.
    fn render_any_effort(
        &self,
        messages: &[Message],
        tools: &[Json],
        options: &RenderOptions,
    ) -> Result<Rendering, ChatError> {
        let all = options.variables_for(&self.source);
        let mut fewer = all.clone();
        fewer.retain(|name, _| !name.ends_with("_effort") || options.variables.contains_key(name));
        let render = |variables| {
            let (text, mark) = self.render_marked(messages, tools, options, &variables)?;
            Ok(Rendering { text, mark, variables })
        };
        let has_effort = fewer.len() < all.len();
        match render(all) {
            Err(ChatError::Refused(_)) if has_effort => render(fewer),
            rendered => rendered,
        }
    }

    /// Returns the text of the prompt, and the mark that breaks control tokens in it.
    fn render_marked(
        &self,
        messages: &[Message],
        tools: &[Json],
        options: &RenderOptions,
        variables: &Map<String, Json>,
    ) -> Result<(String, char), ChatError> {
        let extra = Json::Object(variables.clone());
        let values = || tools.iter().chain([&extra]);
        let bytes = validate(messages, values())?;
        let mark = marks::unused_mark(messages, values()).ok_or(ChatError::TooLong(bytes))?;
        let insert_marks = |text: &str| marks::insert_marks(text, &self.control, mark);
        let variables = variables.iter().map(|(name, json)| (name.clone(), value(json, mark, &insert_marks)));
        let globals = Globals { time: options.time, ending: options.ending, variables: variables.collect() };
        let marked = ChatValues::new(messages, tools, mark, &insert_marks);
        let rendered = self.jinja.render(&marked, &globals)?;

        // What the template ignores can change without changing the prompt. No marked text has two marks in a row.
        let changed = ChatValues::new(messages, tools, mark, &|text| format!("{text}{mark}{mark}"));
        let is_same = |values| self.jinja.render(&values, &globals).is_ok_and(|other| other == rendered);
        for role in messages.iter().map(|message| message.role.as_str()).collect::<BTreeSet<_>>() {
            let values = marked.messages.iter().zip(&changed.messages).zip(messages);
            let values =
                values.map(|((same, other), message)| if message.role == role { other } else { same });
            if is_same(ChatValues { messages: values.cloned().collect(), ..marked.clone() })
                && !self.writes_role(role, mark, &globals)
            {
                return Err(ChatError::UnknownRole(role.to_owned()));
            }
        }
        if !tools.is_empty() && is_same(ChatValues { tools: changed.tools, ..marked }) {
            return Err(ChatError::NoTools);
        }
        Ok((rendered, mark))
    }

    /// Returns whether the template writes a message of this role in a simple chat. Some leave it out only in certain
    /// turns, as Mistral Nemo's does with the system message while it answers a tool.
    fn writes_role(&self, role: &str, mark: char, globals: &Globals) -> bool {
        let (probe, user) = (Message::new(role, mark), Message::new("user", "?"));
        [[probe.clone(), user.clone()], [user, probe]].iter().any(|messages| {
            let values = ChatValues::new(messages, &[], mark, &str::to_owned);
            self.jinja.render(&values, globals).is_ok_and(|text| text.contains(mark))
        })
    }
}

impl Jinja {
    fn render_probe(&self, Conversation { messages, tools }: &Conversation) -> Option<String> {
        let values = ChatValues::new(messages, tools, marks::unused_mark(messages, tools)?, &str::to_owned);
        self.render(&values, &Globals::default()).ok()
    }

    fn render(&self, chat: &ChatValues, globals: &Globals) -> Result<String, ChatError> {
        // Templates ask whether there are tools, not how many.
        let tools = Some(&chat.tools).filter(|tools| !tools.is_empty());
        let tokens = self.named_tokens.iter().map(|(name, text)| (name.as_str(), Value::from(text.as_str())));
        let given = globals.variables.iter().map(|(name, value)| (name.as_str(), value.clone()));
        let mut variables: BTreeMap<&str, Value> = given.chain(tokens).collect();
        variables.entry("documents").or_insert_with(|| Value::from(()));
        variables.extend([
            ("messages", Value::from(chat.messages.clone())),
            ("add_generation_prompt", Value::from(globals.ending == Ending::NewTurn)),
            ("tools", Value::from(tools.cloned())),
            (TIME_VARIABLE, Value::from(globals.time.0)),
            (MARK_VARIABLE, Value::from(chat.mark)),
        ]);
        let template = self.environment.get_template(TEMPLATE_NAME).map_err(ChatError::Failed)?;
        template.render(variables).map_err(classify_error)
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

/// Validates the messages, and returns the length of all texts. A role is rendered next to control tokens, so it must be a
/// plain name.
fn validate<'a>(messages: &[Message], values: impl Iterator<Item = &'a Json>) -> Result<usize, ChatError> {
    if messages.is_empty() {
        return Err(ChatError::NoMessages);
    }
    if messages.len() > MAX_MESSAGES {
        return Err(ChatError::TooManyMessages(messages.len()));
    }
    let mut bytes = 0;
    visit_texts(messages, values, &mut |text| bytes += text.len());
    if bytes > MAX_TEXT_BYTES {
        return Err(ChatError::TooLong(bytes));
    }
    match messages.iter().position(|message| !is_valid_role(&message.role)) {
        Some(index) => Err(ChatError::RoleName { index }),
        None => Ok(bytes),
    }
}

fn is_valid_role(role: &str) -> bool {
    (1..=MAX_ROLE_BYTES).contains(&role.len())
        && role.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_' || byte == b'-')
}

/// Recognizes exceptions raised by the template and exceeded costs.
fn classify_error(error: minijinja::Error) -> ChatError {
    if error.kind() == ErrorKind::OutOfFuel {
        return ChatError::Exhausted;
    }
    let mut cause = error.source();
    while let Some(inner) = cause {
        if let Some(TemplateException(message)) = inner.downcast_ref() {
            return ChatError::Refused(message.clone());
        }
        cause = inner.source();
    }
    ChatError::Failed(error)
}
