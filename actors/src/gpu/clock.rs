//! GPU clock control: one caller at a time sets the limit, and the node releases its limits before it exits.
//!
//! An actor that is killed or panics runs no code of its own any more. So its state holds a guard, which starts the
//! release when it is dropped. A guard cannot wait, but the node's shutdown does, through [`Releases`]. If the process
//! itself is killed, nothing here runs: then the device's journal undoes the limit at the next start.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use helixflow_control::{ClockLimitMethod, ClockOrder};
use helixflow_model::{Backoff, GpuId, MegaHertz};
use tokio::runtime::Handle;
use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::{ClockError, Gpu};
use crate::host::with_causes;

/// Setting a clock takes some milliseconds; a driver that needs this long is in trouble, and the order is retried.
const CLOCK_LIMIT: Duration = Duration::from_secs(2);
/// How long a GPU may take to stop: an order that is being applied, then the release.
pub(crate) const RELEASE_LIMIT: Duration = Duration::from_secs(5);

/// Pauses before a failed order is retried: short at first, since heat does not wait, and long in the end, since each
/// attempt is a driver call and a journal write. A new order of the governor is sent at once.
const RETRY: Backoff = Backoff { first: Duration::from_millis(100), longest: Duration::from_secs(10) };

#[derive(Debug, thiserror::Error)]
#[error("the driver did not answer within {CLOCK_LIMIT:?}")]
struct DriverTimeout;

/// One GPU's clock. It outlives the actors of its GPU, so that the release that one has left behind comes before
/// the first order of the next.
pub(crate) struct Clock {
    pub(crate) gpu: Arc<dyn Gpu>,
    call: Mutex<()>,
}

impl Clock {
    pub(crate) fn new(gpu: Arc<dyn Gpu>) -> Self {
        Self { gpu, call: Mutex::new(()) }
    }

    /// Returns the id of the clock's GPU.
    pub(crate) fn gpu(&self) -> &GpuId {
        &self.gpu.info().gpu
    }

    async fn limit(&self, clock: Option<MegaHertz>) -> Result<ClockLimitMethod, ClockError> {
        let _only_call = self.call.lock().await;
        let call = self.gpu.limit_clock(clock);
        let late = |_| Err(ClockError::Failed(DriverTimeout.into()));
        tokio::time::timeout(CLOCK_LIMIT, call).await.unwrap_or_else(late)
    }

    async fn release(&self) -> Result<ClockLimitMethod, ClockError> {
        let gpu = self.gpu();
        let outcome = self.limit(None).await;
        match &outcome {
            Ok(_) => tracing::info!(%gpu, "clock limit released"),
            Err(error) => {
                tracing::error!(%gpu, error = %with_causes(error), "clock limit could not be released");
            }
        }

        outcome
    }
}

/// Held by every release that still runs: all are done once every sender is dropped.
pub(crate) type Releases = mpsc::Sender<Infallible>;

/// Sends the governor's orders to one GPU's clock, and releases its limit when it is dropped.
pub(super) struct ClockLimitGuard {
    clock: Arc<Clock>,
    releases: Releases,
    /// The limit that was set here and is in force.
    limit: Option<MegaHertz>,
    /// Whether an order was sent whose effect is not known.
    is_uncertain: bool,
    /// Failed orders in a row.
    failures: u32,
    /// The order that the driver carries out now.
    applying: Option<(ClockOrder, JoinHandle<()>)>,
    next: NextOrder,
}

/// What follows once no order is being applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NextOrder {
    /// Nothing is to be done.
    Idle,
    /// This order is to be sent.
    Pending(ClockOrder),
    /// This order has failed, and is to be sent again at this time.
    Retrying(ClockOrder, Instant),
    /// Another program sets the clock. The node leaves it alone until the governor gives a new order.
    Foreign,
}

impl ClockLimitGuard {
    /// Begins with a release: it undoes what an earlier process has left, and shows at once whether this node may set
    /// the clock at all.
    pub(super) const fn new(clock: Arc<Clock>, releases: Releases) -> Self {
        Self {
            clock,
            releases,
            limit: None,
            is_uncertain: false,
            failures: 0,
            applying: None,
            next: NextOrder::Pending(ClockOrder::Release),
        }
    }

    /// Sends the governor's order, else what is pending, and passes the outcome to `done`. It returns at once, so that
    /// a slow driver delays no reading. One order is applied at a time.
    pub(super) fn step(
        &mut self,
        order: Option<ClockOrder>,
        done: impl FnOnce(Result<ClockLimitMethod, ClockError>) + Send + 'static,
    ) {
        if let Some(order) = order {
            self.next = NextOrder::Pending(order);
        }

        let order = match self.next {
            _ if self.applying.is_some() => return,
            NextOrder::Pending(order) => order,
            NextOrder::Retrying(order, at) if Instant::now() >= at => order,
            NextOrder::Retrying(..) | NextOrder::Idle | NextOrder::Foreign => return,
        };

        let clock = Arc::clone(&self.clock);
        let task = tokio::spawn(async move { done(clock.limit(order.limit()).await) });
        self.applying = Some((order, task));
        self.next = NextOrder::Idle;
        self.is_uncertain = true;
    }

    /// Has the present limit set again where the driver may have forgotten it.
    pub(super) fn repeat_if_forgotten(&mut self) {
        if self.applying.is_none()
            && self.next == NextOrder::Idle
            && self.clock.gpu.may_have_forgotten_limit()
            && let Some(clock) = self.limit
        {
            self.next = NextOrder::Pending(ClockOrder::Limit(clock));
        }
    }

    /// Returns whether an order is not carried out yet.
    pub(super) const fn is_pending(&self) -> bool {
        self.applying.is_some() || matches!(self.next, NextOrder::Pending(_) | NextOrder::Retrying(..))
    }

    /// Returns whether a reading may have to wait for an order of ours, since a driver does one thing at a time for a
    /// GPU. After a failed order the driver is in trouble, and late readings are not excused.
    pub(super) const fn delays_readings(&self) -> bool {
        self.applying.is_some() && self.failures == 0
    }

    /// Records the outcome of the order that was applied. Returns whether the driver permits no orders at all.
    pub(super) fn finish(&mut self, outcome: &Result<ClockLimitMethod, ClockError>) -> bool {
        let Some((order, _)) = self.applying.take() else { return false };
        let gpu = self.clock.gpu();
        match outcome {
            Ok(_) => {
                self.limit = order.limit();
                self.is_uncertain = false;
                self.failures = 0;
            }
            Err(refusal @ (ClockError::NotPermitted { .. } | ClockError::ReadOnly)) => {
                // An admin who has configured this needs no warning.
                if let ClockError::NotPermitted { why } = refusal {
                    tracing::warn!(%gpu, reason = why, "clock limits are not permitted; the GPU is only monitored");
                }

                self.is_uncertain = false;
                self.next = NextOrder::Idle;
                return true;
            }
            Err(error @ ClockError::Failed(_)) => {
                if self.failures == 0 {
                    tracing::warn!(%gpu, ?order, error = %with_causes(error), "clock limit could not be set; retrying");
                }

                self.failures = self.failures.saturating_add(1);
                if self.next == NextOrder::Idle {
                    self.next = NextOrder::Retrying(order, Instant::now() + RETRY.pause(self.failures));
                }
            }
        }

        false
    }

    /// Leaves the clock to another program that has set it: the node does not release it at its end. An order that is
    /// being applied overrides the other program's limit, so that limit is still released.
    pub(super) fn yield_clock(&mut self) {
        if self.next != NextOrder::Foreign {
            tracing::warn!(gpu = %self.clock.gpu(), "another program limits the clock; not overriding it");
            if self.applying.is_none() {
                self.limit = None;
                self.is_uncertain = false;
                self.clock.gpu.forget_clock_limit();
            }
        }
        self.next = NextOrder::Foreign;
    }

    /// Releases the limit before the actor ends.
    pub(super) async fn release(&mut self) {
        self.abort_order();
        if self.needs_release() && self.clock.release().await.is_ok() {
            self.limit = None;
            self.is_uncertain = false;
        }
    }

    const fn needs_release(&self) -> bool {
        self.limit.is_some() || self.is_uncertain
    }

    fn abort_order(&mut self) {
        if let Some((_, task)) = self.applying.take() {
            task.abort();
        }
    }
}

impl Drop for ClockLimitGuard {
    /// Starts the release where the actor has not done it, and once more where that has failed.
    fn drop(&mut self) {
        self.abort_order();
        if self.needs_release()
            && let Ok(runtime) = Handle::try_current()
        {
            let clock = Arc::clone(&self.clock);
            let releases = self.releases.clone();
            runtime.spawn(async move {
                // A failure is logged where it happens.
                let _ = clock.release().await;
                drop(releases);
            });
        }
    }
}
