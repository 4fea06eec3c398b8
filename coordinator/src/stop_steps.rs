//! The steps in which a coordinator's process ends.

use tokio_util::sync::CancellationToken;

/// Each token is cancelled at its step.
///
/// | | after SIGTERM | in a reload |
/// |---|---|---|
/// | first | `closing`, with `stop` | `stop` and `released` |
/// | a moment later | | `closing` |
/// | after the last request | `drained`, with `released` | `drained` |
#[derive(Clone)]
pub(crate) struct StopSteps {
    /// The gateway closes its ports, and admits no more requests.
    pub(crate) closing: CancellationToken,
    /// Raft and the background work end.
    pub(crate) stop: CancellationToken,
    /// Raft has closed its log, after `stop`.
    pub(crate) raft_closed: CancellationToken,
    /// The last request has ended. Until then, the routing table follows the reports.
    pub(crate) drained: CancellationToken,
    /// The process gives up all its ports, the nodes' reports and the record files.
    pub(crate) released: CancellationToken,
}

impl Default for StopSteps {
    fn default() -> Self {
        let closing = CancellationToken::new();
        let drained = CancellationToken::new();

        Self {
            stop: closing.child_token(),
            released: drained.child_token(),
            raft_closed: CancellationToken::new(),
            closing,
            drained,
        }
    }
}
