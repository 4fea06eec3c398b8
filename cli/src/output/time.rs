//! Parses and formats times in options and exports. Times without an offset are in UTC.

use helixflow_env::{SystemClock, WallClock};
use jiff::civil::DateTime;
use jiff::tz::Offset;
use jiff::{Span, SpanRelativeTo, Timestamp};

/// Parses an option into milliseconds since 1970.
pub(crate) fn parse(text: &str) -> Result<i64, &'static str> {
    parse_at(text, SystemClock.now_unix_ms())
        .ok_or("give a time such as 2026-12-01, \"2026-12-01 14:30\" or 2026-12-01T14:30+01:00, or an age such as 30m, 24h or 7d")
}

fn parse_at(text: &str, now_unix_ms: i64) -> Option<i64> {
    let text = text.trim().trim_end_matches(" UTC");
    if let Ok(age) = text.parse::<Span>() {
        let age =
            age.to_duration(SpanRelativeTo::days_are_24_hours()).ok().filter(|age| !age.is_negative())?;
        return now_unix_ms.checked_sub(age.as_millis().try_into().ok()?);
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
            ("1h30m", "2026-12-08T13:00:00.000Z"),
            ("90m", "2026-12-08T13:00:00.000Z"),
        ] {
            assert_eq!(parse_at(text, now).map(format).as_deref(), Some(expected), "{text}");
        }

        for text in ["", "yesterday", "12/01/2026", "2026-13-01", "-1d", "d"] {
            assert_eq!(parse_at(text, now), None, "{text}");
        }
    }
}
