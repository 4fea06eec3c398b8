//! One line of a batch: the call of its endpoint, and its line in the output file or the error file.

use bytes::Bytes;
use futures::future::BoxFuture;
use helixflow_model::{Priority, RequestId};
use helixflow_policy::state::BatchRecord;
use helixflow_proto::context::CallContext;
use helixflow_proto::error::Reason;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use crate::dispatch::attempts::BatchLine;
use crate::request::error::RequestError;

/// Valid in JSON strings, but Python's `splitlines` and the `iter_lines` of OpenAI's SDK end a line at them.
const LINE_BREAKS: [(char, &str); 3] =
    [('\u{85}', "\\u0085"), ('\u{2028}', "\\u2028"), ('\u{2029}', "\\u2029")];

/// Calls an endpoint.
pub(crate) type Execute = Box<dyn Fn(LineCall) -> BoxFuture<'static, Answer> + Send + Sync>;

/// One run of a line.
pub(crate) struct LineCall {
    pub(crate) endpoint: String,
    pub(crate) context: CallContext,
    /// The request, or why it is refused.
    pub(crate) body: Result<Bytes, RequestError>,
    pub(crate) line: BatchLine,
}

/// The outcome of a run.
pub(crate) struct Answer {
    pub(crate) status: u16,
    pub(crate) body: Bytes,
    pub(crate) failure: Option<Reason>,
    pub(crate) ignored_fields: Vec<String>,
}

impl Answer {
    pub(super) fn reasoning_tokens(&self) -> u64 {
        #[derive(Deserialize)]
        struct Body {
            usage: Value,
        }

        let Ok(Body { usage }) = serde_json::from_slice(&self.body) else { return 0 };
        let details = usage.get("completion_tokens_details").or_else(|| usage.get("output_tokens_details"));
        details.and_then(|details| details["reasoning_tokens"].as_u64()).unwrap_or(0)
    }
}

/// Returns the context of the request in a line.
pub(super) fn context(batch: &BatchRecord, line: u32) -> CallContext {
    let id = RequestId::new(format!("{}-{line}", batch.id))
        .unwrap_or_else(|_| RequestId::from_random(line.into()));
    CallContext {
        tenant: batch.tenant.clone(),
        user: batch.user.clone(),
        key: batch.key.clone(),
        priority: Priority::Low,
        max_priority: Priority::Low,
        // An evaluation must get the model's own answers.
        no_cache: true,
        ..CallContext::new(id)
    }
}

/// A line of an output file or an error file. OpenAI lacks the keys `line` and `ignored_fields`.
#[derive(Serialize)]
pub(super) struct ResultLine<'a> {
    id: &'a str,
    custom_id: &'a str,
    /// The line of the input file.
    line: u32,
    response: Option<LineResponse<'a>>,
    error: Option<Value>,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    ignored_fields: &'a [String],
}

#[derive(Serialize)]
struct LineResponse<'a> {
    status_code: u16,
    request_id: &'a str,
    body: Option<&'a RawValue>,
}

impl<'a> ResultLine<'a> {
    /// `outcome` is the answer, or the code and the message of a request without one.
    pub(super) fn new(
        id: &'a RequestId,
        custom_id: &'a str,
        line: u32,
        outcome: Result<&'a Answer, (&str, &str)>,
    ) -> Self {
        let id = id.as_str();
        let response = |answer: &'a Answer| LineResponse {
            status_code: answer.status,
            request_id: id,
            body: serde_json::from_slice(&answer.body).ok(),
        };

        Self {
            id,
            custom_id,
            line,
            response: outcome.ok().map(response),
            error: outcome.err().map(|(code, message)| json!({ "code": code, "message": message })),
            ignored_fields: outcome.map_or(&[], |answer| &answer.ignored_fields),
        }
    }

    pub(super) fn to_text(&self) -> String {
        let escape = |text: String, (raw, escaped): (char, &str)| {
            if text.contains(raw) { text.replace(raw, escaped) } else { text }
        };
        LINE_BREAKS.into_iter().fold(serde_json::to_string(self).unwrap_or_default(), escape) + "\n"
    }
}
