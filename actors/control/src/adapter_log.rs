//! The outcomes of a replica's attempts to load adapters. Its reports have them, and they pace the loads that no request asks for.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_model::{AdapterFailure, AdapterLoad, WeightsId};

/// The most successes that are kept, and the most failures.
const MAX_OUTCOMES: usize = 32;
/// The most bytes of an error that each report repeats.
const MAX_ERROR_BYTES: usize = 400;
/// The pause before a failed load is tried again without a request.
const RETRY_PAUSE: Duration = Duration::from_secs(20);
/// The same after a refusal, which rarely passes by itself. A load also holds up the engine's other requests.
const REFUSAL_PAUSE: Duration = Duration::from_secs(600);

/// The latest outcomes. Times count from any fixed moment.
#[derive(Debug, Default)]
pub struct AdapterLog {
    loads: Vec<AdapterLoad>,
    times: BTreeMap<WeightsId, Duration>,
}

impl AdapterLog {
    /// Records the end of a load.
    pub fn record(&mut self, mut load: AdapterLoad, now: Duration) {
        if let Some(AdapterFailure { error, .. }) = &mut load.failure {
            error.truncate(error.floor_char_boundary(MAX_ERROR_BYTES));
        }

        self.times.insert(load.weights, now);
        self.loads.retain(|earlier| earlier.weights != load.weights);
        self.loads.insert(0, load);
        AdapterLoad::keep_first(&mut self.loads, MAX_OUTCOMES);
        self.times.retain(|weights, _| self.loads.iter().any(|logged| logged.weights == *weights));
    }

    /// Returns whether to load an adapter whose outcome the leader waits for. A known one moves to the front, which other regions get.
    pub fn needs_trial(&mut self, weights: WeightsId, now: Duration) -> bool {
        let Some(index) = self.loads.iter().position(|logged| logged.weights == weights) else { return true };
        self.loads[..=index].rotate_right(1);

        let age = now.saturating_sub(self.times.get(&weights).copied().unwrap_or_default());
        self.loads[0]
            .failure
            .as_ref()
            .is_some_and(|failure| age >= if failure.is_refusal { REFUSAL_PAUSE } else { RETRY_PAUSE })
    }

    /// Returns the outcomes, the newest first.
    pub fn loads(&self) -> &[AdapterLoad] {
        &self.loads
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_outlast_many_successes_and_are_tried_again_after_their_pauses() {
        let mut log = AdapterLog::default();
        for number in 0..100 {
            let failure =
                (number < 2).then(|| AdapterFailure { error: "€".repeat(999), is_refusal: number == 0 });
            log.record(AdapterLoad { weights: WeightsId(number), failure }, Duration::ZERO);
        }

        let mut due = |now| [0, 1, 2, 99].map(|number| log.needs_trial(WeightsId(number), now));
        assert_eq!(due(Duration::ZERO), [false, false, true, false]);
        assert_eq!(due(RETRY_PAUSE), [false, true, true, false]);
        assert_eq!(due(REFUSAL_PAUSE), [true, true, true, false]);
        assert_eq!([log.loads().len(), log.times.len()], [MAX_OUTCOMES + 2; 2]);
        assert_eq!(log.loads()[1].failure.as_ref().unwrap().error.len(), 399);
    }
}
