//! `GET /health`: the route that proxies and clients probe on an OpenAI-compatible server.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde_json::{Value, json};

use super::HttpApi;
use crate::api::grpc::health::is_live;

/// Needs no ready replica: a proxy that sent no requests would never wake a model that has scaled to zero.
pub(super) async fn check(State(api): State<HttpApi>) -> (StatusCode, Json<Value>) {
    let (code, status) = if is_live(&api.health.borrow()) {
        (StatusCode::OK, "ok")
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, "stopping")
    };
    (code, Json(json!({ "status": status })))
}
