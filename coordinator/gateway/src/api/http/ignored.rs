//! Reports the fields of a request that the gateway has ignored, in a response header and in a metric.

use axum::extract::Request;
use axum::http::{HeaderName, HeaderValue};
use axum::middleware::Next;
use axum::response::Response;

use crate::request::ignored_fields::IgnoredFields;

const HEADER: HeaderName = HeaderName::from_static("x-helixflow-ignored-fields");

impl IgnoredFields {
    /// Returns the list that [`report`] has attached to a request.
    pub(super) fn of(request: &Request) -> Self {
        request.extensions().get().cloned().unwrap_or_default()
    }

    /// Adds the fields to their metric.
    pub(super) fn count(&self) {
        for field in self.labels() {
            metrics::counter!("helixflow_gateway_ignored_fields_total", "field" => field).increment(1);
        }
    }
}

/// Middleware that names the ignored fields in the response, even if the request fails.
pub(super) async fn report(mut request: Request, next: Next) -> Response {
    let ignored = IgnoredFields::default();
    request.extensions_mut().insert(ignored.clone());

    let mut response = next.run(request).await;
    ignored.count();
    if let Some(list) = HeaderValue::try_from(ignored.list()).ok().filter(|list| !list.is_empty()) {
        response.headers_mut().insert(HEADER, list);
    }

    response
}
