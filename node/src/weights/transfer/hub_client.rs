//! Requests to the Hugging Face hub or a mirror: the token, redirects, retries and the hub's errors.
//!
//! Certificates are verified with Mozilla's root certificates, which are embedded in the binary, so that a minimal
//! container needs no certificate store, and with those in the file that `SSL_CERT_FILE` names.
//!
//! The `hf-hub` crate is not used because it cannot read byte ranges or paged listings, and keeps files in a layout of its own.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use helixflow_env::net::{HttpBody, HttpClient};
use http::header::{ACCEPT_ENCODING, AUTHORIZATION, HeaderMap, HeaderValue, LOCATION, RANGE};
use http::{Method, Request, Response, StatusCode, Uri};
use http_body_util::BodyExt;
use tokio::time::timeout;

use super::http_response::{is_secure, refusal, resolve, retry_after};
use super::retries::Retries;
use crate::weights::disk::files;
use crate::weights::error::{FetchError, InterruptionCause};
use crate::weights::settings::{FetchLimits, FetchSettings};

/// Maximum redirects of one request; the hub needs one or two.
const MAX_REDIRECTS: usize = 8;
/// Maximum size of the token file. A token has about 40 characters.
const MAX_TOKEN_BYTES: u64 = 16 << 10;

/// A client for one repository.
pub(crate) struct HubClient {
    client: HttpClient,
    /// The base URL, without a slash at its end.
    hub: String,
    authorization: Option<HeaderValue>,
    /// `OWNER/NAME`.
    pub(crate) repo: String,
    pub(crate) limits: FetchLimits,
}

impl HubClient {
    pub(crate) fn new(settings: &FetchSettings, repo: &str) -> Result<Self, FetchError> {
        let limits = settings.limits.clone();
        let client = match &settings.proxy {
            Some(proxy) => HttpClient::with_proxy(limits.connect_timeout, &proxy.0),
            None => HttpClient::with_public_roots(limits.connect_timeout),
        };
        let hub = settings.hub.trim_end_matches('/').to_owned();

        // A mirror may use plain HTTP, where the token could be read on the way.
        let is_private = hub.parse().is_ok_and(|hub| is_secure(&hub));
        let authorization = if is_private { authorization(settings)? } else { None };
        Ok(Self {
            client: client.map_err(FetchError::Client)?,
            hub,
            authorization,
            repo: repo.to_owned(),
            limits,
        })
    }

    /// Returns the URL of a file of the repository.
    pub(crate) fn file_url(&self, revision: &str, file: &str) -> String {
        format!("{}/{}/resolve/{revision}/{file}", self.hub, self.repo)
    }

    /// Returns the URL of a part of the repository's API.
    pub(crate) fn api_url(&self, path: &str) -> String {
        format!("{}/api/models/{}/{path}", self.hub, self.repo)
    }

    /// Sends a GET request with this `Range` header, and follows redirects.
    pub(crate) async fn get(&self, url: &str, range: Option<&str>) -> Result<Response<HttpBody>, FetchError> {
        Ok(self.get_at(url, None, range).await?.1)
    }

    /// Sends a GET request, starting at the target of an earlier request's redirects. Also returns this request's target.
    pub(crate) async fn get_at(
        &self,
        url: &str,
        target: Option<Uri>,
        range: Option<&str>,
    ) -> Result<(Uri, Response<HttpBody>), FetchError> {
        self.follow(Method::GET, url, target, range).await
    }

    /// Returns the address that serves every range of a file. The hub signs the redirect of a range for that range alone. A mirror that
    /// refuses the method is asked for the ranges itself.
    pub(crate) async fn locate(&self, url: &str) -> Result<Uri, FetchError> {
        Ok(self.follow(Method::HEAD, url, None, None).await?.0)
    }

    async fn follow(
        &self,
        method: Method,
        url: &str,
        target: Option<Uri>,
        range: Option<&str>,
    ) -> Result<(Uri, Response<HttpBody>), FetchError> {
        let hub: Uri = url.parse().map_err(|_| FetchError::InsecureUrl { url: url.to_owned() })?;
        let is_at_hub = |uri: &Uri| uri.scheme() == hub.scheme() && uri.authority() == hub.authority();
        let mut uri = target.unwrap_or_else(|| hub.clone());
        for _ in 0..=MAX_REDIRECTS {
            let is_hub = is_at_hub(&uri);
            if !(is_secure(&uri) || is_hub && uri.scheme_str() == Some("http")) {
                // The query of a redirect is a signature.
                let url = uri.to_string().split('?').next().unwrap_or_default().to_owned();
                return Err(FetchError::InsecureUrl { url });
            }

            // Large files are on other servers, which must not see the token.
            let response =
                self.send(&method, &uri, range, self.authorization.as_ref().filter(|_| is_hub)).await?;
            if !response.status().is_redirection() {
                return Ok((uri, response));
            }

            let location = response.headers().get(LOCATION).and_then(|to| to.to_str().ok());
            let Some(next) = location.and_then(|to| resolve(&uri, to)) else { break };

            // The signature may be valid for GET only.
            if method == Method::HEAD && !is_at_hub(&next) {
                return Ok((next, response));
            }

            uri = next;
        }

        Err(FetchError::BadRedirect { url: url.to_owned() })
    }

    async fn send(
        &self,
        method: &Method,
        uri: &Uri,
        range: Option<&str>,
        authorization: Option<&HeaderValue>,
    ) -> Result<Response<HttpBody>, FetchError> {
        let mut request = Request::builder().method(method).uri(uri).header(ACCEPT_ENCODING, "identity");
        if let Some(range) = range {
            request = request.header(RANGE, range);
        }

        if let Some(authorization) = authorization {
            request = request.header(AUTHORIZATION, authorization);
        }

        let unreachable =
            |source| FetchError::Unreachable { host: uri.host().unwrap_or_default().to_owned(), source };
        let request = request.body(Bytes::new()).map_err(|error| unreachable(error.into()))?;
        let response = timeout(self.limits.response_timeout, self.client.send(request)).await;
        response.map_err(|late| unreachable(late.into()))?.map_err(unreachable)
    }

    /// Returns the error for a response that is no success.
    pub(crate) fn error(&self, url: &str, response: &Response<HttpBody>) -> FetchError {
        let url = url.to_owned();
        let status = response.status();
        let is_limited = matches!(status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE);
        if let Some(wait) = retry_after(response.headers()).filter(|_| is_limited) {
            return FetchError::RateLimited { url, wait };
        }

        match refusal(status, response.headers(), self.authorization.is_some()) {
            Some(refusal) => FetchError::Refused { repo: self.repo.clone(), refusal },
            None => FetchError::HttpStatus { url, status },
        }
    }

    /// Reads a range of a file or of an answer, as far as that is long enough. Retries temporary failures.
    pub(crate) async fn read(&self, url: &str, wanted: Wanted) -> Result<(HeaderMap, Vec<u8>), FetchError> {
        let mut retries = Retries::new(0);
        loop {
            let error = match self.read_once(url, &wanted).await {
                Err(error) if error.is_temporary() => error,
                other => return other,
            };

            // A user waits for this answer, so a rate limit is only waited out if it is short.
            let asked = error.requested_pause();
            let pause = retries.next(&self.limits, 0).filter(|_| asked <= self.limits.backoff.longest);
            let Some(pause) = pause else { return Err(error) };
            tokio::time::sleep(pause.max(asked)).await;
        }
    }

    async fn read_once(&self, url: &str, wanted: &Wanted) -> Result<(HeaderMap, Vec<u8>), FetchError> {
        let (header, range) = match wanted {
            Wanted::AtMost(bytes) => (None, 0..*bytes),
            Wanted::Range(range) => (Some(format!("bytes={}-{}", range.start, range.end - 1)), range.clone()),
        };

        let response = self.get(url, header.as_deref()).await?;
        let skipped = match response.status() {
            StatusCode::PARTIAL_CONTENT => 0,
            // The server ignores ranges.
            StatusCode::OK => range.start,
            _ => return Err(self.error(url, &response)),
        };

        let (head, body) = response.into_parts();
        let size = skipped + range.end - range.start;
        let mut bytes = read_start(body, size, self.limits.idle_timeout).await?;
        let received = bytes.len() as u64;
        if header.is_some() && received < size {
            return Err(FetchError::Interrupted { received, size, source: InterruptionCause::Truncated });
        }

        bytes.drain(..usize::try_from(skipped).unwrap_or(0));
        Ok((head.headers, bytes))
    }
}

/// The hub's answer to the token of a node.
pub(crate) enum HubAccess {
    Anonymous,
    Token,
    /// A mirror has no route for that.
    Unverified,
    Rejected,
}

/// Asks the hub once whose token this is.
pub(crate) async fn hub_access(settings: &FetchSettings) -> Result<HubAccess, FetchError> {
    let client = HubClient::new(settings, "")?;
    Ok(match client.get(&format!("{}/api/whoami-v2", client.hub), None).await?.status() {
        _ if client.authorization.is_none() => HubAccess::Anonymous,
        StatusCode::OK => HubAccess::Token,
        StatusCode::UNAUTHORIZED => HubAccess::Rejected,
        _ => HubAccess::Unverified,
    })
}

/// The bytes that a request reads.
pub(crate) enum Wanted {
    /// The whole body, cut after this many bytes.
    AtMost(u64),
    /// Exactly this range, which must not be empty.
    Range(Range<u64>),
}

/// Reads a body until it ends or `size` bytes have arrived.
async fn read_start(mut body: HttpBody, size: u64, idle_timeout: Duration) -> Result<Vec<u8>, FetchError> {
    let mut bytes = Vec::new();
    let limit = usize::try_from(size).unwrap_or(usize::MAX);
    while bytes.len() < limit {
        let source = match timeout(idle_timeout, body.frame()).await {
            Ok(Some(Ok(frame))) => {
                bytes.extend_from_slice(frame.data_ref().map_or(&[], |data| data));
                continue;
            }
            Ok(None) => break,
            Ok(Some(Err(error))) => InterruptionCause::Connection(error.without_url().into()),
            Err(_) => InterruptionCause::Timeout(idle_timeout),
        };
        return Err(FetchError::Interrupted { received: bytes.len() as u64, size, source });
    }

    bytes.truncate(limit);
    Ok(bytes)
}

/// Returns the `Authorization` header, if there is a token.
fn authorization(settings: &FetchSettings) -> Result<Option<HeaderValue>, FetchError> {
    let from_file = || files::read(settings.token_file.as_deref()?, 0..MAX_TOKEN_BYTES).ok();
    let token =
        settings.token.clone().map(|token| token.0.into_bytes()).or_else(from_file).unwrap_or_default();
    let token = String::from_utf8_lossy(&token);
    let token = token.trim_start_matches('\u{feff}').trim();
    if token.is_empty() {
        return Ok(None);
    }

    let mut header =
        HeaderValue::from_str(&format!("Bearer {token}")).map_err(|_| FetchError::MalformedToken)?;
    header.set_sensitive(true);
    Ok(Some(header))
}
