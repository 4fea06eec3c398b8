//! A machine with fake GPUs.

use std::ffi::OsStr;
use std::sync::Arc;
use std::time::Duration;

use helixflow_actors::{Gpu, GpuAccessError};
use helixflow_env::disk::RealDisk;
use helixflow_model::{Backoff, GpuReading};
use helixflow_node::device::{DriverProgram, HardwareGpus, Timeouts};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::driver_process;
use crate::stub::{self, Script};

/// The time after which a test fails instead of hanging.
const LIMIT: Duration = Duration::from_secs(60);

/// Long enough for every call on a slow machine, short enough for tests that wait for a timeout.
pub(crate) const TIMEOUTS: Timeouts = Timeouts {
    startup: Duration::from_secs(30),
    open: Duration::from_secs(30),
    open_remaining: Duration::from_secs(20),
    all_gpus: Duration::from_secs(3),
    one_gpu: Duration::from_secs(50),
    backoff: Backoff { first: Duration::from_millis(10), longest: Duration::from_millis(100) },
    max_abandoned: 4,
    release: Duration::from_secs(30),
};

/// A machine with GPUs of the NVML stub, and a node's data folder.
pub(crate) struct Machine {
    pub(crate) folder: TempDir,
    pub(crate) script: Script,
}

/// Returns the future's result; fails if it hangs.
pub(crate) async fn within<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(LIMIT, future).await.expect("a result in time")
}

impl Machine {
    /// Creates a machine with GPUs of these values. A GPU without a `uuid` gets one from its index.
    pub(crate) fn new(gpus: Value) -> Self {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let mut gpus = gpus;
        for (index, gpu) in gpus.as_array_mut().expect("a list of GPUs").iter_mut().enumerate() {
            let uuid = format!("GPU-{index}");
            gpu.as_object_mut().expect("a GPU").entry("uuid").or_insert(uuid.into());
        }

        let script = Script::new(folder.path(), json!({ "gpus": gpus }));
        Self { script, folder }
    }

    pub(crate) fn program(&self) -> DriverProgram {
        driver_process::program(&[
            ("HELIXFLOW_NVML_LIBRARY", stub::library().as_os_str()),
            ("HELIXFLOW_NVML_STUB", self.script.path().as_os_str()),
            ("HELIXFLOW_SYSFS", OsStr::new("/nowhere")),
        ])
    }

    /// Finds the machine's GPUs as a node does.
    pub(crate) async fn hardware_with(&self, timeouts: Timeouts) -> HardwareGpus {
        let hardware = HardwareGpus::find(self.program(), timeouts, Arc::new(RealDisk), self.folder.path());
        within(hardware).await.expect("a journal that can be read")
    }

    pub(crate) async fn hardware(&self) -> HardwareGpus {
        self.hardware_with(TIMEOUTS).await
    }

    /// Changes a value of one GPU.
    pub(crate) fn change(&self, gpu: usize, key: &str, value: Value) {
        self.script.change(|script| script["gpus"][gpu][key] = value);
    }
}

/// Reads a GPU.
pub(crate) async fn read(gpu: &Arc<dyn Gpu>) -> Result<GpuReading, GpuAccessError> {
    within(gpu.read()).await
}

/// Reads a GPU until it succeeds, as its actor does.
pub(crate) async fn read_until_ok(gpu: &Arc<dyn Gpu>) -> GpuReading {
    within(async {
        loop {
            match gpu.read().await {
                Ok(reading) => return reading,
                Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        }
    })
    .await
}
