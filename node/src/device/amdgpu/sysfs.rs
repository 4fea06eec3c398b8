//! Reads single values from sysfs files and converts them into HelixFlow's units.

use std::io;
use std::path::Path;

use helixflow_env::Disk;
use helixflow_env::disk::RealDisk;
use helixflow_model::{EccErrors, MegaHertz, MilliCelsius, MilliWatts, Permille, SensorValue};
use rustix::io::Errno;

/// Reads a file's text, without the line end.
pub(super) fn read_text(path: &Path) -> io::Result<String> {
    let bytes = RealDisk.read(path)?;
    Ok(String::from_utf8_lossy(&bytes).trim().to_owned())
}

/// Reads a sensor from a file. Text that cannot be parsed counts as a missing value.
pub(super) fn read_sensor<T>(path: &Path, parse: impl FnOnce(&str) -> Option<T>) -> SensorValue<T> {
    match read_text(path) {
        Ok(text) => parse(&text).map_or(SensorValue::Missing, SensorValue::Live),
        Err(error) if is_unsupported(&error) => SensorValue::Unsupported,
        Err(_) => SensorValue::Missing,
    }
}

/// Reads an integer.
pub(super) fn read_number(path: &Path) -> SensorValue<i64> {
    read_sensor(path, |text| text.parse().ok())
}

/// Returns whether the GPU lacks the value: there is no file, or the driver does not support it.
pub(super) fn is_unsupported(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(Errno::OPNOTSUPP.raw_os_error())
}

/// Parses the levels of a clock: lines like `1: 2100Mhz *`, with a star at the current one. A sleeping clock has a line
/// of its own (`S: 19Mhz *`), which is no level.
pub(super) fn parse_clock_levels(text: &str) -> Vec<MegaHertz> {
    let level = |line: &str| {
        let (number, clock) = line.split_once(':')?;
        number.trim().parse::<u32>().ok()?;
        clock.trim().split("Mhz").next()?.parse().ok().map(MegaHertz)
    };
    text.lines().filter_map(level).collect()
}

/// Parses the error counts of one hardware block: the lines `ue: 0` and `ce: 0`.
pub(super) fn parse_ecc_errors(text: &str) -> Option<EccErrors> {
    let count = |name: &str| {
        let line = text.lines().find_map(|line| line.trim().strip_prefix(name));
        line?.trim_start_matches(':').trim().parse().ok()
    };
    Some(EccErrors { corrected: count("ce")?, uncorrected: count("ue")? })
}

/// Parses the generation of PCI Express from its speed, for instance `16.0 GT/s PCIe`.
pub(super) fn parse_pcie_generation(text: &str) -> Option<u8> {
    match text.split_whitespace().next()? {
        "2.5" => Some(1),
        "5" | "5.0" => Some(2),
        "8" | "8.0" => Some(3),
        "16" | "16.0" => Some(4),
        "32" | "32.0" => Some(5),
        "64" | "64.0" => Some(6),
        _ => None,
    }
}

/// Converts millidegrees, the unit of temperatures in hwmon.
pub(super) fn temperature(millidegrees: i64) -> MilliCelsius {
    MilliCelsius(i32::try_from(millidegrees).unwrap_or(i32::MAX))
}

/// Converts microwatts, the unit of power in hwmon.
pub(super) fn milliwatts(microwatts: i64) -> MilliWatts {
    MilliWatts(saturate(microwatts / 1000))
}

/// Converts hertz, the unit of clocks in hwmon.
pub(super) fn megahertz(hertz: i64) -> MegaHertz {
    MegaHertz(saturate(hertz / 1_000_000))
}

/// Returns `value` as a share of `max`, at most the whole.
pub(super) fn permille(value: i64, max: i64) -> Permille {
    Permille::clamped(saturate(value.saturating_mul(1000) / max.max(1)))
}

/// Converts to the nearest `u32`.
pub(super) fn saturate(number: i64) -> u32 {
    u32::try_from(number.max(0)).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_driver_s_texts_are_parsed() {
        let levels = parse_clock_levels("S: 19Mhz *\n0: 500Mhz\n1: 2100Mhz\n");
        assert_eq!(levels, [MegaHertz(500), MegaHertz(2100)]);

        let errors = parse_ecc_errors("ue: 1\nce: 12\n");
        assert_eq!(errors, Some(EccErrors { corrected: 12, uncorrected: 1 }));
        assert_eq!(parse_ecc_errors("ue: 1\n"), None);
        assert_eq!(parse_pcie_generation("16.0 GT/s PCIe"), Some(4));
        assert_eq!(parse_pcie_generation("Unknown"), None);
        assert_eq!(
            [(1500, 3000), (3100, 3000), (-1, 100)].map(|(value, max)| permille(value, max).0),
            [500, 1000, 0]
        );
    }
}
