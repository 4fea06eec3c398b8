//! The configuration and data paths of a coordinator or node that joins a cluster.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use clap::ValueHint;
use helixflow_coordinator::OfflineDataDir;
use helixflow_env::Env;
use helixflow_env::config::expand_path;
use helixflow_env::net::{GrpcPort, TlsConfig, check_advertised};
use helixflow_model::{ClusterId, CoordinatorId, Region};
use helixflow_node::{DEFAULT_ENGINE_USER, EngineUser};
use serde_json::{Value, json};

use crate::context::ca;
use crate::output::terminal::shell_word;

/// The port of coordinators for clients, nodes and operators.
const COORDINATOR_PORT: u16 = 7100;
/// The port of nodes for gateways.
const NODE_PORT: u16 = 7400;
/// The distance between the ports of one process.
const PORT_STEP: u16 = 100;
/// The distance of the port for the HTTP interface, so that it is 8000 by default, like that of other inference servers.
pub(super) const API_STEP: u16 = 900;

/// Options of the commands that prepare a machine.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct MachineOptions {
    /// Folder for configuration and data [default: /etc/helixflow and /var/lib/helixflow]
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath, value_parser = expand_path)]
    dir: Option<PathBuf>,
    /// Name or IP address at which the other machines reach this one
    #[arg(long, value_name = "HOST")]
    advertise: Option<String>,
    /// gRPC port; the other ports are 100, 200 and 900 higher [default: 7100 for a coordinator, 7400 for a node]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..=64_635))]
    port: Option<u16>,
}

/// The files of a coordinator or a node on this machine.
pub(crate) struct MachineFiles {
    /// `coordinator` or `node`.
    process: &'static str,
    /// Whether the files are where the unit of systemd expects them.
    is_service: bool,
    /// Its configuration.
    pub(crate) config: PathBuf,
    /// Its data directory.
    pub(crate) data_dir: PathBuf,
}

/// The keys that the configurations of coordinators and nodes have in common.
pub(crate) struct Member<'a> {
    pub(crate) cluster: &'a ClusterId,
    pub(crate) region: &'a Region,
    /// The name or address of this machine.
    pub(crate) host: &'a str,
    /// The gRPC addresses of coordinators that are members already.
    pub(crate) coordinators: &'a [String],
    /// Whether a coordinator joins as an observer.
    pub(crate) observer: bool,
}

impl MachineFiles {
    pub(crate) fn certificate(&self) -> PathBuf {
        self.data_dir.join("certificate.pem")
    }

    pub(crate) const fn is_service(&self) -> bool {
        self.is_service
    }

    /// The command that starts the process.
    pub(crate) fn start_command(&self) -> String {
        if self.is_service {
            return format!("systemctl enable --now helixflow-{}", self.process);
        }
        format!("helixflow {} run --config {}", self.process, shell_word(&self.config.display().to_string()))
    }

    /// Refuses to replace a configuration, or the certificate of a coordinator that has data.
    pub(crate) fn check_unused(&self, env: &Env) -> anyhow::Result<()> {
        let config = self.config.display();
        let data = self.data_dir.display();
        if env.disk.exists(&self.config) {
            bail!(
                "{config} exists already: start it with `{}`. If its cluster has removed it, move {config} and {data} away",
                self.start_command()
            );
        }

        if OfflineDataDir::is_used(env, &self.data_dir) {
            bail!("{data} has the data of a coordinator: move it away, or name another folder with --dir");
        }

        Ok(())
    }

    /// Checks that both folders can be written, before something is done that cannot be repeated.
    pub(crate) fn check_writable(&self, env: &Env) -> anyhow::Result<()> {
        for file in [&self.config, &self.certificate()] {
            let probe = file.with_extension("probe");
            ca::write(env, &probe, "").context("preparing this machine: are you root?")?;
            env.disk.remove_file(&probe).with_context(|| format!("removing {}", probe.display()))?;
        }
        Ok(())
    }

    /// Writes the configuration.
    pub(crate) fn write(&self, env: &Env, text: &str) -> anyhow::Result<()> {
        ca::write(env, &self.config, text)
    }

    fn tls(&self) -> Value {
        json!(TlsConfig::new(self.certificate()))
    }
}

impl MachineOptions {
    /// Whether any of these options is given.
    pub(crate) fn is_given(&self) -> bool {
        self.dir.is_some() || self.advertise.is_some() || self.port.is_some()
    }

    /// Returns the files of a process.
    pub(crate) fn files(&self, process: &'static str) -> MachineFiles {
        // The configuration names files, and a process may start in any folder.
        let dir = self.dir.as_ref().map(|dir| std::path::absolute(dir).unwrap_or_else(|_| dir.clone()));
        let (config, data) = match &dir {
            Some(dir) => (dir.as_path(), dir.as_path()),
            None => (Path::new("/etc/helixflow"), Path::new("/var/lib/helixflow")),
        };
        let config = config.join(format!("{process}.toml"));
        let data_dir = data.join(process);
        MachineFiles { process, is_service: self.dir.is_none(), config, data_dir }
    }

    /// Refuses options that differ from the configuration of a node that is kept.
    pub(crate) fn check_kept(&self, file: &Path, grpc: &GrpcPort) -> anyhow::Result<()> {
        let known = grpc.advertised(grpc.listen);
        let known_host =
            known.rsplit_once(':').map_or(known.as_str(), |(host, _)| host).trim_matches(['[', ']']);
        let is_other =
            self.advertise.as_ref().is_some_and(|host| host.trim_matches(['[', ']']) != known_host)
                || self.port.is_some_and(|port| port != grpc.listen.port());
        if is_other {
            bail!("{} names {known}: omit --advertise and --port, or change it there", file.display());
        }

        Ok(())
    }

    /// Returns the name or address of this machine: the given one, or that of its own end of a connection to the cluster.
    pub(crate) fn host(&self, found: Option<SocketAddr>) -> anyhow::Result<String> {
        // Others cannot reach a service at a loopback address.
        let is_reached = |ip: &IpAddr| self.dir.is_some() || !ip.to_canonical().is_loopback();
        let found = found.map(|address| address.ip()).filter(is_reached);
        let host = self.advertise.clone().or(found.map(|ip| ip.to_string()));
        let host =
            host.context("set --advertise HOST to the address at which other machines reach this machine")?;
        let host = if host.contains(':') && !host.starts_with('[') { format!("[{host}]") } else { host };
        check_advertised(&format!("{host}:1")).context("--advertise")?;
        Ok(host)
    }

    /// Returns the configuration of a coordinator and its gRPC address. Without other coordinators it is the first one.
    pub(crate) fn coordinator(
        &self,
        files: &MachineFiles,
        id: CoordinatorId,
        member: &Member<'_>,
    ) -> anyhow::Result<(String, String)> {
        let port = self.port.unwrap_or(COORDINATOR_PORT);
        let grpc = format!("{}:{port}", member.host);
        let mut file = json!({
            "cluster": member.cluster,
            "id": id,
            "region": member.region,
            "data_dir": files.data_dir,
            "grpc": listen(member.host, port),
            "raft": listen(member.host, port + PORT_STEP),
            "http": { "listen": format!("127.0.0.1:{}", port + 2 * PORT_STEP) },
            "api": { "listen": listen_address(member.host, port + API_STEP) },
            "tls": files.tls(),
        });

        if !member.coordinators.is_empty() {
            file["join"] = json!(member.coordinators);
        }
        if member.observer {
            file["observer"] = json!(true);
        }

        Ok((toml::to_string(&file).context("encoding the configuration")?, grpc))
    }

    /// Returns the options for a node beside the coordinator that these options describe.
    pub(crate) fn beside_coordinator(&self) -> Self {
        Self { port: self.port.map(|port| port + (NODE_PORT - COORDINATOR_PORT)), ..self.clone() }
    }

    /// Uses the machine's host name unless an address is given.
    pub(crate) fn or_host_name(&self) -> Self {
        let name = || rustix::system::uname().nodename().to_string_lossy().into_owned();
        Self { advertise: self.advertise.clone().or_else(|| Some(name())), ..self.clone() }
    }

    /// Returns the configuration of a node, with further `keys`.
    pub(crate) fn node(
        &self,
        files: &MachineFiles,
        member: &Member<'_>,
        name: Option<&str>,
        keys: Value,
    ) -> anyhow::Result<String> {
        let port = self.port.unwrap_or(NODE_PORT);
        let mut file = json!({
            "cluster": member.cluster,
            "region": member.region,
            "coordinators": member.coordinators,
            "data_dir": files.data_dir,
            "grpc": listen(member.host, port),
            "http": { "listen": format!("127.0.0.1:{}", port + PORT_STEP) },
            "tls": files.tls(),
        });

        if let Some(file) = file.as_object_mut()
            && let Value::Object(keys) = keys
        {
            file.extend(keys);
        }

        if let Some(name) = name {
            file["machine_name"] = json!(name);
        }
        if files.is_service && EngineUser::find(DEFAULT_ENGINE_USER).is_ok() {
            file["engine_user"] = json!(DEFAULT_ENGINE_USER);
        }

        toml::to_string(&file).context("encoding the configuration")
    }
}

fn listen(host: &str, port: u16) -> Value {
    json!({ "listen": listen_address(host, port), "advertise": format!("{host}:{port}") })
}

/// Returns a port on every interface, in the version of IP that the name of this machine has.
fn listen_address(host: &str, port: u16) -> String {
    // A name may have addresses of IPv6 alone.
    let found = (host, port).to_socket_addrs().map(Vec::from_iter).unwrap_or_default();
    let is_ipv6 = host.starts_with('[') || (!found.is_empty() && found.iter().all(SocketAddr::is_ipv6));
    let all = if is_ipv6 { "[::]" } else { "0.0.0.0" };
    format!("{all}:{port}")
}
