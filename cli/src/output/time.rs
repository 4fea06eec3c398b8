//! Parses and formats times in options and exports. Times without an offset are in UTC.

use helixflow_env::{SystemClock, WallClock};
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;

/// Parses an option into milliseconds since 1970.
pub(crate) fn parse(text: &str) -> Result<i64, &'static str> {
    parse_at(text, SystemClock.now_unix_ms())
        .ok_or("give a time such as 2026-12-01, \"2026-12-01 14:30\" or 2026-12-01T14:30+01:00, or an age such as 30m, 24h or 7d")
}

fn parse_at(text: &str, now_unix_ms: i64) -> Option<i64> {
    let text = text.trim().trim_end_matches(" UTC");
    let age = |(unit, ms): (char, i64)| {
        text.strip_suffix(unit)?.parse::<u32>().ok().map(|count| i64::from(count) * ms)
    };
    if let Some(age) =
        [('s', 1000), ('m', 60_000), ('h', 3_600_000), ('d', 86_400_000)].into_iter().find_map(age)
    {
        return Some(now_unix_ms - age);
    }

    let in_utc = || Offset::UTC.to_timestamp(text.parse::<DateTime>().ok()?).ok();
    Some(text.parse::<Timestamp>().ok().or_else(in_utc)?.as_millisecond())
}

/// Formats a time as RFC 3339, with milliseconds.
pub(crate) fn format(unix_ms: i64) -> String {
    format!("{:.3}", Timestamp::from_millisecond(unix_ms).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_a_date_or_an_age() {
        let now = parse_at("2026-12-08T14:30:00Z", 0).expect("a time");
        for (text, expected) in [
            ("2026-12-01", "2026-12-01T00:00:00.000Z"),
            ("2026-12-01 14:30", "2026-12-01T14:30:00.000Z"),
            ("2026-12-01 14:30 UTC", "2026-12-01T14:30:00.000Z"),
            ("2026-12-01T14:30+01:00", "2026-12-01T13:30:00.000Z"),
            ("2026-12-01T14:30:00.123Z", "2026-12-01T14:30:00.123Z"),
            ("7d", "2026-12-01T14:30:00.000Z"),
            ("90m", "2026-12-08T13:00:00.000Z"),
        ] {
            assert_eq!(parse_at(text, now).map(format).as_deref(), Some(expected), "{text}");
        }

        for text in ["", "yesterday", "12/01/2026", "2026-13-01", "-1d", "d"] {
            assert_eq!(parse_at(text, now), None, "{text}");
        }
    }
}
