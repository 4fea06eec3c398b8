//! Resolves the cluster that a command calls: from an option, the environment or the client's configuration file, or else
//! the local cluster.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use clap::ValueHint;
use helixflow_client::{Client, ClientOptions};
use helixflow_env::config::{self, expand_path};
use helixflow_env::net::{InvalidAddress, check_address, check_endpoint};
use helixflow_env::{Disk, Env};
use serde::Deserialize;
use tokio::runtime::Runtime;

use crate::context::credentials::{Credentials, OpenCredentials};
use crate::context::data_dir::{self, DataDirOption};
use crate::context::environment;
use crate::context::http_api::{HttpAccess, default_url, host};

/// The environment variable with the coordinators to call.
const ENDPOINT: &str = "HELIXFLOW_ENDPOINT";

/// Options of every command that calls a cluster.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Target {
    /// Coordinators to call, separated by commas: HOST:PORT, srv://NAME or consul://SERVICE; any coordinator works [default:
    /// those of --data-dir, else HELIXFLOW_ENDPOINT, else `endpoint` in ~/.config/helixflow/config.toml, else those of the
    /// local cluster]
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = parse_endpoint)]
    endpoint: Vec<String>,
    #[command(flatten)]
    data_dir: DataDirOption,
    /// Client certificate for a cluster with mTLS [default: HELIXFLOW_IDENTITY, else `identity` in
    /// ~/.config/helixflow/config.toml, else that of the local cluster]
    #[arg(long, value_name = "FILE.pem", value_hint = ValueHint::FilePath, value_parser = expand_path)]
    identity: Option<PathBuf>,
    /// Give up after this many seconds [default: no limit]
    #[arg(long, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=3600))]
    timeout: Option<u64>,
}

/// The client's configuration file.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ClientConfig {
    /// The coordinators' gRPC addresses, as for `--endpoint`.
    endpoint: String,
    /// The admin certificate with its key, as for `--identity`.
    #[serde(default, deserialize_with = "config::path")]
    identity: Option<PathBuf>,
    /// An API key, in place of a certificate.
    #[serde(default)]
    api_key: Option<String>,
    /// The CA certificates with which a client with an API key verifies the cluster. The default is the public web PKI.
    #[serde(default, deserialize_with = "config::path")]
    authorities: Option<PathBuf>,
}

/// A cluster that options, the environment or the client's configuration file name.
#[derive(Debug)]
pub(crate) struct ConfiguredCluster {
    pub(super) endpoints: Vec<String>,
    pub(super) credentials: Credentials,
}

/// A client of the cluster, and the runtime that its calls run on.
pub(crate) struct ClusterConnection {
    /// Calls the cluster; only to be used inside [`ClusterConnection::wait`].
    pub(crate) client: Client,
    /// The environment of the client, with its certificate.
    pub(crate) env: Env,
    credentials: OpenCredentials,
    runtime: Runtime,
}

impl ConfiguredCluster {
    /// Returns the cluster at these endpoints. Credentials are for one cluster, so the saved ones are used only if it has one of them.
    fn at(endpoints: Vec<String>, saved: Option<Self>) -> Self {
        let saved = saved.filter(|saved| endpoints.iter().any(|endpoint| saved.endpoints.contains(endpoint)));
        Self { endpoints, credentials: saved.map(|saved| saved.credentials).unwrap_or_default() }
    }
}

impl Target {
    /// Returns the coordinators to call, and the credentials to call them with.
    fn resolve(&self, env: &Env) -> anyhow::Result<(Vec<String>, Credentials)> {
        let disk = env.disk.as_ref();
        let configured = match (self.data_dir.is_given(), self.endpoint.clone()) {
            (true, endpoints) if endpoints.is_empty() => None,
            (true, endpoints) => Some(ConfiguredCluster::at(endpoints, None)),
            (false, endpoints) if endpoints.is_empty() => configured_cluster(disk)?,
            (false, endpoints) => Some(ConfiguredCluster::at(endpoints, saved_cluster(disk)?)),
        };

        let (endpoints, known) = if let Some(ConfiguredCluster { endpoints, credentials }) = configured {
            (endpoints, credentials)
        } else {
            let dir = self.data_dir.resolve()?;
            let identity = Some(dir.operator()).filter(|path| disk.exists(path));
            (dir.running_cluster(disk)?.coordinators(), Credentials { identity, ..Credentials::default() })
        };

        let given = Credentials { identity: self.identity.clone(), ..Credentials::default() };
        Ok((endpoints, given.or(Credentials::from_environment()).or(known)))
    }

    /// Returns the way to the HTTP API of the same cluster.
    pub(crate) fn http_access(
        &self,
        env: &Env,
        url: Option<String>,
        authorities: Option<PathBuf>,
    ) -> anyhow::Result<HttpAccess> {
        let disk = env.disk.as_ref();
        let (endpoints, mut known) = self.resolve(env)?;

        // A saved key must not go to another host.
        known.api_key.take_if(|_| {
            url.as_ref().is_some_and(|url| endpoints.iter().all(|endpoint| host(endpoint) != host(url)))
        });

        let local = || {
            let cluster = self.data_dir.resolve().ok()?.running_cluster(disk).ok()?;
            let is_called = cluster.coordinators().iter().any(|endpoint| endpoints.contains(endpoint));
            cluster
                .processes
                .into_iter()
                .find_map(|process| process.api)
                .filter(|_| is_called)
                .map(|address| format!("http://{address}"))
        };
        let url = url.or_else(local).or_else(|| default_url(endpoints.first()?, !known.is_empty()));
        let url = url.context("the address of the HTTP API is unknown: name it with --url")?;
        HttpAccess::new(disk, url, authorities, Credentials::from_environment(), known)
    }

    /// Returns the time limit of a call, if one was given.
    pub(crate) fn timeout(&self) -> Option<Duration> {
        self.timeout.map(Duration::from_secs)
    }

    /// Creates the client. It connects with the first call.
    pub(crate) fn open(&self) -> anyhow::Result<ClusterConnection> {
        let env = Env::real();
        let (endpoints, credentials) = self.resolve(&env)?;
        let credentials = credentials.open(&env)?;
        let options = ClientOptions { timeout: self.timeout() };
        let runtime = background_runtime()?;
        let client = {
            // The client spawns its connections on the current runtime.
            let _guard = runtime.enter();
            credentials.add_to(Client::new(&credentials.env, &endpoints, options)?)?
        };

        runtime.block_on(credentials.renew(&client));
        let env = credentials.env.clone();
        Ok(ClusterConnection { client, env, credentials, runtime })
    }
}

impl ClusterConnection {
    /// Returns a client of one coordinator, with the same certificate and API key.
    pub(crate) fn client_of(&self, address: String, options: ClientOptions) -> anyhow::Result<Client> {
        self.credentials.add_to(Client::new(&self.env, &[address], options)?)
    }

    /// Runs a future to completion.
    pub(crate) fn wait<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime.block_on(work)
    }
}

/// Creates the runtime of a command; one thread is enough to wait on.
pub(crate) fn runtime() -> anyhow::Result<Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("starting the asynchronous runtime")
}

/// Creates a runtime whose connections also run between calls of `block_on`. They must answer the coordinator's pings while the
/// command is blocked, for example on a pager.
fn background_runtime() -> anyhow::Result<Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .context("starting the asynchronous runtime")
}

/// The cluster that the environment or the configuration file names for commands without options.
pub(crate) fn configured_cluster(disk: &dyn Disk) -> anyhow::Result<Option<ConfiguredCluster>> {
    match environment::variable(ENDPOINT) {
        Some(endpoints) => {
            let endpoints = parse_endpoints(&endpoints.to_string_lossy()).context(ENDPOINT)?;
            Ok(Some(ConfiguredCluster::at(endpoints, saved_cluster(disk)?)))
        }
        None if data_dir::is_in_environment() => Ok(None),
        None => saved_cluster(disk),
    }
}

/// The cluster in the client's configuration file.
fn saved_cluster(disk: &dyn Disk) -> anyhow::Result<Option<ConfiguredCluster>> {
    let file = environment::user_dir("XDG_CONFIG_HOME", ".config").map(|dir| dir.join("config.toml"));
    let Some(file) = file.filter(|file| disk.exists(file)) else { return Ok(None) };
    let ClientConfig { endpoint, identity, api_key, authorities } = config::read(disk, &file)?;
    let endpoints = parse_endpoints(&endpoint).with_context(|| file.display().to_string())?;
    Ok(Some(ConfiguredCluster { endpoints, credentials: Credentials { identity, api_key, authorities } }))
}

fn parse_endpoints(text: &str) -> Result<Vec<String>, InvalidAddress> {
    text.split(',').map(|endpoint| parse_endpoint(endpoint.trim())).collect()
}

/// Parses an argument that names coordinators: `host:port`, or a name to look up.
pub(crate) fn parse_endpoint(given: &str) -> Result<String, InvalidAddress> {
    check_endpoint(given).map(|()| given.to_owned())
}

/// Parses an argument of the form `host:port`.
pub(crate) fn parse_host_port(given: &str) -> Result<String, InvalidAddress> {
    check_address(given).map(|()| given.to_owned())
}
