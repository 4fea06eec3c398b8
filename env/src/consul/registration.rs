//! Keeps a daemon registered with its Consul agent until the daemon drains.
//!
//! The check has a TTL and repeats what `/readyz` says. An HTTP check would need an agent that reaches the daemon's HTTP port, which
//! listens on loopback by default.

use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use helixflow_base::{ClusterId, Region, Role, Zone};
use http::header::HOST;
use http::{Method, Request, StatusCode};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::agent::{CALL_TIMEOUT, exchange};
use super::{Agent, ConsulConfig};
use crate::Env;

/// The pause between two updates of the check, and after a failed call. An update that changes nothing stays in the agent.
const UPDATE_PAUSE: Duration = Duration::from_secs(1);
/// How long a check is critical before the agent removes the service: the least that Consul permits.
const REMOVE_AFTER: &str = "1m";

/// A coordinator or a node, as Consul lists it.
#[derive(Clone, Debug)]
pub struct ServiceInstance {
    /// Whether it is a coordinator or a node.
    pub role: Role,
    /// Its cluster.
    pub cluster: ClusterId,
    /// Its region.
    pub region: Region,
    /// Its zone.
    pub zone: Option<Zone>,
    /// `host:port` of its gRPC port, as others reach it.
    pub grpc: String,
    /// Its port for metrics and probes.
    pub http: SocketAddr,
    /// Its port for clients of the HTTP interface.
    pub api: Option<SocketAddr>,
}

/// Keeps an instance registered, except while `draining` is true, and deregisters it once `stop` completes. Failures are only logged.
pub async fn keep_registered(
    env: Env,
    config: ConsulConfig,
    instance: ServiceInstance,
    mut draining: watch::Receiver<bool>,
    stop: impl Future<Output = ()>,
) {
    let (id, definition) = instance.definition(&config);
    let registration = Registration { agent: Agent::new(env, config), id, definition, http: instance.http };
    let mut stop = std::pin::pin!(stop);
    loop {
        let is_draining = *draining.borrow_and_update();
        tokio::select! {
            biased;
            () = &mut stop => break,
            Ok(()) = draining.changed() => {}
            never = registration.keep(is_draining) => match never {},
        }
    }

    if let Err(error) = registration.deregister().await {
        tracing::warn!(%error, "not deregistered from Consul; the check turns critical after its TTL");
    }
}

impl ServiceInstance {
    /// Returns the id, which is the same after a restart, and the body of the registration.
    fn definition(&self, config: &ConsulConfig) -> (String, Value) {
        let name = config.service.clone().unwrap_or_else(|| format!("helixflow-{}", self.role));
        let (host, port) = self.grpc.rsplit_once(':').unwrap_or_default();
        let host = host.trim_matches(['[', ']']);
        let id = format!("{name}-{}-{port}", host.replace(':', "."));
        let places = [self.cluster.to_string(), self.region.to_string()];
        let zone = self.zone.as_ref().map(ToString::to_string);
        let tags: Vec<&String> = places.iter().chain(&zone).chain(&config.tags).collect();

        let mut meta = json!({
            "cluster": places[0],
            "region": places[1],
            "version": env!("CARGO_PKG_VERSION"),
            "http_port": self.http.port().to_string(),
        });

        if let Some(zone) = &zone {
            meta["zone"] = json!(zone);
        }

        if let Some(api) = self.api {
            meta["api_port"] = json!(api.port().to_string());
        }

        // A new check is critical, so a registration that arrives after the deregistration attracts no client.
        let check = json!({
            "CheckID": format!("service:{id}"),
            "Name": "Readiness",
            "TTL": format!("{}s", config.ttl_s),
            "DeregisterCriticalServiceAfter": REMOVE_AFTER,
        });

        let port = port.parse::<u16>().unwrap_or_default();
        let definition = json!({
            "ID": id, "Name": name, "Address": host, "Port": port, "Tags": tags, "Meta": meta, "Check": check,
        });
        (id, definition)
    }
}

struct Registration {
    agent: Agent,
    id: String,
    definition: Value,
    http: SocketAddr,
}

impl Registration {
    /// Keeps the instance registered and its check current, or deregisters it. The first failure in a row is logged.
    async fn keep(&self, is_draining: bool) -> Infallible {
        let mut has_succeeded = None;
        loop {
            let outcome = match (is_draining, has_succeeded == Some(true)) {
                (true, true) => std::future::pending().await,
                (true, false) => self.deregister().await,
                (false, is_registered) => self.renew(is_registered).await,
            };

            if let Err(error) = &outcome
                && let None | Some(true) = has_succeeded
            {
                tracing::warn!(%error, "registration in Consul is not current; trying again");
            }

            has_succeeded = Some(outcome.is_ok());
            sleep(UPDATE_PAUSE).await;
        }
    }

    /// Updates the check. An agent that refuses may have lost the service; its versions differ in how they say so.
    async fn renew(&self, is_registered: bool) -> io::Result<()> {
        let path = format!("/v1/agent/check/update/service:{}", self.id);
        let update = self.readiness().await;
        if is_registered && self.agent.call(Method::PUT, &path, update.clone()).await.is_ok() {
            return Ok(());
        }

        self.agent.call(Method::PUT, "/v1/agent/service/register", self.definition.to_string()).await?;
        self.agent.call(Method::PUT, &path, update).await?;
        tracing::info!(service = %self.id, "registered in Consul");
        Ok(())
    }

    async fn deregister(&self) -> io::Result<()> {
        let path = format!("/v1/agent/service/deregister/{}", self.id);
        match self.agent.call(Method::PUT, &path, String::new()).await {
            Ok(_) => tracing::info!(service = %self.id, "deregistered from Consul"),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }

        Ok(())
    }

    /// Returns the body of an update of the check.
    async fn readiness(&self) -> String {
        let (status, output) = match timeout(CALL_TIMEOUT, self.probe()).await {
            Ok(Ok((StatusCode::OK, output))) => ("passing", output),
            Ok(Ok((_, reason))) => ("critical", reason),
            _ => ("critical", "/readyz does not answer".to_owned()),
        };
        json!({ "Status": status, "Output": output.trim() }).to_string()
    }

    async fn probe(&self) -> io::Result<(StatusCode, String)> {
        let mut own = self.http;
        if own.ip().is_unspecified() {
            own.set_ip(if own.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
        }

        let request = Request::get("/readyz").header(HOST, own.to_string()).body(String::new());
        let connection = self.agent.env.network.connect(own.to_string()).await?;
        exchange(connection, request.map_err(io::Error::other)?).await
    }
}
