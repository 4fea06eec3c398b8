//! Reports for the tests of this crate and of the coordinator.
#![expect(clippy::expect_used, reason = "only tests use this module")]

use std::time::Duration;

use helixflow_model::{
    Band, ClockControl, DeviceKind, GpuAssessment, GpuId, GpuInfo, GpuLimits, GpuReading, GpuReport, ModelId,
    NodeId, NodeReport, Permille, Region, ReplicaId, SchedulingState, ShardPhase, ShardReport,
};
use tokio::time::Instant;

use super::NodeReports;

/// Returns the report of a node without GPUs and replicas.
pub fn report(node: u64, sequence: u64) -> NodeReport {
    NodeReport {
        advertise: "127.0.0.1:7001".to_owned(),
        sequence,
        ..NodeReport::fixture(NodeId(node), Region::new("eu-1").expect("a valid name"))
    }
}

/// Returns the report of replica 1 of the model `m`.
pub fn replica(phase: ShardPhase) -> ShardReport {
    ShardReport { phase, ..ShardReport::fixture(ModelId::new("m").expect("a valid name"), ReplicaId(1)) }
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
        withheld_clock: None,
        forecast: None,
        headroom: None,
        speed: Permille(1000),
        weight: Permille(1000),
        is_occupied: false,
        finding: None,
    };
    GpuReport { info, reading: GpuReading::default(), age: Duration::ZERO, assessment }
}
