//! The web UI at `/`: a few static files. It fetches all its data from `/v1`, with the visitor's permissions.

use axum::Router;
use axum::http::HeaderName;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use axum::routing::get;

/// Each file with its path and type.
const FILES: [(&str, &str, &str); 9] = [
    ("/", "text/html", include_str!("page/index.html")),
    ("/page/page.css", "text/css", include_str!("page/page.css")),
    ("/page/api.js", "text/javascript", include_str!("page/api.js")),
    ("/page/dom.js", "text/javascript", include_str!("page/dom.js")),
    ("/page/cluster.js", "text/javascript", include_str!("page/cluster.js")),
    ("/page/overview.js", "text/javascript", include_str!("page/overview.js")),
    ("/page/chat.js", "text/javascript", include_str!("page/chat.js")),
    ("/page/markdown.js", "text/javascript", include_str!("page/markdown.js")),
    ("/page/icon.svg", "image/svg+xml", include_str!("page/icon.svg")),
];

/// The page loads nothing from elsewhere, runs no script but its own, takes text only as text, and is in no frame.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

pub(super) fn router<S: Clone + Send + Sync + 'static>() -> Router<S> {
    FILES.into_iter().fold(Router::new(), |router, (path, kind, text)| {
        let headers: [(HeaderName, String); 5] = [
            (CONTENT_TYPE, format!("{kind}; charset=utf-8")),
            (CONTENT_SECURITY_POLICY, POLICY.to_owned()),
            (X_CONTENT_TYPE_OPTIONS, "nosniff".to_owned()),
            (REFERRER_POLICY, "no-referrer".to_owned()),
            // The files belong together: after an update the browser must not mix old and new ones.
            (CACHE_CONTROL, "no-cache".to_owned()),
        ];
        router.route(path, get(async move || (headers.clone(), text)))
    })
}
