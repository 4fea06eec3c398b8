//! The HTTP client for an attached engine: requests and streamed events.

pub(super) mod adapter_copies;
pub(super) mod adapters;
pub(super) mod crash_watch;
pub(super) mod served_model;

use std::collections::VecDeque;
use std::error::Error;
use std::io;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use helixflow_actors::with_causes;
use helixflow_env::net::{HttpBody, HttpClient, HttpError, read_body};
use helixflow_model::TokenId;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{Method, Request, Response, StatusCode};
use http_body_util::BodyExt;
use memchr::memmem::Finder;
use parking_lot::Mutex;
use rustix::io::Errno;
use serde_json::Value;
use tokio::time::Instant;

use crate::attached::config::api_key::EngineKey;
use crate::attached::config::redaction::Redactor;
use crate::attached::dialect::prompt_json::with_prompt;
use crate::attached::error::{EngineError, error_text};
use crate::offload::{json_bytes, offload};
use crash_watch::Attempt;
use served_model::ModelCheck;

const JSON: &str = "application/json";
const RANK_HEADER: &str = "x-data-parallel-rank";
/// Limit for a connection, which an engine on this machine accepts at once.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Limit for a question about the engine itself.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a lack of file descriptors counts. It spans several probes, since calls on open connections succeed meanwhile.
const OUT_OF_FILES_MEMORY: Duration = Duration::from_secs(30);
/// The most bytes of an answer that is not a stream.
const MAX_ANSWER: usize = 1 << 20;
/// The longest line of a stream, or answer with embeddings or metrics: the first line of some engines repeats the prompt, which may have a million
/// tokens.
const MAX_LINE: usize = 16 << 20;
/// The statuses of a route that an engine lacks. llama-server answers 501 if it was started for the other kind of model.
const NO_SUCH_ROUTE: [StatusCode; 3] =
    [StatusCode::NOT_FOUND, StatusCode::METHOD_NOT_ALLOWED, StatusCode::NOT_IMPLEMENTED];

/// The key of an error in an event. In generated text, the quotes are escaped.
static ERROR_KEY: LazyLock<Finder<'static>> = LazyLock::new(|| Finder::new(br#""error""#));

/// Calls one engine.
#[derive(Clone)]
pub(super) struct EngineClient {
    http: HttpClient,
    /// `host:port`.
    address: String,
    key: Option<EngineKey>,
    admin_key: Option<EngineKey>,
    model_check: Option<Arc<ModelCheck>>,
    /// The data-parallel rank that is to compute; the engine chooses without one.
    rank: Option<u32>,
    redactor: Redactor,
    /// When a call of this client or of a clone last failed because the node had no free file descriptor.
    out_of_files: Arc<Mutex<Option<Instant>>>,
    /// The client's request for which it calls, which learns of each event.
    pub(super) attempt: Option<Arc<Attempt>>,
}

impl EngineClient {
    pub(super) fn new(address: String, key: Option<EngineKey>) -> io::Result<Self> {
        Ok(Self {
            http: HttpClient::plaintext(CONNECT_TIMEOUT)?,
            address,
            redactor: Redactor::new(key.as_ref(), []),
            out_of_files: Arc::default(),
            attempt: None,
            key,
            admin_key: None,
            model_check: None,
            rank: None,
        })
    }

    pub(super) fn with_redactor(self, redactor: Redactor) -> Self {
        Self { redactor, ..self }
    }

    pub(super) fn with_admin_key(self, admin_key: Option<EngineKey>) -> Self {
        Self { admin_key, ..self }
    }

    pub(super) fn of_rank(&self, rank: u32) -> Self {
        Self { rank: Some(rank), ..self.clone() }
    }

    pub(super) fn set_key(&mut self, key: EngineKey) {
        self.redactor = Redactor::new(Some(&key), []);
        self.key = Some(key);
    }

    /// Verifies the engine's model before each further request.
    pub(super) fn check_model(&mut self, check: ModelCheck) {
        self.model_check = Some(Arc::new(check));
    }

    /// Returns the error of the first request that found another model at the engine.
    pub(super) fn model_mismatch(&self) -> Option<String> {
        self.model_check.as_ref()?.mismatch().map(ToString::to_string)
    }

    /// Returns whether calls have lately failed before they left the node, for lack of file descriptors.
    pub(super) fn is_out_of_files(&self) -> bool {
        self.out_of_files.lock().is_some_and(|failed| failed.elapsed() < OUT_OF_FILES_MEMORY)
    }

    /// Returns the names of the engine's models; none if it has no such list. A busy engine may answer late, so the caller's
    /// deadline or the health check limits the wait.
    pub(super) async fn models(&self) -> Result<Vec<String>, EngineError> {
        let response = self.send("/v1/models", None).await?;
        let status = response.status();
        if !status.is_success() && !NO_SUCH_ROUTE.contains(&status) {
            return Err(read_error(response, &self.redactor).await);
        }

        let body = read_body(response.into_body(), MAX_ANSWER).await.map_err(interrupted)?;
        let list: Value = serde_json::from_slice(&body).unwrap_or_default();
        let models = list["data"].as_array().into_iter().flatten();
        Ok(models.filter_map(|model| Some(model["id"].as_str()?.to_owned())).collect())
    }

    /// Returns whether the engine refuses connections, or reports that it is dead as vLLM does. One that takes longer is busy.
    pub(super) async fn is_down(&self, limit: Duration) -> bool {
        let answer = tokio::time::timeout(limit, self.send("/health", None)).await;
        let is_dead = |status: StatusCode| status.is_server_error() && !NO_SUCH_ROUTE.contains(&status);
        answer.is_ok_and(|answer| match answer {
            Ok(response) => is_dead(response.status()),
            Err(error) => error != EngineError::OutOfFiles,
        })
    }

    /// Returns the JSON at a path; `None` if there is none.
    pub(super) async fn ask(&self, path: &str) -> Option<Value> {
        serde_json::from_slice(&self.get(path).await?).ok()
    }

    /// Returns what is at a path; `None` if there is nothing.
    pub(super) async fn get(&self, path: &str) -> Option<Bytes> {
        let answer = async {
            let response = self.send(path, None).await.ok()?;
            let is_ok = response.status().is_success();
            let body = read_body(response.into_body(), MAX_LINE).await.ok()?;
            is_ok.then_some(body)
        };
        tokio::time::timeout(QUESTION_TIMEOUT, answer).await.ok().flatten()
    }

    /// Sends a request and returns the events of the answer. Dropping them ends the request at the engine.
    pub(super) async fn stream(&self, path: &str, body: Value) -> Result<Events, EngineError> {
        self.post(path, JSON, serialize(body).await).await.map(|body| Events::new(body, self))
    }

    /// Streams a request whose `prompt` has these parts. Their ids would take eighteen times their size as JSON values.
    pub(super) async fn stream_prompt(
        &self,
        path: &str,
        body: &Value,
        prompt: &[&[TokenId]],
    ) -> Result<Events, EngineError> {
        self.post(path, JSON, with_prompt(body, prompt).into()).await.map(|body| Events::new(body, self))
    }

    /// Sends a request and returns the JSON of the answer.
    pub(super) async fn call(&self, path: &str, body: Value) -> Result<Value, EngineError> {
        self.upload(path, JSON, serialize(body).await).await
    }

    /// Calls a route with token ids as its `prompt`.
    pub(super) async fn call_prompt(
        &self,
        path: &str,
        body: &Value,
        prompt: &[TokenId],
    ) -> Result<Value, EngineError> {
        self.upload(path, JSON, with_prompt(body, &[prompt]).into()).await
    }

    /// Calls an administrative route, which has no result.
    pub(super) async fn command(&self, path: &str, body: &Value) -> Result<(), EngineError> {
        let admin = Self { key: self.admin_key.as_ref().or(self.key.as_ref()).cloned(), ..self.clone() };
        admin.post(path, JSON, body.to_string().into()).await.map(drop).map_err(EngineError::on_admin_route)
    }

    /// Sends a body of any type and returns the JSON of the answer.
    pub(super) async fn upload(
        &self,
        path: &str,
        content_type: &str,
        body: Bytes,
    ) -> Result<Value, EngineError> {
        let answer =
            read_body(self.post(path, content_type, body).await?, MAX_LINE).await.map_err(interrupted)?;
        let unreadable = |error| EngineError::Failed(format!("cannot parse the engine's response: {error}"));
        offload(answer.len(), move || serde_json::from_slice(&answer)).await.map_err(unreadable)
    }

    async fn post(&self, path: &str, content_type: &str, body: Bytes) -> Result<HttpBody, EngineError> {
        if let Some(check) = &self.model_check {
            check.verify(&self.models().await?)?;
        }

        let response = self.send(path, Some((content_type, body))).await?;
        if response.status().is_success() {
            return Ok(response.into_body());
        }

        Err(read_error(response, &self.redactor).await)
    }

    /// Sends a POST request with a body of this type, or else a GET request.
    async fn send(&self, path: &str, body: Option<(&str, Bytes)>) -> Result<Response<HttpBody>, EngineError> {
        let mut request = Request::builder().uri(format!("http://{}{path}", self.address));
        let (content_type, body) = body.unzip();
        if let Some(content_type) = content_type {
            request = request.method(Method::POST).header(CONTENT_TYPE, content_type);
        }

        if let Some(key) = &self.key {
            request = request.header(AUTHORIZATION, format!("Bearer {}", key.as_str()));
        }
        if let Some(rank) = self.rank {
            request = request.header(RANK_HEADER, rank);
        }

        let request = request.body(body.unwrap_or_default());
        let request =
            request.map_err(|error| EngineError::Failed(format!("the engine cannot be called: {error}")))?;
        let unanswered = |error: HttpError| {
            if lacks_descriptors(&*error) {
                *self.out_of_files.lock() = Some(Instant::now());
                return EngineError::OutOfFiles;
            }

            EngineError::Failed(format!("the engine does not answer: {}", with_causes(&*error)))
        };
        self.http.send(request).await.map_err(unanswered)
    }
}

/// Whether the process or its machine could open no further file.
fn lacks_descriptors(error: &(dyn Error + 'static)) -> bool {
    let causes = std::iter::successors(Some(error), |error| (*error).source());
    let mut codes = causes.filter_map(|cause| Errno::from_io_error(cause.downcast_ref::<io::Error>()?));

    codes.any(|code| code == Errno::MFILE || code == Errno::NFILE)
}

async fn serialize(body: Value) -> Bytes {
    offload(json_bytes(&body), move || body.to_string()).await.into()
}

fn interrupted(error: impl Into<HttpError>) -> EngineError {
    EngineError::Failed(format!(
        "the connection to the engine was interrupted: {}",
        with_causes(&*error.into())
    ))
}

async fn read_error(response: Response<HttpBody>, redactor: &Redactor) -> EngineError {
    let status = response.status();
    let body = read_body(response.into_body(), MAX_ANSWER);
    let body = tokio::time::timeout(QUESTION_TIMEOUT, body).await;
    let body = redactor.text(&body.ok().and_then(Result::ok).unwrap_or_default());
    let text = match serde_json::from_str::<Value>(&body) {
        Ok(value) => error_text(&value),
        Err(_) => body.trim().to_owned(),
    };
    classify(status, &text)
}

/// Decides whose fault an error response is: the client's, the configuration's or the engine's.
fn classify(status: StatusCode, message: &str) -> EngineError {
    let text = format!("{status}: {message}");
    match status {
        StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => EngineError::Busy(text),
        StatusCode::BAD_REQUEST | StatusCode::PAYLOAD_TOO_LARGE | StatusCode::UNPROCESSABLE_ENTITY => {
            EngineError::Refused(text)
        }
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => EngineError::Unauthorized,
        _ if NO_SUCH_ROUTE.contains(&status) => EngineError::NotFound(text),
        _ => EngineError::Failed(format!("the engine has failed: {text}")),
    }
}

/// The events of an answer.
pub(super) struct Events {
    body: HttpBody,
    /// The rest of the latest frame.
    unread: Bytes,
    /// The beginning of a line that spans frames.
    begun: Vec<u8>,
    peeked: VecDeque<Bytes>,
    redactor: Redactor,
    attempt: Option<Arc<Attempt>>,
}

impl Events {
    fn new(body: HttpBody, client: &EngineClient) -> Self {
        let redactor = client.redactor.clone();
        let attempt = client.attempt.clone();
        Self { body, unread: Bytes::new(), begun: Vec::new(), peeked: VecDeque::new(), redactor, attempt }
    }

    /// Returns the event that follows `index` others, and leaves them all for [`Self::next`].
    pub(super) async fn peek(&mut self, index: usize) -> Result<Option<Bytes>, EngineError> {
        while self.peeked.len() <= index
            && let Some(event) = self.read().await?
        {
            self.peeked.push_back(event);
        }
        Ok(self.peeked.get(index).cloned())
    }

    /// Returns the data of the next event; `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, EngineError> {
        if self.peeked.is_empty() { self.read().await } else { Ok(self.peeked.pop_front()) }
    }

    async fn read(&mut self) -> Result<Option<Bytes>, EngineError> {
        loop {
            while let Some(line) = self.line() {
                // Some releases of llama-server name errors so, instead of sending them as data.
                let data = line.strip_prefix(b"data:").or_else(|| line.strip_prefix(b"error:"));
                let Some(data) = data.map(<[u8]>::trim_ascii) else { continue };
                if ERROR_KEY.find(&line).is_some() || line.starts_with(b"error:") {
                    return Ok(Some(self.redactor.text(data).into()));
                }

                self.attempt.iter().for_each(|attempt| attempt.count_step());
                return Ok(Some(line.slice_ref(data)));
            }

            if self.begun.len() > MAX_LINE {
                return Err(EngineError::Failed(format!("an event has more than {MAX_LINE} bytes")));
            }

            match self.body.frame().await {
                None => return Ok(None),
                Some(Ok(frame)) => self.unread = frame.into_data().unwrap_or_default(),
                Some(Err(error)) => return Err(interrupted(error)),
            }
        }
    }

    /// Takes the next whole line. It is copied only if it spans frames.
    fn line(&mut self) -> Option<Bytes> {
        let Some(end) = memchr::memchr(b'\n', &self.unread) else {
            self.begun.extend_from_slice(&std::mem::take(&mut self.unread));
            return None;
        };

        let line = self.unread.split_to(end + 1);
        if self.begun.is_empty() {
            return Some(line);
        }

        self.begun.extend_from_slice(&line);
        Some(std::mem::take(&mut self.begun).into())
    }
}

#[cfg(test)]
mod tests {
    use helixflow_env::Env;
    use helixflow_env::net::pick_free_ports;

    use super::*;

    #[test]
    fn only_an_invalid_request_is_the_fault_of_the_client() {
        let error = |status| classify(StatusCode::from_u16(status).unwrap(), "wrong key sk-1");
        let refused = (300..600).filter(|status| matches!(error(*status), EngineError::Refused(_)));
        assert_eq!(refused.collect::<Vec<_>>(), [400, 413, 422]);
        assert!([401, 403].iter().all(|status| !error(*status).to_string().contains("sk-1")));
    }

    #[tokio::test]
    async fn the_errors_of_an_engine_do_not_quote_its_key() {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};

        let env = Env::real();
        let key = EngineKey::generate(env.random.as_ref());
        let error = format!(r#"{{"error": {{"message": "bad header: Bearer {}"}}}}"#, key.as_str());
        let listener = env.network.bind(([127, 0, 0, 1], 0).into()).await.unwrap();
        let client = EngineClient::new(listener.local_addr().to_string(), Some(key)).unwrap();
        let mut connections = helixflow_env::net::grpc::incoming(listener);
        for (status, body) in [(500, error.clone()), (200, format!("data: {error}\n\n"))] {
            let answer = async {
                let mut connection = futures::StreamExt::next(&mut connections).await.unwrap().unwrap();
                assert!(connection.read(&mut [0; 4096]).await.unwrap() > 0);
                let head =
                    format!("HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {}", body.len());
                connection.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await.unwrap();
                connection
            };

            let call = async { client.stream("/", Value::Null).await?.next().await };
            let text = format!("{:?}", tokio::join!(call, answer).0);
            assert!(text.contains("Bearer [redacted]"), "{text}");
        }
    }

    #[tokio::test]
    async fn a_connection_error_names_its_cause() {
        let closed = pick_free_ports(&Env::real(), 1).unwrap()[0];
        let error = EngineClient::new(closed.to_string(), None).unwrap().models().await.unwrap_err();
        assert!(error.to_string().contains("Connection refused"), "{error}");
    }
}
