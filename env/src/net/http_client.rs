//! The HTTP client for model hubs, token issuers and attached engines. It uses the real network, even in a simulation.
//!
//! It follows no redirect and uses no proxy unless asked: each caller decides which addresses it trusts. Only connecting has a timeout.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response};
use http_body_util::{BodyExt, Limited};
use reqwest::redirect::Policy;
use reqwest::{NoProxy, Proxy};
use rustls::crypto::ring;
use rustls::{ClientConfig, RootCertStore};

use super::{TlsError, tls_with_authorities};

pub use reqwest::Body as HttpBody;

/// Why a request has failed. It does not contain the URL, which may carry a signature.
pub type HttpError = Box<dyn Error + Send + Sync>;

const USER_AGENT: &str = concat!("helixflow/", env!("CARGO_PKG_VERSION"));
/// vLLM and llama-server close a connection after five idle seconds. A request that races with that close would fail.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// An HTTP/1.1 client. Clones share its connection pool.
#[derive(Clone, Debug)]
pub struct HttpClient(reqwest::Client);

impl HttpClient {
    /// Returns a client that trusts Mozilla's root certificates, and those in the file that `SSL_CERT_FILE` names.
    pub fn with_public_roots(connect_timeout: Duration) -> io::Result<Self> {
        Self::with_authorities(connect_timeout, None, None)
    }

    /// Returns a client with the public roots that sends HTTPS requests through this proxy, except to the hosts in `NO_PROXY`.
    pub fn with_proxy(connect_timeout: Duration, proxy: &str) -> io::Result<Self> {
        Self::with_authorities(connect_timeout, None, Some(proxy))
    }

    /// Returns a client with the public roots that uses the proxy of the environment, if there is one.
    pub fn from_environment(connect_timeout: Duration) -> io::Result<Self> {
        Self::with_authorities(connect_timeout, None, Self::environment_proxy().as_deref())
    }

    /// Returns the proxy in `https_proxy` or `HTTPS_PROXY`.
    pub fn environment_proxy() -> Option<String> {
        let proxies = ["https_proxy", "HTTPS_PROXY"].into_iter().filter_map(|name| std::env::var(name).ok());
        proxies.map(|proxy| proxy.trim().to_owned()).find(|proxy| !proxy.is_empty())
    }

    /// Returns a client that trusts only the CAs in this PEM text, or else the public roots.
    pub fn with_authorities(
        connect_timeout: Duration,
        authorities: Option<&str>,
        proxy: Option<&str>,
    ) -> io::Result<Self> {
        let tls = tls_with_authorities(authorities).map_err(|error| match error {
            TlsError::NoAuthority => io::Error::other("the CA file has no certificate in PEM"),
            other => io::Error::other(other),
        })?;

        // The error of the library may contain the proxy's password.
        let proxy = proxy
            .map(Proxy::https)
            .transpose()
            .map_err(|_| io::Error::other("the proxy's address is not a URL"))?;
        Self::new(tls, connect_timeout, proxy.map(|proxy| proxy.no_proxy(NoProxy::from_env())))
    }

    /// Returns a client for `http://` URLs, which trusts no certificate.
    pub fn plaintext(connect_timeout: Duration) -> io::Result<Self> {
        let tls = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
        let tls = tls.with_safe_default_protocol_versions().map_err(io::Error::other)?;
        let tls = tls.with_root_certificates(RootCertStore::empty()).with_no_client_auth();
        Self::new(tls, connect_timeout, None)
    }

    fn new(tls: ClientConfig, connect_timeout: Duration, proxy: Option<Proxy>) -> io::Result<Self> {
        let client = reqwest::Client::builder()
            .tls_backend_preconfigured(tls)
            .http1_only()
            .no_proxy()
            .redirect(Policy::none())
            .user_agent(USER_AGENT)
            .connect_timeout(connect_timeout)
            .pool_idle_timeout(POOL_IDLE_TIMEOUT)
            // The default would end the connection to an engine that is too busy to read a long prompt.
            .tcp_user_timeout(None);

        proxy
            .into_iter()
            .fold(client, reqwest::ClientBuilder::proxy)
            .build()
            .map(Self)
            .map_err(io::Error::other)
    }

    /// Sends a request, and returns the response once its headers have arrived. Dropping the body cancels the request.
    pub fn send(&self, request: Request<Bytes>) -> BoxFuture<'static, Result<Response<HttpBody>, HttpError>> {
        let response = request.try_into().map(|request| self.0.execute(request));
        Box::pin(async {
            let response = response.map_err(reqwest::Error::without_url)?.await;
            Ok(response.map_err(reqwest::Error::without_url)?.into())
        })
    }
}

/// Reads a whole body; fails if it is longer than `max_bytes`.
pub fn read_body(body: HttpBody, max_bytes: usize) -> BoxFuture<'static, Result<Bytes, HttpError>> {
    Box::pin(async move { Ok(Limited::new(body, max_bytes).collect().await?.to_bytes()) })
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::response::Redirect;
    use axum::routing::get;

    use super::*;
    use crate::Env;

    async fn call(url: String) -> Result<Response<HttpBody>, HttpError> {
        HttpClient::plaintext(Duration::from_secs(60))?.send(Request::get(url).body(Bytes::new())?).await
    }

    #[tokio::test]
    async fn redirects_are_not_followed_bodies_are_bounded_and_errors_hide_the_url() {
        let port = Env::real().network.bind(([127, 0, 0, 1], 0).into()).await.unwrap();
        let address = port.local_addr();
        let routes = Router::new().route("/a", get(Redirect::to("/b"))).route("/b", get("12345"));
        tokio::spawn(axum::serve(port, routes).into_future());
        assert!(call(format!("http://{address}/a")).await.unwrap().status().is_redirection());

        let body = async || call(format!("http://{address}/b")).await.unwrap().into_body();
        assert_eq!(read_body(body().await, 5).await.unwrap(), "12345");
        assert!(read_body(body().await, 4).await.is_err());

        let error = call(format!("https://{address}/b?signature=secret")).await.unwrap_err();
        assert!(!format!("{error} {error:?}").contains("secret"), "{error:?}");
    }
}
