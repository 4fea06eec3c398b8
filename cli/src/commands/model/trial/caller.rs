//! Streams an answer through the HTTP API, and turns each kind of error into its next step.

use std::time::Duration;

use helixflow_env::net::{HttpBody, HttpClient, read_body};
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{Request, StatusCode};
use http_body_util::BodyExt;
use serde_json::Value;
use tokio::time::timeout;

use super::api::{Api, ReceivedAnswer};
use super::{Miss, failed};
use crate::context::http_api::HttpAccess;
use crate::output::terminal::shell_word;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// The limit of an error's body, and of one line of a stream.
const MAX_BYTES: usize = 16 << 20;
/// Enough for a short answer after reasoning.
const ANSWER_TOKENS: u32 = 4096;

/// A client of one model.
pub(super) struct Caller {
    client: HttpClient,
    pub(super) access: HttpAccess,
    pub(super) model: String,
    /// The tested part of the context.
    pub(super) context: u32,
    pub(super) timeout: Duration,
    /// Makes prompts that no cache knows.
    pub(super) salt: u64,
}

/// An answer that is being streamed. Dropping it cancels the request.
pub(super) struct AnswerStream<'a> {
    caller: &'a Caller,
    api: Api,
    body: HttpBody,
    unread: Vec<u8>,
    pub(super) answer: ReceivedAnswer,
}

impl Caller {
    pub(super) fn new(
        access: HttpAccess,
        trusted: Option<&str>,
        model: String,
        context: u32,
        timeout: Duration,
        salt: u64,
    ) -> anyhow::Result<Self> {
        let client = HttpClient::with_authorities(
            CONNECT_TIMEOUT,
            trusted,
            HttpClient::environment_proxy().as_deref(),
        )?;
        Ok(Self { client, access, model, context, timeout, salt })
    }

    pub(super) fn answer_tokens(&self) -> u32 {
        ANSWER_TOKENS.min(self.context / 4)
    }

    /// The next step after a fault of the engine.
    pub(super) fn read_logs(&self) -> String {
        format!("read `helixflow logs {0}` and `helixflow events {0}`", shell_word(&self.model))
    }

    pub(super) async fn open(&self, api: Api, mut body: Value) -> Result<AnswerStream<'_>, Miss> {
        body["model"] = self.model.as_str().into();
        let request = Request::post(format!("{}{}", self.access.url, api.path()))
            .header(CONTENT_TYPE, "application/json");
        let request = self
            .access
            .key
            .iter()
            .fold(request, |request, key| request.header(AUTHORIZATION, format!("Bearer {key}")));

        let request = request
            .body(body.to_string().into())
            .map_err(|error| failed(error.to_string(), "check --url"))?;
        let response = self.client.send(request).await;
        let response = response.map_err(|error| {
            failed(format!("the HTTP API cannot be reached: {error}"), "look at `helixflow status`")
        })?;

        let status = response.status();
        let body = response.into_body();
        if status.is_success() {
            return Ok(AnswerStream {
                caller: self,
                api,
                body,
                unread: Vec::new(),
                answer: ReceivedAnswer::default(),
            });
        }

        let body: Value =
            serde_json::from_slice(&read_body(body, MAX_BYTES).await.unwrap_or_default()).unwrap_or_default();
        let next_step = match status {
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                "use the key of a tenant that may call the model, or --tenant".to_owned()
            }
            StatusCode::TOO_MANY_REQUESTS => {
                "wait, or test with a tenant that has quota left: see `helixflow tenant list`".to_owned()
            }
            StatusCode::PAYLOAD_TOO_LARGE => {
                "raise the limit for request bodies in the proxy before the HTTP API".to_owned()
            }
            StatusCode::NOT_FOUND => "look at `helixflow model list`".to_owned(),
            StatusCode::BAD_REQUEST => {
                "compare the deployment's settings with `helixflow recipe list`".to_owned()
            }
            _ => self.read_logs(),
        };

        Err(failed(
            format!("{status}: {}", body["error"]["message"].as_str().unwrap_or("no message")),
            next_step,
        ))
    }

    /// Applies the time limit of a request.
    pub(super) async fn in_time<T>(&self, work: impl Future<Output = Result<T, Miss>>) -> Result<T, Miss> {
        let late = |_| {
            failed(
                format!("there was no complete answer within {} s", self.timeout.as_secs()),
                self.read_logs(),
            )
        };
        timeout(self.timeout, work).await.map_err(late)?
    }

    pub(super) async fn ask(&self, api: Api, body: Value) -> Result<ReceivedAnswer, Miss> {
        self.in_time(async {
            let mut stream = self.open(api, body).await?;
            while stream.advance().await? {}
            Ok(stream.answer)
        })
        .await
    }
}

impl AnswerStream<'_> {
    /// Reads the next events, and returns false at the end of the stream.
    pub(super) async fn advance(&mut self) -> Result<bool, Miss> {
        let broken = |problem: String| failed(problem, self.caller.read_logs());
        let frame = match self.body.frame().await {
            None if self.answer.has_ended => return Ok(false),
            Some(Ok(frame)) if self.unread.len() < MAX_BYTES => frame,
            _ => return Err(broken("the stream broke off".to_owned())),
        };
        self.unread.extend(frame.into_data().unwrap_or_default());

        let whole = self.unread.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
        let lines: Vec<u8> = self.unread.drain(..whole).collect();
        for data in lines.split(|byte| *byte == b'\n').filter_map(|line| line.strip_prefix(b"data:")) {
            self.answer.read(self.api, &serde_json::from_slice(data).unwrap_or_default()).map_err(broken)?;
        }

        Ok(true)
    }
}
