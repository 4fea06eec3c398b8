//! Reads the body of a request, with limits on its size, its read time and the total memory of all bodies.

use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE};
use futures::StreamExt;
use helixflow_model::{FairLimit, TenantId};
use helixflow_proto::context::CallContext;
use helixflow_proto::error::Reason;
use serde_json::{Map, Value};
use tokio::time::timeout;

use super::encoding::{self, ContentCoding};
use super::error::ApiError;
use super::surrogates::parse_json;
use crate::request::error::RequestError;
use crate::request::limits::MAX_MEDIA_REQUEST;
use crate::request::limits::MAX_REQUEST;

/// How long a body may take: the largest text needs a megabit a second, and the largest audio file four.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// The total size of all bodies that are being read, in KiB.
const MAX_BODIES_KIB: usize = 512 << 10;
/// The most bytes of a data URL before its data.
const DATA_URL_HEADER: usize = 256;
/// Windows programs write it at the start of a UTF-8 file.
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Reads bodies. Clones share the memory for them.
#[derive(Clone)]
pub(crate) struct Bodies(FairLimit<TenantId>);

impl Default for Bodies {
    fn default() -> Self {
        Self(FairLimit::new(MAX_BODIES_KIB))
    }
}

impl Bodies {
    /// Returns the JSON object that a request has as its body.
    pub(super) async fn read(&self, request: Request) -> Result<Map<String, Value>, ApiError> {
        self.read_json(request, MAX_REQUEST).await
    }

    /// The same for a chat, which may be larger by its images.
    pub(super) async fn read_chat(&self, request: Request) -> Result<Map<String, Value>, ApiError> {
        self.read_json(request, MAX_MEDIA_REQUEST).await
    }

    async fn read_json(&self, request: Request, limit: usize) -> Result<Map<String, Value>, ApiError> {
        // A web page can send other types to a server that it has no right to call.
        let kind = request.headers().get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
        if !kind.is_some_and(is_json) {
            let refusal =
                RequestError::invalid("", "send JSON, with the header `Content-Type: application/json`");
            return Err(ApiError::with_code(StatusCode::UNSUPPORTED_MEDIA_TYPE, refusal));
        }
        let body = self.read_bytes(request, limit).await?;
        if !has_bounded_text(&body) {
            return Err(too_large(MAX_REQUEST));
        }
        Ok(parse(&body)?)
    }

    /// Returns the decompressed body of a request.
    pub(super) async fn read_bytes(&self, request: Request, limit: usize) -> Result<Vec<u8>, ApiError> {
        let coding = content_coding(&request)?;
        let length =
            request.headers().get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
        if length.is_some_and(|length: usize| length > limit) {
            return Err(too_large(limit));
        }
        let tenant = request
            .extensions()
            .get()
            .map(|context: &CallContext| context.tenant.clone())
            .unwrap_or_default();
        let body =
            timeout(BODY_TIMEOUT, self.receive(request.into_body(), limit, &tenant)).await.map_err(|_| {
                let refusal = RequestError::new(
                    Reason::DeadlineExceeded,
                    format!("the request did not arrive within {BODY_TIMEOUT:?}"),
                );
                ApiError::with_code(StatusCode::REQUEST_TIMEOUT, refusal)
            })?;
        let body = coding.decode(body?, limit).map_err(|error| {
            RequestError::invalid(
                "",
                format!("the request body does not match its Content-Encoding: {error}"),
            )
        })?;
        body.ok_or_else(|| too_large(limit))
    }

    /// Receives a body. It takes memory as it arrives, so that slow clients do not hold that of others.
    async fn receive(&self, body: Body, limit: usize, tenant: &TenantId) -> Result<Vec<u8>, ApiError> {
        let (mut received, mut memory) = (Vec::new(), self.0.try_acquire(tenant, 0));
        let mut pieces = body.into_data_stream();
        while let Some(piece) = pieces.next().await {
            let piece = piece.map_err(|error| {
                RequestError::invalid("", format!("the request body is incomplete: {error}"))
            })?;
            if received.len() + piece.len() > limit {
                return Err(too_large(limit));
            }
            if !memory.as_mut().is_some_and(|memory| memory.try_grow(piece.len().div_ceil(1 << 10))) {
                let text = "too many large requests are being uploaded: try again in a moment";
                return Err(RequestError::new(Reason::QueueFull, text).into());
            }
            received.extend_from_slice(&piece);
        }
        Ok(received)
    }
}

fn content_coding(request: &Request) -> Result<ContentCoding, ApiError> {
    let header = request.headers().get(CONTENT_ENCODING).map_or(&[][..], |value| value.as_bytes());
    ContentCoding::parse(header).ok_or_else(|| {
        let text = format!("unsupported Content-Encoding: use {}, or no compression", encoding::SUPPORTED);
        ApiError::with_code(StatusCode::UNSUPPORTED_MEDIA_TYPE, RequestError::invalid("", text))
    })
}

fn parse(body: &[u8]) -> Result<Map<String, Value>, RequestError> {
    match parse_json(body.strip_prefix(BYTE_ORDER_MARK).unwrap_or(body)) {
        Ok(Value::Object(members)) => Ok(members),
        Ok(_) => Err(RequestError::invalid("", "the request must be a JSON object")),
        Err(error) => Err(RequestError::invalid("", format!("the request is not valid JSON: {error}"))),
    }
}

/// Whether a type is that of JSON, whatever its parameters say.
fn is_json(kind: &str) -> bool {
    let kind = kind.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    kind == "application/json" || kind.ends_with("+json")
}

/// Whether JSON is within the limit of a text request, apart from its images. Parsed, its other parts take many times their size.
pub(super) fn has_bounded_text(json: &[u8]) -> bool {
    if json.len() <= MAX_REQUEST {
        return true;
    }
    // Each quote ends a piece, so no piece that looks like base64 holds more than one JSON value.
    let ends = memchr::memchr_iter(b'"', json).chain([json.len()]);
    let pieces = ends.scan(0, |start, end| json.get(std::mem::replace(start, end + 1)..end));
    let is_encoded = |piece: &&[u8]| {
        let rest = piece.get(DATA_URL_HEADER..);
        rest.is_some_and(|rest| memchr::memchr3(b',', b'[', b' ', rest).is_none())
    };
    let encoded: usize = pieces.filter(is_encoded).map(|piece| piece.len() - DATA_URL_HEADER).sum();
    memchr::memmem::find(json, b"base64").is_some() && json.len() - encoded <= MAX_REQUEST
}

fn too_large(limit: usize) -> ApiError {
    let media = if limit == MAX_REQUEST { " besides the images of a chat" } else { "" };
    let text = format!("the request is too large: send at most {} MiB{media}", limit >> 20);
    ApiError::with_code(StatusCode::PAYLOAD_TOO_LARGE, RequestError::invalid("", text))
}

#[cfg(test)]
mod tests {
    use futures::stream;

    use super::*;

    fn request(kind: &str, body: Body) -> Request {
        Request::builder().header(CONTENT_TYPE, kind).body(body).expect("a request")
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_that_does_not_arrive_ends_with_an_error() {
        let begun = stream::once(async { Ok::<_, std::io::Error>("{\"model\": ") });
        let body = Body::from_stream(begun.chain(stream::pending()));
        let refused = Bodies::default().read(request("application/json", body)).await.expect_err("no end");
        assert_eq!(
            axum::response::IntoResponse::into_response(refused).status(),
            StatusCode::REQUEST_TIMEOUT
        );
    }

    #[tokio::test]
    async fn the_size_limit_applies_to_the_decompressed_body() {
        let padded =
            |spaces| zstd::encode_all(format!("\u{feff}{{}}{}", " ".repeat(spaces)).as_bytes(), 1).unwrap();
        for (coding, body, expected) in [
            ("zstd", padded(1000), StatusCode::OK),
            ("zstd", padded(MAX_REQUEST), StatusCode::PAYLOAD_TOO_LARGE),
            ("gzip", b"{}".to_vec(), StatusCode::BAD_REQUEST),
            ("lzma", b"{}".to_vec(), StatusCode::UNSUPPORTED_MEDIA_TYPE),
        ] {
            let mut request = request("application/json", body.into());
            request.headers_mut().insert(CONTENT_ENCODING, coding.parse().unwrap());
            let read = Bodies::default().read(request).await.map(drop);
            assert_eq!(axum::response::IntoResponse::into_response(read).status(), expected, "{coding}");
        }
    }

    #[test]
    fn only_base64_may_exceed_the_limit_of_a_text() {
        let json = |filler: &str| {
            format!(
                r#"{{"type": "base64", "a": {}}}"#,
                filler.replace('*', &filler[1..3].repeat(MAX_REQUEST / 2))
            )
        };
        assert!(has_bounded_text(json("\"Ab*\"").as_bytes()));
        for other in ["[0,*0]", "\"a *\"", "[\"\"*]"] {
            assert!(!has_bounded_text(json(other).as_bytes()), "{other}");
        }
    }

    #[tokio::test]
    async fn only_json_is_read() {
        for (kind, is_read) in [
            ("application/json", true),
            ("Application/JSON; charset=utf-8", true),
            ("application/problem+json", true),
            ("text/plain;a=json", false),
            ("application/x-www-form-urlencoded", false),
        ] {
            let read = Bodies::default().read(request(kind, Body::from("{}"))).await;
            assert_eq!(read.is_ok(), is_read, "{kind}");
        }
    }
}
