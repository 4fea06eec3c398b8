//! Renders a chat with the model's template, and prepares the parser of its answer.

use std::sync::Arc;

use helixflow_proto::error::{Reason, invalid_argument, invalid_argument_because};
use helixflow_proto::v1;
use helixflow_text::{
    AnswerOptions, ChatError, ChatPrompt, ChatTemplate, Conversation, Ending, Message, RenderOptions,
    RenderTime, SchemaScope,
};
use tonic::Status;

use super::text::ModelText;

const MILLIS_PER_SECOND: i64 = 1000;

/// A chat as the gateway sends it. A stream that began on a node of an earlier release keeps one of the last two forms.
pub(crate) enum ChatForm {
    Input(Box<v1::ChatInput>),
    Messages(Vec<v1::ChatMessage>),
    Json(String),
}

/// A chat before its rendering.
pub(crate) struct Chat {
    pub(crate) form: ChatForm,
    pub(crate) render_time_unix_ms: i64,
    pub(crate) schema: SchemaScope,
}

impl Chat {
    pub(super) fn bytes(&self) -> usize {
        match &self.form {
            ChatForm::Input(input) => input.text_bytes(),
            ChatForm::Messages(messages) => messages.iter().map(|message| message.content.len()).sum(),
            ChatForm::Json(json) => json.len(),
        }
    }

    /// Returns the prompt, and the options of the parser if the node is to parse the answer.
    pub(super) fn render(self, text: &ModelText) -> Result<(ChatPrompt, Option<Arc<AnswerOptions>>), Status> {
        let template =
            text.template.as_ref().map_err(|reason| invalid_argument("messages", reason.as_str()))?;
        let (time, schema) =
            (RenderTime(self.render_time_unix_ms.div_euclid(MILLIS_PER_SECOND)), self.schema);
        let conversation = match self.form {
            ChatForm::Input(input) => return render_input(template, &input, time, schema),
            ChatForm::Messages(messages) => {
                let messages =
                    messages.into_iter().map(|message| Message::new(message.role, message.content));
                Conversation { messages: messages.collect(), tools: Vec::new() }
            }
            ChatForm::Json(json) => serde_json::from_str(&json).map_err(|error| unreadable(&error))?,
        };
        Ok((render(template, conversation, time.into(), schema)?, None))
    }
}

fn render_input(
    template: &ChatTemplate,
    input: &v1::ChatInput,
    time: RenderTime,
    schema: SchemaScope,
) -> Result<(ChatPrompt, Option<Arc<AnswerOptions>>), Status> {
    let conversation: Conversation =
        serde_json::from_value(input.template_input()?).map_err(|error| unreadable(&error))?;
    let schemas = conversation.tools.iter().map(|tool| tool["function"]["parameters"].clone());
    let tools = input.tools.iter().map(|tool| tool.name.clone()).zip(schemas).collect();
    let effort = Some(input.reasoning_effort.clone()).filter(|effort| !effort.is_empty());
    let options = RenderOptions {
        time,
        ending: match input.ending() {
            v1::PromptEnding::NewTurn => Ending::NewTurn,
            v1::PromptEnding::ContinueLast => Ending::ContinueLast,
            v1::PromptEnding::Closed => Ending::Closed,
        },
        thinking: input.thinking.or(effort.as_ref().map(|effort| effort != "none")),
        effort,
        variables: input.variables()?,
    };
    let prompt = render(template, conversation, options, schema)?;
    let answer = AnswerOptions {
        format: Arc::clone(template.answer_format()),
        opening: prompt.opening(),
        tools,
        parallel_calls: input.parallel_tool_calls.unwrap_or(true),
        schema,
    };
    Ok((prompt, Some(Arc::new(answer))))
}

fn render(
    template: &ChatTemplate,
    conversation: Conversation,
    options: RenderOptions,
    schema: SchemaScope,
) -> Result<ChatPrompt, Status> {
    let Conversation { messages, tools } = template.adapt(conversation, schema == SchemaScope::Answer);
    template.render(&messages, &tools, options).map_err(|error| match error {
        ChatError::TooLong(_) => {
            invalid_argument_because(Reason::PromptTooLong, "messages", error.to_string())
        }
        ChatError::NoTools => invalid_argument("tools", error.to_string()),
        _ => invalid_argument("messages", error.to_string()),
    })
}

fn unreadable(error: &serde_json::Error) -> Status {
    invalid_argument("messages", format!("the chat cannot be read: {error}"))
}
