//! `helixflow install` and `helixflow uninstall`: manage the binary and the systemd units on this machine.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, bail};
use clap::ValueHint;
use helixflow_env::Env;
use helixflow_env::config::{decode, expand_path};

use crate::output::terminal::{self, shell_word};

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

/// Options of `install` and `uninstall`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Service that runs on this machine
    service: Service,
    /// Print what would be done, and do nothing
    #[arg(long)]
    dry_run: bool,
    /// Alternative root directory, such as a system image; only files are changed, and no commands are run
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath, value_parser = expand_path)]
    root: Option<PathBuf>,
}

impl Service {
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
                (self.unit(), include_str!("../../../cluster-configs/systemd/helixflow-coordinator.service")),
                (
                    format!("{UNITS}/helixflow-coordinator.socket"),
                    include_str!("../../../cluster-configs/systemd/helixflow-coordinator.socket"),
                ),
            ],
            Self::Node => vec![
                (self.unit(), include_str!("../../../cluster-configs/systemd/helixflow-node.service")),
                (
                    format!("{UNITS}/helixflow-engines.service"),
                    include_str!("../../../cluster-configs/systemd/helixflow-engines.service"),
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
            include_str!("../../../cluster-configs/systemd/helixflow.target"),
        ),
        (
            "/etc/sysusers.d/helixflow.conf".to_owned(),
            include_str!("../../../cluster-configs/systemd/sysusers.conf"),
        ),
        (
            "/etc/tmpfiles.d/helixflow.conf".to_owned(),
            include_str!("../../../cluster-configs/systemd/tmpfiles.conf"),
        ),
        (
            "/etc/needrestart/conf.d/helixflow-services.conf".to_owned(),
            include_str!("../../../cluster-configs/systemd/needrestart.conf"),
        ),
    ]
}

impl Args {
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

    /// Returns the configuration of the service.
    fn config(&self) -> PathBuf {
        self.path(&format!("/etc/helixflow/{}.toml", self.service.name()))
    }

    /// Refuses a coordinator of an earlier release whose data is where the service must not write.
    fn check_data_dir(&self, env: &Env) -> anyhow::Result<()> {
        let file = self.config();
        let wanted = "/var/lib/helixflow/coordinator";
        let known = env.disk.read(&file).and_then(decode).ok();
        let known = known.and_then(|text| text.parse::<toml::Table>().ok()).unwrap_or_default();
        match known.get("data_dir").and_then(toml::Value::as_str) {
            Some(dir) if self.service == Service::Coordinator && Path::new(dir) != Path::new(wanted) => {
                bail!(
                    "{0} keeps its data in {dir}, and the service may write only to {wanted}: stop the coordinator, run `mv {1} {wanted}`, \
                 correct data_dir in {0}, and repeat this command",
                    file.display(),
                    shell_word(dir)
                )
            }
            _ => Ok(()),
        }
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
    const fn on_this_machine(self) -> Args {
        Args { service: self, dry_run: false, root: None }
    }

    /// Installs this program and the units, unless a package has: files in `/etc` would hide its upgrades.
    pub(super) fn install_unless_packaged(self, env: &Env) -> anyhow::Result<()> {
        if env.disk.exists(PACKAGED_UNIT.as_ref()) {
            return terminal::line(PACKAGED);
        }
        install_files(&self.on_this_machine(), env, &program()?)
    }

    /// Starts the service, now and at every boot.
    pub(super) fn enable(self) -> anyhow::Result<()> {
        self.on_this_machine().call("systemctl", &["enable", "--now", &format!("helixflow-{}", self.name())])
    }
}

fn program() -> anyhow::Result<PathBuf> {
    std::env::current_exe().context("finding the path of this program")
}

pub(crate) fn install(args: &Args) -> anyhow::Result<ExitCode> {
    let env = Env::real();
    let program = program()?;

    // A package has put it elsewhere, with units of its own.
    if program.starts_with("/usr/bin") && env.disk.exists(&args.path(PACKAGED_UNIT)) {
        terminal::line(PACKAGED)?;
    } else {
        install_files(args, &env, &program)?;
    }

    print_next_steps(args, &env)
}

fn install_files(args: &Args, env: &Env, program: &Path) -> anyhow::Result<()> {
    args.check_data_dir(env)?;
    if program != args.path(BINARY) {
        let bytes = env.disk.read(program).with_context(|| format!("reading {}", program.display()))?;
        args.write(env, BINARY, &bytes, 0o755)?;
    }

    for (path, text) in args.service.own_files().into_iter().chain(shared_files()) {
        let text = text.replace("=helixflow ", &format!("={BINARY} "));
        args.write(env, &path, text.as_bytes(), 0o644)?;
    }

    args.call("systemd-sysusers", &["/etc/sysusers.d/helixflow.conf"])?;
    args.call("systemd-tmpfiles", &["--create", "/etc/tmpfiles.d/helixflow.conf"])?;
    args.call("systemctl", &["daemon-reload"])
}

fn print_next_steps(args: &Args, env: &Env) -> anyhow::Result<ExitCode> {
    let name = args.service.name();
    if env.disk.exists(&args.config()) {
        terminal::line(format_args!("\nNext:\n  systemctl restart helixflow-{name}"))?;
        return Ok(ExitCode::SUCCESS);
    }

    let first = if args.service == Service::Coordinator {
        "  helixflow init --region NAME --advertise HOST      on the first machine, or\n"
    } else {
        ""
    };

    let engine = if args.service == Service::Node { " --engine vllm" } else { "" };
    terminal::line(format_args!(
        "\nNext:\n{first}  helixflow join HOST:PORT --token TOKEN --region NAME{engine}\n  systemctl enable --now helixflow-{name}"
    ))?;

    Ok(ExitCode::SUCCESS)
}

pub(crate) fn uninstall(args: &Args) -> anyhow::Result<ExitCode> {
    let env = Env::real();
    let name = args.service.name();
    let unit = args.path(&args.service.unit());
    if !env.disk.exists(&unit) {
        bail!("{} does not exist: there is nothing to remove", unit.display());
    }

    if args.service == Service::Coordinator {
        // It would start the service again.
        args.call("systemctl", &["disable", "--now", "helixflow-coordinator.socket"])?;
    }

    args.call("systemctl", &["disable", "--now", &format!("helixflow-{name}")])?;

    // This unit stops by itself after the node, but it needs the binary until it has.
    if args.service == Service::Node
        && env.disk.exists(&args.path(&format!("{UNITS}/helixflow-engines.service")))
    {
        args.call("systemctl", &["stop", "helixflow-engines"])?;
    }

    let mut files = args.service.own_files();
    if !env.disk.exists(&args.path(&args.service.other().unit())) {
        files.extend(shared_files());
        files.push((BINARY.to_owned(), ""));
    }

    for (path, _) in files {
        let path = args.path(&path);
        if args.dry_run {
            terminal::line(format_args!("remove {}", path.display()))?;
        } else if env.disk.exists(&path) {
            env.disk.remove_file(&path).with_context(|| format!("removing {}", path.display()))?;
        }
    }

    args.call("systemctl", &["daemon-reload"])?;
    terminal::line(format_args!(
        "configuration and data stay: /etc/helixflow/{name}.toml and /var/lib/helixflow/{name}"
    ))?;

    Ok(ExitCode::SUCCESS)
}
