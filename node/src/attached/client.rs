//! The HTTP client for an attached engine: requests and streamed events.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use helixflow_env::net::{HttpBody, HttpClient, read_body};
use http::header::CONTENT_TYPE;
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt;
use serde_json::Value;

use super::error::{EngineError, error_text};

/// Limit for a connection, which an engine on this machine accepts at once.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Limit for a question about the engine itself.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(5);
/// The most bytes of an answer that is not a stream.
const MAX_ANSWER: usize = 1 << 20;
/// The longest line of a stream, or answer with embeddings: the first line of some engines repeats the prompt, which may have a million
/// tokens.
const MAX_LINE: usize = 16 << 20;

/// Calls one engine.
#[derive(Clone)]
pub(super) struct EngineClient {
    http: HttpClient,
    /// `host:port`.
    address: String,
}

impl EngineClient {
    pub(super) fn new(address: String) -> io::Result<Self> {
        Ok(Self { http: HttpClient::plaintext(CONNECT_TIMEOUT)?, address })
    }

    /// Returns the JSON at a path; `None` if there is none.
    pub(super) async fn ask(&self, path: &str) -> Option<Value> {
        serde_json::from_slice(&self.get(path).await?).ok()
    }

    /// Returns what is at a path; `None` if there is nothing.
    pub(super) async fn get(&self, path: &str) -> Option<Bytes> {
        let request = Request::get(format!("http://{}{path}", self.address)).body(Bytes::new()).ok()?;
        let answer = async {
            let response = self.http.send(request).await.ok()?;
            let is_ok = response.status().is_success();
            let body = read_body(response.into_body(), MAX_ANSWER).await.ok()?;
            is_ok.then_some(body)
        };
        tokio::time::timeout(QUESTION_TIMEOUT, answer).await.ok().flatten()
    }

    /// Sends a request and returns the events of the answer. Dropping them ends the request at the engine.
    pub(super) async fn stream(&self, path: &str, body: &Value) -> Result<Events, EngineError> {
        let body = self.post(path, body).await?;
        Ok(Events { body, buffer: Vec::new(), searched: 0 })
    }

    /// Sends a request and returns the JSON of the answer.
    pub(super) async fn call(&self, path: &str, body: &Value) -> Result<Value, EngineError> {
        let broke_off =
            |error| EngineError::Failed(format!("the connection to the engine was interrupted: {error}"));
        let answer = read_body(self.post(path, body).await?, MAX_LINE).await.map_err(broke_off)?;
        let unreadable = |error| EngineError::Failed(format!("cannot parse the engine's response: {error}"));
        serde_json::from_slice(&answer).map_err(unreadable)
    }

    async fn post(&self, path: &str, body: &Value) -> Result<HttpBody, EngineError> {
        let request = Request::post(format!("http://{}{path}", self.address))
            .header(CONTENT_TYPE, "application/json")
            .body(Bytes::from(body.to_string()))
            .map_err(|error| EngineError::Failed(format!("the engine cannot be called: {error}")))?;
        let response = self
            .http
            .send(request)
            .await
            .map_err(|error| EngineError::Failed(format!("the engine does not answer: {error}")))?;
        if response.status().is_success() {
            return Ok(response.into_body());
        }
        Err(refusal(response).await)
    }
}

/// Reads the error of a response: a client's mistake, a full engine or a fault.
async fn refusal(response: Response<HttpBody>) -> EngineError {
    let status = response.status();
    let body = read_body(response.into_body(), MAX_ANSWER);
    let body = tokio::time::timeout(QUESTION_TIMEOUT, body).await;
    let body = body.ok().and_then(Result::ok).unwrap_or_default();
    let text = match serde_json::from_slice::<Value>(&body) {
        Ok(value) => error_text(value.get("error").unwrap_or(&value)),
        Err(_) => String::from_utf8_lossy(&body).trim().to_owned(),
    };
    let text = format!("{status}: {text}");
    match status {
        StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => EngineError::Busy(text),
        // llama-server says so if it was started for the other kind of model.
        _ if status.is_client_error() || status == StatusCode::NOT_IMPLEMENTED => EngineError::Refused(text),
        _ => EngineError::Failed(format!("the engine has failed: {text}")),
    }
}

/// The events of an answer.
pub(super) struct Events {
    body: HttpBody,
    buffer: Vec<u8>,
    /// The bytes of the buffer that have no end of a line.
    searched: usize,
}

impl Events {
    /// Returns the data of the next event; `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<u8>>, EngineError> {
        loop {
            while let Some(line) = self.line() {
                // Some releases of llama-server name errors so, instead of sending them as data.
                let data = line.strip_prefix(b"data:").or_else(|| line.strip_prefix(b"error:"));
                if let Some(data) = data {
                    return Ok(Some(data.trim_ascii().to_vec()));
                }
            }
            if self.buffer.len() > MAX_LINE {
                return Err(EngineError::Failed(format!("an event has more than {MAX_LINE} bytes")));
            }
            match self.body.frame().await {
                None => return Ok(None),
                Some(Ok(frame)) => {
                    if let Some(data) = frame.data_ref() {
                        self.buffer.extend_from_slice(data);
                    }
                }
                Some(Err(error)) => {
                    return Err(EngineError::Failed(format!(
                        "the connection to the engine was interrupted: {error}"
                    )));
                }
            }
        }
    }

    /// Takes a whole line out of the buffer.
    fn line(&mut self) -> Option<Vec<u8>> {
        let Some(end) = self.buffer.iter().skip(self.searched).position(|byte| *byte == b'\n') else {
            self.searched = self.buffer.len();
            return None;
        };
        let line = self.buffer.drain(..=self.searched + end).collect();
        self.searched = 0;
        Some(line)
    }
}
