//! Runs a template's code, and refuses messages and tools that the template ignores.
//!
//! The template engine bounds neither its stack nor all of its memory. Jobs and their results can be serialized, so that a process
//! with limits can run an untrusted template.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error as _;

use minijinja::{Environment, ErrorKind, Value};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json};

use super::dialect::translate;
use super::environment::{TIME_VARIABLE, TemplateException, environment, fuel};
use super::error::ChatError;
use super::marks::{self, ControlTexts};
use super::options::{Ending, RenderOptions};
use super::prompt::{Conversation, Message, RenderTime, visit_texts};
use super::sorting::MARK_VARIABLE;
use super::template::MAX_MESSAGES;
use super::values::{ChatValues, value};
use crate::encoding::MAX_TEXT_BYTES;

/// Maximum length of a role's name in bytes.
const MAX_ROLE_BYTES: usize = 32;
/// Maximum length of an error message that a template writes.
const MAX_ERROR_BYTES: usize = 1024;
/// The system message and the first question.
const OPENING_MESSAGES: usize = 2;
const TEMPLATE_NAME: &str = "chat";
/// A character that no probe contains.
const PROBE_MARK: char = '\u{F0000}';

/// A template, with what it needs of the model's tokenizer.
#[derive(Debug, Serialize, Deserialize)]
pub struct TemplateSource {
    pub(super) text: String,
    pub(super) named_tokens: BTreeMap<String, String>,
    pub(super) control_tokens: Vec<String>,
}

/// One use of a template.
#[derive(Debug, Serialize, Deserialize)]
pub enum TemplateJob<'a> {
    /// Renders a conversation that only tests the template, without any checks.
    Probe(Cow<'a, Conversation>),
    /// Renders a client's messages and tools.
    Chat(Cow<'a, [Message]>, Cow<'a, [Json]>, Cow<'a, RenderOptions>),
}

/// The output of a template, and the variables that it has accepted.
#[derive(Debug, Serialize, Deserialize)]
pub struct Rendering {
    pub(super) text: String,
    /// Breaks control tokens in the text.
    pub(super) mark: char,
    pub(super) variables: Map<String, Json>,
}

/// Runs the jobs of one template.
pub trait TemplateRunner: Send + Sync {
    /// Runs a job, and blocks until it is done.
    fn run(&self, job: &TemplateJob<'_>) -> Result<Rendering, ChatError>;
}

/// Runs a template in this process, which a malicious one can end.
pub struct TemplateInterpreter {
    environment: Environment<'static>,
    source: String,
    named_tokens: BTreeMap<String, String>,
    control: ControlTexts,
}

/// The variables of a rendering, apart from messages and tools.
#[derive(Default)]
struct Globals {
    time: RenderTime,
    ending: Ending,
    variables: Vec<(String, Value)>,
    /// The length of all texts, which raises the fuel.
    bytes: usize,
}

impl TemplateRunner for TemplateInterpreter {
    fn run(&self, job: &TemplateJob<'_>) -> Result<Rendering, ChatError> {
        match job {
            TemplateJob::Probe(conversation) => self.render_probe(conversation),
            TemplateJob::Chat(messages, tools, options) => self.render_any_effort(messages, tools, options),
        }
    }
}

impl TemplateInterpreter {
    /// Parses a template.
    pub fn new(template: TemplateSource) -> Result<Self, ChatError> {
        let TemplateSource { text: source, named_tokens, control_tokens } = template;
        let invalid = |error| ChatError::Syntax(shorten(&error));
        let mut environment = environment().map_err(invalid)?;
        environment.add_template_owned(TEMPLATE_NAME, translate(&source)).map_err(invalid)?;

        let control =
            marks::control_texts(&Vec::from_iter(control_tokens.iter().map(String::as_str)), &source);
        Ok(Self { environment, source, named_tokens, control })
    }

    /// A client may send any word as its effort. A template that refuses the word renders with its default.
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
        let globals =
            Globals { time: options.time, ending: options.ending, variables: variables.collect(), bytes };

        let marked = ChatValues::new(messages, tools, mark, &insert_marks);
        let rendered = self.render(&marked, &globals)?;
        self.check_nothing_is_ignored(messages, tools, marked, &globals, &rendered)?;
        Ok((rendered, mark))
    }

    /// Refuses a chat whose prompt stays the same when a role's messages or the tools change. A long chat is rendered again only for
    /// those that a short one does not show.
    fn check_nothing_is_ignored(
        &self,
        messages: &[Message],
        tools: &[Json],
        marked: ChatValues,
        globals: &Globals,
        rendered: &str,
    ) -> Result<(), ChatError> {
        let mark = marked.mark;
        // No marked text has two marks in a row.
        let sign = format!("{mark}{mark}");
        let changed =
            |messages, tools| ChatValues::new(messages, tools, mark, &|text| format!("{text}{sign}"));

        let is_same = |values| self.render(&values, globals).is_ok_and(|other| other == rendered);
        let roles: BTreeSet<&str> = messages.iter().map(|message| message.role.as_str()).collect();
        for role in roles.into_iter().filter(|role| !self.writes_role(role, mark, globals)) {
            let values = marked.messages.iter().zip(changed(messages, &[]).messages).zip(messages);
            let values = values
                .map(|((same, other), message)| if message.role == role { other } else { same.clone() });
            if is_same(ChatValues { messages: values.collect(), ..marked.clone() }) {
                return Err(ChatError::UnknownRole(role.to_owned()));
            }
        }

        let Some(first_tool) = tools.get(..1) else { return Ok(()) };
        let opening = marked.messages.iter().take(OPENING_MESSAGES).cloned().collect();
        let opening = ChatValues { messages: opening, ..changed(&[], first_tool) };
        let writes_tools = self.render(&opening, globals).is_ok_and(|text| text.contains(&sign));
        if !writes_tools && is_same(ChatValues { tools: changed(&[], tools).tools, ..marked }) {
            return Err(ChatError::NoTools);
        }

        Ok(())
    }

    /// Returns whether the template writes a message of this role in a simple chat. Some leave it out only in certain
    /// turns, as Mistral Nemo's does with the system message while it answers a tool.
    fn writes_role(&self, role: &str, mark: char, globals: &Globals) -> bool {
        let probe = Message::new(role, mark);
        let user = Message::new("user", "?");
        [[probe.clone(), user.clone()], [user, probe]].iter().any(|messages| {
            let values = ChatValues::new(messages, &[], mark, &str::to_owned);
            self.render(&values, globals).is_ok_and(|text| text.contains(mark))
        })
    }

    fn render_probe(&self, Conversation { messages, tools }: &Conversation) -> Result<Rendering, ChatError> {
        let values = ChatValues::new(messages, tools, PROBE_MARK, &str::to_owned);
        let text = self.render(&values, &Globals::default())?;
        Ok(Rendering { text, mark: PROBE_MARK, variables: Map::new() })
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

        // The clone shares the compiled template.
        let mut environment = self.environment.clone();
        environment.set_fuel(Some(fuel(chat.messages.len(), globals.bytes)));

        let template = environment.get_template(TEMPLATE_NAME).map_err(|error| classify_error(&error))?;
        template.render(variables).map_err(|error| classify_error(&error))
    }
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
fn classify_error(error: &minijinja::Error) -> ChatError {
    if error.kind() == ErrorKind::OutOfFuel {
        return ChatError::Exhausted;
    }

    let mut cause = error.source();
    while let Some(inner) = cause {
        if let Some(TemplateException(message)) = inner.downcast_ref() {
            return ChatError::Refused(shorten(message));
        }
        cause = inner.source();
    }

    ChatError::Failed(shorten(error))
}

fn shorten(message: &impl ToString) -> String {
    let mut text = message.to_string();
    text.truncate(text.floor_char_boundary(MAX_ERROR_BYTES));
    text
}
