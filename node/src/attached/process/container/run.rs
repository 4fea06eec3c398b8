//! The command that runs an engine in a container. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use helixflow_model::DeviceKind;

use super::runtime::{ContainerRuntime, LabelledContainers};
use crate::attached::config::EngineConfig;
use crate::attached::dialect::offload::Offload;
use crate::attached::process::user::EngineUser;

/// The options of every container. The engine listens on the machine's loopback address, and the node keeps its log.
const OPTIONS: [&str; 10] = [
    "run",
    "--rm",
    "--network=host",
    "--cap-drop=ALL",
    // Without it, vLLM cannot read its memory policy, and binds no worker to the socket of its GPU.
    "--cap-add=SYS_NICE",
    // SELinux would deny the GPUs and the mounts, which have no label for containers.
    "--security-opt=label=disable",
    // Podman's default of 2,048 also counts the threads of eight workers that compile kernels.
    "--pids-limit=-1",
    "--security-opt=no-new-privileges",
    "--log-driver=none",
    "--stop-timeout=0",
];
/// The GiB of shared memory through which an engine's workers talk. A host tier comes on top.
const WORKER_MEMORY_GIB: u64 = 16;
/// Prefixes of the variables that would also change the runtime's own command. Their values are arguments; all others may be secrets,
/// and are passed in that command's environment.
const RUNTIME_VARIABLES: [&str; 8] =
    ["CONTAINER", "DOCKER_", "HOME", "LD_", "PATH", "TMPDIR", "USER", "XDG_"];

/// The folder of the RDMA devices, for InfiniBand and for RoCE.
pub(crate) const INFINIBAND: &str = "/dev/infiniband";

/// One start of an engine in a container.
pub(crate) struct ContainerRun<'a> {
    pub(crate) config: &'a EngineConfig,
    pub(crate) runtime: ContainerRuntime,
    /// A name that no other container has.
    pub(crate) name: String,
    pub(crate) node_label: String,
    pub(crate) user: Option<&'a EngineUser>,
    /// The folder for kernel caches.
    pub(crate) home: PathBuf,
    /// The working directory, in place of the image's.
    pub(crate) directory: Option<PathBuf>,
    /// The read-only mounts, by their paths in the container.
    pub(crate) mounts: BTreeMap<PathBuf, PathBuf>,
    pub(crate) gpu_kind: Option<DeviceKind>,
    /// The devices that Docker knows from CDI specifications.
    pub(crate) cdi_devices: BTreeSet<String>,
    pub(crate) uses_infiniband: bool,
    /// Whether the container uses CUDA IPC, which needs the GPUs and the process namespace of its peers.
    pub(crate) uses_cuda_ipc: bool,
    pub(crate) offload: Option<&'a Offload>,
}

impl ContainerRun<'_> {
    /// Returns the container, for its removal.
    pub(crate) fn container(&self) -> LabelledContainers {
        self.runtime.clone().with_label(format!("helixflow.engine={}", self.name))
    }

    /// Wraps an engine's command, and takes the variables that become arguments out of its environment.
    pub(crate) fn command(
        &self,
        engine: &[String],
        environment: &mut BTreeMap<String, String>,
    ) -> Vec<String> {
        let mut command = self.runtime.0.clone();
        command.extend(OPTIONS.map(str::to_owned));
        command.extend([
            format!(
                "--shm-size={}g",
                WORKER_MEMORY_GIB + self.offload.map_or(0, |tiers| tiers.host.0.div_ceil(1 << 30))
            ),
            format!("--name={}", self.name),
            format!("--label={}", self.node_label),
            format!("--label={}", self.container().label),
        ]);

        // Podman would pass the node's proxy on, with its password.
        command.extend(self.runtime.is_podman().then(|| "--http-proxy=false".to_owned()));
        command.extend(self.gpu_options(environment));
        command.extend(self.uses_cuda_ipc.then(|| "--pid=host".to_owned()));

        if self.uses_infiniband {
            // RDMA pins its buffers. Without both options, NCCL silently falls back to TCP or fails to register them.
            command.extend([format!("--device={INFINIBAND}"), "--ulimit=memlock=-1:-1".to_owned()]);
        }

        if let Some(user) = self.user {
            let (uid, gid, groups) = user.ids();
            command.push(format!("--user={uid}:{gid}"));
            command.extend(groups.iter().map(|group| format!("--group-add={group}")));
            // The image's own list of users does not have it.
            environment.entry("USER".to_owned()).or_insert_with(|| user.name().to_owned());
        }

        command.extend(self.directory.iter().map(|path| format!("--workdir={}", path.display())));
        command.push(mount(&self.home, &self.home));
        command
            .extend(self.offload.and_then(|tiers| tiers.folder.as_ref()).map(|folder| mount(folder, folder)));
        command
            .extend(self.mounts.iter().map(|(target, source)| format!("{},readonly", mount(source, target))));
        environment.entry("HOME".to_owned()).or_insert_with(|| self.home.to_string_lossy().into_owned());

        environment.retain(|name, value| {
            let is_argument = RUNTIME_VARIABLES.iter().any(|prefix| name.starts_with(prefix));
            command.push(if is_argument { format!("--env={name}={value}") } else { format!("--env={name}") });
            !is_argument
        });

        command.extend(engine.first().map(|program| format!("--entrypoint={program}")));
        command.extend(
            self.config
                .container_arguments
                .iter()
                .chain(&self.config.image)
                .chain(engine.iter().skip(1))
                .cloned(),
        );

        command
    }

    /// Returns the options that pass the GPUs in the engine's environment. With CUDA IPC, only that variable keeps it off the others.
    fn gpu_options(&self, environment: &BTreeMap<String, String>) -> Vec<String> {
        let own = environment.get("CUDA_VISIBLE_DEVICES").map(String::as_str);

        // A container loses the devices from NVIDIA's hook when systemd reloads its units, and keeps those from CDI.
        let has_cdi = |gpus: &str| {
            gpus.split(',').all(|gpu| self.cdi_devices.contains(&format!("nvidia.com/gpu={gpu}")))
        };
        match (self.gpu_kind, own.map(|own| if self.uses_cuda_ipc { "all" } else { own })) {
            (Some(DeviceKind::Nvidia), Some(gpus)) if self.runtime.is_podman() || has_cdi(gpus) => {
                let devices = gpus.split(',').map(|gpu| format!("--device=nvidia.com/gpu={gpu}"));
                // The engines' images ask NVIDIA's hook for all GPUs.
                devices.chain(["--env=NVIDIA_VISIBLE_DEVICES=void".to_owned()]).collect()
            }
            (Some(DeviceKind::Nvidia), Some("all")) => vec!["--gpus=all".to_owned()],
            (Some(DeviceKind::Nvidia), Some(gpus)) => vec![format!("--gpus=\"device={gpus}\"")],
            // All GPUs share the device of ROCm, which its variable limits.
            (Some(DeviceKind::Amd), _) => {
                vec!["--device=/dev/kfd".to_owned(), "--device=/dev/dri".to_owned()]
            }
            _ => Vec::new(),
        }
    }
}

/// The value of `--mount` is a line of CSV.
fn mount(source: &Path, target: &Path) -> String {
    let [source, target] = [("source", source), ("target", target)].map(|(key, path)| {
        let field = format!("{key}={}", path.display());
        if field.contains([',', '"', '\n']) { format!("\"{}\"", field.replace('"', "\"\"")) } else { field }
    });
    format!("--mount=type=bind,{source},{target}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command(runtime: &str, uses_cuda_ipc: bool) -> (String, Vec<String>) {
        command_with_cdi(runtime, uses_cuda_ipc, &[])
    }

    fn command_with_cdi(runtime: &str, uses_cuda_ipc: bool, gpus: &[&str]) -> (String, Vec<String>) {
        let config = EngineConfig {
            image: Some("vllm:1".to_owned()),
            container_arguments: vec!["--shm-size=1g".to_owned()],
            ..EngineConfig::known("vllm").unwrap().remove(0)
        };

        let offload = Offload {
            host: helixflow_model::Bytes(200_000_000_000),
            folder: Some("/kv".into()),
            engine_id: String::new(),
            pulls: None,
        };

        let run = ContainerRun {
            offload: Some(&offload),
            directory: None,
            config: &config,
            runtime: ContainerRuntime(vec![runtime.to_owned()]),
            name: "one".to_owned(),
            node_label: "node=a".to_owned(),
            user: None,
            home: "/home".into(),
            mounts: [("/a,b".into(), "/c:d".into())].into(),
            gpu_kind: Some(DeviceKind::Nvidia),
            cdi_devices: gpus.iter().map(|gpu| format!("nvidia.com/gpu={gpu}")).collect(),
            uses_infiniband: true,
            uses_cuda_ipc,
        };

        let variables =
            [("CUDA_VISIBLE_DEVICES", "GPU-a,GPU-b"), ("VLLM_API_KEY", "secret"), ("LD_PRELOAD", "x.so")];
        let mut environment = variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        (
            run.command(&["vllm", "serve"].map(str::to_owned), &mut environment).join(" "),
            environment.into_keys().collect(),
        )
    }

    #[test]
    fn a_container_gets_exactly_its_gpus_and_its_weights_read_only() {
        for (runtime, gpus) in [
            ("docker", r#"--gpus="device=GPU-a,GPU-b" "#),
            ("/usr/bin/podman", "--device=nvidia.com/gpu=GPU-a --device=nvidia.com/gpu=GPU-b "),
        ] {
            let (command, _) = command(runtime, false);
            assert!(!command.contains("--pid="), "{command}");
            assert!(
                command.contains("--cap-add=SYS_NICE --security-opt=label=disable --pids-limit=-1"),
                "{command}"
            );
            assert!(
                command.contains(gpus) && command.contains(r#"source=/c:d,"target=/a,b",readonly "#),
                "{command}"
            );

            assert!(command.contains("--device=/dev/infiniband --ulimit=memlock=-1:-1"), "{command}");
            assert!(
                command.contains("--shm-size=203g ") && command.contains("source=/kv,target=/kv "),
                "{command}"
            );
            assert!(command.ends_with("--entrypoint=vllm --shm-size=1g vllm:1 serve"), "{command}");
        }
    }

    #[test]
    fn docker_passes_gpus_by_cdi_if_it_knows_all_of_them() {
        let (all, _) = command_with_cdi("docker", false, &["GPU-a", "GPU-b"]);
        assert!(all.contains("--device=nvidia.com/gpu=GPU-b ") && !all.contains("--gpus"), "{all}");
        assert!(command_with_cdi("docker", false, &["GPU-a"]).0.contains("--gpus="));
    }

    #[test]
    fn cuda_ipc_shows_a_container_all_gpus_and_still_names_its_own() {
        for (runtime, gpus) in [("docker", "--gpus=all "), ("podman", "--device=nvidia.com/gpu=all ")] {
            let (command, _) = command(runtime, true);
            for option in [gpus, "--pid=host ", "--env=CUDA_VISIBLE_DEVICES "] {
                assert!(command.contains(option), "{command}");
            }
        }
    }

    #[test]
    fn secrets_are_no_arguments_and_the_runtime_keeps_its_own_variables() {
        let (command, environment) = command("docker", false);
        assert!(command.contains("--env=HOME=/home --env=LD_PRELOAD=x.so --env=VLLM_API_KEY "), "{command}");
        assert_eq!(environment, ["CUDA_VISIBLE_DEVICES", "VLLM_API_KEY"]);
    }
}
