//! Runs a chat for any of the chat APIs. An API only translates its request into a [`Chat`], and the deltas into its response.

use axum::Json;
use axum::response::{IntoResponse, Response};
use futures::TryStreamExt;
use helixflow_proto::v1::shard_generate_request::Prompt;
use helixflow_proto::v1::{ChatInput, Sampling};
use serde::Serialize;

use super::HttpApi;
use super::deltas::{self, ChatAnswer, ChatEvent};
use super::events::{self, Convert};
use super::wording::{ChatApi, reword};
use crate::admission::ticket::Ticket;
use crate::dispatch::model_name::ModelName;
use crate::inference::ClientPrompt;
use crate::request::chat;
use crate::request::error::RequestError;
use crate::request::ignored_fields::IgnoredFields;

/// A request for the next message of a conversation.
pub(super) struct Chat {
    pub(super) model: String,
    pub(super) input: ChatInput,
    pub(super) sampling: Sampling,
    pub(super) seed: Option<u64>,
    pub(super) is_stream: bool,
}

/// Writes the responses of one API: as events for a stream, or as one object.
pub(super) trait Adapter: Convert<ChatEvent> {
    const API: ChatApi;

    fn whole(self, answer: ChatAnswer) -> impl Serialize;
}

impl Chat {
    pub(super) async fn serve<A: Adapter>(
        self,
        api: &HttpApi,
        ticket: Ticket,
        ignored: &IgnoredFields,
        adapter: A,
    ) -> Result<Response, RequestError> {
        let Self { model, mut input, sampling, seed, is_stream } = self;
        let has_images = input.images().next().is_some();
        let has_openai_code = api.has_openai_codes;
        let worded = move |error| RequestError { has_openai_code, ..reword(error, A::API, has_images) };
        let schema = chat::prepare(&mut input, ignored).map_err(worded)?;

        let prompt = ClientPrompt::with_model_defaults(
            ModelName::any_version(model),
            Prompt::ChatInput(input),
            sampling,
        );
        let prompt = ClientPrompt { seed, schema, ..prompt };
        let may_wake = is_stream && api.inference.may_wake(&prompt.model, &ticket.context);
        let inference = api.inference.clone();
        let request = async move {
            let relay = inference.run(prompt, &ticket).await;

            // Images may fail to load after the response has begun, when the route no longer sees the refusal.
            if let Some(reason) = relay.as_ref().err().map(|error| error.reason) {
                inference.record_refusal(&ticket, reason).await;
            }

            let relay = relay.map_err(worded)?;
            let quota_headers = relay.quota_headers().into_headers();
            Ok((quota_headers, deltas::events(relay.messages(is_stream).map_err(worded), is_stream)))
        };

        let (quota_headers, deltas) = events::start(may_wake, Box::pin(request)).await?;
        let response = if is_stream {
            events::respond(deltas, adapter)
        } else {
            let answer = ChatAnswer::read(deltas).await?;
            Json(adapter.whole(answer)).into_response()
        };
        Ok((quota_headers, response).into_response())
    }
}
