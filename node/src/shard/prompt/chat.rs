//! Prepares a chat for its model, and then renders it with the model's template or writes it for the engine. Also prepares the parser
//! of its answer.

use std::sync::Arc;

use helixflow_model::{RecipeChat, TokenId};
use helixflow_proto::convert::TOKENS_PER_IMAGE;
use helixflow_proto::error::{Reason, invalid_argument, invalid_argument_because, status};
use helixflow_proto::v1::{self, ChatRenderer};
use helixflow_text::{
    AnswerOptions, ChatError, ChatPrompt, ChatTemplate, Conversation, Ending, Message, Opening,
    RenderOptions, RenderTime, SchemaScope, with_printable_tools,
};
use serde_json::Value;
use tonic::Status;

use super::encoded::EncodedPrompt;
use super::engine_chat::{MarkedChat, MarkedImages};
use super::{conventions, renderer};
use crate::backend::ChatRoute;
use crate::shard::text::model_input::ModelInput;

const MILLIS_PER_SECOND: i64 = 1000;
/// Marker for the end of a message's content. It does not survive a template that escapes or quotes the content.
const CONTENT_END: &str = "<\"helixflow\ncontent end\">";

/// The messages and the bytes of a chat that is too short for a compaction to help.
const SHORT_CHAT_MESSAGES: usize = 16;
const SHORT_CHAT_BYTES: usize = 64 << 10;

/// A chat before its rendering.
pub(crate) struct Chat {
    pub(crate) input: Box<v1::ChatInput>,
    /// The chat sections of the model's recipes.
    pub(crate) settings: Vec<RecipeChat>,
    pub(crate) render_time_unix_ms: i64,
    pub(crate) schema: SchemaScope,
    /// Whether an answer is continued by prefill.
    pub(crate) is_continued: bool,
}

impl Chat {
    pub(crate) fn bytes(&self) -> usize {
        self.input.text_bytes() + self.input.images().map(|image| image.data.len()).sum::<usize>()
    }

    pub(crate) fn encode(
        self,
        model: &ModelInput,
        route: Option<ChatRoute>,
        tokenize: Tokenize<'_>,
    ) -> Result<EncodedPrompt, Status> {
        let chat = self.prepare(model, route)?;

        match renderer::choose(route, model.support(), chat.schema, &chat.input, chat.images.count() > 0)? {
            ChatRenderer::Node => chat.render(template(model)?, tokenize),
            ChatRenderer::EnginePrompt => chat.for_engine_prompt(template(model)?, tokenize),
            ChatRenderer::Engine => chat.for_engine(),
        }
    }

    /// Makes the repairs that depend on the model, and not on who renders the chat.
    fn prepare(self, model: &ModelInput, route: Option<ChatRoute>) -> Result<PreparedChat, Status> {
        let Self { mut input, settings, render_time_unix_ms, schema, is_continued } = self;

        renderer::omit_unusable(route, template(model).ok(), &mut input)?;
        let estimated_tokens = input.estimated_tokens();
        let is_short = input.messages.len() <= SHORT_CHAT_MESSAGES && input.text_bytes() <= SHORT_CHAT_BYTES;
        let images = MarkedImages::take(&mut input);

        let mut options = options(&input, RenderTime(render_time_unix_ms.div_euclid(MILLIS_PER_SECOND)))?;
        let conventions = conventions::with_settings(&model.conventions, &settings);
        let messages = conventions.prepare(take_messages(&mut input), &mut options);

        Ok(PreparedChat {
            input: *input,
            messages,
            images,
            options,
            schema,
            route: route.unwrap_or_default(),
            estimated_tokens,
            is_short,
            is_continued,
        })
    }
}

/// A chat in the form that its model reads.
struct PreparedChat {
    /// The tools and the options. The messages have been taken out.
    input: v1::ChatInput,
    messages: Vec<Message>,
    images: MarkedImages,
    options: RenderOptions,
    schema: SchemaScope,
    route: ChatRoute,
    estimated_tokens: u32,
    is_short: bool,
    is_continued: bool,
}

impl PreparedChat {
    /// Takes the conversation for a template, which does not list the deferred tools.
    fn take_adapted(&mut self, template: &ChatTemplate) -> Result<Conversation, Status> {
        let tools = self.input.template_tools()?.into_iter().zip(&self.input.tools);
        let conversation = Conversation {
            messages: std::mem::take(&mut self.messages),
            tools: tools.filter(|(_, tool)| !tool.deferred).map(|(json, _)| json).collect(),
        };

        Ok(template.adapt(conversation, self.schema == SchemaScope::Answer))
    }

    fn render(mut self, template: &ChatTemplate, tokenize: Tokenize<'_>) -> Result<EncodedPrompt, Status> {
        let Conversation { messages, mut tools } = self.take_adapted(template)?;
        let prompt =
            with_printable_tools(&mut tools, |tools| template.render(&messages, tools, self.options.clone()));
        let prompt = prompt.map_err(|error| chat_status(&error, self.is_short))?;

        Ok(EncodedPrompt {
            answer: Some(self.answer(template, &prompt, template.marks_calls())?),
            banned: self.banned_tokens(template),
            ..tokenize(&prompt)?.into()
        })
    }

    /// The node renders the texts too, to learn their length and where the answer begins.
    fn for_engine_prompt(
        mut self,
        template: &ChatTemplate,
        tokenize: Tokenize<'_>,
    ) -> Result<EncodedPrompt, Status> {
        // A schema can begin after the reasoning or inside a call only with a second request, whose prompt would be token ids.
        if self.schema == SchemaScope::Answer {
            self.options.thinking = Some(false);
        } else {
            self.schema = SchemaScope::Nothing;
        }

        let mut conversation = self.take_adapted(template)?;
        let rendered = with_printable_tools(&mut conversation.tools, |tools| {
            template.render_like_engine(&conversation.messages, tools, &self.options)
        });
        let (prompt, variables) = rendered.map_err(|error| chat_status(&error, self.is_short))?;

        let tokens = tokenize(&prompt)?;
        let banned = self.banned_tokens(template);
        let mut answer = self.answer(template, &prompt, false)?;
        if let Some(answer) = Arc::get_mut(&mut answer).filter(|answer| answer.schema == SchemaScope::Answer)
        {
            answer.opening = Opening::AfterReasoning;
        }

        let estimate =
            u32::try_from(tokens.len() + self.images.count() * TOKENS_PER_IMAGE).unwrap_or(u32::MAX);
        let prompt_end =
            self.is_continued.then(|| prompt_end(template, &conversation, &self.options)).flatten();
        let chat = MarkedChat {
            input: &self.input,
            conversation,
            images: self.images,
            variables,
            route: self.route,
        };
        let mut chat = chat.into_request(ChatRenderer::EnginePrompt, self.schema, estimate)?;
        chat.prompt_end = prompt_end;

        Ok(EncodedPrompt { tokens, answer: Some(answer), engine_chat: Some(chat), banned })
    }

    /// The engine lists the deferred tools too, because its parser needs them.
    fn for_engine(self) -> Result<EncodedPrompt, Status> {
        let chat = MarkedChat {
            input: &self.input,
            conversation: Conversation { messages: self.messages, tools: self.input.template_tools()? },
            images: self.images,
            variables: self.options.variables_for(""),
            route: self.route,
        };

        let chat = chat.into_request(ChatRenderer::Engine, self.schema, self.estimated_tokens)?;
        Ok(EncodedPrompt { engine_chat: Some(chat), ..Vec::new().into() })
    }

    /// Whether the prompt lists tools of which the model may call none.
    fn forbids_calls(&self) -> bool {
        self.input.tool_choice() == v1::ToolChoice::None && !self.input.tools.is_empty()
    }

    /// A model that sees its tools and its earlier calls would often call one again, instead of writing the summary that it is asked for.
    fn banned_tokens(&self, template: &ChatTemplate) -> Vec<TokenId> {
        let is_needed = self.forbids_calls() && self.schema != SchemaScope::Answer;
        if is_needed { template.answer_format().call_tokens().to_vec() } else { Vec::new() }
    }

    /// With `marks_calls`, required calls stand between the model's own markers. Models close a JSON array after the first.
    fn answer(
        &self,
        template: &ChatTemplate,
        prompt: &ChatPrompt,
        marks_calls: bool,
    ) -> Result<Arc<AnswerOptions>, Status> {
        let tool = |tool: &v1::ToolDefinition| Ok::<_, Status>((tool.name.clone(), tool.schema()?));
        let parsed_tools = if self.forbids_calls() { &[] } else { self.input.tools.as_slice() };

        let is_required =
            self.schema == SchemaScope::Answer && self.input.tool_choice() == v1::ToolChoice::Required;
        let is_named = is_required && !self.input.required_tool.is_empty();
        let parallel_calls = self.input.parallel_tool_calls.unwrap_or(true) && !is_named;

        // The engine can enforce a single call by itself, if JSON is the model's own format.
        let requires_call =
            is_required && marks_calls && (parallel_calls || !template.answer_format().has_json_calls());
        Ok(Arc::new(AnswerOptions {
            format: Arc::clone(template.answer_format()),
            opening: prompt.opening(),
            tools: parsed_tools.iter().map(tool).collect::<Result<_, _>>()?,
            parallel_calls,
            schema: if requires_call { SchemaScope::Calls } else { self.schema },
            is_call_list: is_required && parallel_calls && !requires_call,
            requires_call,
            thinking_budget: self.input.thinking_budget,
        }))
    }
}

fn take_messages(input: &mut v1::ChatInput) -> Vec<Message> {
    let message = |turn: v1::ChatTurn| Message { members: turn.template_members(), role: turn.role };
    input.messages.drain(..).map(message).collect()
}

/// Returns the text that follows the content of the last message in the prompt. There is none if the template may change that content.
fn prompt_end(
    template: &ChatTemplate,
    conversation: &Conversation,
    options: &RenderOptions,
) -> Option<String> {
    let mut messages = conversation.messages.clone();

    // Templates search an earlier answer for reasoning.
    let last = messages
        .last_mut()
        .filter(|last| last.role != "assistant" || options.ending == Ending::ContinueLast)?;
    let Value::String(content) = last.members.get_mut("content")? else { return None };
    content.push_str(CONTENT_END);

    let (prompt, _) = template.render_like_engine(&messages, &conversation.tools, options).ok()?;
    prompt.text().rsplit_once(CONTENT_END).map(|(_, end)| end.to_owned())
}

fn template(model: &ModelInput) -> Result<&ChatTemplate, Status> {
    model.text()?.template.as_ref().map_err(|reason| invalid_argument("messages", reason.as_str()))
}

fn options(input: &v1::ChatInput, time: RenderTime) -> Result<RenderOptions, Status> {
    let effort = Some(input.reasoning_effort.clone()).filter(|effort| !effort.is_empty());
    Ok(RenderOptions {
        time,
        ending: match input.ending() {
            v1::PromptEnding::NewTurn => Ending::NewTurn,
            v1::PromptEnding::ContinueLast => Ending::ContinueLast,
            v1::PromptEnding::Closed => Ending::Closed,
        },
        thinking: input.thinking.or(effort.as_ref().map(|effort| effort != "none")),
        effort,
        variables: input.variables()?,
    })
}

/// Agents compact their history after a prompt that is too long, and give up after any other invalid request.
fn chat_status(error: &ChatError, is_short: bool) -> Status {
    let too_long = || invalid_argument_because(Reason::PromptTooLong, "messages", error.to_string());

    match error {
        ChatError::TooLong(_) | ChatError::TooManyMessages(_) => too_long(),
        ChatError::Exhausted | ChatError::Aborted if !is_short => too_long(),
        ChatError::Unavailable(_) => status(Reason::QueueFull, error.to_string()),
        ChatError::NoTools => invalid_argument("tools", error.to_string()),
        _ => invalid_argument("messages", error.to_string()),
    }
}

/// Turns a rendered chat into token ids.
pub(crate) type Tokenize<'a> = &'a dyn Fn(&ChatPrompt) -> Result<Vec<TokenId>, Status>;

#[cfg(test)]
mod tests {
    use helixflow_proto::v1::{ChatImage, ChatInput, ChatTurn, ToolCall};
    use serde_json::{Map, json};

    use super::*;
    use crate::shard::prompt::engine_chat::MOVED_IMAGE;

    #[test]
    fn a_limit_that_a_long_chat_reaches_makes_agents_compact() {
        let reason = |error, is_short| Reason::of(&chat_status(&error, is_short)).unwrap();

        for error in [ChatError::TooManyMessages(70_000), ChatError::Exhausted, ChatError::Aborted] {
            assert_eq!(reason(error, false), "PROMPT_TOO_LONG");
        }
        assert_eq!(reason(ChatError::Aborted, true), "INVALID_PARAMETER", "the template is at fault");
    }

    #[test]
    fn images_keep_their_places_and_those_of_tools_follow_the_results() {
        let turn = |role: &str, content: &str, offsets: &[u32]| {
            let image = |offset: &u32| ChatImage {
                offset: *offset,
                data: b"abc"[..].into(),
                media_type: "image/png".to_owned(),
                url: String::new(),
            };
            let images = offsets.iter().map(image).collect();
            ChatTurn { role: role.to_owned(), content: content.to_owned(), images, ..ChatTurn::default() }
        };

        let call = ToolCall { id: "1".to_owned(), name: "f".to_owned(), arguments: r#"{"a":1}"#.to_owned() };
        let calls = ChatTurn { tool_calls: vec![call], ..turn("assistant", "", &[]) };
        let messages =
            vec![turn("user", "a\nb", &[1]), calls, turn("tool", "", &[0]), turn("tool", "c", &[])];
        let mut input = ChatInput { messages, ..ChatInput::default() };
        let images = MarkedImages::take(&mut input);

        let conversation = Conversation { messages: take_messages(&mut input), tools: Vec::new() };
        let variables = Map::from_iter([("chat_template".to_owned(), json!("{{ 1 }}"))]);
        let chat = MarkedChat { input: &input, conversation, images, variables, route: ChatRoute::default() };
        let members = chat.into_request(ChatRenderer::Engine, SchemaScope::Nothing, 0).unwrap().members;
        let image = json!({ "type": "image_url", "image_url": { "url": "data:image/png;base64,YWJj" } });
        let text = |text| json!({ "type": "text", "text": text });

        let contents: Value = members["messages"]
            .as_array()
            .unwrap()
            .iter()
            .map(|message| message["content"].clone())
            .collect();
        assert_eq!(contents, json!([[text("a"), image, text("b")], "", MOVED_IMAGE, "c", [image]]));
        assert_eq!(members["messages"][1]["tool_calls"][0]["function"]["arguments"], r#"{"a":1}"#);
        assert_eq!(members["chat_template_kwargs"], json!({}));
    }
}
