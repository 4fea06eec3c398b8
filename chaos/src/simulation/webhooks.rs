//! The chat and the monitor that the simulated coordinators notify.

use bytes::Bytes;
use futures::future::BoxFuture;
use helixflow_coordinator::WebhookTransport;
use http::{Method, Request, StatusCode};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::Instant;

/// Returns the table `notifications` of each coordinator.
pub(super) fn notifications() -> Value {
    json!({
        "webhooks": [{ "name": "chat", "url": "http://chat.invalid/" }],
        "heartbeat": { "url": "http://monitor.invalid/" },
    })
}

/// The notifications that the coordinators have sent.
#[derive(Default)]
pub(super) struct Inbox {
    /// The text of each message, with its time.
    pub(super) messages: Mutex<Vec<(Instant, String)>>,
    pub(super) pings: Mutex<Vec<Instant>>,
}

impl WebhookTransport for Inbox {
    fn send(&self, request: Request<Bytes>) -> BoxFuture<'static, Result<StatusCode, String>> {
        if request.method() == Method::GET {
            self.pings.lock().push(Instant::now());
        } else {
            let body: Value = serde_json::from_slice(request.body()).unwrap_or_default();
            self.messages.lock().push((Instant::now(), body["text"].as_str().unwrap_or_default().to_owned()));
        }

        Box::pin(async { Ok(StatusCode::OK) })
    }
}
