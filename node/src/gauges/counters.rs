//! Counters over all readings: throttled time by reason, energy, faults by code. Pure except for [`Counters::set`].
//!
//! A reading counts for the time until the next one, up to [`MAX_READING_TIME`]. Time and energy are summed exactly,
//! and exported in whole units, because a counter holds an integer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use helixflow_model::{ClockReasons, GpuId, GpuReport};
use metrics::counter;
use tokio::time::Instant;

use super::gpu::{Labels, labels, with};

/// The longest time that a reading counts for. Readings are made at least once a second and time out after five; what a
/// GPU does after that is unknown.
const MAX_READING_TIME: Duration = Duration::from_secs(5);
/// The most fault codes with a series of their own: more than any driver has been seen to report, and few enough for a
/// metrics server. Further codes are counted together.
const MAX_CODES: usize = 64;
/// The label of the further codes.
const OTHER: &str = "other";
/// The clock reason of an idle GPU, which is no throttling.
const IDLE: &str = "idle";

/// The counters since the node's start.
#[derive(Default)]
pub(super) struct Counters {
    gpus: BTreeMap<GpuId, GpuCounters>,
    /// The fault codes with a series of their own.
    codes: BTreeSet<u32>,
}

/// The counters of one GPU.
struct GpuCounters {
    labels: Labels,
    /// The latest report.
    latest: GpuReport,
    /// When its reading was made.
    read_at: Instant,
    throttled: BTreeMap<&'static str, Duration>,
    energy: Option<f64>,
    faults: BTreeMap<String, u64>,
}

impl Counters {
    /// Counts the reports of a node's GPUs, made at `now`. Must be called once for each report.
    pub(super) fn count(&mut self, gpus: &[GpuReport], now: Instant) {
        for report in gpus {
            let read_at = now.checked_sub(report.age).unwrap_or(now);
            let is_new = match self.gpus.get_mut(&report.info.gpu) {
                Some(counters) => counters.advance(report, read_at),
                None => {
                    self.gpus.insert(report.info.gpu.clone(), GpuCounters::new(report, read_at));
                    true
                }
            };

            if is_new {
                self.count_faults(report);
            }
        }
    }

    fn count_faults(&mut self, report: &GpuReport) {
        let Some(counters) = self.gpus.get_mut(&report.info.gpu) else { return };
        for fault in &report.reading.faults {
            let has_series = self.codes.contains(&fault.code)
                || (self.codes.len() < MAX_CODES && self.codes.insert(fault.code));
            let code = if has_series { fault.code.to_string() } else { OTHER.to_owned() };
            *counters.faults.entry(code).or_default() += u64::from(fault.count);
        }
    }

    /// Exports every counter.
    pub(super) fn set(&self) {
        for GpuCounters { labels, throttled, energy, faults, .. } in self.gpus.values() {
            for (reason, time) in throttled {
                let labels = with(labels, "reason", reason);
                counter!("helixflow_gpu_throttle_seconds_total", &labels).absolute(time.as_secs());
            }

            if let Some(joules) = energy {
                counter!("helixflow_gpu_energy_joules_total", labels).absolute(*joules as u64);
            }

            for (code, count) in faults {
                let labels = with(labels, "code", code);
                counter!("helixflow_gpu_faults_total", &labels).absolute(*count);
            }
        }
    }
}

impl GpuCounters {
    fn new(report: &GpuReport, read_at: Instant) -> Self {
        let mut counters = Self {
            labels: labels(report),
            latest: report.clone(),
            read_at,
            throttled: BTreeMap::new(),
            energy: None,
            faults: BTreeMap::new(),
        };
        counters.open_series();
        counters
    }

    /// Starts the series of the available sensors at zero, so that a rate can be computed from the first event on.
    fn open_series(&mut self) {
        if self.latest.reading.reasons.live().is_some() {
            for reason in ClockReasons(u32::MAX).names().filter(|reason| *reason != IDLE) {
                self.throttled.entry(reason).or_default();
            }
        }
        if self.latest.reading.power.live().is_some() {
            self.energy.get_or_insert(0.0);
        }
    }

    /// Counts the time until a reading that was made at `read_at`; returns whether the reading is new.
    fn advance(&mut self, report: &GpuReport, read_at: Instant) -> bool {
        let elapsed = read_at.saturating_duration_since(self.read_at).min(MAX_READING_TIME);
        let previous = &self.latest.reading;
        for reason in previous.reasons.live().into_iter().flat_map(ClockReasons::names) {
            if let Some(time) = self.throttled.get_mut(reason) {
                *time += elapsed;
            }
        }

        if let Some(energy) = &mut self.energy
            && let Some(power) = previous.power.live()
        {
            *energy += f64::from(power.0) / 1000.0 * elapsed.as_secs_f64();
        }

        // A reading that is reported again is identical, and older.
        let is_new = report.reading != *previous || report.age <= self.latest.age;
        self.latest = report.clone();
        self.read_at = self.read_at.max(read_at);
        self.open_series();
        is_new
    }
}
