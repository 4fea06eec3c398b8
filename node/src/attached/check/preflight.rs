//! Checks whether an engine could start on this machine, without starting it.

use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use helixflow_env::Disk;
use rustix::fs::Access;

use crate::attached::config::EngineConfig;
use crate::attached::config::api_key::EngineKey;
use crate::attached::process::container::ContainerRuntime;
use crate::attached::process::search_path::{find_program, search_path};
use crate::preflight::{EngineView, MachineReport};

/// The oldest CUDA toolkit with which DeepGEMM compiles its kernels.
const MIN_TOOLKIT: (u32, u32) = (12, 9);
/// The folders in which Podman looks for the descriptions of GPUs.
const CDI_FOLDERS: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];

impl EngineConfig {
    /// Checks the key file, and the program or the container of the engine. Returns whether they are usable.
    pub(crate) fn check_installed(
        &self,
        disk: &dyn Disk,
        view: &EngineView<'_>,
        report: &mut MachineReport,
    ) -> bool {
        let named = |text: String| format!("engine {}: {text}", self.name);
        let key = self.api_key_file.iter().try_for_each(|file| {
            EngineKey::read(disk, file)
                .map(drop)
                .map_err(|error| format!("the api_key_file {} cannot be used: {error}", file.display()))
        });

        let mut warnings = Vec::new();
        let found = key.and_then(|()| match ContainerRuntime::of(self) {
            Some(runtime) => self.check_container(&runtime, view, &mut warnings).map(Some),
            None => self
                .command
                .first()
                .map(|program| self.check_program(program, view, &mut warnings))
                .transpose(),
        });

        let is_installed = found.is_ok();
        match found {
            Ok(found) => report.passed.extend(found.map(named)),
            Err(problem) => report.problems.push(named(problem)),
        }

        report.warnings.extend(warnings.into_iter().map(named));
        is_installed
    }

    fn check_program(
        &self,
        program: &str,
        view: &EngineView<'_>,
        warnings: &mut Vec<String>,
    ) -> Result<String, String> {
        let path = self.environment.get("PATH").map_or(view.path, OsStr::new);
        let file = find_program(program, path).map_err(|error| error.to_string())?;
        let denied = |error| {
            format!(
                "{} cannot run {}: {error}; correct the permissions of its path",
                view.who(),
                file.display()
            )
        };

        view.access(&file, Access::EXEC_OK).map_err(denied)?;
        if !(self.needs_gpu() && view.has_nvidia_gpus) {
            return Ok(file.display().to_string());
        }

        let home = self.environment.get("CUDA_HOME").map_or("/usr/local/cuda", String::as_str);
        let nvcc = search_path(program, path).and_then(|path| find_program("nvcc", &path));
        match view.run(|| toolkit_version(nvcc.unwrap_or_else(|_| Path::new(home).join("bin/nvcc")))) {
            Ok(version) if version >= MIN_TOOLKIT => return Ok(format!("{}, with the CUDA toolkit {}.{}", file.display(), version.0, version.1)),
            _ => warnings.push(format!(
                "{} finds no nvcc of CUDA {}.{} or later, which SGLang and vLLM's kernels for FP8 and sparse attention need: install the CUDA \
                 toolkit, or use the engine's image",
                view.who(),
                MIN_TOOLKIT.0,
                MIN_TOOLKIT.1
            )),
        }

        Ok(file.display().to_string())
    }

    fn check_container(
        &self,
        runtime: &ContainerRuntime,
        view: &EngineView<'_>,
        warnings: &mut Vec<String>,
    ) -> Result<String, String> {
        let image = self.image.as_deref().unwrap_or_default();
        let command = runtime.0.join(" ");
        let unit = if runtime.is_podman() { "podman.socket" } else { "docker" };
        runtime
            .call(&["ps", "--quiet", "--filter=label=helixflow.node"])
            .map_err(|error| format!("{error}; install it, and run `systemctl enable --now {unit}`"))?;

        if runtime.image_id(image).is_none() {
            warnings.push(format!("the first replica must wait for its image: run `{command} pull {image}`"));
        }

        let has_files =
            |folder: &&str| Path::new(folder).read_dir().is_ok_and(|mut files| files.next().is_some());
        let has_toolkit = if runtime.is_podman() {
            CDI_FOLDERS.iter().any(has_files)
        } else {
            find_program("nvidia-ctk", view.path).is_ok()
        };

        if view.has_nvidia_gpus && !has_toolkit {
            let next = if runtime.is_podman() {
                "cdi generate --output=/etc/cdi/nvidia.yaml"
            } else {
                "runtime configure --runtime=docker"
            };
            return Err(format!(
                "`{command}` cannot pass GPUs: install the NVIDIA Container Toolkit, and run `nvidia-ctk {next}`"
            ));
        }

        Ok(format!("{command} runs {image}"))
    }
}

/// Reads the version from a line such as `Cuda compilation tools, release 12.9, V12.9.86`.
fn toolkit_version(nvcc: PathBuf) -> io::Result<(u32, u32)> {
    let output = Command::new(nvcc).arg("--version").output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let version = || {
        let (major, minor) = text.split_once("release ")?.1.split(',').next()?.split_once('.')?;
        Some((major.parse().ok()?, minor.parse().ok()?))
    };
    version().ok_or_else(|| io::Error::other("it states no version"))
}
