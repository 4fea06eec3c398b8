//! `helixflow install` and `helixflow uninstall`: manage the binary and the systemd units on this machine, and upgrade the services that run.

mod gate;
mod probes;
mod upgrade;

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::{Context, bail};
use clap::ValueHint;
use helixflow_env::Env;
use helixflow_env::config::expand_path;

use crate::output::terminal::{self};
use upgrade::Upgrade;

/// Where the binary is installed.
const BINARY: &str = "/usr/local/bin/helixflow";
const UNITS: &str = "/etc/systemd/system";
/// A unit that only the package installs.
const PACKAGED_UNIT: &str = "/usr/lib/systemd/system/helixflow-coordinator.service";
const PACKAGED: &str = "the package has installed the binary and the units already";

/// What runs on this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Service {
    /// A coordinator
    Coordinator,
    /// A GPU node
    Node,
}

/// Options of `install`.
#[derive(Debug, clap::Args)]
pub(crate) struct InstallArgs {
    /// Service to install; without it, the installed ones are upgraded
    service: Option<Service>,
    /// Upgrade a coordinator even while another one is down or catching up
    #[arg(long)]
    force: bool,
    /// Seconds to wait until a restarted service has rejoined its cluster
    #[arg(long, value_name = "SECONDS", default_value_t = 3600)]
    timeout: u32,
    #[command(flatten)]
    system: System,
}

/// Options of `uninstall`.
#[derive(Debug, clap::Args)]
pub(crate) struct UninstallArgs {
    /// Service that runs on this machine
    service: Service,
    #[command(flatten)]
    system: System,
}

/// The system that is changed.
#[derive(Debug, Default, clap::Args)]
struct System {
    /// Print what would be done, and do nothing
    #[arg(long)]
    dry_run: bool,
    /// Alternative root directory, such as a system image; only files are changed, and no commands are run
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath, value_parser = expand_path)]
    root: Option<PathBuf>,
}

impl Service {
    /// In the order of an upgrade.
    const ALL: [Self; 2] = [Self::Coordinator, Self::Node];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Coordinator => "coordinator",
            Self::Node => "node",
        }
    }

    const fn other(self) -> Self {
        match self {
            Self::Coordinator => Self::Node,
            Self::Node => Self::Coordinator,
        }
    }

    fn unit(self) -> String {
        format!("{UNITS}/helixflow-{}.service", self.name())
    }

    /// The files of this service alone.
    fn own_files(self) -> Vec<(String, &'static str)> {
        match self {
            Self::Coordinator => vec![
                (
                    self.unit(),
                    include_str!("../../../../cluster-configs/systemd/helixflow-coordinator.service"),
                ),
                (
                    format!("{UNITS}/helixflow-coordinator.socket"),
                    include_str!("../../../../cluster-configs/systemd/helixflow-coordinator.socket"),
                ),
            ],
            Self::Node => vec![
                (self.unit(), include_str!("../../../../cluster-configs/systemd/helixflow-node.service")),
                (
                    format!("{UNITS}/helixflow-engines.service"),
                    include_str!("../../../../cluster-configs/systemd/helixflow-engines.service"),
                ),
            ],
        }
    }
}

/// The files that both services need.
fn shared_files() -> Vec<(String, &'static str)> {
    vec![
        (
            format!("{UNITS}/helixflow.target"),
            include_str!("../../../../cluster-configs/systemd/helixflow.target"),
        ),
        (
            "/etc/sysusers.d/helixflow.conf".to_owned(),
            include_str!("../../../../cluster-configs/systemd/sysusers.conf"),
        ),
        (
            "/etc/tmpfiles.d/helixflow.conf".to_owned(),
            include_str!("../../../../cluster-configs/systemd/tmpfiles.conf"),
        ),
        (
            "/etc/needrestart/conf.d/helixflow-services.conf".to_owned(),
            include_str!("../../../../cluster-configs/systemd/needrestart.conf"),
        ),
    ]
}

impl System {
    /// Returns a path on the system that is changed.
    fn path(&self, path: &str) -> PathBuf {
        match &self.root {
            Some(root) => root.join(path.trim_start_matches('/')),
            None => PathBuf::from(path),
        }
    }

    /// Runs a program of systemd, unless the files are those of another system.
    fn call(&self, program: &str, arguments: &[&str]) -> anyhow::Result<()> {
        let command = format!("{program} {}", arguments.join(" "));
        if self.root.is_some() {
            return Ok(());
        }
        if self.dry_run {
            return terminal::line(format_args!("run    {command}"));
        }

        let status = Command::new(program).args(arguments).status();
        let status =
            status.with_context(|| format!("running `{command}`: is this a system with systemd?"))?;
        if status.success() { Ok(()) } else { bail!("`{command}` ended with {status}") }
    }

    /// Returns the configuration of a service.
    fn config(&self, service: Service) -> PathBuf {
        self.path(&format!("/etc/helixflow/{}.toml", service.name()))
    }

    fn write(&self, env: &Env, path: &str, bytes: &[u8], mode: u32) -> anyhow::Result<()> {
        let path = self.path(path);
        if self.dry_run {
            return terminal::line(format_args!("write  {}", path.display()));
        }

        let failed = || format!("writing {}: are you root?", path.display());
        env.disk.create_dir_all(path.parent().unwrap_or(Path::new("/"))).with_context(failed)?;
        env.disk.write_durably(&path, bytes).with_context(failed)?;
        rustix::fs::chmod(&path, mode.into()).with_context(failed)
    }
}

impl Service {
    /// Installs this program and the units, unless a package has: files in `/etc` would hide its upgrades.
    pub(super) fn install_unless_packaged(self, env: &Env) -> anyhow::Result<()> {
        if env.disk.exists(PACKAGED_UNIT.as_ref()) {
            return terminal::line(PACKAGED);
        }
        install_files(&System::default(), &[self], env, &program()?)
    }

    /// Starts the service, now and at every boot.
    pub(super) fn enable(self) -> anyhow::Result<()> {
        System::default().call("systemctl", &["enable", "--now", &format!("helixflow-{}", self.name())])
    }
}

fn program() -> anyhow::Result<PathBuf> {
    std::env::current_exe().context("finding the path of this program")
}

pub(crate) fn install(args: &InstallArgs) -> anyhow::Result<ExitCode> {
    let env = Env::real();
    let program = program()?;
    let system = &args.system;

    // A package has put it elsewhere, with units of its own.
    let is_packaged = program.starts_with("/usr/bin") && env.disk.exists(&system.path(PACKAGED_UNIT));

    // The services share the binary, so both get their new units.
    let is_wanted =
        |service: &Service| args.service == Some(*service) || env.disk.exists(&system.path(&service.unit()));
    let services: Vec<Service> = Service::ALL.into_iter().filter(is_wanted).collect();
    if services.is_empty() && !is_packaged {
        bail!("no service is installed: run `helixflow install coordinator` or `helixflow install node`");
    }

    let upgrade = Upgrade::plan(system, &env, &program);
    upgrade.check_releases()?;
    if !args.force {
        upgrade.check_other_coordinators()?;
    }

    if !is_packaged {
        install_files(system, &services, &env, &program)?;
    } else if upgrade.is_empty() {
        terminal::line(PACKAGED)?;
    }

    upgrade.run(Duration::from_secs(args.timeout.into()))?;
    if let Some(service) = args.service.filter(|service| !upgrade.was_running(*service)) {
        print_next_steps(system, service, &env)?;
    }

    Ok(ExitCode::SUCCESS)
}

fn install_files(system: &System, services: &[Service], env: &Env, program: &Path) -> anyhow::Result<()> {
    if program != system.path(BINARY) {
        let bytes = env.disk.read(program).with_context(|| format!("reading {}", program.display()))?;
        system.write(env, BINARY, &bytes, 0o755)?;
    }

    for (path, text) in services.iter().flat_map(|service| service.own_files()).chain(shared_files()) {
        let text = text.replace("=helixflow ", &format!("={BINARY} "));
        system.write(env, &path, text.as_bytes(), 0o644)?;
    }

    system.call("systemd-sysusers", &["/etc/sysusers.d/helixflow.conf"])?;
    system.call("systemd-tmpfiles", &["--create", "/etc/tmpfiles.d/helixflow.conf"])?;
    system.call("systemctl", &["daemon-reload"])
}

fn print_next_steps(system: &System, service: Service, env: &Env) -> anyhow::Result<()> {
    let name = service.name();
    if env.disk.exists(&system.config(service)) {
        return terminal::line(format_args!("\nNext:\n  systemctl start helixflow-{name}"));
    }

    let first = if service == Service::Coordinator {
        "  helixflow init --region NAME --advertise HOST      on the first machine, or\n"
    } else {
        ""
    };

    let engine = if service == Service::Node { " --engine vllm" } else { "" };
    terminal::line(format_args!(
        "\nNext:\n{first}  helixflow join HOST:PORT --token TOKEN --region NAME{engine}\n  systemctl enable --now helixflow-{name}"
    ))
}

pub(crate) fn uninstall(&UninstallArgs { service, ref system }: &UninstallArgs) -> anyhow::Result<ExitCode> {
    let env = Env::real();
    let name = service.name();
    let unit = system.path(&service.unit());
    if !env.disk.exists(&unit) {
        bail!("{} does not exist: there is nothing to remove", unit.display());
    }

    if service == Service::Coordinator {
        // It would start the service again.
        system.call("systemctl", &["disable", "--now", "helixflow-coordinator.socket"])?;
    }

    system.call("systemctl", &["disable", "--now", &format!("helixflow-{name}")])?;

    // This unit stops by itself after the node, but it needs the binary until it has.
    if service == Service::Node
        && env.disk.exists(&system.path(&format!("{UNITS}/helixflow-engines.service")))
    {
        system.call("systemctl", &["stop", "helixflow-engines"])?;
    }

    let mut files = service.own_files();
    if !env.disk.exists(&system.path(&service.other().unit())) {
        files.extend(shared_files());
        files.push((BINARY.to_owned(), ""));
    }

    for (path, _) in files {
        let path = system.path(&path);
        if system.dry_run {
            terminal::line(format_args!("remove {}", path.display()))?;
        } else if env.disk.exists(&path) {
            env.disk.remove_file(&path).with_context(|| format!("removing {}", path.display()))?;
        }
    }

    system.call("systemctl", &["daemon-reload"])?;
    terminal::line(format_args!(
        "configuration and data stay: /etc/helixflow/{name}.toml and /var/lib/helixflow/{name}"
    ))?;

    Ok(ExitCode::SUCCESS)
}
