//! The throttle reasons in the driver's binary table `gpu_metrics`.
//!
//! The table begins with its size and version, and field offsets differ between versions (`kgd_pp_interface.h` of the
//! kernel). Some versions have no usable reasons: in 1.0 to 1.2 each chip has its own bits, the drivers of 1.4 and 1.5
//! leave them unset, 1.9 has no fixed layout, and 2 and 3 are for processors with integrated graphics. They count as
//! unsupported.

use helixflow_model::ClockReasons;

/// The offset of `indep_throttle_status` in version 1.3, whose bits are the same on every chip.
const STATUS_1_3: usize = 112;
/// The offset of the first of five counters in version 1.6.
const RESIDENCIES_1_6: usize = 36;
/// The same in versions 1.7 and 1.8.
const RESIDENCIES_1_7: usize = 44;
/// The bits of `indep_throttle_status` (`SMU_THROTTLER_*_BIT` of `amdgpu_smu.h`) for power and current limits.
const POWER_BITS: [std::ops::RangeInclusive<u32>; 2] = [0..=7, 16..=23];
/// The bits for the temperatures of die, memory, voltage regulators and liquid.
const TEMPERATURE_BITS: std::ops::RangeInclusive<u32> = 32..=43;
/// The bits for a hardware signal that a regulator or the processor is too hot (PROCHOT).
const PROCHOT_BITS: std::ops::RangeInclusive<u32> = 44..=47;

/// The throttle information of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Throttling {
    /// The current throttle reasons.
    Reasons(ClockReasons),
    /// How long each reason has applied since the driver was loaded.
    Residencies(Residencies),
}

/// Counters that increase while a throttle reason applies, in the firmware's units.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Residencies {
    prochot: u32,
    power: u32,
    socket: u32,
    regulator: u32,
    memory: u32,
}

/// Parses a table; `None` if its version has no usable reasons, or if it is truncated.
pub(super) fn parse(table: &[u8]) -> Option<Throttling> {
    let [size_low, size_high, major, minor, ..] = *table else { return None };
    if usize::from(u16::from_le_bytes([size_low, size_high])) > table.len() {
        return None;
    }

    match (major, minor) {
        (1, 3) => {
            let bytes = table.get(STATUS_1_3..)?.first_chunk()?;
            Some(Throttling::Reasons(reasons(u64::from_le_bytes(*bytes))))
        }
        (1, 6) => residencies(table, RESIDENCIES_1_6),
        (1, 7 | 8) => residencies(table, RESIDENCIES_1_7),
        _ => None,
    }
}

fn residencies(table: &[u8], offset: usize) -> Option<Throttling> {
    let counter = |index: usize| Some(u32::from_le_bytes(*table.get(offset + 4 * index..)?.first_chunk()?));
    Some(Throttling::Residencies(Residencies {
        prochot: counter(0)?,
        power: counter(1)?,
        socket: counter(2)?,
        regulator: counter(3)?,
        memory: counter(4)?,
    }))
}

fn reasons(status: u64) -> ClockReasons {
    // All bits are set in a field that the driver does not fill.
    if status == u64::MAX {
        return ClockReasons::default();
    }
    let has = |bits: &std::ops::RangeInclusive<u32>| bits.clone().any(|bit| status >> bit & 1 == 1);
    clock_reasons(POWER_BITS.iter().any(has), has(&TEMPERATURE_BITS), has(&PROCHOT_BITS))
}

impl Residencies {
    /// Returns the reasons that have applied since `earlier`.
    pub(super) const fn since(&self, earlier: &Self) -> ClockReasons {
        // Any difference counts, because a counter may have been reset.
        let is_thermal = self.socket != earlier.socket
            || self.regulator != earlier.regulator
            || self.memory != earlier.memory;
        clock_reasons(self.power != earlier.power, is_thermal, self.prochot != earlier.prochot)
    }
}

const fn clock_reasons(power: bool, thermal: bool, prochot: bool) -> ClockReasons {
    let mut reasons = ClockReasons(0);
    if power {
        reasons = reasons.union(ClockReasons::POWER_CAP);
    }

    if thermal {
        reasons = reasons.union(ClockReasons::SOFTWARE_THERMAL);
    }
    if prochot {
        reasons = reasons.union(ClockReasons::HARDWARE_SLOWDOWN).union(ClockReasons::HARDWARE_THERMAL);
    }

    reasons
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table(size: u16, version: (u8, u8)) -> Vec<u8> {
        let mut table = vec![0; size.into()];
        table[..2].copy_from_slice(&size.to_le_bytes());
        (table[2], table[3]) = version;
        table
    }

    #[test]
    fn the_bits_of_version_1_3_give_power_thermal_and_hardware_reasons() {
        for (bit, expected) in [
            (0, ClockReasons::POWER_CAP),
            (22, ClockReasons::POWER_CAP),
            (36, ClockReasons::SOFTWARE_THERMAL),
            (47, ClockReasons::HARDWARE_SLOWDOWN.union(ClockReasons::HARDWARE_THERMAL)),
            (57, ClockReasons::default()),
        ] {
            let mut table = table(120, (1, 3));
            table[STATUS_1_3..].copy_from_slice(&(1_u64 << bit).to_le_bytes());
            assert_eq!(parse(&table), Some(Throttling::Reasons(expected)), "bit {bit}");
        }
    }

    #[test]
    fn a_status_that_the_driver_does_not_fill_gives_no_reason() {
        let mut table = table(120, (1, 3));
        table[STATUS_1_3..].fill(0xff);
        assert_eq!(parse(&table), Some(Throttling::Reasons(ClockReasons::default())));
    }

    #[test]
    fn counters_that_changed_give_their_reasons() {
        for (size, version, offset) in [(1664, (1, 6), 36), (2208, (1, 7), 44), (3360, (1, 8), 44)] {
            let mut table = table(size, version);
            let read = |table: &[u8]| match parse(table) {
                Some(Throttling::Residencies(residencies)) => residencies,
                other => panic!("{version:?}: {other:?}"),
            };
            let earlier = read(&table);
            assert_eq!(read(&table).since(&earlier), ClockReasons::default());

            table[offset + 4] = 7;
            assert_eq!(read(&table).since(&earlier), ClockReasons::POWER_CAP);

            table[offset + 16] = 1;
            assert!(read(&table).since(&earlier).is_thermal());
        }
    }

    #[test]
    fn other_versions_and_truncated_tables_give_nothing() {
        for version in [(1, 0), (1, 1), (1, 2), (1, 4), (1, 5), (1, 9), (2, 3), (3, 0)] {
            assert_eq!(parse(&table(200, version)), None, "{version:?}");
        }

        let complete = table(120, (1, 3));
        for length in 0..complete.len() {
            assert_eq!(parse(&complete[..length]), None, "{length} bytes");
        }
    }
}
