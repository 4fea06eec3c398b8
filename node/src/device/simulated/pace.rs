//! Pacing: connects a replica to its simulated GPU: each step heats the GPU, and the GPU's clock slows the
//! replica down.

use std::sync::Arc;
use std::time::Duration;

use helixflow_engine::Throttle;
use helixflow_engine::schedule::StepStats;

use super::SimulatedGpu;

/// The longest delay after one step. A GPU that has turned off must not block a replica for good: the node moves its
/// work away, and until then the engine must still make progress.
const MAX_DELAY: Duration = Duration::from_secs(2);
/// The share of time in which compute units wait for memory during prefill. An estimate, as is the next one.
const PREFILL_MEMORY_BOUND: f64 = 0.2;
/// The same during decoding, when every sequence of the batch generates a token.
const DECODE_MEMORY_BOUND: f64 = 0.8;

/// The pace of one replica.
pub(crate) struct GpuPace(Arc<SimulatedGpu>);

impl GpuPace {
    pub(crate) const fn new(gpu: Arc<SimulatedGpu>) -> Self {
        Self(gpu)
    }
}

impl Throttle for GpuPace {
    fn delay(&mut self, step: StepStats, worked: Duration) -> Duration {
        let decoding = step.tokens as f64 / step.rows.max(1) as f64;
        let memory_bound =
            PREFILL_MEMORY_BOUND + (DECODE_MEMORY_BOUND - PREFILL_MEMORY_BOUND) * decoding.min(1.0);
        self.0.model.lock().add_work(worked, memory_bound, MAX_DELAY)
    }
}
