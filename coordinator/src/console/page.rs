//! The web console at `/`: static files without a build step. They fetch all their data from `/v1` and `/console`.

use axum::Router;
use axum::routing::get;
use http::HeaderName;
use http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};

macro_rules! files {
    ($($kind:literal: $($name:literal),+;)+) => {
        &[("/", "text/html", include_str!("page/index.html")), $($((concat!("/page/", $name), $kind, include_str!(concat!("page/", $name)))),+),+]
    };
}

/// Each file with its path and type.
#[rustfmt::skip]
const FILES: &[(&str, &str, &str)] = files! {
    "image/svg+xml": "icon.svg";
    "text/css": "console.css", "page.css";
    "text/javascript": "account.js", "api.js", "app.js", "charts.js", "chat.js", "cluster.js", "dialog.js",
        "dom.js", "fleet.js", "logs.js", "markdown.js", "model-form.js", "models.js", "overview.js", "sign-in.js", "totals.js", "widgets.js";
};

/// The page loads nothing from elsewhere, runs no script but its own, takes text only as text, and is in no frame.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

pub(super) fn router() -> Router {
    FILES.iter().fold(Router::new(), |router, &(path, kind, text)| {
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
