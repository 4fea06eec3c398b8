//! The folders in which an engine stores compiled kernels. A compilation may log nothing for many minutes, but it keeps adding files there.

use std::io;
use std::path::PathBuf;

use rustix::process::geteuid;
use walkdir::WalkDir;

use super::user::{EngineUser, home_path};
use crate::attached::config::EngineConfig;
use crate::config::NodeConfig;

/// The default folders, within the engine's home directory.
const IN_HOME: [&str; 9] = [
    ".cache/vllm",
    ".cache/sglang",
    ".cache/flashinfer",
    ".cache/deep_gemm",
    ".cache/torch_extensions",
    ".deep_gemm",
    ".triton",
    ".aiter",
    ".nv",
];
/// The variables that name other folders.
const VARIABLES: [&str; 8] = [
    "VLLM_CACHE_ROOT",
    "SGLANG_DG_CACHE_DIR",
    "FLASHINFER_WORKSPACE_BASE",
    "DG_JIT_CACHE_DIR",
    "TORCH_EXTENSIONS_DIR",
    "TORCHINDUCTOR_CACHE_DIR",
    "TRITON_CACHE_DIR",
    "CUDA_CACHE_PATH",
];
/// The most entries of one folder that are counted.
const MAX_ENTRIES: usize = 500_000;

/// The kernel caches of one engine.
#[derive(Clone, Default)]
pub(crate) struct KernelCaches {
    pub(super) folders: Vec<PathBuf>,
    pub(super) user: Option<EngineUser>,
}

impl KernelCaches {
    pub(crate) fn of(node: &NodeConfig, config: &EngineConfig) -> Self {
        let user = node.engine_user.as_deref().and_then(|name| EngineUser::find(name).ok());
        let configured = |name: &str| config.environment.get(name).map(PathBuf::from);
        let inherited = |name: &str| std::env::var_os(name).map(PathBuf::from);

        let default_home = match &user {
            Some(user) => Some(home_path(&node.data_dir, user.ids().0)),
            None if config.image.is_some() => Some(home_path(&node.data_dir, geteuid().as_raw())),
            None => inherited("HOME"),
        };

        let mut folders = Vec::new();
        if let Some(home) = configured("HOME").or(default_home) {
            folders.extend(IN_HOME.map(|folder| home.join(folder)));
        }
        folders.extend(VARIABLES.iter().filter_map(|name| configured(name).or_else(|| inherited(name))));

        Self { folders, user }
    }

    /// Returns the number of files and folders in the caches. The engine controls them, so this runs as its user. Blocks.
    pub(super) fn count_entries(&self) -> usize {
        let count = || {
            let entries =
                |folder: &PathBuf| WalkDir::new(folder).into_iter().flatten().take(MAX_ENTRIES).count();
            io::Result::Ok(self.folders.iter().map(entries).sum())
        };

        self.user.as_ref().map_or_else(count, |user| user.run(count)).unwrap_or(0)
    }
}
