//! Runs `ask_engine.py` with an engine's Python, as the engine's user and in its image.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use helixflow_env::Disk;
use helixflow_model::{DeviceKind, GpuInfo};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::timeout;

use super::facts::EngineFacts;
use crate::attached::config::EngineConfig;
use crate::attached::process::container::{ContainerRuntime, cdi_devices};
use crate::attached::process::invocation::{ContainerPlace, EngineInvocation, Invocation};
use crate::attached::process::search_path::find_program;
use crate::attached::process::user::EngineUser;

pub(super) const SCRIPT: &str = include_str!("ask_engine.py");
/// Time limit for the answer. Importing an engine takes half a minute.
const TIMEOUT: Duration = Duration::from_secs(180);
/// The probe's time limit for a container that must first pull its image.
const PULL_TIMEOUT: Duration = Duration::from_secs(1200);
/// The most bytes of each output that are kept. The answer has less than 100 kB.
const MAX_OUTPUT: u64 = 4 << 20;
/// The most characters of the engine's error that are quoted.
const MAX_QUOTED: usize = 300;

/// One question to an engine.
pub(crate) struct Probe<'a> {
    pub(crate) config: &'a EngineConfig,
    pub(crate) python: Vec<String>,
    /// The `PATH` of the node.
    pub(crate) path: &'a OsStr,
    pub(crate) user: Option<EngineUser>,
    /// The folder for the engine's home directory.
    pub(crate) data_dir: &'a Path,
    /// A number that no other container of the machine has.
    pub(crate) number: u64,
    /// Whether the image has not been pulled yet.
    pub(crate) pulls: bool,
    /// The GPU on which the engine is to compute.
    pub(crate) gpu: Option<&'a GpuInfo>,
}

impl EngineConfig {
    /// Returns the command of the engine's Python; `None` if that is unknown, as behind a wrapper.
    pub(crate) fn find_python(&self, disk: &dyn Disk, path: &OsStr) -> Option<Vec<String>> {
        let package = self.package()?;
        let program = self.command.first()?;
        let name = |word: &str| word.rsplit('/').next().unwrap_or_default().to_owned();
        let runs_module =
            self.command.windows(2).any(|pair| pair[0] == "-m" && pair[1].split('.').next() == Some(package));
        if !self.python.is_empty() {
            return Some(self.python.clone());
        } else if name(program).starts_with("python") && runs_module {
            return Some(vec![program.clone()]);
        } else if name(program) != package {
            return None;
        } else if self.image.is_some() {
            return Some(vec![program.strip_suffix(package).map(|folder| format!("{folder}python3"))?]);
        }

        let file = find_program(program, self.environment.get("PATH").map_or(path, OsStr::new)).ok()?;
        let script = disk.read(&file).ok()?;
        let first = String::from_utf8_lossy(script.split(|byte| *byte == b'\n').next()?.strip_prefix(b"#!")?)
            .into_owned();
        let interpreter: Vec<String> = first.split_whitespace().map(str::to_owned).collect();
        if interpreter.iter().any(|word| name(word).starts_with("python")) {
            return Some(interpreter);
        }

        // pip and uv start a script through the shell if the path of its Python is too long, or may move.
        let beside = file.canonicalize().ok()?.with_file_name("python3");
        beside.is_file().then(|| vec![beside.to_string_lossy().into_owned()])
    }
}

impl Probe<'_> {
    /// Returns the engine's answer, or the reason why there is none.
    pub(crate) async fn run(self) -> Result<EngineFacts, String> {
        let limit = if self.pulls { PULL_TIMEOUT } else { TIMEOUT };
        let cdi_devices = cdi_devices(self.config, self.gpu.map(|gpu| gpu.kind)).await;
        let invocation = self.invocation(cdi_devices).map_err(|error| error.to_string())?;
        let redactor = invocation.redactor(None);

        let mut command = invocation.command().map_err(|error| error.to_string())?;
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().map_err(|error| error.to_string())?;

        // The guard ends the engine and removes its container when this pipe closes, also if the node is killed.
        let _input = child.stdin.take();
        let outputs =
            async { tokio::join!(read(child.stdout.take()), read(child.stderr.take()), child.wait()) };
        let (output, errors, _) =
            timeout(limit, outputs).await.map_err(|_| format!("it took more than {} s", limit.as_secs()))?;

        EngineFacts::read(&String::from_utf8_lossy(&output)).ok_or_else(|| {
            let errors = redactor.text(&errors);
            let last = errors.lines().map(str::trim).rfind(|line| !line.is_empty());
            last.unwrap_or("it printed nothing").chars().take(MAX_QUOTED).collect()
        })
    }

    fn invocation(self, cdi_devices: BTreeSet<String>) -> io::Result<Invocation> {
        let Self { config, python, path, user, data_dir, number, gpu, .. } = self;
        let words = ["-c", SCRIPT].into_iter().chain(config.package()).chain(gpu.map(|_| "gpu"));

        // Without a GPU to test, the engine sees none, since they all belong to replicas.
        let visible =
            gpu.map_or("", |gpu| if gpu.kind == DeviceKind::Nvidia { gpu.gpu.as_str() } else { "0" });
        let mut environment = BTreeMap::from([("CUDA_VISIBLE_DEVICES".to_owned(), visible.to_owned())]);
        let runtime = ContainerRuntime::of(config);
        environment
            .extend(runtime.is_none().then(|| ("PATH".to_owned(), path.to_string_lossy().into_owned())));
        environment.extend(config.environment.clone());

        let home: Option<PathBuf> = user.as_ref().map(|user| user.prepare_home(data_dir)).transpose()?;
        let arguments = python.into_iter().chain(words.map(str::to_owned)).collect();
        let engine = EngineInvocation { arguments, environment, user, home, directory: None };
        let Some(runtime) = runtime else { return engine.on_machine() };

        let place = ContainerPlace {
            runtime,
            name: format!("helixflow-{}-{number:016x}", config.name),
            data_dir,
            model: None,
            adapters: None,
            gpu_kind: gpu.map(|gpu| gpu.kind),
            cdi_devices,
            is_in_group: false,
            transfers: false,
            offload: None,
        };
        engine.in_container(config, place)
    }
}

/// Reads a pipe to its end, so that the writer never blocks, and returns its beginning.
async fn read(pipe: Option<impl AsyncRead + Unpin>) -> Vec<u8> {
    let mut bytes = Vec::new();
    if let Some(mut pipe) = pipe {
        // An error ends the output, which then has no answer.
        let _ = (&mut pipe).take(MAX_OUTPUT).read_to_end(&mut bytes).await;
        let _ = tokio::io::copy(&mut pipe, &mut tokio::io::sink()).await;
    }

    bytes
}
