//! GPUs and their assessments.

use std::time::Duration;

use helixflow_model::{
    Band, ClockControl, DeviceKind, GpuAssessment, GpuCause, GpuCauseKind, GpuFinding, GpuId, GpuInfo,
    GpuLimits, GpuReading, GpuReport, MegaHertz, MilliCelsius, MilliWatts, Permille, SchedulingState,
    UnixMillis,
};

use super::InvalidMessage;
use crate::v1;

/// Converts an age to milliseconds.
pub(super) fn millis(age: Duration) -> u64 {
    u64::try_from(age.as_millis()).unwrap_or(u64::MAX)
}

pub(super) fn gpu_id(wire: String) -> Result<GpuId, InvalidMessage> {
    GpuId::new(wire).map_err(|error| InvalidMessage::new("board", error))
}

/// Checks a fraction: at most 1000 thousandths.
fn permille(field: &'static str, value: u32) -> Result<Permille, InvalidMessage> {
    match u16::try_from(value) {
        Ok(value) if value <= 1000 => Ok(Permille(value)),
        _ => Err(InvalidMessage::new(field, format!("{value} is above 1000"))),
    }
}

impl From<GpuReport> for v1::BoardReport {
    fn from(report: GpuReport) -> Self {
        let GpuReport { info, reading, age, assessment } = report;
        Self {
            board: info.gpu.into(),
            name: info.name,
            kind: v1::DeviceKind::from(info.kind).into(),
            limits: Some(info.limits.into()),
            reading: Some(reading.into()),
            age_ms: millis(age),
            standing: Some(assessment.into()),
        }
    }
}

impl TryFrom<v1::BoardReport> for GpuReport {
    type Error = InvalidMessage;

    fn try_from(wire: v1::BoardReport) -> Result<Self, InvalidMessage> {
        let kind = DeviceKind::try_from(wire.kind())?;
        Ok(Self {
            info: GpuInfo {
                gpu: gpu_id(wire.board)?,
                name: wire.name,
                kind,
                limits: wire.limits.unwrap_or_default().into(),
            },
            reading: GpuReading::try_from(wire.reading.unwrap_or_default())?,
            age: Duration::from_millis(wire.age_ms),
            assessment: wire.standing.ok_or_else(|| InvalidMessage::missing("standing"))?.try_into()?,
        })
    }
}

impl From<GpuLimits> for v1::BoardLimits {
    fn from(limits: GpuLimits) -> Self {
        Self {
            operating_millicelsius: limits.operating.map(|temperature| temperature.0),
            slowdown_millicelsius: limits.slowdown.map(|temperature| temperature.0),
            shutdown_millicelsius: limits.shutdown.map(|temperature| temperature.0),
            memory_millicelsius: limits.memory.map(|temperature| temperature.0),
            power_least_milliwatts: limits.min_power.map(|power| power.0),
            power_most_milliwatts: limits.max_power.map(|power| power.0),
            clock_least_mhz: limits.min_clock.map(|c| c.0),
            clock_most_mhz: limits.max_clock.map(|c| c.0),
        }
    }
}

impl From<v1::BoardLimits> for GpuLimits {
    fn from(wire: v1::BoardLimits) -> Self {
        Self {
            operating: wire.operating_millicelsius.map(MilliCelsius),
            slowdown: wire.slowdown_millicelsius.map(MilliCelsius),
            shutdown: wire.shutdown_millicelsius.map(MilliCelsius),
            memory: wire.memory_millicelsius.map(MilliCelsius),
            min_power: wire.power_least_milliwatts.map(MilliWatts),
            max_power: wire.power_most_milliwatts.map(MilliWatts),
            min_clock: wire.clock_least_mhz.map(MegaHertz),
            max_clock: wire.clock_most_mhz.map(MegaHertz),
        }
    }
}

impl From<GpuAssessment> for v1::BoardStanding {
    fn from(assessment: GpuAssessment) -> Self {
        Self {
            band: v1::Band::from(assessment.band).into(),
            duty: v1::Duty::from(assessment.scheduling).into(),
            control: v1::ClockControl::from(assessment.control).into(),
            target_clock_mhz: assessment.target_clock.map(|c| c.0),
            withheld_clock_mhz: assessment.withheld_clock.map(|clock| clock.0),
            forecast_millicelsius: assessment.forecast.map(|temperature| temperature.0),
            headroom_millicelsius: assessment.headroom.map(|temperature| temperature.0),
            speed_permille: assessment.speed.0.into(),
            weight_permille: assessment.weight.0.into(),
            occupied: assessment.is_occupied,
            finding: assessment.finding.map(Into::into),
        }
    }
}

impl TryFrom<v1::BoardStanding> for GpuAssessment {
    type Error = InvalidMessage;

    fn try_from(wire: v1::BoardStanding) -> Result<Self, InvalidMessage> {
        Ok(Self {
            band: wire.band().try_into()?,
            scheduling: wire.duty().try_into()?,
            control: wire.control().try_into()?,
            target_clock: wire.target_clock_mhz.map(MegaHertz),
            withheld_clock: wire.withheld_clock_mhz.map(MegaHertz),
            forecast: wire.forecast_millicelsius.map(MilliCelsius),
            headroom: wire.headroom_millicelsius.map(MilliCelsius),
            speed: permille("speed_permille", wire.speed_permille)?,
            weight: permille("weight_permille", wire.weight_permille)?,
            is_occupied: wire.occupied,
            finding: wire.finding.map(Into::into),
        })
    }
}

impl From<GpuFinding> for v1::GpuFinding {
    fn from(GpuFinding { cause, since, is_over }: GpuFinding) -> Self {
        Self {
            kind: v1::GpuCauseKind::from(cause.kind).into(),
            value: cause.value,
            expected: cause.expected,
            since_unix_ms: since.0,
            over: is_over,
        }
    }
}

impl From<v1::GpuFinding> for GpuFinding {
    fn from(wire: v1::GpuFinding) -> Self {
        // A cause of a later release must not invalidate the node's report.
        let kind = wire.kind().try_into().unwrap_or(GpuCauseKind::Unknown);
        let cause = GpuCause { kind, value: wire.value, expected: wire.expected };

        Self { cause, since: UnixMillis(wire.since_unix_ms), is_over: wire.over }
    }
}

convert_enums! {
    DeviceKind = DeviceKind, "kind": Nvidia = Nvidia, Amd = Amd, Simulated = Simulated;
    Band = Band, "band": Cool = Cool, Warm = Warm, Hot = Hot, Critical = Critical;
    SchedulingState = Duty, "duty": Active = Full, Probation = Probation, Cordoned = NoNewShards, Draining = Drain,
        Quarantined = Quarantine;
    ClockControl = ClockControl, "control": MonitorOnly = MonitorOnly, Governed = Governed, Foreign = Foreign;
    GpuCauseKind = GpuCauseKind, "kind": Unknown = Unknown, HarmlessXid = HarmlessXid, Hot = Hot,
        Overheated = Overheated, SensorFailed = SensorFailed, FabricDegraded = FabricDegraded,
        PcieReplays = PcieReplays, NarrowPcie = NarrowPcie, NvLinksDown = NvLinksDown,
        FabricFailed = FabricFailed, SlowClock = SlowClock, PowerBrake = PowerBrake,
        RepeatedXid = RepeatedXid, CorrectedErrors = CorrectedErrors, ContainedError = ContainedError,
        RepeatedContainedError = RepeatedContainedError, Unresponsive = Unresponsive,
        UncorrectedErrors = UncorrectedErrors, RecoveryDemanded = RecoveryDemanded, Lost = Lost, Xid = Xid,
        SramErrors = SramErrors, RowRemappingFailed = RowRemappingFailed;
}

#[cfg(test)]
mod tests {
    use helixflow_model::{
        Bytes, ClockReasons, DeviceId, DeviceReading, EccErrors, FaultEvent, Partition, PcieLink,
        RowRemapping, SensorValue,
    };

    use super::*;

    fn report() -> GpuReport {
        let reading = GpuReading {
            core: SensorValue::Live(MilliCelsius(81_000)),
            memory: SensorValue::Missing,
            margin: SensorValue::Frozen(MilliCelsius(6_000)),
            power: SensorValue::Live(MilliWatts(640_000)),
            utilization: SensorValue::Live(Permille(970)),
            reasons: SensorValue::Live(ClockReasons::SOFTWARE_THERMAL),
            ecc: SensorValue::Live(EccErrors { corrected: 3, uncorrected: 0 }),
            remapping: SensorValue::Live(RowRemapping { pending: true, ..RowRemapping::default() }),
            pcie: SensorValue::Live(PcieLink { generation: 5, width: 16, replays: 1 }),
            faults: vec![FaultEvent { code: 63, count: 1 }],
            devices: vec![DeviceReading {
                device: DeviceId::new("GPU-1").expect("a valid name"),
                partition: Partition::Whole,
                memory_total: Bytes(80 << 30),
                memory_used: Bytes(2 << 30),
            }],
            ..GpuReading::default()
        };

        let limits = GpuLimits {
            slowdown: Some(MilliCelsius(87_000)),
            max_clock: Some(MegaHertz(1980)),
            ..GpuLimits::default()
        };

        let gpu = GpuId::new("GPU-1").expect("a valid name");
        GpuReport {
            info: GpuInfo { gpu, name: "H100".to_owned(), kind: DeviceKind::Nvidia, limits },
            reading,
            age: Duration::from_millis(120),
            assessment: GpuAssessment {
                band: Band::Hot,
                scheduling: SchedulingState::Cordoned,
                control: ClockControl::Governed,
                target_clock: Some(MegaHertz(1500)),
                withheld_clock: Some(MegaHertz(1200)),
                forecast: Some(MilliCelsius(84_000)),
                headroom: Some(MilliCelsius(-1_000)),
                speed: Permille(900),
                weight: Permille(1000),
                is_occupied: false,
                finding: Some(GpuFinding {
                    cause: GpuCause { kind: GpuCauseKind::SlowClock, value: 120, expected: 1980 },
                    since: UnixMillis(7),
                    is_over: true,
                }),
            },
        }
    }

    #[test]
    fn a_gpu_is_the_same_after_conversion_to_a_message_and_back() {
        assert_eq!(GpuReport::try_from(v1::BoardReport::from(report())), Ok(report()));
    }

    #[test]
    fn a_cause_of_a_later_release_is_unknown_but_valid() {
        let finding = GpuFinding::from(v1::GpuFinding { kind: 999, ..Default::default() });
        assert_eq!(finding.cause.kind, GpuCauseKind::Unknown);
    }

    #[test]
    fn an_invalid_value_is_refused_by_its_field() {
        let mut wire = v1::BoardReport::from(report());
        wire.standing.as_mut().expect("an assessment").speed_permille = 1001;
        assert_eq!(GpuReport::try_from(wire).map_err(|e| e.field), Err("speed_permille"));
        let mut wire = v1::BoardReport::from(report());
        wire.standing.as_mut().expect("an assessment").band = 99;
        assert_eq!(GpuReport::try_from(wire).map_err(|e| e.field), Err("band"));
    }
}
