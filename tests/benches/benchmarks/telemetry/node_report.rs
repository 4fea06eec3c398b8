//! Generates the reports of a simulated node: one GPU with all sensors and one replica, with values that vary from report
//! to report.

use helixflow_proto::v1::{
    Band, BoardLimits, BoardReading, BoardReport, BoardStanding, ClockControl, DeviceKind, Duty, EccErrors,
    Fence, LoadReport, NodeReport, PcieLink, ReasoningEfforts, ReplicaPhase, ReplicaReport, RowRemapping,
};

/// The region of all nodes.
pub(crate) const REGION: &str = "eu-1";
/// The model that all nodes serve.
pub(crate) const MODEL: &str = "m";
/// Its version.
pub(crate) const VERSION: &str = "1";
/// The maximum temperature margin of a GPU, in thousandths of a degree.
const MAX_MARGIN: u32 = 30_000;

/// Returns a report of a node. The same arguments always give the same report.
pub(crate) fn report(node: u64, advertise: &str, sequence: u64, ready: Option<Fence>) -> NodeReport {
    let mut noise = Noise(node << 32 | sequence);
    NodeReport {
        crashes: Vec::new(),
        certificate: None,
        power: Some(helixflow_proto::v1::PowerReport {
            draw_watts: 4000,
            rated_watts: 5600,
            ..Default::default()
        }),
        standby: None,
        zone: None,
        node,
        region: REGION.to_owned(),
        advertise: advertise.to_owned(),
        sequence,
        age_ms: 0,
        weight_bytes_per_second: 0,
        replicas: ready.map(|fence| replica(fence, gpu(node), &mut noise)).into_iter().collect(),
        boards: vec![gpu_report(node, ready.is_some(), &mut noise)],
        process: Some(Default::default()),
    }
}

fn gpu(node: u64) -> String {
    format!("GPU-{node:032x}")
}

fn replica(fence: Fence, gpu: String, noise: &mut Noise) -> ReplicaReport {
    let active = noise.below(16);
    // Throughput grows with the batch, but less than linearly.
    let speed = 1_000_000 * u64::from(active) / (16 + u64::from(active));
    ReplicaReport {
        reasoning_efforts: Some(ReasoningEfforts {
            levels: ["low", "high", "max"].map(str::to_owned).into(),
        }),
        awaits_handover: false,
        handover: None,
        start_ms: Some(1_800_000),
        loading_ms: None,
        awaits_member: false,
        changed_settings: Vec::new(),
        lacks_disk_tier: false,
        is_out_of_files: false,
        engine_version: String::new(),
        context: None,
        decode: Some(helixflow_proto::v1::DecodeSample {
            sequences: 16,
            context_tokens: 1_500_000,
            token_micros: 20_000,
        }),
        role: 0,
        takes_adapters: false,
        adapters: Vec::new(),
        was_woken: false,
        adapter_loads: None,
        data_ranks: Vec::new(),
        cache: None,
        rank: None,
        requests: Default::default(),
        fence: Some(fence),
        epoch: 1,
        model: MODEL.to_owned(),
        version: VERSION.to_owned(),
        phase: ReplicaPhase::Ready.into(),
        detail: String::new(),
        numerics_class: "cpu-1".to_owned(),
        load: Some(LoadReport {
            queued: noise.below(8).saturating_sub(5),
            active,
            kv_pages_free: 4096 - active * 64,
            kv_pages_total: 4096,
            sequences: 32,
            prefill_backlog: noise.below(2048),
            millitokens_per_second: speed,
            busy_milli: active * 1000,
        }),
        boards: vec![gpu],
        failures: None,
    }
}

/// Returns the report of the node's GPU. A GPU without a replica is cool: a hot one would not be assigned a replica.
fn gpu_report(node: u64, is_serving: bool, noise: &mut Noise) -> BoardReport {
    // Some GPUs are always hotter than others; from report to report the margin varies by a fraction of a degree.
    let base = if is_serving { Noise(node).below(MAX_MARGIN) } else { MAX_MARGIN };
    let margin = i32::try_from(base + noise.below(500)).unwrap_or_default();
    let band = match base {
        0..3000 => Band::Hot,
        3000..9000 => Band::Warm,
        _ => Band::Cool,
    };

    BoardReport {
        board: gpu(node),
        name: "NVIDIA H100 80GB HBM3".to_owned(),
        kind: DeviceKind::Nvidia.into(),
        limits: Some(BoardLimits {
            operating_millicelsius: Some(87_000),
            slowdown_millicelsius: Some(89_000),
            shutdown_millicelsius: Some(92_000),
            memory_millicelsius: Some(95_000),
            power_least_milliwatts: Some(200_000),
            power_most_milliwatts: Some(700_000),
            clock_least_mhz: Some(345),
            clock_most_mhz: Some(1980),
        }),
        reading: Some(reading(margin, noise)),
        age_ms: 40,
        standing: Some(BoardStanding {
            band: band.into(),
            duty: Duty::Full.into(),
            control: ClockControl::Governed.into(),
            target_clock_mhz: None,
            withheld_clock_mhz: None,
            forecast_millicelsius: Some(87_000 - margin),
            headroom_millicelsius: Some(margin),
            speed_permille: 900 + noise.below(101),
            weight_permille: 1000,
            occupied: false,
            finding: None,
        }),
    }
}

fn reading(margin: i32, noise: &mut Noise) -> BoardReading {
    BoardReading {
        core_millicelsius: Some(86_000 - margin),
        memory_millicelsius: Some(90_000 - margin),
        margin_millicelsius: Some(margin),
        power_milliwatts: Some(300_000 + noise.below(400_000)),
        power_limit_milliwatts: Some(700_000),
        core_clock_mhz: Some(1500 + noise.below(480)),
        memory_clock_mhz: Some(2619),
        utilization_permille: Some(noise.below(1000)),
        reasons: Some(0),
        ecc: Some(EccErrors::default()),
        remapping: Some(RowRemapping::default()),
        pcie: Some(PcieLink { generation: 5, width: 16, replays: 0 }),
        ..BoardReading::default()
    }
}

/// A deterministic random number generator: SplitMix64 (Steele, Lea and Flood 2014).
struct Noise(u64);

impl Noise {
    fn below(&mut self, count: u32) -> u32 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        let bits = (z ^ (z >> 31)) >> 32;
        u32::try_from((bits * u64::from(count)) >> 32).unwrap_or_default()
    }
}
