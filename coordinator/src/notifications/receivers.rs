//! Sends one request to a webhook or to the heartbeat's monitor, and remembers how the last one went.

use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::future::{BoxFuture, OptionFuture, join, join_all};
use helixflow_env::Env;
use helixflow_env::net::HttpClient;
use helixflow_model::{ClusterId, CoordinatorId, UnixMillis};
use helixflow_proto::v1::NotificationResult;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderValue, Method, Request, StatusCode};
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use serde_json::Value;
use tokio::time::timeout;
use url::Url;

use super::config::{HEARTBEAT, HeartbeatConfig, NotificationsConfig, WebhookConfig, WebhookFormat};
use super::{alertmanager, slack};
use crate::config::CoordinatorConfig;

/// The time limit of one request. It is shorter than that of the command which sends a test message.
const SEND_TIMEOUT: Duration = Duration::from_secs(8);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Carries requests to webhooks: over the real network, or into a simulation.
pub trait WebhookTransport: Send + Sync {
    /// Returns the status of the response, or an error without the URL.
    fn send(&self, request: Request<Bytes>) -> BoxFuture<'static, Result<StatusCode, String>>;
}

impl WebhookTransport for HttpClient {
    fn send(&self, request: Request<Bytes>) -> BoxFuture<'static, Result<StatusCode, String>> {
        let response = Self::send(self, request);

        // The body is not read: it may be endless, and often quotes the path.
        Box::pin(async {
            response.await.map(|response| response.status()).map_err(|error| root_cause(&*error))
        })
    }
}

/// Returns the innermost error, such as "Connection refused". The outer ones only say that the request has failed.
fn root_cause(error: &(dyn Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |error| (*error).source());
    causes.last().unwrap_or(error).to_string()
}

/// The webhooks and the heartbeat of this coordinator.
pub(crate) struct Receivers {
    pub(super) config: NotificationsConfig,
    pub(super) cluster: ClusterId,
    pub(super) coordinator: CoordinatorId,
    env: Env,
    /// `None` if there is no receiver.
    transport: Option<Arc<dyn WebhookTransport>>,
    /// Why the last request to each receiver has failed.
    errors: Mutex<BTreeMap<String, String>>,
}

impl Receivers {
    /// Uses the real network, unless a simulation gives a transport.
    pub(crate) fn new(
        config: &CoordinatorConfig,
        env: Env,
        mut transport: Option<Arc<dyn WebhookTransport>>,
    ) -> io::Result<Self> {
        if transport.is_none() && config.notifications.urls().next().is_some() {
            transport = Some(Arc::new(HttpClient::from_environment(CONNECT_TIMEOUT)?));
        }

        for (name, _) in config.notifications.urls() {
            count(name, "sent", 0);
            count(name, "failed", 0);
        }

        Ok(Self {
            config: config.notifications.clone(),
            cluster: config.cluster.clone(),
            coordinator: config.id,
            env,
            transport,
            errors: Mutex::default(),
        })
    }

    /// Returns each receiver's name with the error of its last request, or an empty text.
    pub(crate) fn last_errors(&self) -> BTreeMap<String, String> {
        let errors = self.errors.lock();
        let last_error =
            |(name, _): (&str, _)| (name.to_owned(), errors.get(name).cloned().unwrap_or_default());
        self.config.urls().map(last_error).collect()
    }

    /// Remembers the outcome of a request. Only a change is logged, so that a dead receiver does not fill the log.
    pub(super) fn record(&self, name: &str, outcome: &Result<(), String>) {
        let mut errors = self.errors.lock();
        match outcome {
            Ok(()) => {
                count(name, "sent", 1);
                if errors.remove(name).is_some() {
                    tracing::info!(receiver = name, "notifications are delivered again");
                }
            }
            Err(error) => {
                count(name, "failed", 1);
                if errors.insert(name.to_owned(), error.clone()).as_ref() != Some(error) {
                    tracing::warn!(
                        receiver = name,
                        error,
                        "notification has failed, and is sent again later"
                    );
                }
            }
        }
    }

    /// Forgets a receiver's error, because this coordinator no longer tries to reach it.
    pub(super) fn forget_error(&self, name: &str) {
        self.errors.lock().remove(name);
    }

    pub(super) fn wall_clock(&self) -> UnixMillis {
        UnixMillis(u64::try_from(self.env.wall_clock.now_unix_ms()).unwrap_or_default())
    }

    pub(super) async fn post(&self, webhook: &WebhookConfig, body: &Value) -> Result<(), String> {
        let mut url = webhook.url().read(self.env.disk.as_ref())?;
        if webhook.format == WebhookFormat::Alertmanager {
            alertmanager::complete_path(&mut url);
        }

        let mut request = request(Method::POST, url, body.to_string().into())?;
        request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        self.send(request).await
    }

    pub(super) async fn ping(&self, heartbeat: &HeartbeatConfig) -> Result<(), String> {
        let url = heartbeat.url().read(self.env.disk.as_ref())?;
        self.send(request(Method::GET, url, Bytes::new())?).await
    }

    async fn send(&self, request: Request<Bytes>) -> Result<(), String> {
        let transport = self.transport.as_ref().ok_or("no receiver is configured")?;
        let answer = timeout(SEND_TIMEOUT, transport.send(request)).await;
        let status =
            answer.map_err(|_| format!("it did not answer within {} s", SEND_TIMEOUT.as_secs()))??;

        if status.is_redirection() {
            return Err(format!(
                "it answered {status}, and no redirect is followed: configure the final URL"
            ));
        }

        if status.is_success() { Ok(()) } else { Err(format!("it answered {status}")) }
    }

    /// Sends a test message to each webhook and a ping to the monitor, all at once.
    pub(crate) async fn test(&self) -> Vec<NotificationResult> {
        let result = |name: &str, outcome: Result<(), String>| NotificationResult {
            receiver: name.to_owned(),
            error: outcome.err().unwrap_or_default(),
        };

        let messages = self.config.webhooks().iter().map(|webhook| async move {
            let body = match webhook.format {
                WebhookFormat::Slack => slack::test_message(&self.cluster, self.coordinator),
                WebhookFormat::Alertmanager => {
                    alertmanager::test_alert(&self.cluster, self.coordinator, self.wall_clock())
                }
            };
            result(&webhook.name, self.post(webhook, &body).await)
        });

        let ping = self
            .config
            .heartbeat()
            .map(|heartbeat| async move { result(HEARTBEAT, self.ping(heartbeat).await) });
        let (mut results, ping) =
            join(join_all(messages.collect::<Vec<_>>()), OptionFuture::from(ping)).await;
        results.extend(ping);
        results
    }
}

fn count(receiver: &str, outcome: &'static str, requests: u64) {
    metrics::counter!("helixflow_notifications_total", "receiver" => receiver.to_owned(), "outcome" => outcome)
        .increment(requests);
}

/// Builds a request. A user and a password move from the URL into a header.
fn request(method: Method, mut url: Url, body: Bytes) -> Result<Request<Bytes>, String> {
    let mut request = Request::builder().method(method);

    if !url.username().is_empty() || url.password().is_some() {
        let encoded = format!("{}:{}", url.username(), url.password().unwrap_or_default());
        let credentials: Vec<u8> = percent_decode_str(&encoded).collect();
        request = request.header(AUTHORIZATION, format!("Basic {}", STANDARD.encode(credentials)));

        // Both succeed for every URL with a host.
        let _ = url.set_username("");
        let _ = url.set_password(None);
    }

    url.set_fragment(None);
    request
        .uri(url.as_str())
        .body(body)
        .map_err(|_| "its URL has characters that HTTP does not allow".to_owned())
}
