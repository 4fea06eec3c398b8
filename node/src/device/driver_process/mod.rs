//! The driver process: opens the GPU drivers, then serves requests until its input ends.
//!
//! Each GPU has a thread, so that a call that hangs delays no other GPU. When the input ends, the process kills
//! itself without waiting for these threads.
//!
//! There is no async runtime here, because every driver call blocks.

mod discovery;
mod requests;

use std::ffi::OsString;
use std::io::{self, BufRead, BufReader, Read};
use std::path::PathBuf;
use std::sync::Arc;

use rustix::process::{Signal, getpid, kill_process, set_parent_process_death_signal};

use super::driver::Probe;
use super::protocol::{MAX_LINE, Message, Request};
use super::{amdgpu, nvml};
use discovery::Discovery;
use requests::{RequestQueues, send};

/// The environment variable that replaces the path of the NVML library.
const NVML_LIBRARY_VARIABLE: &str = "HELIXFLOW_NVML_LIBRARY";
/// The library's name where only the driver is installed, without development files.
const NVML_LIBRARY: &str = "libnvidia-ml.so.1";
/// The environment variable that replaces the path of sysfs.
const SYSFS_VARIABLE: &str = "HELIXFLOW_SYSFS";
/// Where sysfs is mounted.
const SYSFS: &str = "/sys";

/// Where the GPU drivers are found.
#[derive(Clone, Debug)]
pub struct DriverPaths {
    /// The NVML library: a path, or a name that the dynamic linker finds.
    pub nvml: PathBuf,
    /// The root of sysfs.
    pub sysfs: PathBuf,
}

impl DriverPaths {
    /// Returns the usual paths, unless `HELIXFLOW_NVML_LIBRARY` and `HELIXFLOW_SYSFS` replace them.
    pub fn from_environment() -> Self {
        let path_or = |variable: Option<OsString>, default: &str| {
            variable.map_or_else(|| default.into(), PathBuf::from)
        };
        Self {
            nvml: path_or(std::env::var_os(NVML_LIBRARY_VARIABLE), NVML_LIBRARY),
            sysfs: path_or(std::env::var_os(SYSFS_VARIABLE), SYSFS),
        }
    }
}

/// Why the driver process failed.
#[derive(Debug, thiserror::Error)]
pub enum DriverProcessError {
    /// The system cannot signal it.
    #[error("cannot set up the process's signals; check that the system is one that HelixFlow supports")]
    Signal(#[source] io::Error),
    /// A thread cannot be started.
    #[error("cannot start a thread; the machine has reached its limit of threads")]
    Thread(#[source] io::Error),
    /// The requests cannot be read.
    #[error("cannot read requests; this internal command must be started by a node")]
    Input(#[source] io::Error),
}

/// Serves requests from standard input on standard output; ends the process when the input ends.
pub fn run_driver_process(sources: DriverPaths) -> Result<(), DriverProcessError> {
    set_parent_process_death_signal(Some(Signal::KILL))
        .map_err(|error| DriverProcessError::Signal(error.into()))?;

    let queues = Arc::new(RequestQueues::default());
    let DriverPaths { nvml, sysfs } = sources;
    let drivers = vec![
        Probe { name: "the NVIDIA driver".to_owned(), open: Box::new(move || nvml::open(&nvml)) },
        Probe { name: "the AMD driver".to_owned(), open: Box::new(move || Ok(amdgpu::open(&sysfs))) },
    ];
    Discovery::start(drivers, Arc::clone(&queues)).map_err(DriverProcessError::Thread)?;

    serve(io::stdin().lock(), &queues).map_err(DriverProcessError::Input)?;
    exit()
}

fn serve(input: impl Read, queues: &RequestQueues) -> io::Result<()> {
    let mut input = BufReader::new(input);
    let mut line = Vec::new();
    loop {
        line.clear();
        let limit = u64::try_from(MAX_LINE).unwrap_or(u64::MAX);
        if input.by_ref().take(limit).read_until(b'\n', &mut line)? == 0 {
            return Ok(());
        }

        let Request { id, gpu, operation } = serde_json::from_slice(&line).map_err(io::Error::other)?;
        if let Err(reason) = queues.submit(&gpu, id, operation) {
            send(&Message::Rejected(id, reason));
        }
    }
}

/// Kills this process. A normal exit would run the exit handlers of the driver's library, which may block.
fn exit() -> Result<(), DriverProcessError> {
    kill_process(getpid(), Signal::KILL).map_err(|error| DriverProcessError::Signal(error.into()))
}
