//! Times the tokens of an engine's requests, for the leader's comparison of replicas.

use std::sync::Arc;

use helixflow_control::{DecodeTimer, TimedRequest};
use helixflow_model::DecodeSample;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The timer that all ranks of an engine share.
pub(crate) struct DecodeWatch {
    timer: Mutex<DecodeTimer>,
    origin: Instant,
}

/// A request that the engine has, until this is dropped.
pub(crate) struct RequestTiming {
    watch: Arc<DecodeWatch>,
    request: TimedRequest,
}

impl Default for DecodeWatch {
    fn default() -> Self {
        Self { timer: Mutex::default(), origin: Instant::now() }
    }
}

impl DecodeWatch {
    pub(crate) fn begin(self: &Arc<Self>, prompt_tokens: u32, sequences: u32) -> RequestTiming {
        let request = self.timer.lock().begin(prompt_tokens, sequences);
        RequestTiming { watch: Arc::clone(self), request }
    }

    pub(crate) fn latest(&self) -> Option<DecodeSample> {
        self.timer.lock().latest()
    }
}

impl RequestTiming {
    pub(crate) fn record(&mut self, tokens: usize) {
        self.watch.timer.lock().record(&mut self.request, tokens as u64, self.watch.origin.elapsed());
    }
}

impl Drop for RequestTiming {
    fn drop(&mut self) {
        self.watch.timer.lock().end(&self.request, self.watch.origin.elapsed());
    }
}
