//! Tests of AMD GPUs in a fake sysfs, with the files that the kernel's documents of amdgpu and hwmon describe.
#![expect(clippy::disallowed_methods, reason = "the fake sysfs is on the real disk")]

use std::ffi::OsStr;
use std::fs::File;
use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use helixflow_actors::ClockError;
use helixflow_env::disk::RealDisk;
use helixflow_model::{
    Bytes, ClockReasons, DeviceId, DeviceKind, DeviceReading, EccErrors, GpuLimits, GpuReading, MegaHertz,
    MilliCelsius, MilliWatts, Partition, PcieLink, Permille, RecoveryAction, SensorValue,
};
use helixflow_node::device::HardwareGpus;
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
use tempfile::TempDir;

use crate::driver_process;
use crate::machine::{TIMEOUTS, read, within};

/// The files of a card, below its device folder. The kernel may number hwmon folders and sensors in any way.
const FILES: &[(&str, &str)] = &[
    ("vendor", "0x1002\n"),
    ("device", "0x74a1\n"),
    ("product_name", "AMD Instinct MI300X\n"),
    ("unique_id", "7f3cde1a90b2\n"),
    ("gpu_busy_percent", "93\n"),
    ("mem_info_vram_total", "206141652992\n"),
    ("mem_info_vram_used", "1073741824\n"),
    ("pp_dpm_sclk", "S: 132Mhz *\n0: 500Mhz\n1: 2100Mhz\n"),
    ("current_link_speed", "32.0 GT/s PCIe\n"),
    ("current_link_width", "16\n"),
    ("pcie_replay_count", "4\n"),
    ("ras/umc_err_count", "ue: 1\nce: 20\n"),
    ("ras/gfx_err_count", "ue: 0\nce: 3\n"),
    ("hwmon/hwmon5/name", "amdgpu\n"),
    ("hwmon/hwmon5/temp1_label", "edge\n"),
    ("hwmon/hwmon5/temp1_input", "51000\n"),
    ("hwmon/hwmon5/temp2_label", "junction\n"),
    ("hwmon/hwmon5/temp2_input", "62000\n"),
    ("hwmon/hwmon5/temp2_crit", "100000\n"),
    ("hwmon/hwmon5/temp2_emergency", "105000\n"),
    ("hwmon/hwmon5/temp3_label", "mem\n"),
    ("hwmon/hwmon5/temp3_input", "58000\n"),
    ("hwmon/hwmon5/temp3_crit", "105000\n"),
    ("hwmon/hwmon5/power1_average", "431000000\n"),
    ("hwmon/hwmon5/power1_cap", "750000000\n"),
    ("hwmon/hwmon5/power1_cap_min", "0\n"),
    ("hwmon/hwmon5/power1_cap_max", "750000000\n"),
    ("hwmon/hwmon5/freq1_label", "sclk\n"),
    ("hwmon/hwmon5/freq1_input", "1900000000\n"),
    ("hwmon/hwmon5/freq2_label", "mclk\n"),
    ("hwmon/hwmon5/freq2_input", "1300000000\n"),
    ("hwmon/hwmon5/fan1_input", "1500\n"),
    ("hwmon/hwmon5/fan1_max", "3000\n"),
];
/// The folder of the sensors.
const HWMON: &str = "hwmon/hwmon5";

/// A fake sysfs with one card, and a node's data folder.
struct FakeSysfs {
    folder: TempDir,
}

impl FakeSysfs {
    fn new() -> Self {
        let tree = Self { folder: tempfile::tempdir().expect("a temporary folder") };
        for (name, text) in FILES {
            tree.write(name, text.as_bytes());
        }

        let drm = tree.folder.path().join("class/drm");
        std::fs::create_dir_all(drm.join("card0")).expect("a folder");
        std::fs::create_dir_all(drm.join("card0-DP-1")).expect("a folder");
        symlink(tree.device(), drm.join("card0/device")).expect("a link");
        tree
    }

    fn device(&self) -> PathBuf {
        self.folder.path().join("devices/pci0000:00/0000:83:00.0")
    }

    fn write(&self, name: &str, bytes: &[u8]) {
        let path = self.device().join(name);
        std::fs::create_dir_all(path.parent().expect("a folder")).expect("a folder");
        std::fs::write(path, bytes).expect("a file");
    }

    fn remove(&self, name: &str) {
        std::fs::remove_file(self.device().join(name)).expect("a file that was there");
    }

    fn text(&self, name: &str) -> String {
        std::fs::read_to_string(self.device().join(name)).expect("a file")
    }

    /// Rounds the written power cap down to whole watts, as the kernel does.
    fn keep_whole_watts(&self) {
        let cap = format!("{HWMON}/power1_cap");
        let microwatts: u64 = self.text(&cap).trim().parse().expect("a number");
        self.write(&cap, format!("{}\n", microwatts / 1_000_000 * 1_000_000).as_bytes());
    }

    /// Adds a node of the compute driver: a partition with this much memory in GiB.
    fn node(&self, number: u32, location: u32, gibibytes: u64) {
        let bytes = gibibytes << 30;
        for (name, text) in [
            ("properties", format!("simd_count 304\nlocation_id {location}\ndomain 0\nnum_xcc 2\n")),
            ("mem_banks/0/properties", format!("heap_type 1\nsize_in_bytes {bytes}\nflags 0\n")),
            ("mem_banks/0/used_memory", format!("{}\n", u64::from(number) << 30)),
        ] {
            self.topology(&format!("nodes/{number}/{name}"), &text);
        }
    }

    fn topology(&self, name: &str, text: &str) {
        let path = self.folder.path().join("class/kfd/kfd/topology").join(name);
        std::fs::create_dir_all(path.parent().expect("a folder")).expect("a folder");
        std::fs::write(path, text).expect("a file");
    }

    /// Writes `gpu_metrics` of version 1.3 with this throttle status.
    fn metrics(&self, status: u64) {
        let mut table = vec![0; 120];
        table[..4].copy_from_slice(&[120, 0, 1, 3]);
        table[112..].copy_from_slice(&status.to_le_bytes());
        self.write("gpu_metrics", &table);
    }

    async fn hardware(&self) -> HardwareGpus {
        let program = driver_process::program(&[
            ("HELIXFLOW_NVML_LIBRARY", OsStr::new("/nowhere/libnvidia-ml.so.1")),
            ("HELIXFLOW_SYSFS", self.folder.path().as_os_str()),
        ]);
        let hardware =
            HardwareGpus::find(program, TIMEOUTS, Arc::new(RealDisk), Path::new(self.folder.path()));
        within(hardware).await.expect("a journal that can be read")
    }
}

fn healthy() -> GpuReading {
    GpuReading {
        core: SensorValue::Live(MilliCelsius(62_000)),
        memory: SensorValue::Live(MilliCelsius(58_000)),
        margin: SensorValue::Unsupported,
        power: SensorValue::Live(MilliWatts(431_000)),
        power_limit: SensorValue::Live(MilliWatts(750_000)),
        core_clock: SensorValue::Live(MegaHertz(1900)),
        memory_clock: SensorValue::Live(MegaHertz(1300)),
        utilization: SensorValue::Live(Permille(930)),
        fan: SensorValue::Live(Permille(500)),
        reasons: SensorValue::Unsupported,
        ecc: SensorValue::Live(EccErrors { corrected: 23, uncorrected: 1 }),
        remapping: SensorValue::Unsupported,
        pcie: SensorValue::Live(PcieLink { generation: 5, width: 16, replays: 4 }),
        recovery: RecoveryAction::None,
        hardware: Default::default(),
        faults: Vec::new(),
        devices: vec![DeviceReading {
            device: DeviceId::new("amd-7f3cde1a90b2").expect("a valid id"),
            partition: Partition::Whole,
            memory_total: Bytes(206_141_652_992),
            memory_used: Bytes(1 << 30),
        }],
    }
}

#[tokio::test]
async fn a_card_is_read_with_its_sensors_and_limits() {
    let tree = FakeSysfs::new();
    let hardware = tree.hardware().await;
    let [gpu] = hardware.gpus().try_into().unwrap_or_else(|_| panic!("one card"));
    let info = gpu.info();
    assert_eq!((info.gpu.as_str(), info.kind), ("amd-7f3cde1a90b2", DeviceKind::Amd));
    assert_eq!(info.name, "AMD Instinct MI300X");

    let limits = GpuLimits {
        operating: Some(MilliCelsius(100_000)),
        slowdown: None,
        shutdown: Some(MilliCelsius(105_000)),
        memory: Some(MilliCelsius(105_000)),
        min_power: Some(MilliWatts(187_000)),
        max_power: Some(MilliWatts(750_000)),
        min_clock: Some(MegaHertz(500)),
        max_clock: Some(MegaHertz(2100)),
    };
    assert_eq!(info.limits, limits);
    assert_eq!(read(&gpu).await.expect("a reading"), healthy());
}

/// Reads each device's id and kind, and its total and used memory in GiB.
async fn devices(hardware: &HardwareGpus) -> Vec<(String, Partition, u64, u64)> {
    let reading = read(&hardware.gpus()[0]).await.expect("a reading");
    let gibibytes = |bytes: Bytes| bytes.0 >> 30;
    let summary = |device: &DeviceReading| {
        let DeviceReading { device, partition, memory_total, memory_used } = device;
        (device.to_string(), *partition, gibibytes(*memory_total), gibibytes(*memory_used))
    };
    reading.devices.iter().map(summary).collect()
}

#[tokio::test]
async fn compute_partitions_are_devices_of_their_gpu_and_change_with_it() {
    let tree = FakeSysfs::new();
    tree.topology("generation_id", "2\n");
    tree.topology("nodes/0/properties", "cpu_cores_count 96\nlocation_id 0\ndomain 0\n");
    tree.node(1, 0x8300, 192);
    tree.node(2, 0x8400, 192);
    let hardware = tree.hardware().await;
    assert_eq!(devices(&hardware).await, [("amd-7f3cde1a90b2".to_owned(), Partition::Whole, 191, 1)]);

    // Newer kernels have the partition's number above the PCI address, older ones within it.
    for [first, second, third] in [[0x8300, 0x1000_8300, 0x2000_8300], [0x8300, 0x8301, 0x8302]] {
        tree.node(3, first, 48);
        tree.node(10, second, 48);
        tree.node(11, third, 48);
        tree.node(1, 0x8500, 192);
        tree.topology("nodes/11/properties", "location_id 0\ndomain 0\n");
        tree.topology("generation_id", &format!("3{second}\n"));

        let amd = |number: u32, used| (format!("amd-7f3cde1a90b2-{number}"), Partition::Amd, 48, used);
        assert_eq!(devices(&hardware).await, [amd(0, 3), amd(1, 10)], "a change that is not complete yet");

        tree.node(11, third, 48);
        assert_eq!(devices(&hardware).await, [amd(0, 3), amd(1, 10), amd(2, 11)]);
        assert_eq!(devices(&hardware).await.len(), 3, "no further change");

        tree.write("mem_info_vram_used", &(8_u64 << 30).to_string().into_bytes());
        std::fs::remove_file(
            tree.folder.path().join("class/kfd/kfd/topology/nodes/10/mem_banks/0/used_memory"),
        )
        .expect("a file that was there");

        assert_eq!(
            devices(&hardware).await,
            [amd(0, 3), amd(1, 2), amd(2, 11)],
            "48 of 192 GiB give 2 of the 8 GiB in use"
        );

        tree.topology("nodes/10/mem_banks/0/properties", "?\n");
        assert_eq!(
            devices(&hardware).await,
            [amd(0, 3), amd(2, 11)],
            "without the partition that has no size"
        );
    }
}

#[tokio::test]
async fn the_minimum_power_limit_is_the_reported_one_unless_that_is_zero() {
    let tree = FakeSysfs::new();
    tree.write(&format!("{HWMON}/power1_cap_min"), b"250000000\n");
    let least = |hardware: HardwareGpus| hardware.gpus()[0].info().limits.min_power;
    assert_eq!(least(tree.hardware().await), Some(MilliWatts(250_000)));
    tree.remove(&format!("{HWMON}/power1_cap_min"));
    assert_eq!(least(tree.hardware().await), None);
}

#[tokio::test]
async fn instantaneous_power_is_preferred_to_the_average() {
    let tree = FakeSysfs::new();
    let hardware = tree.hardware().await;
    let gpu = &hardware.gpus()[0];
    tree.write(&format!("{HWMON}/power1_input"), b"555000000\n");
    assert_eq!(read(gpu).await.expect("a reading").power, SensorValue::Live(MilliWatts(555_000)));

    tree.write(&format!("{HWMON}/power1_input"), b"no number\n");
    assert_eq!(read(gpu).await.expect("a reading").power, SensorValue::Missing);

    tree.remove(&format!("{HWMON}/power1_input"));
    tree.remove(&format!("{HWMON}/power1_average"));
    assert_eq!(read(gpu).await.expect("a reading").power, SensorValue::Unsupported);
}

#[tokio::test]
async fn a_missing_or_invalid_file_affects_only_its_own_sensor() {
    let tree = FakeSysfs::new();
    let hardware = tree.hardware().await;
    let gpu = &hardware.gpus()[0];
    for (file, sensor) in [
        ("hwmon/hwmon5/temp2_input", "core"),
        ("hwmon/hwmon5/temp3_input", "memory"),
        ("hwmon/hwmon5/power1_cap", "power_limit"),
        ("hwmon/hwmon5/freq1_input", "core_clock"),
        ("hwmon/hwmon5/freq2_input", "memory_clock"),
        ("hwmon/hwmon5/fan1_input", "fan"),
        ("gpu_busy_percent", "utilization"),
        ("current_link_speed", "pcie"),
        ("current_link_width", "pcie"),
        ("pcie_replay_count", "pcie"),
    ] {
        let text = tree.text(file);
        let mut expected = serde_json::to_value(healthy()).expect("a reading");
        tree.write(file, b"?\n");
        expected[sensor] = "missing".into();

        let reading = read(gpu).await.expect("a reading");
        assert_eq!(serde_json::to_value(reading).expect("a reading"), expected, "{file} is invalid");

        tree.remove(file);
        expected[sensor] = "unsupported".into();

        let reading = read(gpu).await.expect("a reading");
        assert_eq!(serde_json::to_value(reading).expect("a reading"), expected, "{file} is missing");

        tree.write(file, text.as_bytes());
    }

    tree.write("ras/umc_err_count", b"?\n");
    assert_eq!(read(gpu).await.expect("a reading").ecc, SensorValue::Missing);
}

#[tokio::test]
async fn throttle_reasons_are_read_from_gpu_metrics_of_a_supported_version() {
    let tree = FakeSysfs::new();
    tree.metrics(1 << 36);

    let hardware = tree.hardware().await;
    let gpu = &hardware.gpus()[0];
    let reasons = read(gpu).await.expect("a reading").reasons;
    assert_eq!(reasons, SensorValue::Live(ClockReasons::SOFTWARE_THERMAL));

    tree.metrics(1);
    assert_eq!(read(gpu).await.expect("a reading").reasons, SensorValue::Live(ClockReasons::POWER_CAP));

    tree.write("gpu_metrics", &[8, 0, 9, 9, 0, 0, 0, 0]);
    assert_eq!(read(gpu).await.expect("a reading").reasons, SensorValue::Unsupported);
}

#[tokio::test]
async fn a_card_without_serial_number_or_junction_sensor_uses_its_pci_address_and_edge_sensor() {
    let tree = FakeSysfs::new();
    tree.remove("unique_id");
    tree.remove("product_name");
    tree.remove("hwmon/hwmon5/temp2_label");

    let hardware = tree.hardware().await;
    let gpu = &hardware.gpus()[0];
    assert_eq!((gpu.info().gpu.as_str(), gpu.info().name.as_str()), ("amd-0000:83:00.0", "AMD GPU 0x74a1"));
    assert_eq!(read(gpu).await.expect("a reading").core, SensorValue::Live(MilliCelsius(51_000)));
}

#[tokio::test]
async fn cards_of_other_vendors_and_cards_without_sensors_are_ignored() {
    let tree = FakeSysfs::new();
    tree.write("vendor", b"0x10de\n");
    assert!(tree.hardware().await.gpus().is_empty());
    tree.write("vendor", b"0x1002\n");
    tree.write(&format!("{HWMON}/name"), b"nvme\n");
    assert!(tree.hardware().await.gpus().is_empty());
}

#[tokio::test]
async fn the_clock_is_limited_by_the_power_cap_which_the_next_start_restores() {
    let tree = FakeSysfs::new();
    let cap = format!("{HWMON}/power1_cap");
    let hardware = tree.hardware().await;
    let gpus = hardware.gpus();
    within(gpus[0].limit_clock(None)).await.expect("a file that may be written");
    assert_eq!(tree.text(&cap), "750000000\n", "checking the permission changes nothing");

    within(gpus[0].limit_clock(Some(MegaHertz(1300)))).await.expect("a limit that is set");
    assert_eq!(tree.text(&cap).trim(), "468000000");

    drop((hardware, gpus));
    let _next = tree.hardware().await;
    assert_eq!(tree.text(&cap).trim(), "750000000");
}

#[tokio::test]
async fn the_lowest_power_cap_is_recognized_after_the_kernel_has_rounded_it() {
    let tree = FakeSysfs::new();
    let cap = format!("{HWMON}/power1_cap");
    let hardware = tree.hardware().await;
    let gpus = hardware.gpus();
    for (clock, watts) in [(500, "187000000"), (1300, "468000000"), (500, "187000000")] {
        within(gpus[0].limit_clock(Some(MegaHertz(clock)))).await.expect("a limit that is set");
        tree.keep_whole_watts();
        assert_eq!(tree.text(&cap).trim(), watts);
    }

    drop((hardware, gpus));
    let _next = tree.hardware().await;
    assert_eq!(tree.text(&cap).trim(), "750000000");
}

/// Returns a file that can be opened, but not written: the kernel returns EPERM, as amdgpu does while the GPU is reset.
fn refusing_file(text: &str) -> File {
    let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
    let mut file = File::from(memfd_create("power1_cap", flags).expect("a file in memory"));
    file.write_all(text.as_bytes()).expect("a write");
    fcntl_add_seals(&file, SealFlags::WRITE).expect("a seal");
    file
}

#[tokio::test]
async fn a_power_cap_that_the_kernel_refuses_during_a_reset_can_be_retried() {
    let tree = FakeSysfs::new();
    let cap = format!("{HWMON}/power1_cap");
    let hardware = tree.hardware().await;
    let gpu = &hardware.gpus()[0];
    let sealed = refusing_file("750000000\n");
    let path = format!("/proc/{}/fd/{}", std::process::id(), sealed.as_raw_fd());
    tree.remove(&cap);
    symlink(path, tree.device().join(&cap)).expect("a link");
    within(gpu.limit_clock(None)).await.expect("a file that may be opened");

    let refused = within(gpu.limit_clock(Some(MegaHertz(1300)))).await;
    let Err(ClockError::Failed(why)) = refused else { panic!("{refused:?}") };
    assert!(why.to_string().contains("not permitted"), "{why}");

    tree.remove(&cap);
    tree.write(&cap, b"750000000\n");
    within(gpu.limit_clock(Some(MegaHertz(1300)))).await.expect("a limit that is set after the reset");
    assert_eq!(tree.text(&cap).trim(), "468000000");
}

#[tokio::test]
async fn a_card_without_a_power_cap_has_no_clock_limit() {
    let tree = FakeSysfs::new();
    tree.remove(&format!("{HWMON}/power1_cap"));

    let hardware = tree.hardware().await;
    for clock in [None, Some(MegaHertz(1300))] {
        let refused = within(hardware.gpus()[0].limit_clock(clock)).await;
        assert!(matches!(refused, Err(ClockError::NotPermitted { .. })), "{refused:?}");
    }

    assert!(!tree.device().join(HWMON).join("power1_cap").exists(), "the file was created");
}

#[tokio::test]
async fn the_graphics_of_a_processor_are_no_gpu() {
    let sysfs = FakeSysfs::new();
    for name in ["temp2_crit", "temp3_crit", "power1_cap", "power1_cap_min", "power1_cap_max"] {
        sysfs.remove(&format!("{HWMON}/{name}"));
    }

    assert!(sysfs.hardware().await.gpus().is_empty());
    sysfs.write(&format!("{HWMON}/power1_cap"), b"750000000\n");
    assert_eq!(sysfs.hardware().await.gpus().len(), 1, "a card whose power can be limited");
}
