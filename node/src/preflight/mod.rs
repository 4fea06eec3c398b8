//! Checks a machine against a node's configuration before the node starts. Each check has the credentials of the engines' user.

mod gpu_health;
mod storage;

use std::ffi::OsStr;
use std::io;
use std::path::Path;

use helixflow_env::Env;
use helixflow_model::{DeviceKind, GpuInfo, InspectedModel};
use rustix::fs::{Access, access};
use rustix::process::geteuid;
use rustix::process::{Resource, getrlimit};

use crate::attached::EngineUser;
use crate::attached::{INFINIBAND, Interface, check_firewall, try_engines};
use crate::config::NodeConfig;
use crate::device::{DriverProbe, DriverProgram, Timeouts, probe_drivers};
use crate::weights::{FetchSettings, HubAccess, hub_access};

/// The device files through which programs reach the drivers of NVIDIA and AMD.
const DEVICE_FILES: [&str; 3] = ["/dev/nvidiactl", "/dev/nvidia-uvm", "/dev/kfd"];

/// The results of the checks, each a line for the user.
#[derive(Debug, Default)]
pub struct MachineReport {
    /// The checks that have passed.
    pub passed: Vec<String>,
    /// The findings that affect only some models.
    pub warnings: Vec<String>,
    /// The findings that keep replicas from starting.
    pub problems: Vec<String>,
}

/// The machine as its engines see it.
pub(crate) struct EngineView<'a> {
    /// The node's `PATH`.
    pub(crate) path: &'a OsStr,
    /// `None` if the engines have the credentials of this process, or it cannot take theirs.
    pub(crate) user: Option<EngineUser>,
    /// The GPU on which engines are tried.
    pub(crate) gpu: Option<&'a GpuInfo>,
    pub(crate) has_nvidia_gpus: bool,
}

impl EngineView<'_> {
    pub(crate) fn who(&self) -> &str {
        self.user.as_ref().map_or("the node", EngineUser::name)
    }

    pub(crate) fn run<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        match &self.user {
            Some(user) => user.run(work),
            None => work(),
        }
    }

    pub(crate) fn access(&self, path: &Path, wanted: Access) -> io::Result<()> {
        self.run(|| Ok(access(path, wanted)?))
    }
}

/// Checks the machine, and changes nothing. `path` is the `PATH` that the node will have. A service has no token from this environment.
pub async fn check_machine(
    config: &NodeConfig,
    env: &Env,
    path: &OsStr,
    is_service: bool,
    drivers: DriverProgram,
    model: Option<&InspectedModel>,
) -> MachineReport {
    let mut report = MachineReport::default();
    let disk = env.disk.as_ref();
    let user = config.engine_user.as_deref().map(EngineUser::find).transpose();
    let user = user.unwrap_or_else(|error| {
        report.problems.push(error.to_string());
        None
    });

    let DriverProbe { gpus, readings, errors } =
        probe_drivers(drivers, Timeouts::DEFAULT, config.requires_gpus()).await;
    let has_nvidia_gpus = gpus.iter().any(|gpu| gpu.kind == DeviceKind::Nvidia);
    let view =
        EngineView { path, user: user.filter(|_| geteuid().is_root()), gpu: gpus.first(), has_nvidia_gpus };
    let started = || config.engines.iter().filter(|engine| engine.address.is_none());
    let on_machine = started().any(|engine| engine.image.is_none());

    let failed_gpus = gpu_health::check(&gpus, readings, config, env, &mut report);
    if started().next().is_some() {
        check_devices(&gpus, failed_gpus, on_machine.then_some(&view), &mut report);
    }

    let installed: Vec<_> =
        config.engines.iter().filter(|engine| engine.check_installed(disk, &view, &mut report)).collect();
    try_engines(&installed, env, &view, model, &mut report).await;
    report.problems.extend(errors);
    check_network(config, is_service, &mut report);
    check_engine_ports(config, &mut report);

    let mut settings = config.fetch_settings();
    settings.token = settings.token.filter(|_| !is_service);
    if on_machine {
        storage::check_shared_memory(&view, &mut report);
        storage::check_readable(config, &settings, &view, &mut report);
    }

    if started().next().is_some() {
        storage::check_disk(config, &mut report);
    }

    if let Some(Err(error)) = config.hf_token_file.as_ref().map(|file| disk.read(file)) {
        report.problems.push(format!("hub: the hf_token_file cannot be read: {error}"));
    } else if started().next().is_some() || config.hf_token_file.is_some() {
        check_hub(&settings, &mut report).await;
    }

    report
}

/// Checks what groups need. The service has its own limit of locked memory.
fn check_network(config: &NodeConfig, is_service: bool, report: &mut MachineReport) {
    match config.network_interface.as_deref().map(Interface::named) {
        Some(Ok(Interface { name, address })) => {
            report.passed.push(format!("network: groups use {name}, at {address}"));
        }
        Some(Err(error)) => report.problems.push(error.to_string()),
        None => {}
    }

    let runs_ranks =
        config.engines.iter().any(|engine| engine.image.is_none() && !engine.group_arguments.is_empty());
    if runs_ranks
        && !is_service
        && Path::new(INFINIBAND).exists()
        && getrlimit(Resource::Memlock).current.is_some()
    {
        report.warnings.push(
            "network: InfiniBand needs unlimited locked memory: run `ulimit -l unlimited` first".to_owned(),
        );
    }
}

/// Checks that the engines' firewall would work, or recommends it.
fn check_engine_ports(config: &NodeConfig, report: &mut MachineReport) {
    if config.engine_firewall {
        match check_firewall(config) {
            Ok(()) => {
                report.passed.push("firewall: only the peers of a replica will reach its engine".to_owned());
            }
            Err(error) => report.problems.push(format!("firewall: {error}")),
        }
        return;
    }

    let opens_ports =
        config.engines.iter().any(|engine| engine.address.is_none() && !engine.group_arguments.is_empty());
    if opens_ports {
        let needs = if config.engine_user.is_some() { "" } else { "an engine_user and " };
        report.warnings.push(format!(
            "firewall: groups, data-parallel ranks, prefill replicas and pulls open ports without a key: set {needs}engine_firewall = true to close them"
        ));
    }
}

/// A container gets its devices from its runtime, so `view` is absent if no engine runs outside one.
fn check_devices(gpus: &[GpuInfo], failed: usize, view: Option<&EngineView<'_>>, report: &mut MachineReport) {
    let Some(first) = gpus.first() else { return };
    let files = DEVICE_FILES.iter().map(Path::new).filter(|file| file.exists());
    let closed = view.and_then(|view| {
        files
            .into_iter()
            .find(|file| view.access(file, Access::READ_OK | Access::WRITE_OK).is_err())
            .map(|file| (view, file))
    });

    match closed {
        Some((view, file)) => report.problems.push(format!(
            "driver: {} cannot open {}: add the user to that file's group",
            view.who(),
            file.display()
        )),
        None if failed > 0 => {
            report.warnings.push(format!(
                "driver: only {} of {} × {} can work",
                gpus.len() - failed,
                gpus.len(),
                first.name
            ));
        }
        None if gpus.iter().all(|gpu| gpu.name == first.name) => {
            report.passed.push(format!("driver: {} × {}", gpus.len(), first.name));
        }
        None => report.passed.push(format!("driver: {} GPUs", gpus.len())),
    }
}

async fn check_hub(settings: &FetchSettings, report: &mut MachineReport) {
    match hub_access(settings).await {
        Ok(HubAccess::Token) => report.passed.push("hub: it accepts the token".to_owned()),
        Ok(HubAccess::Anonymous) => {
            report.passed.push("hub: it answers; gated models need a token in hf_token_file".to_owned());
        }
        Ok(HubAccess::Unverified) => {
            report.passed.push("hub: it answers, but does not verify tokens".to_owned());
        }
        Ok(HubAccess::Rejected) => report.problems.push(
            "hub: it rejects the token: create one with read access, and put it into hf_token_file"
                .to_owned(),
        ),
        Err(error) => report.warnings.push(format!("hub: {}", helixflow_actors::with_causes(&error))),
    }
}
