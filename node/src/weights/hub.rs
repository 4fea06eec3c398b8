//! Downloads a file from the Hugging Face hub or a mirror over HTTPS, and resumes interrupted downloads.
//!
//! Certificates are verified with Mozilla's root certificates, which are embedded in the binary, so that a minimal
//! container needs no certificate store, and with those in the file that `SSL_CERT_FILE` names. Tokens for private repositories are not
//! supported.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use helixflow_env::net::{HttpBody, HttpClient, read_body};
use http::header::{ACCEPT_ENCODING, HeaderMap, LOCATION, RANGE};
use http::{Method, Request, Response, StatusCode, Uri};
use http_body_util::BodyExt;
use tokio::time::timeout;

use super::error::{FetchError, InterruptionCause};
use super::files;
use super::http_response::{HubFile, ResponseAction, hub_file, is_secure, next_action, resolve, retry_after};
use super::partial_file::{FetchJob, PartialFile};
use super::progress::FetchStage;
use super::retries::Retries;
use super::settings::FetchLimits;

/// Maximum redirects of one request; the hub needs one or two.
const MAX_REDIRECTS: usize = 8;

/// Downloads the file at `url`. After a failure, a partial file that can be resumed is kept.
pub(super) async fn fetch_url(
    job: &FetchJob,
    url: &str,
    limits: &FetchLimits,
) -> Result<PathBuf, FetchError> {
    let uri: Uri = url.parse().map_err(|_| FetchError::InsecureUrl { url: url.to_owned() })?;
    let result = Download { job, client: client(limits)?, uri, limits }.run().await;
    let is_unusable = matches!(
        result,
        Err(FetchError::SizeMismatch { .. } | FetchError::HashMismatch { .. } | FetchError::DiskFull { .. })
    );
    let partial = &job.paths.partial;
    if result.is_err() && (is_unusable || files::size(partial).is_none_or(|size| size == 0)) {
        files::remove(partial)?;
    }
    result
}

/// Asks the hub for the size and the SHA-256 of a file, without downloading it.
pub(super) async fn look_up(url: &str, limits: &FetchLimits) -> Result<HubFile, FetchError> {
    let mut retries = Retries::new(0);
    loop {
        let error = match look_up_once(url, limits).await {
            Err(error) if error.is_temporary() => error,
            other => return other,
        };
        let Some(pause) = retries.next(limits, 0) else { return Err(error) };
        tokio::time::sleep(pause).await;
    }
}

async fn look_up_once(url: &str, limits: &FetchLimits) -> Result<HubFile, FetchError> {
    let has_facts = |headers: &HeaderMap| hub_file(headers).is_some();
    let response = follow(Method::HEAD, url, limits, has_facts).await?;
    hub_file(response.headers()).ok_or_else(|| FetchError::NotAModel { url: url.to_owned() })
}

/// Reads an answer or a small file of the hub.
pub(super) async fn read(url: &str, limits: &FetchLimits, max_bytes: usize) -> Result<Bytes, FetchError> {
    let mut retries = Retries::new(0);
    loop {
        let error = match read_once(url, limits, max_bytes).await {
            Err(error) if error.is_temporary() => error,
            other => return other,
        };
        let Some(pause) = retries.next(limits, 0) else { return Err(error) };
        tokio::time::sleep(pause).await;
    }
}

async fn read_once(url: &str, limits: &FetchLimits, max_bytes: usize) -> Result<Bytes, FetchError> {
    let response = follow(Method::GET, url, limits, |_| false).await?;
    let unreachable = |source| FetchError::Unreachable { host: url.to_owned(), source };
    let body = timeout(limits.response_timeout, read_body(response.into_body(), max_bytes));
    body.await.map_err(|late| unreachable(late.into()))?.map_err(unreachable)
}

/// Sends a request and follows redirects, until a response succeeds or has enough headers.
async fn follow(
    method: Method,
    url: &str,
    limits: &FetchLimits,
    is_enough: impl Fn(&HeaderMap) -> bool,
) -> Result<Response<HttpBody>, FetchError> {
    let client = client(limits)?;
    let mut uri: Uri = url.parse().map_err(|_| FetchError::InsecureUrl { url: url.to_owned() })?;
    for _ in 0..=MAX_REDIRECTS {
        if !is_secure(&uri) {
            return Err(FetchError::InsecureUrl { url: uri.to_string() });
        }
        let host = || uri.host().unwrap_or_default().to_owned();
        let unreachable = |source| FetchError::Unreachable { host: host(), source };
        let request = Request::builder().method(&method).uri(&uri);
        let request = request.body(Bytes::new());
        let response = client.send(request.map_err(|error| unreachable(error.into()))?);
        let response = timeout(limits.response_timeout, response).await;
        let response = response.map_err(|late| unreachable(late.into()))?;
        let response = response.map_err(unreachable)?;
        let status = response.status();
        if status.is_success() || is_enough(response.headers()) {
            return Ok(response);
        }
        let redirected = response.headers().get(LOCATION).filter(|_| status.is_redirection());
        let Some(next) = redirected.and_then(|to| resolve(&uri, to.to_str().ok()?)) else {
            return Err(FetchError::HttpStatus { url: url.to_owned(), status });
        };
        uri = next;
    }
    Err(FetchError::BadRedirect { url: url.to_owned() })
}

fn client(limits: &FetchLimits) -> Result<HttpClient, FetchError> {
    HttpClient::with_public_roots(limits.connect_timeout).map_err(FetchError::Tls)
}

/// The download of one file.
struct Download<'a> {
    job: &'a FetchJob,
    client: HttpClient,
    uri: Uri,
    limits: &'a FetchLimits,
}

impl<'a> Download<'a> {
    async fn run(&self) -> Result<PathBuf, FetchError> {
        let mut partial = PartialFile::resume(self.job)?;
        self.complete(&mut partial).await?;
        let is_resumed = partial.is_resumed;
        match partial.finish() {
            Err(FetchError::HashMismatch { .. }) if is_resumed => {
                let mut partial = PartialFile::create(self.job)?;
                self.complete(&mut partial).await?;
                partial.finish()
            }
            result => result,
        }
    }

    /// Requests the missing bytes until the file has its full size.
    async fn complete(&self, partial: &mut PartialFile<'a>) -> Result<(), FetchError> {
        let mut retries = Retries::new(partial.written);
        while !partial.is_complete() {
            let Err(error) = self.attempt(partial).await else { continue };
            let asked = match error {
                FetchError::RateLimited { wait, .. } => wait,
                _ => Duration::ZERO,
            };
            let may_retry = error.is_temporary() && asked <= self.limits.max_requested_pause;
            let pause = may_retry.then(|| retries.next(self.limits, partial.written)).flatten();
            let Some(pause) = pause.map(|pause| pause.max(asked)) else { return Err(error) };
            if !asked.is_zero() {
                self.job.reporter.report(FetchStage::Pausing(asked), partial.written);
            }
            tracing::info!(%error, ?pause, "download was interrupted and will be resumed");
            tokio::time::sleep(pause).await;
        }
        Ok(())
    }

    /// Requests the missing bytes once.
    async fn attempt(&self, partial: &mut PartialFile<'a>) -> Result<(), FetchError> {
        let size = self.job.size;
        let (action, response) = self.request(partial.written).await?;
        match action {
            ResponseAction::Append => self.write_body(response.into_body(), partial).await,
            ResponseAction::Replace if self.job.is_chunk() => {
                Err(self.interrupted(partial.written, InterruptionCause::WrongRange))
            }
            ResponseAction::Replace => {
                *partial = PartialFile::create(self.job)?;
                self.write_body(response.into_body(), partial).await
            }
            ResponseAction::Restart => {
                let error = self.interrupted(partial.written, InterruptionCause::WrongRange);
                *partial = PartialFile::create(self.job)?;
                Err(error)
            }
            ResponseAction::SizeMismatch(actual) => Err(FetchError::SizeMismatch { expected: size, actual }),
            ResponseAction::Fail | ResponseAction::Redirect(_) => {
                let (url, status) = (self.uri.to_string(), response.status());
                let is_limited =
                    matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE);
                let limited = retry_after(response.headers()).filter(|_| is_limited);
                Err(match limited {
                    Some(wait) => FetchError::RateLimited { url, wait },
                    None => FetchError::HttpStatus { url, status },
                })
            }
        }
    }

    /// Sends the request, and follows redirects.
    async fn request(&self, from: u64) -> Result<(ResponseAction, Response<HttpBody>), FetchError> {
        let mut uri = self.uri.clone();
        for _ in 0..=MAX_REDIRECTS {
            if !is_secure(&uri) {
                return Err(FetchError::InsecureUrl { url: uri.to_string() });
            }
            let response = self.send(&uri, from).await?;
            let (first, size) = (self.job.offset + from, self.job.model_size);
            match next_action(response.status(), response.headers(), &uri, first, size) {
                ResponseAction::Redirect(Some(next)) => uri = next,
                ResponseAction::Redirect(None) => break,
                action => return Ok((action, response)),
            }
        }
        Err(FetchError::BadRedirect { url: self.uri.to_string() })
    }

    async fn send(&self, uri: &Uri, from: u64) -> Result<Response<HttpBody>, FetchError> {
        let mut request = Request::get(uri).header(ACCEPT_ENCODING, "identity");
        let FetchJob { offset, size, .. } = self.job;
        if self.job.is_chunk() {
            request = request.header(RANGE, format!("bytes={}-{}", offset + from, offset + size - 1));
        } else if from > 0 {
            request = request.header(RANGE, format!("bytes={from}-"));
        }
        let unreachable =
            |source| FetchError::Unreachable { host: uri.host().unwrap_or_default().to_owned(), source };
        let request = request.body(Bytes::new()).map_err(|error| unreachable(error.into()))?;
        let limit = self.limits.response_timeout;
        match timeout(limit, self.client.send(request)).await {
            Ok(response) => response.map_err(unreachable),
            Err(_) => Err(self.interrupted(from, InterruptionCause::Timeout(limit))),
        }
    }

    /// Appends a response's body to the partial file.
    async fn write_body(&self, mut body: HttpBody, partial: &mut PartialFile<'a>) -> Result<(), FetchError> {
        partial.is_resumed = partial.written > 0;
        let limit = self.limits.idle_timeout;
        let cause = loop {
            match timeout(limit, body.frame()).await {
                Ok(Some(Ok(frame))) => {
                    if let Some(bytes) = frame.data_ref() {
                        partial.append(bytes, FetchStage::Downloading)?;
                    }
                }
                Ok(Some(Err(error))) => break InterruptionCause::Connection(error.into()),
                Ok(None) if partial.is_complete() => return Ok(()),
                Ok(None) => break InterruptionCause::Truncated,
                Err(_) => break InterruptionCause::Timeout(limit),
            }
        };
        Err(self.interrupted(partial.written, cause))
    }

    fn interrupted(&self, received: u64, source: InterruptionCause) -> FetchError {
        FetchError::Interrupted { received, size: self.job.size, source }
    }
}
