//! The upgrade of the services that run on this machine: each gets the new binary without a failed request or a start of an engine.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, bail};
use helixflow_coordinator::CoordinatorConfig;
use helixflow_env::Env;
use helixflow_node::NodeConfig;
use helixflow_proto::hello::check_release;

use super::probes::{running_release, wait_until_rejoined};
use super::{Service, System, gate};
use crate::context::endpoint::runtime;
use crate::daemon::config_error::hide_keys;
use crate::output::terminal;

/// A service with a process.
struct RunningService {
    service: Service,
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

            Some(RunningService { service, is_outdated })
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
        for RunningService { service, .. } in self.outdated() {
            match runtime()?.block_on(running_release(self.probe_address(*service)?)) {
                Ok(release) => check_release(service.name(), &release)?,
                // Go on, since a process that hangs serves nobody, and the new binary may be its cure.
                Err(error) => terminal::message(format_args!(
                    "warning: the release of {} is not checked: {error:#}",
                    unit_name(*service)
                )),
            }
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
        for RunningService { service, is_outdated } in &self.running {
            let unit = unit_name(*service);
            if !is_outdated {
                terminal::line(format_args!("{unit} runs this binary already"))?;
                continue;
            }

            let probes = self.probe_address(*service)?;
            let verb = match service {
                Service::Coordinator => "reload",
                Service::Node => "restart",
            };

            self.system
                .call("systemctl", &[verb, &unit])
                .with_context(|| format!("`journalctl -u {unit}` has the cause"))?;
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

    /// Returns the port of a service's metrics and probes. It fails for an invalid configuration, with which the new binary would not start.
    fn probe_address(&self, service: Service) -> anyhow::Result<SocketAddr> {
        match service {
            Service::Coordinator => Ok(self.coordinator_config()?.http.listen),
            Service::Node => {
                let config = NodeConfig::load(self.env.disk.as_ref(), &self.system.config(service));
                Ok(config.map_err(hide_keys)?.http.listen)
            }
        }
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
