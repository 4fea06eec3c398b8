//! Sample responses for tests: a fleet with a cool, a hot and a lost node.

use helixflow_model::ClockReasons;
use helixflow_proto::v1::{
    self, Band, BoardLimits, BoardReading, BoardReport, BoardStanding, ClockControl, CoordinatorMember,
    CoordinatorStatus, DeviceKind, DeviceReading, Duty, FaultEvent, Fence, LoadReport, NodeStatus, Partition,
    ReplicaPhase, ReplicaReport, Sensor, StatusResponse,
};

/// A hot H100 with a clock limit, a failed sensor, a frozen one and an XID.
pub(crate) fn hot_gpu() -> BoardReport {
    let reading = BoardReading {
        core_millicelsius: Some(86_500),
        memory_millicelsius: Some(94_000),
        margin_millicelsius: Some(3_500),
        power_milliwatts: Some(640_000),
        power_limit_milliwatts: Some(700_000),
        core_clock_mhz: Some(1500),
        memory_clock_mhz: Some(2619),
        utilization_permille: Some(970),
        reasons: Some(ClockReasons::SOFTWARE_THERMAL.union(ClockReasons::REQUESTED).0),
        faults: vec![FaultEvent { code: 63, count: 1 }],
        devices: vec![DeviceReading {
            device: "GPU-5a1c".to_owned(),
            partition: Partition::Whole.into(),
            memory_total_bytes: 80_000_000_000,
            memory_used_bytes: 20_000_000_000,
        }],
        missing: vec![Sensor::Fan.into()],
        frozen: vec![Sensor::Margin.into()],
        ..Default::default()
    };

    BoardReport {
        board: "GPU-5a1c".to_owned(),
        name: "NVIDIA H100 80GB HBM3".to_owned(),
        kind: DeviceKind::Nvidia.into(),
        limits: Some(BoardLimits {
            operating_millicelsius: Some(87_000),
            slowdown_millicelsius: Some(90_000),
            clock_most_mhz: Some(1980),
            ..Default::default()
        }),
        reading: Some(reading),
        age_ms: 120,
        standing: Some(BoardStanding {
            band: Band::Hot.into(),
            duty: Duty::NoNewShards.into(),
            control: ClockControl::Governed.into(),
            target_clock_mhz: Some(1450),
            withheld_clock_mhz: None,
            forecast_millicelsius: Some(88_000),
            headroom_millicelsius: Some(-1_000),
            speed_permille: 820,
            weight_permille: 1000,
            occupied: false,
            finding: None,
        }),
    }
}

/// A simulated GPU at this temperature, whose clock is only monitored.
pub(crate) fn cool_gpu(gpu: &str, millicelsius: i32) -> BoardReport {
    BoardReport {
        board: gpu.to_owned(),
        name: "simulated GPU".to_owned(),
        kind: DeviceKind::Simulated.into(),
        reading: Some(BoardReading {
            core_millicelsius: Some(millicelsius),
            reasons: Some(ClockReasons::IDLE.0),
            ..Default::default()
        }),
        age_ms: 80,
        standing: Some(BoardStanding {
            band: Band::Cool.into(),
            duty: Duty::Full.into(),
            control: ClockControl::MonitorOnly.into(),
            speed_permille: 1000,
            weight_permille: 1000,
            occupied: false,
            finding: None,
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// A ready replica on a GPU with this load.
pub(crate) fn replica(id: u64, gpu: &str, active: u32, queued: u32) -> ReplicaReport {
    ReplicaReport {
        fence: Some(Fence { replica: id, generation: 1 }),
        model: "smollm2-135m-instruct".to_owned(),
        version: "1".to_owned(),
        phase: ReplicaPhase::Ready.into(),
        load: Some(LoadReport {
            active,
            queued,
            kv_pages_free: 60,
            kv_pages_total: 64,
            millitokens_per_second: 41_500,
            busy_milli: 1000 * (active + queued),
            ..Default::default()
        }),
        boards: vec![gpu.to_owned()],
        ..Default::default()
    }
}

/// A node with these GPUs and replicas that reported 250 ms ago.
pub(crate) fn node(
    id: u64,
    region: &str,
    gpus: Vec<BoardReport>,
    replicas: Vec<ReplicaReport>,
) -> NodeStatus {
    NodeStatus {
        standby: None,
        disk_free_bytes: None,
        zone: None,
        heat: None,
        node: id,
        region: region.to_owned(),
        advertise: format!("127.0.0.1:{}", 21_000 + id),
        health: "live".to_owned(),
        report_age_ms: Some(250),
        boards: gpus,
        replicas,
        report_own_age_ms: 0,
        set_duty: Duty::Full.into(),
        host: format!("gpu-{id}"),
    }
}

/// Two regions with a busy node with a hot GPU, an idle node and a lost one.
pub(crate) fn fleet() -> StatusResponse {
    let coordinator = |id: u64, region: &str, role: &str| CoordinatorStatus {
        member: Some(CoordinatorMember { id, region: region.to_owned(), ..Default::default() }),
        role: role.to_owned(),
        storage: None,
    };

    let lost =
        NodeStatus { health: "lost".to_owned(), report_age_ms: None, ..node(3, "us-1", vec![], vec![]) };
    StatusResponse {
        cluster: "demo".to_owned(),
        coordinator: 2,
        leader: 1,
        term: 3,
        applied_index: 42,
        quorum_age_ms: Some(40),
        coordinators: vec![
            coordinator(1, "eu-1", "leader"),
            coordinator(2, "eu-1", "follower"),
            coordinator(3, "us-1", "follower"),
        ],
        nodes: vec![
            node(1, "eu-1", vec![cool_gpu("simulated-0", 40_000)], vec![replica(1, "simulated-0", 0, 0)]),
            node(2, "eu-1", vec![hot_gpu()], vec![replica(2, "GPU-5a1c", 3, 2)]),
            lost,
        ],
        ..Default::default()
    }
}

/// Sixteen servers with eight GPUs. Each has a busy replica on four GPUs and an idle one on another.
pub(crate) fn servers() -> StatusResponse {
    let server = |id: u64| {
        let gpus = (0..8).map(|index| cool_gpu(&format!("GPU-{index}"), 50_000 + 1000 * index)).collect();
        let boards = (0..4).map(|index| format!("GPU-{index}")).collect();
        let replicas =
            vec![ReplicaReport { boards, ..replica(2 * id, "", 3, 2) }, replica(2 * id + 1, "GPU-6", 0, 0)];
        NodeStatus {
            host: format!("gpu-server-{id}-in-frankfurt.example.com"),
            ..node(id, "eu-central-1", gpus, replicas)
        }
    };
    let nodes: Vec<NodeStatus> = (1..=16).map(server).collect();

    let placed = |node: &NodeStatus| {
        let parts = vec![v1::PlacedPart { node: node.node, ..Default::default() }];
        let placed = move |fence| v1::PlacedReplica { fence, parts: parts.clone(), ..Default::default() };
        node.replicas.iter().map(|replica| replica.fence).map(placed).collect::<Vec<_>>()
    };

    let model = v1::ModelSpec {
        id: "Qwen/Qwen3-Coder-30B-A3B-Instruct".to_owned(),
        replicas: 32,
        ..Default::default()
    };

    let replicas = nodes.iter().flat_map(placed).collect();
    let model =
        v1::ModelStatus { model: Some(model), replicas, ready_replicas: Some(32), ..Default::default() };

    StatusResponse { nodes, models: vec![model], ..fleet() }
}
