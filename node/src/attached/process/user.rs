//! The unprivileged user that engines run as: its credentials, its environment and its access to a model's files.

use std::ffi::OsString;
use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown, lchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{Access, access};
use rustix::process::{Gid, Uid, geteuid};
use rustix::thread::{set_no_new_privs, set_thread_groups, set_thread_res_gid, set_thread_res_uid};

use crate::weights::EngineAccess;

/// The user that the package and `helixflow install` create.
pub const DEFAULT_ENGINE_USER: &str = "helixflow-engine";
/// The engine's home directory within the node's data directory. Engines cache compiled kernels there.
const HOME: &str = "engine-home";
/// Prefixes of the node's variables that an engine inherits: the locale, and the settings of drivers and engines. Any other
/// variable may be a credential.
const INHERITED: [&str; 23] = [
    "CUDA_",
    "FLASHINFER_",
    "GGML_",
    "GLOO_",
    "HIP_",
    "HSA_",
    "LANG",
    "LC_",
    "LD_LIBRARY_PATH",
    "LLAMA_",
    "NCCL_",
    "NVIDIA_",
    "OMP_",
    "PYTHON",
    "PYTORCH_",
    "RCCL_",
    "ROCM_",
    "ROCR_",
    "SGLANG_",
    "TORCH",
    "TRITON_",
    "TZ",
    "VLLM_",
];
const GROUP_READ: u32 = 0o040;
const GROUP_LIST: u32 = 0o050;
const OTHERS_READ: u32 = 0o004;
const OTHERS_LIST: u32 = 0o005;
/// The permission to pass through a directory without listing it, for the group and for others.
const TRAVERSE: u32 = 0o011;

/// A user of this machine.
#[derive(Clone, Debug)]
pub struct EngineUser {
    name: String,
    uid: u32,
    gid: u32,
    /// Supplementary groups. AMD's devices need `render` and `video`.
    groups: Vec<u32>,
    /// The primary group of one engine, by which the firewall knows its sockets. `gid` is then only among the supplementary groups.
    own_group: Option<u32>,
}

impl EngineUser {
    /// Looks a user up by name.
    ///
    /// # Errors
    /// When there is no such user.
    pub fn find(name: &str) -> io::Result<Self> {
        let Some(user) = uzers::get_user_by_name(name) else {
            let text = format!(
                "the engine_user {name:?} does not exist: create the user with `useradd --system`, or remove the key"
            );
            return Err(io::Error::new(io::ErrorKind::NotFound, text));
        };

        let groups = user.groups().unwrap_or_default().iter().map(uzers::Group::gid).collect();
        Ok(Self {
            name: name.to_owned(),
            uid: user.uid(),
            gid: user.primary_group_id(),
            groups,
            own_group: None,
        })
    }

    pub(crate) fn with_own_group(mut self, own_group: Option<u32>) -> Self {
        // The weights are readable by the user's usual group.
        if own_group.is_some() && !self.groups.contains(&self.gid) {
            self.groups.push(self.gid);
        }

        Self { own_group, ..self }
    }

    pub(crate) const fn own_group(&self) -> Option<u32> {
        self.own_group
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Returns the ids of the user, of its primary group and of its supplementary groups.
    pub(crate) fn ids(&self) -> (u32, u32, &[u32]) {
        (self.uid, self.own_group.unwrap_or(self.gid), &self.groups)
    }

    /// Runs `work` with the credentials of this user, which the processes that it starts inherit. Linux keeps credentials for each
    /// thread, so only a short-lived thread loses its privileges.
    pub(crate) fn run<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new()
                .spawn_scoped(scope, || self.switch_thread().and_then(|()| work()))?;
            thread.join().map_err(|_| io::Error::other("the thread of the engine's user has panicked"))?
        })
    }

    /// A container gets each file as a mount, so the directories above it do not matter.
    pub(crate) fn into_access(self, is_in_container: bool) -> EngineAccess {
        let gid = self.gid;
        let can_read = move |path: &Path| {
            (is_in_container && path.metadata().is_ok_and(|file| file.mode() & OTHERS_READ != 0))
                || self.run(|| fs::File::options().read(true).open(path)).is_ok()
        };
        EngineAccess { gid, can_read: Arc::new(can_read) }
    }

    fn switch_thread(&self) -> io::Result<()> {
        set_no_new_privs(true)?;
        if geteuid().as_raw() == self.uid {
            return Ok(());
        }

        let uid = Uid::from_raw(self.uid);
        let gid = Gid::from_raw(self.own_group.unwrap_or(self.gid));
        set_thread_groups(&self.groups.iter().copied().map(Gid::from_raw).collect::<Vec<_>>())?;
        set_thread_res_gid(gid, gid, gid)?;
        Ok(set_thread_res_uid(uid, uid, uid)?)
    }

    /// Creates the user's home directory, and returns it.
    pub(crate) fn prepare_home(&self, data_dir: &Path) -> io::Result<PathBuf> {
        if !geteuid().is_root() && geteuid().as_raw() != self.uid {
            return Err(io::Error::other(format!(
                "only root can start an engine as {}: run the node as root, or remove engine_user",
                self.name
            )));
        }
        self.create_home(&data_dir.canonicalize()?)
    }

    /// Creates the user's home directory and grants read access to a model. Returns that directory.
    ///
    /// Only files in `weights_dir` are changed. A model elsewhere belongs to the admin, who must make it readable.
    pub(crate) fn prepare(&self, data_dir: &Path, weights_dir: &Path, model: &Path) -> io::Result<PathBuf> {
        let home = self.prepare_home(data_dir)?;
        if let Ok(weights_dir) = weights_dir.canonicalize()
            && let Some(parent) = model.parent()
        {
            // The other parts of a GGUF file are beside the first one.
            let parent = parent.canonicalize()?;
            let has_parts = model.is_file() && parent != weights_dir && parent.starts_with(&weights_dir);
            self.grant_read(&weights_dir, if has_parts { &parent } else { model })?;
        }

        Ok(home)
    }

    /// Creates a directory of the node and lets the user pass through it, whatever the umask. The existing directories above it
    /// belong to the admin, so a closed one is an error.
    pub(crate) fn create_traversable(&self, directory: &Path) -> io::Result<()> {
        let directory = std::path::absolute(directory)?;
        let own = 1 + directory.ancestors().skip(1).take_while(|above| !above.exists()).count();
        DirBuilder::new().recursive(true).create(&directory)?;
        directory.ancestors().take(own).try_for_each(|path| add_permissions(path, TRAVERSE))?;

        let directory = directory.canonicalize()?;
        let is_closed = |path: &&Path| access(*path, Access::EXEC_OK).is_err();
        self.run(|| Ok(directory.ancestors().filter(is_closed).last()))?.map_or(Ok(()), |closed| {
            let text =
                format!("{} cannot enter {}, which `chmod o+x` would allow", self.name, closed.display());
            Err(io::Error::new(io::ErrorKind::PermissionDenied, text))
        })
    }

    /// Returns the base environment of an engine that runs outside a container.
    pub(crate) fn environment(&self, home: PathBuf) -> Vec<(OsString, OsString)> {
        let is_inherited = |name: &OsString| {
            name.to_str().is_some_and(|name| INHERITED.iter().any(|prefix| name.starts_with(prefix)))
        };
        let own = [("HOME", home.into()), ("USER", (&self.name).into()), ("LOGNAME", (&self.name).into())];
        let inherited = std::env::vars_os().filter(|(name, _)| is_inherited(name));
        inherited.chain(own.map(|(name, value)| (name.into(), value))).collect()
    }

    fn create_home(&self, data_dir: &Path) -> io::Result<PathBuf> {
        let home = create_home(data_dir, self.uid)?;
        lchown(&home, Some(self.uid), Some(self.gid))?;
        // The node's key and ledger stay readable by their owner alone.
        add_permissions(data_dir, TRAVERSE)?;
        Ok(home)
    }

    /// Lets the user's group read a file or a directory tree, as far as it is within `root`.
    fn grant_read(&self, root: &Path, path: &Path) -> io::Result<()> {
        let target = path.canonicalize()?;
        let above = path.parent().map(Path::canonicalize).transpose()?.unwrap_or_default();
        for directory in above.ancestors().chain(target.ancestors().skip(1)) {
            if directory.starts_with(root) {
                add_permissions(directory, TRAVERSE)?;
            }
        }

        if !target.starts_with(root) {
            return Ok(());
        }

        let metadata = target.metadata()?;
        let (group, others) =
            if metadata.is_dir() { (GROUP_LIST, OTHERS_LIST) } else { (GROUP_READ, OTHERS_READ) };

        // A change of a file's metadata discards its cached checksum, so a readable file is left alone.
        if metadata.mode() & others != others {
            if metadata.gid() != self.gid {
                chown(&target, None, Some(self.gid))?;
            }
            add_permissions(&target, group)?;
        }

        if metadata.is_dir() && !path.is_symlink() {
            fs::read_dir(&target)?.try_for_each(|entry| self.grant_read(root, &entry?.path()))?;
        }

        Ok(())
    }
}

/// Returns the home directory of a user's engines.
pub(crate) fn home_path(data_dir: &Path, uid: u32) -> PathBuf {
    data_dir.join(format!("{HOME}-{uid}"))
}

/// Creates the home directory of a user's engines. Each user has its own, so that root never walks through files that an engine controls.
pub(crate) fn create_home(data_dir: &Path, uid: u32) -> io::Result<PathBuf> {
    let home = home_path(data_dir, uid);
    DirBuilder::new().recursive(true).mode(0o700).create(&home)?;
    Ok(home)
}

fn add_permissions(path: &Path, bits: u32) -> io::Result<()> {
    let mode = path.metadata()?.mode();
    if mode & bits == bits { Ok(()) } else { fs::set_permissions(path, Permissions::from_mode(mode | bits)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_user_passes_through_the_nodes_directories_and_a_closed_one_above_them_is_named() {
        if !geteuid().is_root() {
            return eprintln!("skipped: only root can switch users");
        }

        // As in the systemd unit. Each test has its own process.
        rustix::process::umask(0o077.into());

        let user = EngineUser::find("nobody").unwrap();
        let drive = tempfile::tempdir().unwrap();
        let above = drive.path().canonicalize().unwrap();
        let directory = drive.path().join("new/cache");
        let error = user.create_traversable(&directory).unwrap_err().to_string();
        assert!(error.starts_with(&format!("nobody cannot enter {},", above.display())), "{error}");

        add_permissions(&above, TRAVERSE).unwrap();
        user.create_traversable(&directory).unwrap();
        assert!(user.run(|| fs::read_dir(&directory).map(drop)).is_err(), "the user cannot list it");
    }
}
