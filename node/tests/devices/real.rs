//! Tests on the machine's own NVIDIA GPUs, if any: behavior tested with the NVML stub also holds on real hardware.

use std::sync::Arc;

use helixflow_env::disk::RealDisk;
use helixflow_model::{Backoff, DeviceKind};
use helixflow_node::device::HardwareGpus;

use crate::driver_process;
use crate::machine::{TIMEOUTS, read, within};

#[tokio::test]
async fn the_gpus_of_this_machine_are_read_if_there_are_any() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let timeouts = helixflow_node::device::Timeouts {
        backoff: Backoff { first: std::time::Duration::from_secs(1), ..TIMEOUTS.backoff },
        ..TIMEOUTS
    };
    let hardware =
        HardwareGpus::find(driver_process::program(&[]), timeouts, Arc::new(RealDisk), folder.path());
    let hardware = within(hardware).await.expect("an empty journal");

    if hardware.gpus().is_empty() {
        println!("no GPU of this machine responds, so no real GPU was read");
    }

    for gpu in hardware.gpus() {
        for _ in 0..10 {
            let reading = read(&gpu).await.expect("a reading");
            assert!(!reading.is_blind(), "{reading:?}");

            let core = reading.core.live().expect("a temperature");
            assert!((1_000..120_000).contains(&core.0), "{reading:?}");

            for device in &reading.devices {
                assert!(device.memory_used <= device.memory_total, "{device:?}");
            }
        }

        let info = gpu.info();
        let reading = read(&gpu).await.expect("a reading");
        if info.kind == DeviceKind::Nvidia {
            assert!(info.limits.slowdown.is_some() && info.limits.max_clock.is_some(), "{info:?}");
        }

        println!("read a real GPU: {info:?} {reading:?}");
    }
}
