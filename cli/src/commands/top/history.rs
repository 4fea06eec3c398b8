//! The recent temperatures of each GPU, and their sparkline.

use std::collections::{BTreeMap, VecDeque};

use helixflow_proto::shown::ShownStatus;

/// Temperatures per GPU: as many as the widest sparkline has columns.
const MAX_TEMPERATURES: usize = 40;
/// Minimum range of a sparkline in degrees, so that small changes look small.
const MIN_RANGE: f64 = 10.0;
/// Characters from the lowest to the highest level.
const LEVELS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// The temperatures of each GPU by node and GPU, oldest first.
#[derive(Debug, Default)]
pub(super) struct History(BTreeMap<(u64, String), VecDeque<f64>>);

impl History {
    /// Adds the temperatures of a status, and removes GPUs that are no longer listed.
    pub(super) fn add(&mut self, status: &ShownStatus) {
        let mut previous = std::mem::take(&mut self.0);
        for node in &status.nodes {
            for gpu in &node.gpus {
                let key = (node.id, gpu.id.clone());
                let mut temperatures = previous.remove(&key).unwrap_or_default();
                if let Some(celsius) = gpu.temperature_celsius {
                    temperatures.push_back(celsius);
                }

                temperatures.drain(..temperatures.len().saturating_sub(MAX_TEMPERATURES));
                self.0.insert(key, temperatures);
            }
        }
    }

    /// The sparkline of a GPU's latest temperatures, at most this many columns wide.
    pub(super) fn sparkline(&self, node: u64, gpu: &str, width: usize) -> String {
        let Some(temperatures) = self.0.get(&(node, gpu.to_owned())) else { return String::new() };
        let latest = temperatures.iter().copied().skip(temperatures.len().saturating_sub(width));
        let (low, high) = latest.clone().fold((f64::INFINITY, f64::NEG_INFINITY), |(low, high), celsius| {
            (low.min(celsius), high.max(celsius))
        });
        let range = (high - low).max(MIN_RANGE);
        latest.map(|celsius| LEVELS[level((celsius - low) / range)]).collect()
    }
}

/// The index of the level for a share of the range.
fn level(share: f64) -> usize {
    ((share * LEVELS.len() as f64) as usize).min(LEVELS.len() - 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::status::samples;

    fn temperatures(temperatures: &[i32]) -> History {
        let mut history = History::default();
        for celsius in temperatures {
            let gpus = vec![samples::cool_gpu("b", celsius * 1000)];
            let mut fleet = samples::fleet();
            fleet.nodes = vec![samples::node(1, "eu-1", gpus, vec![])];
            history.add(&fleet.into());
        }

        history
    }

    #[test]
    fn a_sparkline_rises_with_the_temperature_and_is_flat_for_small_changes() {
        assert_eq!(temperatures(&[40, 60, 80]).sparkline(1, "b", 8), "▁▅█");
        assert_eq!(temperatures(&[40, 40, 41]).sparkline(1, "b", 8), "▁▁▁");
    }

    #[test]
    fn a_sparkline_shows_the_latest_temperatures_and_the_history_is_bounded() {
        assert_eq!(temperatures(&[90, 40, 60, 80]).sparkline(1, "b", 3), "▁▅█");
        let many: Vec<i32> = (0..100).collect();
        assert_eq!(temperatures(&many).sparkline(1, "b", 1000).chars().count(), MAX_TEMPERATURES);
    }

    #[test]
    fn gpus_that_are_no_longer_listed_are_removed() {
        let mut history = temperatures(&[40]);
        let mut fleet = samples::fleet();
        fleet.nodes.clear();
        history.add(&fleet.into());
        assert!(history.0.is_empty());
    }
}
