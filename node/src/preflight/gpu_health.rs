//! Judges each GPU as the node would at its start: by one reading, and by the faults that the node has stored.

use std::sync::Arc;

use helixflow_actors::HoldFile;
use helixflow_control::{GpuControl, GpuInput};
use helixflow_env::Env;
use helixflow_model::{ClockControl, GpuInfo, GpuReading, SchedulingState, UnixMillis};

use super::MachineReport;
use crate::config::NodeConfig;

/// Adds a finding for each GPU that has one, and returns the number of those that cannot work.
pub(super) fn check(
    gpus: &[GpuInfo],
    readings: Vec<Option<GpuReading>>,
    config: &NodeConfig,
    env: &Env,
    report: &mut MachineReport,
) -> usize {
    let holds = HoldFile::open(Arc::clone(&env.disk), &config.data_dir);
    let now = UnixMillis(env.wall_clock.now_unix_ms().max(0).cast_unsigned());
    let mut failed = 0;

    for (info, reading) in gpus.iter().zip(readings) {
        let gpu = &info.gpu;
        if reading.is_none() {
            report
                .problems
                .push(format!("gpu: {gpu} does not answer: run `nvidia-smi`, and read `journalctl -k`"));
            failed += 1;
            continue;
        }

        let input = GpuInput { started: now, reading, stored_holds: holds.holds(gpu), ..GpuInput::default() };
        let assessment = GpuControl::new(info.limits, ClockControl::MonitorOnly).step(&input).assessment;
        let Some(finding) = assessment.finding else { continue };

        let minutes = now.0.saturating_sub(finding.since.0) / 60_000;
        let age = if minutes == 0 { String::new() } else { format!(", first seen {minutes} min ago") };
        let details = format!("{finding}{age}; {}", finding.next_step("NODE", gpu));

        if assessment.scheduling == SchedulingState::Quarantined {
            report.problems.push(format!("gpu: {gpu} is out of service: {details}"));
            failed += 1;
        } else {
            report.warnings.push(format!("gpu: {gpu} is suspect: {details}"));
        }
    }

    failed
}
