//! Durations in messages for people.

use std::time::Duration;

/// Writes a duration as people say it, such as "45 s", "31 min" or "6 days".
pub fn in_words(duration: Duration) -> String {
    const MINUTE: u64 = 60;
    const HOUR: u64 = 60 * MINUTE;
    const DAY: u64 = 24 * HOUR;

    match duration.as_secs() {
        seconds if seconds < 2 * MINUTE => format!("{seconds} s"),
        seconds if seconds < 2 * HOUR => format!("{} min", seconds / MINUTE),
        seconds if seconds < 2 * DAY => format!("{} h", seconds / HOUR),
        seconds => format!("{} days", seconds / DAY),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_has_the_largest_unit_of_which_it_has_two() {
        let found = [119, 120, 7_199, 7_200, 172_800].map(|seconds| in_words(Duration::from_secs(seconds)));
        assert_eq!(found, ["119 s", "2 min", "119 min", "2 h", "2 days"]);
    }
}
