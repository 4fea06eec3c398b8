//! Wake on request: counts the requests for models with autoscaling, and holds them while their model has no ready replica.
//!
//! A request gets here only after its admission. The coordinator reports the counts to the leader, which starts
//! a replica or answers why none can start.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use helixflow_model::{FairLimit, FairPermit, ModelId, TenantId};
use helixflow_policy::autoscale::GatewayDemand;
use helixflow_policy::routing::FallbackCause;
use helixflow_proto::context::CallContext;
use helixflow_proto::error::Reason;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::request::error::RequestError;

/// The most requests that a gateway holds. Tenants with few have a reserve beyond it.
pub(crate) const MAX_HELD: usize = 1024;
/// Default of `hold_timeout_s`; the SDKs of OpenAI and Anthropic give up after the same time.
pub const DEFAULT_HOLD_TIMEOUT_S: u32 = 600;

/// A request that a fallback answers counts as held for this long, which outlasts an election and the drain of an idle model.
const DIVERTED_TIME: Duration = Duration::from_secs(5);

/// The requests of one gateway for the models with autoscaling.
#[derive(Debug)]
pub struct WakeQueue {
    models: Mutex<BTreeMap<ModelId, ModelQueue>>,
    places: FairLimit<TenantId>,
    has_news: Notify,
    /// The longest wait of a request without an earlier deadline.
    timeout: Duration,
}

#[derive(Debug, Default)]
struct ModelQueue {
    arrived: u64,
    /// When each held request began to wait, by serial number.
    held: BTreeMap<u64, Instant>,
    /// The times of the first and the last of the recent requests that went to a fallback for lack of a replica.
    diverted: Option<(Instant, Instant)>,
    /// The replicas that its batches need, in thousandths, and the time of that estimate.
    batches: Option<(u32, Instant)>,
    /// Why the model cannot start.
    error: Option<String>,
}

/// A request's place in the queue, which it leaves when this is dropped.
pub(crate) struct HeldRequest {
    queue: Arc<WakeQueue>,
    model: ModelId,
    serial: u64,
    since: Instant,
    _place: FairPermit<TenantId>,
}

impl Default for WakeQueue {
    fn default() -> Self {
        Self::new(Duration::from_secs(DEFAULT_HOLD_TIMEOUT_S.into()))
    }
}

impl WakeQueue {
    pub(crate) fn new(timeout: Duration) -> Self {
        Self { models: Mutex::default(), places: FairLimit::new(MAX_HELD), has_news: Notify::new(), timeout }
    }

    pub(crate) fn count_arrival(&self, model: &ModelId) {
        let mut models = self.models.lock();
        if let Some(queue) = models.get_mut(model) {
            queue.arrived += 1;
        } else {
            models.insert(model.clone(), ModelQueue { arrived: 1, ..ModelQueue::default() });
            self.has_news.notify_one();
        }
    }

    /// Counts a request that a fallback answers, so that its own model starts all the same.
    pub(crate) fn count_diverted(&self, model: &ModelId, cause: FallbackCause) {
        if cause == FallbackCause::Overloaded {
            return self.count_arrival(model);
        }

        let mut models = self.models.lock();
        let now = Instant::now();
        let queue = models.entry(model.clone()).or_default();
        if queue.diverted.is_none() {
            self.has_news.notify_one();
        }

        queue.arrived += 1;
        queue.diverted.get_or_insert((now, now)).1 = now;
    }

    /// Records the replicas that batches need. It holds for a few seconds.
    pub(crate) fn set_batch_need(&self, model: &ModelId, replicas: f64) {
        let need = (((replicas * 1000.0) as u32).max(1), Instant::now());
        if self.models.lock().entry(model.clone()).or_default().batches.replace(need).is_none() {
            self.has_news.notify_one();
        }
    }

    /// Returns the longest time for which any request is held.
    pub(crate) const fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Takes a place among the held requests, without asking for a replica.
    pub(crate) fn take_place(&self, tenant: &TenantId) -> Option<FairPermit<TenantId>> {
        self.places.try_acquire(tenant, 1)
    }

    pub(crate) fn hold(
        self: &Arc<Self>,
        model: &ModelId,
        tenant: &TenantId,
    ) -> Result<HeldRequest, RequestError> {
        let place = self.take_place(tenant).ok_or_else(|| {
            let text = format!(
                "{MAX_HELD} requests already wait for models to start: retry when model {model} is ready"
            );
            RequestError::new(Reason::QueueFull, text)
        })?;

        let mut models = self.models.lock();
        let since = Instant::now();
        let held = &mut models.entry(model.clone()).or_default().held;
        if held.is_empty() {
            self.has_news.notify_one();
        }

        let serial = held.last_key_value().map_or(0, |(last, _)| last + 1);
        held.insert(serial, since);
        Ok(HeldRequest { queue: Arc::clone(self), model: model.clone(), serial, since, _place: place })
    }

    /// Waits until a model gets its first request after a pause, or its first held one.
    pub async fn wait_for_news(&self) {
        self.has_news.notified().await;
    }

    /// Returns the held requests, and the arrivals since the last call. Models with neither are absent.
    pub fn take_demand(&self) -> BTreeMap<ModelId, GatewayDemand> {
        let mut models = self.models.lock();
        models.retain(|_, queue| {
            queue.diverted.take_if(|(_, last)| last.elapsed() > DIVERTED_TIME);
            queue.batches.take_if(|(_, at)| at.elapsed() > DIVERTED_TIME);
            queue.batches.is_some() || queue.arrived > 0 || !queue.held.is_empty() || queue.diverted.is_some()
        });

        let demand = |queue: &mut ModelQueue| GatewayDemand {
            arrived: std::mem::take(&mut queue.arrived),
            batch_need: queue.batches.map_or(0, |(need, _)| need),
            held: (queue.held.len() as u32).max(queue.diverted.is_some().into()),
            longest_wait: queue
                .held
                .values()
                .next()
                .or(queue.diverted.as_ref().map(|(first, _)| first))
                .map_or(Duration::ZERO, Instant::elapsed),
        };
        models.iter_mut().map(|(model, queue)| (model.clone(), demand(queue))).collect()
    }

    /// Records for each model why it cannot start, or that it can.
    pub fn set_errors(&self, error: impl Fn(&ModelId) -> Option<String>) {
        self.models.lock().iter_mut().for_each(|(model, queue)| queue.error = error(model));
    }

    /// Returns the number of held requests for a model.
    pub fn held(&self, model: &ModelId) -> usize {
        self.models.lock().get(model).map_or(0, |queue| queue.held.len())
    }
}

impl HeldRequest {
    /// Waits for the next reason to try again. Fails if the model cannot start, the deadline passes, or the coordinator stops.
    pub(crate) async fn wait(
        &self,
        next_try: impl Future<Output = ()>,
        context: &CallContext,
        stop: &CancellationToken,
    ) -> Result<(), RequestError> {
        let Self { queue, model, since, .. } = self;
        let error = queue.models.lock().get(model).and_then(|queue| queue.error.clone());
        if let Some(error) = error {
            return Err(RequestError::new(Reason::NoReplica, format!("model {model} cannot start: {error}")));
        }

        let (until, reason) = match context.deadline.filter(|deadline| *deadline <= *since + queue.timeout) {
            Some(deadline) => (deadline, Reason::DeadlineExceeded),
            None => (*since + queue.timeout, Reason::ModelLoading),
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => {
                Err(RequestError::new(Reason::Draining, "this coordinator is shutting down: send the request to another"))
            }
            () = sleep_until(until) => {
                let seconds = since.elapsed().as_secs();
                let text = format!("model {model} was not ready within {seconds} s: retry later, or raise the coordinators' hold_timeout_s; `helixflow model list` shows why");
                Err(RequestError::new(reason, text))
            }
            () = next_try => Ok(()),
        }
    }
}

impl Drop for HeldRequest {
    fn drop(&mut self) {
        if let Some(queue) = self.queue.models.lock().get_mut(&self.model) {
            queue.held.remove(&self.serial);
        }
    }
}
