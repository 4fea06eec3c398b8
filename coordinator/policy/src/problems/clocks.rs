//! Machines whose clocks differ from those of the others.

use std::time::Duration;

use helixflow_model::in_words;

use super::{ClusterProblem, ProblemInputs, ProblemKind};

/// Clocks that differ by no more than this agree. It is far above the error of NTP, and the delay of a reading.
pub const CLOCK_TOLERANCE: Duration = Duration::from_secs(30);

/// Returns the reading with which the most others agree, and their number with itself. Among equals, the first one wins.
///
/// All readings are in milliseconds, and of the same moment.
pub fn agreed_time(readings: &[i64]) -> Option<(i64, usize)> {
    let mut sorted = readings.to_vec();
    sorted.sort_unstable();

    let tolerance = CLOCK_TOLERANCE.as_millis() as i64;
    let supporters = |reading: i64| {
        sorted.partition_point(|other| *other <= reading.saturating_add(tolerance))
            - sorted.partition_point(|other| *other < reading.saturating_sub(tolerance))
    };

    readings.iter().rev().map(|reading| (*reading, supporters(*reading))).max_by_key(|(_, count)| *count)
}

pub(super) fn problems(inputs: &ProblemInputs<'_>) -> Vec<ClusterProblem> {
    let state = inputs.state;
    let mut clocks = Vec::new();

    // Coordinators come first, so that theirs is the reference between two machines.
    for (id, health) in inputs.healths() {
        let address = state.coordinators().get(&id).map_or("", |coordinator| &coordinator.grpc);
        clocks.extend(health.clock_unix_ms.map(|reading| (id.to_string(), None, address, reading)));
    }

    for timed in inputs.reports.values().filter(|timed| timed.age < inputs.lease) {
        let report = &timed.report;
        let Some(reading) = report.process.clock_unix_ms else { continue };

        let age_ms = (timed.age + report.age).as_millis() as u64;
        let reading = reading.saturating_add(age_ms).cast_signed();
        clocks.push((report.node.to_string(), Some(report.node), &report.advertise, reading));
    }

    let readings: Vec<i64> = clocks.iter().map(|(.., reading)| *reading).collect();
    let Some((agreed, _)) = agreed_time(&readings) else { return Vec::new() };

    let mut problems = Vec::new();
    for (name, node, address, reading) in clocks {
        let difference = Duration::from_millis(reading.abs_diff(agreed));
        if difference <= CLOCK_TOLERANCE {
            continue;
        }

        // Rounded, or six hours would often be five.
        let difference = in_words(difference + (difference / 100).min(CLOCK_TOLERANCE));
        let direction = if reading > agreed { "ahead of" } else { "behind" };
        let cause = format!(
            "the clock of {name} at {address} is {difference} {direction} those of the other machines"
        );
        let next_step = "check `timedatectl` there, and turn on NTP";
        problems.push(ClusterProblem {
            node,
            ..ClusterProblem::new(ProblemKind::ClockSkew, name, cause, next_step)
        });
    }

    problems
}
