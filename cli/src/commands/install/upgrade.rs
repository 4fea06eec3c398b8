//! The upgrade of the services that run on this machine: each gets the new binary without a failed request or a start of an engine.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, bail};
use helixflow_coordinator::CoordinatorConfig;
use helixflow_env::Env;
use helixflow_env::net::{HttpClient, read_body};
use helixflow_node::NodeConfig;
use helixflow_proto::hello::check_release;
use tokio::time::{Instant, sleep, timeout};

use super::{Service, System, gate};
use crate::context::endpoint::runtime;
use crate::daemon::config_error::hide_keys;
use crate::output::terminal;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the reason of a long wait is printed.
const REPORT_INTERVAL: Duration = Duration::from_secs(15);
const MAX_REASON_BYTES: usize = 1 << 16;

/// A service with a process.
struct RunningService {
    service: Service,
    /// The binary of the process, which can be read and run even after its file is replaced.
    program: PathBuf,
    /// Whether the process has another binary than the one that is being installed.
    is_outdated: bool,
}

/// The services that ran before the installation.
pub(super) struct Upgrade<'a> {
    system: &'a System,
    env: &'a Env,
    running: Vec<RunningService>,
}

impl<'a> Upgrade<'a> {
    pub(super) fn plan(system: &'a System, env: &'a Env, program: &Path) -> Self {
        let find = |service: Service| {
            let pid = main_pid(service).filter(|_| system.root.is_none())?;
            let running_program = PathBuf::from(format!("/proc/{pid}/exe"));
            let is_outdated = env.disk.read(&running_program).ok() != env.disk.read(program).ok();

            Some(RunningService { service, program: running_program, is_outdated })
        };

        Self { system, env, running: Service::ALL.into_iter().filter_map(find).collect() }
    }

    pub(super) fn was_running(&self, service: Service) -> bool {
        self.running.iter().any(|running| running.service == service)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.outdated().next().is_none()
    }

    fn outdated(&self) -> impl Iterator<Item = &RunningService> {
        self.running.iter().filter(|running| running.is_outdated)
    }

    /// Refuses to replace a running service that is too old for a rolling upgrade. The rest of its cluster would refuse the new process.
    pub(super) fn check_releases(&self) -> anyhow::Result<()> {
        for RunningService { service, program, .. } in self.outdated() {
            let output = Command::new(program).arg("--version").output();
            let output = output.with_context(|| format!("asking {} for its release", unit_name(*service)))?;

            // For example, "helixflow 0.1.6 (48a84c3e)".
            let version = String::from_utf8_lossy(&output.stdout);
            check_release(service.name(), version.split_whitespace().nth(1).unwrap_or_default())?;
        }

        Ok(())
    }

    /// Refuses the upgrade of a coordinator while the cluster lacks another one.
    pub(super) fn check_other_coordinators(&self) -> anyhow::Result<()> {
        if self.outdated().all(|running| running.service != Service::Coordinator) {
            return Ok(());
        }

        let config = self.coordinator_config()?;
        let hindrances = match gate::list_members(&config, self.env) {
            Ok(group) => gate::hindrances(&group, config.id.0),
            // The cluster cannot lose a coordinator that does not work.
            Err(error) => {
                terminal::message(format_args!("warning: the other coordinators are not checked: {error:#}"));
                Vec::new()
            }
        };

        if hindrances.is_empty() {
            return Ok(());
        }
        bail!(
            "{}, so the upgrade of this coordinator could cost the quorum: repeat the command when `helixflow coordinator list` shows all \
             members up to date, or run `helixflow install --force`",
            hindrances.join(", and ")
        )
    }

    /// Gives each outdated service the installed binary, and waits until it has rejoined.
    pub(super) fn run(&self, limit: Duration) -> anyhow::Result<()> {
        for RunningService { service, is_outdated, .. } in &self.running {
            let unit = unit_name(*service);
            if !is_outdated {
                terminal::line(format_args!("{unit} runs this binary already"))?;
                continue;
            }

            let probes = match service {
                Service::Coordinator => self.replace_coordinator(&unit)?,
                Service::Node => self.replace_node(&unit)?,
            };
            if self.system.dry_run {
                continue;
            }

            runtime()?.block_on(wait_until_rejoined(&unit, probes, limit))?;
            terminal::line(format_args!("{unit} is upgraded, and has rejoined"))?;
        }

        Ok(())
    }

    fn coordinator_config(&self) -> anyhow::Result<CoordinatorConfig> {
        let file = self.system.config(Service::Coordinator);
        CoordinatorConfig::load(self.env.disk.as_ref(), &file).map_err(hide_keys)
    }

    /// Returns the port of the coordinator's probes.
    fn replace_coordinator(&self, unit: &str) -> anyhow::Result<SocketAddr> {
        let config = self.coordinator_config()?;

        self.system
            .call("systemctl", &["reload", unit])
            .with_context(|| format!("`journalctl -u {unit}` has the cause"))?;
        Ok(config.http.listen)
    }

    /// Returns the port of the node's probes. A node whose configuration is invalid would not start again, and is left running.
    fn replace_node(&self, unit: &str) -> anyhow::Result<SocketAddr> {
        let file = self.system.config(Service::Node);
        let config = NodeConfig::load(self.env.disk.as_ref(), &file).map_err(hide_keys)?;

        self.system
            .call("systemctl", &["restart", unit])
            .with_context(|| format!("`journalctl -u {unit}` has the cause"))?;
        Ok(config.http.listen)
    }
}

fn unit_name(service: Service) -> String {
    format!("helixflow-{}", service.name())
}

/// Returns `None` if the service does not run, or the machine has no systemd.
fn main_pid(service: Service) -> Option<u32> {
    let shown = Command::new("systemctl")
        .args(["show", "--value", "--property=MainPID", &unit_name(service)])
        .output();
    String::from_utf8(shown.ok()?.stdout).ok()?.trim().parse().ok().filter(|pid| *pid > 0)
}

async fn wait_until_rejoined(unit: &str, mut address: SocketAddr, limit: Duration) -> anyhow::Result<()> {
    if address.ip().is_unspecified() {
        address.set_ip(if address.is_ipv4() {
            Ipv4Addr::LOCALHOST.into()
        } else {
            Ipv6Addr::LOCALHOST.into()
        });
    }

    let client = HttpClient::plaintext(PROBE_TIMEOUT)?;
    let began = Instant::now();
    let mut reported = began;

    loop {
        let reason = match timeout(PROBE_TIMEOUT, waits_for(&client, address)).await {
            Ok(Ok(None)) => return Ok(()),
            Ok(Ok(Some(reason))) => reason,
            Ok(Err(_)) | Err(_) => format!("it does not answer at {address}"),
        };

        if began.elapsed() >= limit {
            bail!(
                "{unit} has the new binary, but has not rejoined within {limit:?}: {reason}. Upgrade no further machine until it has"
            );
        }
        if reported.elapsed() >= REPORT_INTERVAL {
            terminal::message(format_args!("waiting for {unit}: {reason}"));
            reported = Instant::now();
        }

        sleep(POLL_INTERVAL).await;
    }
}

/// Returns why a process has not rejoined; `None` if it has.
async fn waits_for(client: &HttpClient, address: SocketAddr) -> anyhow::Result<Option<String>> {
    let request = http::Request::get(format!("http://{address}/readyz/rejoined")).body(Default::default())?;
    let response = client.send(request).await.map_err(anyhow::Error::from_boxed)?;
    if response.status().is_success() {
        return Ok(None);
    }

    let body = read_body(response.into_body(), MAX_REASON_BYTES).await.map_err(anyhow::Error::from_boxed)?;
    Ok(Some(terminal::escape(String::from_utf8_lossy(&body).trim())))
}
