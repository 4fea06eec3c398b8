//! Holds a new request while its model's only replicas are silent or restarting, and tells it the time that a long start has left.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use helixflow_model::{FairPermit, TenantId};
use helixflow_policy::attempts::AttemptFailure;
use helixflow_policy::routing::{GAP_WAIT, Outlook};
use helixflow_proto::context::CallContext;
use helixflow_proto::error::Reason;
use tokio::time::{Instant, sleep, timeout};

use super::Dispatch;
use crate::nodes::refusal::starting;
use crate::request::error::RequestError;
use crate::request::target::Target;

/// A held request tries again after this time, or up to twice as long, so that a returning replica does not get all at once.
const RETRY_PAUSE_MS: u64 = 200;

/// A node that refuses a request because its engine has just ended reports that within this time.
pub(super) const REPORT_DELAY: Duration = Duration::from_secs(2);

/// The outcome of a request's round over the ready replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RoundOutcome {
    /// There was none to ask.
    NoReplica,
    /// All of them have refused it.
    Refusals,
    /// At least one has not answered, or has had no report lately, so that it may be just returning.
    Silence,
}

/// One request's wait for the end of a gap.
pub(super) struct GapWait<'a> {
    dispatch: &'a Dispatch,
    target: &'a Target,
    context: &'a CallContext,
    /// No attempt begins after this time.
    until: Instant,
    /// The request's place among the held requests, once it has waited.
    place: Option<FairPermit<TenantId>>,
}

impl<'a> GapWait<'a> {
    /// Begins with the first failure of a request.
    pub(super) fn new(dispatch: &'a Dispatch, target: &'a Target, context: &'a CallContext) -> Self {
        let limits = [Some(dispatch.wake_queue.timeout()), dispatch.queue_timeout, context.remaining()];
        let limit = limits.into_iter().flatten().fold(GAP_WAIT, Duration::min);

        Self { dispatch, target, context, until: Instant::now() + limit, place: None }
    }

    pub(super) const fn has_waited(&self) -> bool {
        self.place.is_some()
    }

    /// Waits until the request may try again after an error. Fails with the error for its client if it may not.
    pub(super) async fn wait(
        &mut self,
        error: RequestError,
        round: RoundOutcome,
    ) -> Result<(), RequestError> {
        if !is_absence(&error) {
            return Err(error);
        }

        if round == RoundOutcome::Refusals && !self.has_waited() {
            self.wait_for_report().await;
        }

        match self.outlook(round) {
            Some(Outlook::Soon) => {}
            Some(Outlook::After(left)) => return Err(starting(&self.target.model, left)),
            None => return Err(error),
        }

        // The client learns why no replica has answered, and not only that its deadline has passed.
        let Dispatch { wake_queue, random, stop, .. } = self.dispatch;
        let pause = Duration::from_millis(RETRY_PAUSE_MS + random.next_u64() % RETRY_PAUSE_MS);
        if Instant::now() + 2 * pause >= self.until {
            return Err(error);
        }

        self.place = self.place.take().or_else(|| wake_queue.take_place(&self.context.tenant));
        if self.place.is_none() {
            return Err(error);
        }

        stop.run_until_cancelled(sleep(pause)).await.ok_or(error)
    }

    /// Waits until the table explains the refusals. Asking the same replicas again would only get the same ones.
    async fn wait_for_report(&self) {
        let Dispatch { current, stop, .. } = self.dispatch;
        let limit = REPORT_DELAY.min(self.until.saturating_duration_since(Instant::now()) / 2);

        let explained = async {
            loop {
                let replaced = current.replaced();
                if self.outlook(RoundOutcome::Refusals).is_some() {
                    return;
                }
                replaced.await;
            }
        };
        stop.run_until_cancelled(timeout(limit, explained)).await;
    }

    fn outlook(&self, round: RoundOutcome) -> Option<Outlook> {
        if self.dispatch.current.awaits_first_reports.load(Relaxed) {
            return Some(Outlook::Soon);
        }

        let snapshot = self.dispatch.current.load();
        if snapshot.is_cut_off() {
            return None;
        }

        // The table has a silent replica as ready until its node is lost. An awaited one may have become ready since the round, or may
        // refuse requests for a moment while it returns.
        let may_be_in_table = round == RoundOutcome::Silence || self.has_waited();

        let Target { model, version, .. } = self.target;
        let permitted = snapshot.permitted_regions(&self.context.tenant);
        if may_be_in_table && snapshot.table.has_recent_replica(model, version.as_deref(), permitted) {
            return Some(Outlook::Soon);
        }

        snapshot.table.outlook(model, version.as_deref(), permitted)
    }
}

/// Whether no engine was there to take the request. One that an engine has taken and failed is not repeated here.
pub(crate) fn is_absence(error: &RequestError) -> bool {
    let is_untouched = error.attempt_failure.is_none_or(|failure| failure == AttemptFailure::Loss);
    matches!(error.reason, Reason::NoReplica | Reason::ModelLoading) && is_untouched && !error.is_final
}
