//! Units as integers, so that all coordinators compute exactly the same results.

use std::fmt;

use serde::{Deserialize, Serialize};

macro_rules! unit {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $inner);
    };
}

unit!(
    /// Thousandths of a degree Celsius.
    MilliCelsius(i32)
);
unit!(
    /// Thousandths of a watt.
    MilliWatts(u32)
);
unit!(
    /// Megahertz.
    MegaHertz(u32)
);
unit!(
    /// A fraction in thousandths.
    Permille(u16)
);
unit!(
    /// A number of bytes.
    Bytes(u64)
);

unit!(
    /// Calendar time: milliseconds since 1970, UTC.
    UnixMillis(u64)
);

impl Permille {
    /// The whole, 1000 ‰.
    pub const WHOLE: Self = Self(1000);

    /// Converts a number of thousandths, limited to the whole: some fans report more than their full speed.
    pub fn clamped(thousandths: u32) -> Self {
        u16::try_from(thousandths).map_or(Self::WHOLE, Self).min(Self::WHOLE)
    }
}

impl fmt::Display for MilliCelsius {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.1} °C", f64::from(self.0) / 1000.0)
    }
}

impl fmt::Display for MilliWatts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.1} W", f64::from(self.0) / 1000.0)
    }
}

impl fmt::Display for MegaHertz {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} MHz", self.0)
    }
}

impl fmt::Display for Permille {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.1} %", f64::from(self.0) / 10.0)
    }
}

impl fmt::Display for Bytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];

        let mut value = self.0 as f64;
        let mut unit = 0;
        while value >= 1024.0 && unit + 1 < UNITS.len() {
            value /= 1024.0;
            unit += 1;
        }

        if unit == 0 { write!(f, "{} B", self.0) } else { write!(f, "{value:.1} {}", UNITS[unit]) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_printed_with_their_unit() {
        assert_eq!(MilliCelsius(41_500).to_string(), "41.5 °C");
        assert_eq!(Bytes(98_362_432).to_string(), "93.8 MiB");
        assert_eq!(Bytes(12).to_string(), "12 B");
        assert_eq!(Permille(125).to_string(), "12.5 %");
    }

    #[test]
    fn a_fraction_is_limited_to_the_whole() {
        let fractions =
            [0, 970, 1000, 1001, 66_536, u32::MAX].map(|thousandths| Permille::clamped(thousandths).0);
        assert_eq!(fractions, [0, 970, 1000, 1000, 1000, 1000]);
    }
}
