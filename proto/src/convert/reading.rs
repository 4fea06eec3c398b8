//! Readings of GPUs. An absent value means an unsupported sensor, unless the message lists the sensor as missing.

use std::collections::BTreeSet;

use helixflow_model::{
    Bytes, ClockReasons, DeviceId, DeviceReading, EccErrors, FaultEvent, GpuReading, HardwareHealth,
    MegaHertz, MilliCelsius, MilliWatts, Partition, PcieLink, Permille, RecoveryAction, RowRemapping,
    SensorValue,
};

use super::InvalidMessage;
use crate::v1::{self, Sensor};

/// Collects the faulty sensors while a message is written.
#[derive(Default)]
struct FaultySensors {
    missing: Vec<i32>,
    frozen: Vec<i32>,
}

impl FaultySensors {
    fn write<T>(&mut self, sensor: Sensor, value: SensorValue<T>) -> Option<T> {
        match value {
            SensorValue::Missing => self.missing.push(sensor.into()),
            SensorValue::Frozen(_) => self.frozen.push(sensor.into()),
            SensorValue::Unsupported | SensorValue::Live(_) => {}
        }
        value.read()
    }
}

impl From<GpuReading> for v1::BoardReading {
    fn from(reading: GpuReading) -> Self {
        let mut faults = FaultySensors::default();
        let mut wire = Self {
            core_millicelsius: faults.write(Sensor::Core, reading.core.map(|temperature| temperature.0)),
            memory_millicelsius: faults
                .write(Sensor::Memory, reading.memory.map(|temperature| temperature.0)),
            margin_millicelsius: faults
                .write(Sensor::Margin, reading.margin.map(|temperature| temperature.0)),
            power_milliwatts: faults.write(Sensor::Power, reading.power.map(|power| power.0)),
            power_limit_milliwatts: faults
                .write(Sensor::PowerLimit, reading.power_limit.map(|power| power.0)),
            core_clock_mhz: faults.write(Sensor::CoreClock, reading.core_clock.map(|c| c.0)),
            memory_clock_mhz: faults.write(Sensor::MemoryClock, reading.memory_clock.map(|c| c.0)),
            utilization_permille: faults
                .write(Sensor::Utilization, reading.utilization.map(|utilization| u32::from(utilization.0))),
            fan_permille: faults.write(Sensor::Fan, reading.fan.map(|fan| u32::from(fan.0))),
            reasons: faults.write(Sensor::Reasons, reading.reasons.map(|reasons| reasons.0)),
            ecc: faults.write(Sensor::Ecc, reading.ecc.map(Into::into)),
            remapping: faults.write(Sensor::Remapping, reading.remapping.map(Into::into)),
            pcie: faults.write(Sensor::Pcie, reading.pcie.map(Into::into)),
            faults: reading.faults.into_iter().map(Into::into).collect(),
            devices: reading.devices.into_iter().map(Into::into).collect(),
            missing: Vec::new(),
            frozen: Vec::new(),
        };

        wire.missing = faults.missing;
        wire.frozen = faults.frozen;
        wire
    }
}

/// The faulty sensors that a message lists.
struct ListedSensors {
    missing: BTreeSet<i32>,
    frozen: BTreeSet<i32>,
}

impl ListedSensors {
    fn read<T>(&self, sensor: Sensor, value: Option<T>) -> SensorValue<T> {
        let number = sensor.into();
        match value {
            Some(value) if self.frozen.contains(&number) => SensorValue::Frozen(value),
            Some(value) => SensorValue::Live(value),
            None if self.missing.contains(&number) => SensorValue::Missing,
            None => SensorValue::Unsupported,
        }
    }
}

impl TryFrom<v1::BoardReading> for GpuReading {
    type Error = InvalidMessage;

    fn try_from(wire: v1::BoardReading) -> Result<Self, InvalidMessage> {
        let listed = ListedSensors {
            missing: wire.missing.into_iter().collect(),
            frozen: wire.frozen.into_iter().collect(),
        };

        // Some sensors report more than 100 %, which must not invalidate the report.
        let fraction = |value: Option<u32>| value.map(Permille::clamped);
        let utilization = fraction(wire.utilization_permille);
        let fan = fraction(wire.fan_permille);
        let pcie = wire.pcie.map(PcieLink::try_from).transpose()?;
        Ok(Self {
            core: listed.read(Sensor::Core, wire.core_millicelsius).map(MilliCelsius),
            memory: listed.read(Sensor::Memory, wire.memory_millicelsius).map(MilliCelsius),
            margin: listed.read(Sensor::Margin, wire.margin_millicelsius).map(MilliCelsius),
            power: listed.read(Sensor::Power, wire.power_milliwatts).map(MilliWatts),
            power_limit: listed.read(Sensor::PowerLimit, wire.power_limit_milliwatts).map(MilliWatts),
            core_clock: listed.read(Sensor::CoreClock, wire.core_clock_mhz).map(MegaHertz),
            memory_clock: listed.read(Sensor::MemoryClock, wire.memory_clock_mhz).map(MegaHertz),
            utilization: listed.read(Sensor::Utilization, utilization),
            fan: listed.read(Sensor::Fan, fan),
            reasons: listed.read(Sensor::Reasons, wire.reasons).map(ClockReasons),
            ecc: listed.read(Sensor::Ecc, wire.ecc).map(Into::into),
            remapping: listed.read(Sensor::Remapping, wire.remapping).map(Into::into),
            pcie: listed.read(Sensor::Pcie, pcie),
            recovery: RecoveryAction::None,
            hardware: HardwareHealth::default(),
            faults: wire.faults.into_iter().map(Into::into).collect(),
            devices: wire.devices.into_iter().map(DeviceReading::try_from).collect::<Result<_, _>>()?,
        })
    }
}

convert_structs! {
    EccErrors { corrected, uncorrected }
    RowRemapping { corrected, uncorrected, pending, failed }
    FaultEvent { code, count }
}

convert_enums! {
    Partition = Partition, "partition": Whole = Whole, Mig = Mig, Amd = Amd;
}

impl From<PcieLink> for v1::PcieLink {
    fn from(PcieLink { generation, width, replays }: PcieLink) -> Self {
        Self { generation: generation.into(), width: width.into(), replays }
    }
}

impl TryFrom<v1::PcieLink> for PcieLink {
    type Error = InvalidMessage;

    fn try_from(v1::PcieLink { generation, width, replays }: v1::PcieLink) -> Result<Self, InvalidMessage> {
        let small = |value: u32| u8::try_from(value).map_err(|error| InvalidMessage::new("pcie", error));
        Ok(Self { generation: small(generation)?, width: small(width)?, replays })
    }
}

impl From<DeviceReading> for v1::DeviceReading {
    fn from(reading: DeviceReading) -> Self {
        Self {
            device: reading.device.into(),
            partition: v1::Partition::from(reading.partition).into(),
            memory_total_bytes: reading.memory_total.0,
            memory_used_bytes: reading.memory_used.0,
        }
    }
}

impl TryFrom<v1::DeviceReading> for DeviceReading {
    type Error = InvalidMessage;

    fn try_from(wire: v1::DeviceReading) -> Result<Self, InvalidMessage> {
        let partition = wire.partition().try_into()?;
        Ok(Self {
            device: DeviceId::new(wire.device).map_err(|error| InvalidMessage::new("device", error))?,
            partition,
            memory_total: Bytes(wire.memory_total_bytes),
            memory_used: Bytes(wire.memory_used_bytes),
        })
    }
}
