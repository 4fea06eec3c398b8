//! Runs a chat for any of the chat APIs. An API only translates its request into a [`Chat`], and the deltas into its response.

use axum::Json;
use axum::response::{IntoResponse, Response};
use helixflow_proto::context::CallContext;
use helixflow_proto::v1::Sampling;
use serde::Serialize;

use super::conversation::{Conversation, ToolUse};
use super::deltas::{self, AllowedCalls, ChatAnswer, ChatDelta};
use super::events::{self, Convert};
use super::ignored::IgnoredFields;
use super::schema::ClientSchema;
use crate::inference::{ClientPrompt, Inference};
use crate::request_error::RequestError;

/// A request for the next message of a conversation.
pub(super) struct Chat {
    pub(super) model: String,
    pub(super) conversation: Conversation,
    pub(super) sampling: Sampling,
    pub(super) seed: Option<u64>,
    pub(super) tool_use: ToolUse,
    pub(super) parallel_calls: bool,
    /// The schema of an answer that is not a call.
    pub(super) format: Option<ClientSchema>,
    pub(super) is_stream: bool,
}

/// Writes the responses of one API: as events for a stream, or as one object.
pub(super) trait Adapter: Convert<ChatDelta> {
    fn whole(self, answer: ChatAnswer) -> impl Serialize;
}

impl Chat {
    pub(super) async fn serve(
        self,
        inference: &Inference,
        context: &CallContext,
        ignored: &IgnoredFields,
        adapter: impl Adapter,
    ) -> Result<Response, RequestError> {
        let is_stream = self.is_stream;
        let (prompt, allowed) = self.into_prompt(ignored)?;
        let relay = inference.run(prompt, context).await?;
        let quota_headers = relay.quota_headers().into_headers();
        let deltas = deltas::parse(relay, allowed);
        let response = if is_stream {
            events::respond(deltas, adapter)
        } else {
            let answer = ChatAnswer::read(deltas).await?;
            Json(adapter.whole(answer)).into_response()
        };
        Ok((quota_headers, response).into_response())
    }

    fn into_prompt(self, ignored: &IgnoredFields) -> Result<(ClientPrompt, AllowedCalls), RequestError> {
        let Self { model, mut conversation, sampling, seed, .. } = self;
        let schema = conversation.restrict(&self.tool_use, self.format.as_ref(), ignored)?;
        let tools = conversation.tools.iter().map(|tool| tool.function.name.clone()).collect();
        let prompt = ClientPrompt {
            seed,
            json_schema: schema.map(|schema| schema.to_string()).unwrap_or_default(),
            ..ClientPrompt::with_model_defaults(model, conversation.into_prompt()?, sampling)
        };
        Ok((prompt, AllowedCalls { tools, parallel: self.parallel_calls }))
    }
}
