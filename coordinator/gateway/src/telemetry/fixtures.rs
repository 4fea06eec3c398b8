//! Reports for the tests of this crate and of the coordinator.
#![expect(clippy::expect_used, reason = "only tests use this module")]

use std::time::Duration;

use helixflow_model::{
    Band, Bytes, ClockControl, DeviceKind, Epoch, Fence, Generation, GpuAssessment, GpuId, GpuInfo,
    GpuLimits, GpuReading, GpuReport, LoadReport, ModelId, NodeId, NodeReport, NumericsClass, Permille,
    Region, ReplicaId, SchedulingState, ShardPhase, ShardReport,
};
use tokio::time::Instant;

use super::NodeReports;

/// Returns the report of a node without GPUs and replicas.
pub fn report(node: u64, sequence: u64) -> NodeReport {
    NodeReport {
        zone: None,
        weight_rate: Bytes(0),
        node: NodeId(node),
        region: Region::new("eu-1").expect("a valid name"),
        advertise: "127.0.0.1:7001".to_owned(),
        sequence,
        age: Duration::ZERO,
        gpus: Vec::new(),
        replicas: Vec::new(),
        process: Default::default(),
    }
}

/// Returns the report of replica 1 of the model `m`.
pub fn replica(phase: ShardPhase) -> ShardReport {
    ShardReport {
        fence: Fence { replica: ReplicaId(1), generation: Generation(1) },
        epoch: Epoch(1),
        model: ModelId::new("m").expect("a valid name"),
        version: "1".to_owned(),
        phase,
        detail: String::new(),
        numerics: NumericsClass("cpu-1".to_owned()),
        takes_chat_input: true,
        requests: Default::default(),
        load: LoadReport::default(),
        gpus: Vec::new(),
        failures: Default::default(),
    }
}

/// Returns published reports with only this one, which has just arrived.
pub fn reports_of(report: NodeReport) -> NodeReports {
    let mut reports = NodeReports::default();
    reports.record_direct(report, 1, Instant::now()).expect("fewer nodes than the limit");
    reports
}

/// Returns the report of a simulated GPU.
pub fn gpu(band: Band, scheduling: SchedulingState) -> GpuReport {
    let info = GpuInfo {
        gpu: GpuId::new("simulated-1").expect("a valid name"),
        name: "a GPU".to_owned(),
        kind: DeviceKind::Simulated,
        limits: GpuLimits::default(),
    };
    let assessment = GpuAssessment {
        band,
        scheduling,
        control: ClockControl::Governed,
        target_clock: None,
        forecast: None,
        headroom: None,
        speed: Permille(1000),
        weight: Permille(1000),
    };
    GpuReport { info, reading: GpuReading::default(), age: Duration::ZERO, assessment }
}
