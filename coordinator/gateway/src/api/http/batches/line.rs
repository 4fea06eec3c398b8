//! Runs a line of a batch through the handler of its endpoint, and so through all guards of a request.

use axum::body::{Body, HttpBody, to_bytes};
use axum::extract::{Request, State};
use axum::http::HeaderValue;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;

use crate::api::http::error::ApiError;
use crate::api::http::{HttpApi, chat, completions, embeddings, responses};
use crate::api::operations::operation;
use crate::batches::line::{Answer, LineCall};
use crate::request::error::RequestError;
use crate::request::ignored_fields::IgnoredFields;

/// With the rest of its part, an answer must fit into one message and one object.
const MAX_ANSWER_BYTES: usize = 24 << 20;

pub(crate) async fn run(api: HttpApi, LineCall { endpoint, context, body, line }: LineCall) -> Answer {
    let inference = api.inference.for_batch_line(line);
    let ignored = IgnoredFields::default();
    let ticket = inference.ticket(operation(&endpoint).unwrap_or_default(), context.clone());
    let api = State(HttpApi { inference: inference.clone(), ..api });

    let request = body.map(|body| {
        let mut request = Request::new(Body::from(body));
        request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        request.extensions_mut().insert(context);
        request.extensions_mut().insert(ticket.clone());
        request.extensions_mut().insert(ignored.clone());
        request
    });

    let mut response = match (request, endpoint.as_str()) {
        (Err(refusal), _) => ApiError::from(refusal).into_response(),
        (Ok(request), "/v1/responses") => responses::create(api, request).await.into_response(),
        (Ok(request), "/v1/completions") => completions::create(api, request).await.into_response(),
        (Ok(request), "/v1/embeddings") => embeddings::create(api, request).await.into_response(),
        (Ok(request), _) => chat::create(api, request).await.into_response(),
    };

    ignored.count();
    if response.size_hint().exact().is_none_or(|bytes| bytes > MAX_ANSWER_BYTES as u64) {
        response =
            ApiError::from(RequestError::invalid("", "the answer is larger than 24 MiB: split the request"))
                .into_response();
    }

    let status = response.status().as_u16();
    let failure = response.extensions().get().copied();
    if let Some(reason) = failure {
        inference.record_refusal(&ticket, reason).await;
    }

    Answer {
        status,
        body: to_bytes(response.into_body(), MAX_ANSWER_BYTES).await.unwrap_or_default(),
        failure,
        ignored_fields: ignored.paths(),
    }
}
