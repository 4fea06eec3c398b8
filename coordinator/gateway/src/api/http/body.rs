//! Reads the body of a request, with limits on its size and its read time, and charges it to the memory budget.

use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::header::{CONTENT_ENCODING, CONTENT_LENGTH};
use futures::StreamExt;
use helixflow_proto::error::Reason;
use tokio::time::timeout;

use super::error::ApiError;
use crate::admission::decompression::Decompressor;
use crate::admission::ticket::Ticket;
use crate::request::encoding::{self, ContentCoding};
use crate::request::error::RequestError;
use crate::request::limits::MAX_REQUEST;

/// How long a body may take: the largest text needs a megabit a second, and the largest audio file four.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the decompressed body of a request.
pub(super) async fn read(
    request: Request,
    limit: usize,
    ticket: &Ticket,
    decompressor: &Decompressor,
) -> Result<Vec<u8>, ApiError> {
    let coding = content_coding(&request)?;
    let length = request.headers().get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
    if length.is_some_and(|length: usize| length > limit) {
        return Err(too_large(limit));
    }

    let body = timeout(BODY_TIMEOUT, receive(request.into_body(), limit, ticket)).await.map_err(|_| {
        let text = format!("the request did not arrive within {BODY_TIMEOUT:?}");
        ApiError::with_code(StatusCode::REQUEST_TIMEOUT, RequestError::new(Reason::DeadlineExceeded, text))
    })?;
    decompressor.decode(coding, body?, limit, ticket).await?.ok_or_else(|| too_large(limit))
}

/// Receives a body. It takes memory as it arrives, so that slow clients do not hold that of others.
async fn receive(body: Body, limit: usize, ticket: &Ticket) -> Result<Vec<u8>, ApiError> {
    let mut received = Vec::new();
    let mut pieces = body.into_data_stream();
    while let Some(piece) = pieces.next().await {
        let piece = piece
            .map_err(|error| RequestError::invalid("", format!("the request body is incomplete: {error}")))?;
        if received.len() + piece.len() > limit {
            return Err(too_large(limit));
        }

        // A vector's capacity is up to twice its length.
        ticket.charge_body(2 * piece.len())?;
        received.extend_from_slice(&piece);
    }

    Ok(received)
}

fn content_coding(request: &Request) -> Result<ContentCoding, ApiError> {
    let header = request.headers().get(CONTENT_ENCODING).map_or(&[][..], |value| value.as_bytes());
    ContentCoding::parse(header).ok_or_else(|| {
        let text = format!("unsupported Content-Encoding: use {}, or no compression", encoding::SUPPORTED);
        ApiError::with_code(StatusCode::UNSUPPORTED_MEDIA_TYPE, RequestError::invalid("", text))
    })
}

pub(super) fn too_large(limit: usize) -> ApiError {
    let media = if limit == MAX_REQUEST { " besides the images of a chat" } else { "" };
    let text = format!("the request is too large: send at most {} MiB{media}", limit >> 20);
    ApiError::with_code(StatusCode::PAYLOAD_TOO_LARGE, RequestError::invalid("", text))
}

#[cfg(test)]
mod tests {
    use axum::response::IntoResponse;
    use futures::stream;
    use helixflow_model::{FairLimit, TenantId};
    use helixflow_proto::context::CallContext;

    use super::*;

    async fn status(request: Request, budget: FairLimit<TenantId>) -> StatusCode {
        let ticket = Ticket::new("chat", CallContext::new("r".parse().unwrap()), budget);
        read(request, MAX_REQUEST, &ticket, &Decompressor::default()).await.map(drop).into_response().status()
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_that_does_not_arrive_ends_with_an_error() {
        let begun = stream::once(async { Ok::<_, std::io::Error>("{\"model\": ") });
        let body = Body::from_stream(begun.chain(stream::pending()));
        assert_eq!(status(Request::new(body), FairLimit::new(1000)).await, StatusCode::REQUEST_TIMEOUT);
    }

    #[tokio::test]
    async fn the_size_limit_and_the_budget_apply_to_the_decompressed_body() {
        let padded =
            |spaces| zstd::encode_all(format!("\u{feff}{{}}{}", " ".repeat(spaces)).as_bytes(), 1).unwrap();
        for (coding, body, expected) in [
            ("zstd", padded(1000), StatusCode::OK),
            ("zstd", padded(MAX_REQUEST), StatusCode::PAYLOAD_TOO_LARGE),
            ("zstd", padded(200_000), StatusCode::TOO_MANY_REQUESTS),
            ("gzip", b"{}".to_vec(), StatusCode::BAD_REQUEST),
            ("lzma", b"{}".to_vec(), StatusCode::UNSUPPORTED_MEDIA_TYPE),
        ] {
            let mut request = Request::new(body.into());
            request.headers_mut().insert(CONTENT_ENCODING, coding.parse().unwrap());
            assert_eq!(status(request, FairLimit::new(100_000)).await, expected, "{coding}");
        }
    }
}
