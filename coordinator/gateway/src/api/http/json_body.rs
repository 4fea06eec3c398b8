//! Parses the body of a request as JSON, within limits that bound its memory by its size.

use std::ops::Range;

use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, StatusCode};
use helixflow_proto::json::count_values;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Map, Value};

use super::body::too_large;
use super::completions::Prompts;
use super::error::ApiError;
use super::surrogates::parse_json;
use crate::admission::ticket::Ticket;
use crate::request::error::RequestError;
use crate::request::limits::{MAX_MEDIA_REQUEST, MAX_REQUEST, check_values, max_values, parsed_bytes};

/// The most bytes of a data URL before its data.
const DATA_URL_HEADER: usize = 256;
/// Windows programs write it at the start of a UTF-8 file.
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// The contents of a route's requests.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BodyKind {
    /// A chat, which may be larger by its images.
    Chat,
    Text,
    /// Texts or token ids in `prompt`.
    Prompt,
    /// The same in `input`.
    Input,
    /// Token ids in `tokens`.
    Tokens,
}

impl BodyKind {
    pub(super) fn limit(self) -> usize {
        if self == Self::Chat { MAX_MEDIA_REQUEST } else { MAX_REQUEST }
    }

    /// Returns the position of the field that may have token ids.
    fn find_token_ids(self, json: &[u8]) -> Option<Range<usize>> {
        #[derive(Deserialize)]
        struct Fields<'a> {
            #[serde(borrow)]
            prompt: Option<&'a RawValue>,
            input: Option<&'a RawValue>,
            tokens: Option<&'a RawValue>,
        }

        let fields: Fields<'_> = serde_json::from_slice(json).ok()?;
        let value = match self {
            Self::Chat | Self::Text => None,
            Self::Prompt => fields.prompt,
            Self::Input => fields.input,
            Self::Tokens => fields.tokens,
        };
        let value = value?.get();
        let start = value.as_ptr().addr() - json.as_ptr().addr();
        Some(start..start + value.len())
    }
}

/// A parsed request.
pub(super) struct JsonBody {
    pub(super) members: Map<String, Value>,
    /// Token ids that are too many to be parsed as JSON values. In `members`, `[0]` stands for them.
    pub(super) token_ids: Option<Prompts>,
}

/// Refuses other types than JSON, which a web page could send to a server that it has no right to call.
pub(super) fn check_type(headers: &HeaderMap) -> Result<(), ApiError> {
    if headers.get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).is_some_and(is_json) {
        return Ok(());
    }
    let refusal = RequestError::invalid("", "send JSON, with the header `Content-Type: application/json`");
    Err(ApiError::with_code(StatusCode::UNSUPPORTED_MEDIA_TYPE, refusal))
}

/// Parses a body, and charges the result to its ticket.
pub(super) fn parse(mut json: Vec<u8>, kind: BodyKind, ticket: &Ticket) -> Result<JsonBody, ApiError> {
    if !has_bounded_text(&json) {
        return Err(too_large(MAX_REQUEST));
    }

    if json.starts_with(BYTE_ORDER_MARK) {
        json.drain(..BYTE_ORDER_MARK.len());
    }

    let bytes = json.len();
    let mut values = count_values(&json);
    let mut token_ids = None;
    if values > max_values(bytes)
        && let Some(field) = kind.find_token_ids(&json)
        && let Some(ids) = parse_token_ids(&json[field.clone()], max_values(bytes))
    {
        ticket.charge_body(2 * values * size_of::<u32>())?;
        json.splice(field, *b"[0]");
        values = count_values(&json);
        token_ids = Some(ids);
    }

    check_values(values, bytes).map_err(|error| ApiError::with_code(StatusCode::PAYLOAD_TOO_LARGE, error))?;
    ticket.charge_body(parsed_bytes(bytes, values))?;
    Ok(JsonBody { members: parse_object(&json)?, token_ids })
}

/// Parses a list of token ids, or a bounded number of such lists.
fn parse_token_ids(json: &[u8], max_lists: usize) -> Option<Prompts> {
    match memchr::memchr_iter(b'[', json).count() {
        1 => serde_json::from_slice(json).map(Prompts::Tokens).ok(),
        lists if lists <= max_lists => serde_json::from_slice(json).map(Prompts::Lists).ok(),
        _ => None,
    }
}

fn parse_object(json: &[u8]) -> Result<Map<String, Value>, RequestError> {
    match parse_json(json) {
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

#[cfg(test)]
mod tests {
    use super::*;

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

    #[test]
    fn only_json_is_read() {
        for (kind, is_read) in [
            ("application/json", true),
            ("Application/JSON; charset=utf-8", true),
            ("application/problem+json", true),
            ("text/plain;a=json", false),
            ("application/x-www-form-urlencoded", false),
        ] {
            let headers = HeaderMap::from_iter([(CONTENT_TYPE, kind.parse().unwrap())]);
            assert_eq!(check_type(&headers).is_ok(), is_read, "{kind}");
        }
    }
}
