//! Renders a chat with the model's template or prepares it for the engine, and prepares the parser of its answer.

use std::sync::Arc;

use helixflow_model::TokenId;
use helixflow_proto::convert::TOKENS_PER_IMAGE;
use helixflow_proto::error::{Reason, invalid_argument, invalid_argument_because, status};
use helixflow_proto::v1::{self, ChatRenderer};
use helixflow_text::{
    AnswerOptions, ChatError, ChatPrompt, ChatTemplate, Conversation, Ending, Message, Opening,
    RenderOptions, RenderTime, SchemaScope, append_system_to_results, with_printable_tools,
};
use serde_json::Value;
use tonic::Status;

use super::encoded::EncodedPrompt;
use super::engine_chat::{MarkedChat, MarkedImages};
use super::renderer;
use crate::backend::ChatRoute;
use crate::shard::text::model_input::ModelInput;

const MILLIS_PER_SECOND: i64 = 1000;
/// Marker for the end of a message's content. It does not survive a template that escapes or quotes the content.
const CONTENT_END: &str = "<\"helixflow\ncontent end\">";

/// A chat before its rendering.
pub(crate) struct Chat {
    pub(crate) input: Box<v1::ChatInput>,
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
        let Self { mut input, render_time_unix_ms, schema, is_continued } = self;
        let time = RenderTime(render_time_unix_ms.div_euclid(MILLIS_PER_SECOND));
        let renderer = renderer::choose(route, model.support(), schema, &mut input)?;
        let chat = TypedChat { options: options(&input, time)?, input: *input, schema };
        match renderer {
            ChatRenderer::Node => chat.render(template(model)?, tokenize),
            ChatRenderer::EnginePrompt => chat.for_engine_prompt(template(model)?, tokenize, is_continued),
            ChatRenderer::Engine => chat.for_engine(),
        }
    }
}

struct TypedChat {
    input: v1::ChatInput,
    options: RenderOptions,
    schema: SchemaScope,
}

impl TypedChat {
    /// Returns the conversation for a template, which does not list the deferred tools.
    fn adapted(&self, template: &ChatTemplate) -> Result<Conversation, Status> {
        let mut conversation = conversation(&self.input)?;
        let mut tools = self.input.tools.iter();
        conversation.tools.retain(|_| tools.next().is_some_and(|tool| !tool.deferred));
        Ok(template.adapt(conversation, self.schema == SchemaScope::Answer))
    }

    fn render(self, template: &ChatTemplate, tokenize: Tokenize<'_>) -> Result<EncodedPrompt, Status> {
        let Conversation { messages, mut tools } = self.adapted(template)?;
        let prompt =
            with_printable_tools(&mut tools, |tools| template.render(&messages, tools, self.options.clone()));
        let prompt = prompt.map_err(|error| chat_status(&error))?;
        Ok(EncodedPrompt {
            answer: Some(self.answer(template, &prompt, template.marks_calls())?),
            ..tokenize(&prompt)?.into()
        })
    }

    /// The node renders the texts too, to learn their length and where the answer begins.
    fn for_engine_prompt(
        mut self,
        template: &ChatTemplate,
        tokenize: Tokenize<'_>,
        is_continued: bool,
    ) -> Result<EncodedPrompt, Status> {
        // A schema can begin after the reasoning or inside a call only with a second request, whose prompt would be token ids.
        if self.schema == SchemaScope::Answer {
            self.options.thinking = Some(false);
        } else {
            self.schema = SchemaScope::Nothing;
        }

        let image_tokens = self.input.images().count() * TOKENS_PER_IMAGE;
        let images = MarkedImages::take(&mut self.input);
        let mut conversation = self.adapted(template)?;
        let rendered = with_printable_tools(&mut conversation.tools, |tools| {
            template.render_like_engine(&conversation.messages, tools, &self.options)
        });

        let (prompt, variables) = rendered.map_err(|error| chat_status(&error))?;
        let tokens = tokenize(&prompt)?;
        let mut answer = self.answer(template, &prompt, false)?;
        if let Some(answer) = Arc::get_mut(&mut answer).filter(|answer| answer.schema == SchemaScope::Answer)
        {
            answer.opening = Opening::AfterReasoning;
        }

        let estimate = u32::try_from(tokens.len() + image_tokens).unwrap_or(u32::MAX);
        let prompt_end = is_continued.then(|| prompt_end(template, &conversation, &self.options)).flatten();
        let chat = MarkedChat { input: &self.input, conversation, images, variables };
        let mut chat = chat.into_request(ChatRenderer::EnginePrompt, self.schema, estimate)?;
        chat.prompt_end = prompt_end;
        Ok(EncodedPrompt { tokens, answer: Some(answer), engine_chat: Some(chat) })
    }

    /// The engine lists the deferred tools too, because its parser needs them.
    fn for_engine(mut self) -> Result<EncodedPrompt, Status> {
        let estimate = self.input.estimated_tokens();
        let images = MarkedImages::take(&mut self.input);
        let mut conversation = conversation(&self.input)?;
        let variables = self.options.variables_for("");

        // The engine's template cannot be probed.
        conversation.messages = append_system_to_results(conversation.messages);
        let chat = MarkedChat { input: &self.input, conversation, images, variables };
        let chat = chat.into_request(ChatRenderer::Engine, self.schema, estimate)?;
        Ok(EncodedPrompt { engine_chat: Some(chat), ..Vec::new().into() })
    }

    /// With `marks_calls`, required calls stand between the model's own markers. Models close a JSON array after the first.
    fn answer(
        &self,
        template: &ChatTemplate,
        prompt: &ChatPrompt,
        marks_calls: bool,
    ) -> Result<Arc<AnswerOptions>, Status> {
        let tool = |tool: &v1::ToolDefinition| Ok::<_, Status>((tool.name.clone(), tool.schema()?));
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
            tools: self.input.tools.iter().map(tool).collect::<Result<_, _>>()?,
            parallel_calls,
            schema: if requires_call { SchemaScope::Calls } else { self.schema },
            is_call_list: is_required && parallel_calls && !requires_call,
            requires_call,
            thinking_budget: self.input.thinking_budget,
        }))
    }
}

fn conversation(input: &v1::ChatInput) -> Result<Conversation, Status> {
    let message = |turn: &v1::ChatTurn| Message { role: turn.role.clone(), members: turn.template_members() };
    Ok(Conversation {
        messages: input.messages.iter().map(message).collect(),
        tools: input.template_tools()?,
    })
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

fn chat_status(error: &ChatError) -> Status {
    match error {
        ChatError::TooLong(_) => {
            invalid_argument_because(Reason::PromptTooLong, "messages", error.to_string())
        }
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

        let conversation = conversation(&input).unwrap();
        let variables = Map::from_iter([("chat_template".to_owned(), json!("{{ 1 }}"))]);
        let chat = MarkedChat { input: &input, conversation, images, variables };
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
