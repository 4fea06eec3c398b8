//! A client for the HTTP API of a Consul agent, with one connection per call.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use http::header::HOST;
use http::{HeaderValue, Method, Request, StatusCode};
use http_body_util::{BodyExt, Limited};
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use tokio::time::timeout;

use super::{ConsulConfig, DEFAULT_ADDRESS};
use crate::Env;
use crate::config::decode;
use crate::net::discovery::in_random_order;
use crate::net::endpoint::ServiceQuery;
use crate::net::{ClientTls, Connection};

/// An agent is near. Shorter than the time that clients allow for a connection, so that their error names the agent.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_millis(1500);
/// Enough for the entries of a thousand instances.
const MAX_ANSWER_BYTES: usize = 4 << 20;
/// How much of a refusal an error quotes.
const MAX_QUOTED_CHARS: usize = 200;

/// A client of one agent.
#[derive(Debug)]
pub(crate) struct Agent {
    pub(super) env: Env,
    pub(super) config: ConsulConfig,
    /// A token that is in no file. It is marked as sensitive, so it is never printed.
    token: Option<HeaderValue>,
}

/// An instance of a service, as far as its address goes.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HealthEntry {
    node: Place,
    service: Place,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Place {
    address: String,
    port: u16,
}

impl HealthEntry {
    /// A service without an address has that of its machine.
    fn host_port(&self) -> String {
        let host = if self.service.address.is_empty() { &self.node.address } else { &self.service.address };
        let port = self.service.port;
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    }
}

impl Agent {
    pub(super) const fn new(env: Env, config: ConsulConfig) -> Self {
        Self { env, config, token: None }
    }

    /// Returns the agent that the program `consul` would call, on the real network.
    pub(crate) fn of_environment() -> Self {
        let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        let path = |name| variable(name).map(PathBuf::from);
        let mut address = variable("CONSUL_HTTP_ADDR").unwrap_or_else(|| DEFAULT_ADDRESS.to_owned());
        if matches!(variable("CONSUL_HTTP_SSL").as_deref(), Some("true" | "1")) {
            address = format!("https://{}", address.rsplit("://").next().unwrap_or_default());
        }

        let config = ConsulConfig {
            address,
            token_file: path("CONSUL_HTTP_TOKEN_FILE"),
            authorities: path("CONSUL_CACERT"),
            certificate: path("CONSUL_CLIENT_CERT"),
            key: path("CONSUL_CLIENT_KEY"),
            ..ConsulConfig::default()
        };

        let token = variable("CONSUL_HTTP_TOKEN").and_then(|token| token_header(&token).ok());
        Self { env: Env::real(), config, token }
    }

    /// Returns `host:port` of the instances whose checks pass, at least one.
    pub(crate) async fn healthy_instances(&self, query: ServiceQuery<'_>) -> io::Result<Vec<String>> {
        let ServiceQuery { agent, service, filter } = query;
        // A token goes only to the agent that it was configured for.
        let other = agent.filter(|agent| *agent != self.config.host_port().1).map(|agent| {
            Self::new(self.env.clone(), ConsulConfig { address: agent.to_owned(), ..ConsulConfig::default() })
        });

        // A stale answer needs no leader among Consul's servers.
        let path = format!("/v1/health/service/{service}?passing=true&stale&{filter}");
        let agent = other.as_ref().unwrap_or(self);
        let answer = agent.call(Method::GET, path.trim_end_matches('&'), String::new()).await?;
        let entries: Vec<HealthEntry> = serde_json::from_str(&answer).map_err(|error| {
            agent.error(
                io::ErrorKind::InvalidData,
                &format!("sent an unexpected response ({error}): check the address"),
            )
        })?;

        let found = entries.iter().map(HealthEntry::host_port).collect();
        let found = in_random_order(found, self.env.random.as_ref());
        if found.is_empty() {
            let problem = format!(
                "shows no healthy instance of {service}: give the coordinators a table `consul`, and let the token read services \
                 and nodes"
            );
            return Err(agent.error(io::ErrorKind::NotFound, &problem));
        }

        Ok(found)
    }

    /// Returns the body of a successful answer. The status 404 gives an error of the kind `NotFound`.
    pub(super) async fn call(&self, method: Method, path: &str, body: String) -> io::Result<String> {
        let answer = timeout(CALL_TIMEOUT, self.send(method, path, body)).await;
        let answer = answer.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        let (status, body) = answer.map_err(|error| {
            self.error(io::ErrorKind::Other, &format!("cannot be called ({error}): check that it runs there"))
        })?;

        let (kind, advice) = match status {
            StatusCode::OK => return Ok(body),
            StatusCode::NOT_FOUND => (io::ErrorKind::NotFound, "check the address"),
            StatusCode::FORBIDDEN => (io::ErrorKind::PermissionDenied, "check the token and its policy"),
            _ => (io::ErrorKind::Other, "see its log"),
        };
        let quoted: String = body.trim().chars().take(MAX_QUOTED_CHARS).collect();
        Err(self.error(kind, &format!("answers {status} ({quoted}): {advice}")))
    }

    async fn send(&self, method: Method, path: &str, body: String) -> io::Result<(StatusCode, String)> {
        let (is_https, address) = self.config.host_port();
        let mut request = Request::builder().method(method).uri(path).header(HOST, address);
        let from_file = self.read(self.config.token_file.as_deref())?;
        let from_file = from_file.as_deref().map(token_header).transpose()?;
        if let Some(token) = from_file.or_else(|| self.token.clone()) {
            request = request.header("X-Consul-Token", token);
        }

        let mut connection = self.env.network.connect(address.to_owned()).await?;
        if is_https {
            connection = self.tls()?.connect(connection, address).await?;
        }

        exchange(connection, request.body(body).map_err(io::Error::other)?).await
    }

    fn tls(&self) -> io::Result<ClientTls> {
        let authorities = self.read(self.config.authorities.as_deref())?;
        let key = self.read(self.config.key.as_deref())?.unwrap_or_default();
        let own = self.read(self.config.certificate.as_deref())?.map(|own| format!("{key}\n{own}"));
        ClientTls::for_https(authorities.as_deref(), own.as_deref()).map_err(|_| {
            io::Error::other(
                "the TLS files must be PEM: the CA certificates, and a client certificate with its key",
            )
        })
    }

    fn read(&self, path: Option<&Path>) -> io::Result<Option<String>> {
        let Some(path) = path else { return Ok(None) };
        let text = self.env.disk.read(path).and_then(decode);
        text.map(Some)
            .map_err(|error| io::Error::other(format!("{} cannot be read: {error}", path.display())))
    }

    fn error(&self, kind: io::ErrorKind, problem: &str) -> io::Error {
        io::Error::new(kind, format!("the Consul agent at {} {problem}", self.config.address))
    }
}

fn token_header(token: &str) -> io::Result<HeaderValue> {
    let header = HeaderValue::from_str(token.trim());
    let mut header = header.map_err(|_| io::Error::other("the token file must contain only the token"))?;
    header.set_sensitive(true);
    Ok(header)
}

/// Sends one request of HTTP/1.1, and returns the status and the body of its answer.
pub(super) async fn exchange(
    connection: Connection,
    request: Request<String>,
) -> io::Result<(StatusCode, String)> {
    let handshake = hyper::client::conn::http1::handshake(TokioIo::new(connection));
    let (mut sender, driver) = handshake.await.map_err(io::Error::other)?;
    let answer = async move {
        let (head, body) = sender.send_request(request).await.map_err(io::Error::other)?.into_parts();
        let body = Limited::new(body, MAX_ANSWER_BYTES).collect().await.map_err(io::Error::other)?;
        io::Result::Ok((head.status, String::from_utf8_lossy(&body.to_bytes()).into_owned()))
    };

    // The driver ends with the sender, and its errors reach the answer.
    tokio::join!(answer, driver).0
}
