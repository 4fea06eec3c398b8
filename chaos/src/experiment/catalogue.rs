//! The experiments of `chaos/experiments` and their baseline, embedded in the binary.

use helixflow_env::config::ConfigError;
use serde::de::DeserializeOwned;

use super::{Baseline, Experiment};

macro_rules! files {
    ($($name:literal,)*) => { &[$(($name, include_str!(concat!("../../experiments/", $name, ".toml")))),*] };
}

/// Name and text of each, in the order of reports.
const FILES: &[(&str, &str)] = files![
    "node-killed",
    "leader-killed",
    "node-crash-loop",
    "node-paused",
    "leader-paused",
    "quorum-lost",
    "node-partitioned",
    "leader-deaf",
    "leader-distant",
    "packet-loss",
    "follower-throttled",
    "packets-corrupted",
    "leader-disk-full",
    "disks-slow",
    "follower-read-only",
    "machine-overloaded",
    "noisy-neighbour",
    "no-file-descriptors",
    "clock-jumps",
    "certificate-expired",
    "certificate-revoked",
    "cooling-failed",
    "sensor-stuck",
    "driver-blocked",
    "board-off-the-bus",
    "one-gpu-of-eight",
    "ecc-storm",
    "clock-locked-low",
    "power-cut",
    "engine-wedged",
    "ranks-lost",
    "region-lost",
    "region-partitioned",
    "leader-and-node-killed",
    "node-and-follower-stopped",
];

/// Returns the shipped experiments.
///
/// # Errors
/// Never: a test reads them all.
pub fn shipped() -> Result<Vec<Experiment>, ConfigError> {
    FILES
        .iter()
        .map(|(name, text)| Experiment { name: (*name).to_owned(), ..parse(name, text)? }.checked())
        .collect()
}

/// Returns the figures of the shipped experiments, from `make chaos` on the machine of docs/reference/measurements.md.
///
/// # Errors
/// Never: a test reads it.
pub fn shipped_baseline() -> Result<Baseline, ConfigError> {
    parse("baseline", include_str!("../../baseline.toml"))
}

fn parse<T: DeserializeOwned>(name: &str, text: &str) -> Result<T, ConfigError> {
    toml::from_str(text).map_err(|source| ConfigError::Parse { path: name.into(), source: Box::new(source) })
}
