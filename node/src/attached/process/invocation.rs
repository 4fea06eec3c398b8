//! The invocation of an engine through its guard: as a program of the machine, or in a container.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use helixflow_model::DeviceKind;
use rustix::process::geteuid;
use tokio::process::Command;

use super::container::{ContainerRun, ContainerRuntime, INFINIBAND, model_mounts, node_label};
use super::guard::GuardOptions;
use super::search_path::search_path;
use super::user::{EngineUser, create_home};
use crate::attached::config::EngineConfig;
use crate::attached::config::api_key::EngineKey;
use crate::attached::config::redaction::Redactor;
use crate::attached::dialect::offload::Offload;
use crate::device::DriverProgram;

/// The search path for programs if the node has no `PATH`.
const DEFAULT_PATH: &str = "/usr/local/bin:/usr/bin:/bin";

/// Returns the node's search path for programs.
pub(crate) fn node_path() -> OsString {
    std::env::var_os("PATH").unwrap_or_else(|| DEFAULT_PATH.into())
}

/// An engine's own command.
pub(crate) struct EngineInvocation {
    pub(crate) arguments: Vec<String>,
    pub(crate) environment: BTreeMap<String, String>,
    pub(crate) user: Option<EngineUser>,
    /// The home directory of that user.
    pub(crate) home: Option<PathBuf>,
    /// The working directory, in place of that of the node or the image.
    pub(crate) directory: Option<PathBuf>,
}

/// The surroundings of a container.
pub(crate) struct ContainerPlace<'a> {
    pub(crate) runtime: ContainerRuntime,
    pub(crate) name: String,
    pub(crate) data_dir: &'a Path,
    pub(crate) model: Option<&'a Path>,
    /// The folder in which its adapters will be.
    pub(crate) adapters: Option<PathBuf>,
    pub(crate) gpu_kind: Option<DeviceKind>,
    pub(crate) cdi_devices: BTreeSet<String>,
    /// Whether the engine is one member of several on different nodes.
    pub(crate) is_in_group: bool,
    /// Whether the engine sends or receives KV caches.
    pub(crate) transfers: bool,
    pub(crate) offload: Option<&'a Offload>,
}

/// The command that a guard runs.
pub(crate) struct Invocation {
    pub(crate) guard: GuardOptions,
    pub(crate) arguments: Vec<String>,
    pub(crate) base_environment: Vec<(OsString, OsString)>,
    pub(crate) environment: Vec<(String, OsString)>,
    pub(crate) directory: Option<PathBuf>,
}

impl Invocation {
    /// Returns the command that starts the guard, without its input and its outputs.
    pub(crate) fn command(&self) -> io::Result<Command> {
        let mut command = Command::new(DriverProgram::this_binary(&[])?.path);
        if let Some(directory) = &self.directory {
            command.current_dir(directory);
        }

        command
            .args(self.guard.arguments())
            .args(&self.arguments)
            .env_clear()
            .envs(self.base_environment.iter().cloned())
            .envs(self.environment.iter().cloned())
            // Its own group: Ctrl-C reaches only the node, which lets requests finish first.
            .process_group(0);

        Ok(command)
    }

    /// Returns a redactor for the engine's output.
    pub(crate) fn redactor(&self, key: Option<&EngineKey>) -> Redactor {
        let inherited =
            self.base_environment.iter().map(|(name, value)| (name.as_os_str(), value.as_os_str()));
        let own = self.environment.iter().map(|(name, value)| (name.as_ref(), value.as_os_str()));

        Redactor::new(key, inherited.chain(own))
    }
}

impl EngineInvocation {
    pub(crate) fn on_machine(self) -> io::Result<Invocation> {
        let Self { arguments, environment, user, home, directory } = self;
        let path = environment.get("PATH").map_or_else(node_path, OsString::from);
        let path = search_path(arguments.first().map_or("", String::as_str), &path)?;
        let variables = environment.into_iter().map(|(name, value)| (name, value.into()));
        Ok(Invocation {
            guard: GuardOptions {
                user: user.as_ref().map(|user| user.name().to_owned()),
                group: user.as_ref().and_then(EngineUser::own_group),
                ..GuardOptions::default()
            },
            arguments,
            base_environment: user
                .zip(home)
                .map_or_else(|| std::env::vars_os().collect(), |(user, home)| user.environment(home)),
            environment: variables.chain([("PATH".to_owned(), path)]).collect(),
            directory,
        })
    }

    /// The runtime's command has the node's user and environment. The container gets the engine's user, and inherits no variable.
    pub(crate) fn in_container(
        self,
        config: &EngineConfig,
        place: ContainerPlace<'_>,
    ) -> io::Result<Invocation> {
        let Self { arguments, mut environment, user, home, directory } = self;
        let ContainerPlace { data_dir, gpu_kind, transfers, .. } = place;
        let pulls = place.offload.is_some_and(|tiers| tiers.pulls.is_some());
        let uses_infiniband = (place.is_in_group || transfers || pulls) && Path::new(INFINIBAND).exists();
        let transfers_on_gpus = transfers && gpu_kind == Some(DeviceKind::Nvidia);

        if transfers_on_gpus && !uses_infiniband && !config.container_cuda_ipc {
            tracing::warn!(
                engine = config.name,
                "KV caches leave this container over TCP, since the machine has no RDMA device: set container_cuda_ipc to use NVLink within the machine"
            );
        }

        let home = home.map_or_else(|| create_home(&data_dir.canonicalize()?, geteuid().as_raw()), Ok)?;
        let mut mounts = place.model.map(model_mounts).transpose()?.unwrap_or_default();
        mounts.extend(place.adapters.map(|folder| (folder.clone(), folder)));

        let run = ContainerRun {
            config,
            runtime: place.runtime,
            name: place.name,
            node_label: node_label(data_dir),
            user: user.as_ref(),
            home,
            mounts,
            directory,
            gpu_kind,
            cdi_devices: place.cdi_devices,
            offload: place.offload,
            uses_infiniband,
            uses_cuda_ipc: transfers_on_gpus && config.container_cuda_ipc,
        };

        let arguments = run.command(&arguments, &mut environment);
        Ok(Invocation {
            guard: GuardOptions { container: Some(run.container()), ..GuardOptions::default() },
            arguments,
            // Podman would report to systemd in the node's name.
            base_environment: std::env::vars_os().filter(|(name, _)| name != "NOTIFY_SOCKET").collect(),
            environment: environment.into_iter().map(|(name, value)| (name, value.into())).collect(),
            directory: None,
        })
    }
}
