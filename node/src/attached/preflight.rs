//! Checks whether an engine could start on this machine, without starting it.

use std::ffi::OsStr;
use std::io;

use helixflow_env::Disk;
use rustix::fs::{Access, access};
use rustix::process::geteuid;

use super::api_key::EngineKey;
use super::config::EngineConfig;
use super::search_path::find_program;
use super::user::EngineUser;

impl EngineConfig {
    /// Checks the key file, and that the engine's user can run the program. `path` is the node's `PATH`.
    pub(crate) fn check_installed(
        &self,
        disk: &dyn Disk,
        path: &OsStr,
        user: Option<&EngineUser>,
    ) -> io::Result<()> {
        if let Some(file) = &self.api_key_file {
            let unusable = |error| {
                io::Error::other(format!("the api_key_file {} cannot be used: {error}", file.display()))
            };
            EngineKey::read(disk, file).map_err(unusable)?;
        }
        let Some(program) = self.command.first() else { return Ok(()) };
        let file = find_program(program, self.environment.get("PATH").map_or(path, OsStr::new))?;
        let can_run = || Ok(access(&file, Access::EXEC_OK)?);
        // Only root can try it as another user.
        let user = user.filter(|_| geteuid().is_root());
        user.map_or_else(can_run, |user| user.run(can_run)).map_err(|error| {
            let who = user.map_or("the node", EngineUser::name);
            io::Error::other(format!(
                "{who} cannot run {}: {error}; correct the permissions of its path",
                file.display()
            ))
        })
    }

    /// Whether this is a shipped configuration that runs only on GPUs.
    pub(crate) fn needs_gpu(&self) -> bool {
        ["vllm", "sglang"]
            .into_iter()
            .flat_map(Self::known)
            .flatten()
            .any(|known| known.command == self.command)
    }
}
