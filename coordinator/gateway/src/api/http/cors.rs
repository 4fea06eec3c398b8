//! Cross-origin resource sharing (CORS): which web pages may call the HTTP API from a browser.

use std::time::Duration;

use helixflow_env::config::ConfigError;
use http::header::{HOST, ORIGIN};
use http::{HeaderValue, Method, Request};
use serde::Deserialize;
use tower_http::cors::{AllowHeaders, AllowOrigin, Any, CorsLayer};
use url::{Position, Url};

/// How long a browser may reuse the answer to a preflight request.
const PREFLIGHT_MAX_AGE: Duration = Duration::from_secs(600);

/// The web pages that may call the HTTP API.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CorsConfig {
    /// The origins of these pages, such as `https://chat.example.com`. Their requests still need an API key.
    #[serde(deserialize_with = "helixflow_env::config::one_or_more")]
    pub allowed_origins: Vec<String>,
}

impl CorsConfig {
    /// Returns an origin in the form that browsers send, or what is wrong with it.
    ///
    /// Wildcards are refused: where local callers need no key, they would let every page that the user visits call the cluster.
    pub fn normalize_origin(text: &str) -> Result<String, String> {
        let is_origin = |url: &Url| {
            let has_more =
                !matches!(&url[Position::BeforePath..], "" | "/") || url.authority().contains(['@', '*']);
            url.has_host() && !has_more
        };
        let url = Url::parse(text).ok().filter(is_origin).ok_or_else(|| {
            format!("{text:?} is not an origin: write scheme, host and port without a path or wildcard, such as http://localhost:5173")
        })?;
        Ok(url[..Position::BeforePath].to_owned())
    }

    /// Checks each origin.
    pub fn check(&self) -> Result<(), ConfigError> {
        let invalid = |problem| ConfigError::Value { key: "cors.allowed_origins", problem };
        self.allowed_origins
            .iter()
            .try_for_each(|origin| Self::normalize_origin(origin).map(drop).map_err(invalid))
    }

    /// Returns whether a request comes from a page of another origin that is not allowed. Browsers send a form without a preflight request.
    pub(crate) fn is_foreign<B>(&self, request: &Request<B>) -> bool {
        let header = |name| request.headers().get(name).map(|value| value.to_str().unwrap_or_default());
        let Some(origin) = header(ORIGIN) else { return false };

        let host = header(HOST).or(request.uri().authority().map(|authority| authority.as_str()));
        let is_own = origin.split_once("://").is_some_and(|(_, authority)| Some(authority) == host);
        !is_own
            && !self
                .allowed_origins
                .iter()
                .any(|allowed| Self::normalize_origin(allowed).as_deref() == Ok(origin))
    }

    /// Returns the layer that answers preflight requests. It must wrap authentication, because these requests have no key.
    pub(crate) fn layer(&self) -> CorsLayer {
        let header = |origin: &String| HeaderValue::try_from(Self::normalize_origin(origin).ok()?).ok();
        CorsLayer::new()
            .allow_origin(AllowOrigin::list(self.allowed_origins.iter().filter_map(header)))
            .allow_methods([Method::GET, Method::POST, Method::DELETE])
            // Client libraries add headers of their own, and the wildcard does not cover `Authorization`.
            .allow_headers(AllowHeaders::mirror_request())
            .expose_headers(Any)
            .max_age(PREFLIGHT_MAX_AGE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origin_is_read_as_a_browser_sends_it() {
        for (text, origin) in [
            ("http://localhost:5173/", "http://localhost:5173"),
            (" HTTPS://Chat.Example.com:443", "https://chat.example.com"),
            ("chrome-extension://abcdef", "chrome-extension://abcdef"),
        ] {
            assert_eq!(CorsConfig::normalize_origin(text).as_deref(), Ok(origin));
        }

        for text in [
            "*",
            "null",
            "",
            "localhost:5173",
            "https://*.example.com",
            "https://a.example/app",
            "https://u@a.example",
            "file:///",
        ] {
            assert!(CorsConfig { allowed_origins: vec![text.to_owned()] }.check().is_err(), "{text}");
        }
    }
}
