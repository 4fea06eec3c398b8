//! Rate limits and quotas of tenants, users and keys: admits requests and counts their usage.
//!
//! A request takes from the shares that this coordinator has got from the leader, or is counted in Redis where that is configured.
//! A running request is never cut off: its tokens count, and hold back the next ones.

mod lines;
#[cfg_attr(not(feature = "redis"), path = "redis_disabled.rs")]
mod redis;
mod redis_config;

use std::sync::Arc;
use std::time::Duration;

use helixflow_env::WallClock;
use helixflow_model::{FairLimit, TenantId, UnixMillis};
use helixflow_policy::quotas::{ExemptResumes, Level, LineLedger, QuotaExceeded, QuotaKind, Shares};
use helixflow_policy::state::{ClusterState, Consumer, Month, Quota};
use helixflow_proto::context::CallContext;
use helixflow_proto::error::Reason;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tonic::metadata::{AsciiMetadataKey, MetadataMap};

pub(crate) use lines::LineReservation;
use redis::Place;
pub use redis::{RedisCounters, RedisError};
pub use redis_config::{OnRedisFailure, RedisConfig, RedisMode};

use crate::request::error::{QuotaDetails, RequestError};

/// The most requests that wait for the leader at one coordinator.
pub const MAX_WAITING: usize = 4096;
/// How often a running request tells what it has used.
const SPEND_INTERVAL: Duration = Duration::from_secs(1);

/// The quotas that a request counts towards.
pub type AppliedQuotas = Arc<[(Consumer, Quota)]>;

/// What a consumer has used.
#[derive(Clone, Copy, Default)]
#[cfg_attr(not(feature = "redis"), expect(dead_code, reason = "only Redis is told of requests"))]
struct Used {
    requests: u64,
    tokens: u64,
}

/// A request that needs more than this coordinator holds.
pub struct Waiting {
    /// The quotas that it counts towards.
    pub quotas: AppliedQuotas,
    /// When it began to wait.
    pub since: Instant,
    /// Where the decision goes.
    pub answer: oneshot::Sender<Result<Admission, QuotaExceeded>>,
}

/// Why a request asks for admission.
#[derive(Clone, Copy)]
pub(crate) enum Arrival {
    /// It is new.
    New,
    /// It reads, cancels or deletes a file or a batch, which no limit may prevent.
    Management,
    /// It resumes a stream, as its tags prove.
    Resumed {
        /// A hash of the stream's tenant and id.
        stream: u128,
        /// When the stream began.
        began_unix_ms: i64,
    },
}

/// Admits requests. Shared by the threads of the gateway.
pub struct Quotas {
    state: watch::Receiver<Arc<ClusterState>>,
    clock: Arc<dyn WallClock>,
    origin: Instant,
    shares: Mutex<Shares>,
    resumes: Mutex<ExemptResumes>,
    lines: Mutex<LineLedger>,
    waiting: mpsc::Sender<Waiting>,
    /// The places in `waiting`, which has room for this limit's reserve.
    places: FairLimit<TenantId>,
    redis: Option<Arc<RedisCounters>>,
}

impl Quotas {
    /// Returns it with the requests that will wait for the leader.
    pub fn new(
        state: watch::Receiver<Arc<ClusterState>>,
        clock: Arc<dyn WallClock>,
        redis: Option<Arc<RedisCounters>>,
    ) -> (Arc<Self>, mpsc::Receiver<Waiting>) {
        let (waiting, asked) = mpsc::channel(MAX_WAITING);
        let origin = Instant::now();
        let places = FairLimit::new(MAX_WAITING * 2 / 3);
        (
            Arc::new(Self {
                state,
                clock,
                origin,
                shares: Mutex::default(),
                resumes: Mutex::default(),
                lines: Mutex::default(),
                waiting,
                places,
                redis,
            }),
            asked,
        )
    }

    /// Locks the shares that this coordinator holds.
    pub fn shares(&self) -> MutexGuard<'_, Shares> {
        self.shares.lock()
    }

    /// Returns the time on the clock of the shares.
    pub fn now(&self) -> Duration {
        self.origin.elapsed()
    }

    /// Admits a request, or says which quota it exceeds. One without quotas never waits.
    pub(crate) async fn admit(
        self: &Arc<Self>,
        context: &CallContext,
        arrival: Arrival,
    ) -> Result<Admission, RequestError> {
        let resumed = match arrival {
            Arrival::New => None,
            Arrival::Management => return Ok(Admission::default()),
            Arrival::Resumed { stream, began_unix_ms } => Some((stream, began_unix_ms)),
        };

        let state = Arc::clone(&self.state.borrow());
        let quotas = state.quotas_of(&context.tenant, context.user.as_deref(), context.key.as_ref());
        if quotas.is_empty() {
            return Ok(Admission::default());
        }

        let quotas: AppliedQuotas = quotas.into();
        if resumed.is_some_and(|(stream, began_unix_ms)| self.begin_exempt(&quotas, stream, began_unix_ms)) {
            let mut admission = self.admission(quotas);
            admission.0.iter_mut().for_each(|admitted| admitted.is_exempt = true);
            return Ok(admission);
        }

        let admitted = match (self.check_month(&quotas, &state), &self.redis) {
            (Err(exceeded), _) => Err(exceeded),
            (Ok(()), Some(redis)) => self.count_in_redis(redis, quotas, &context.tenant).await?,
            (Ok(()), None) => self.take_shares(quotas, &context.tenant).await?,
        };

        admitted.map_err(|exceeded| {
            let kind: &'static str = exceeded.kind.into();
            metrics::counter!("helixflow_quota_refusals_total", "quota" => kind).increment(1);
            refusal(&exceeded)
        })
    }

    /// Counts a resumed stream as running if it needs no new admission.
    fn begin_exempt(&self, quotas: &AppliedQuotas, stream: u128, began_unix_ms: i64) -> bool {
        let age = u64::try_from(self.clock.now_unix_ms().saturating_sub(began_unix_ms)).unwrap_or(0);
        let mut shares = self.shares.lock();
        let is_exempt = shares.is_below_concurrency(quotas)
            && self.resumes.lock().take(stream, Duration::from_millis(age));
        if is_exempt {
            shares.begin(quotas, 0);
        }

        is_exempt
    }

    async fn count_in_redis(
        self: &Arc<Self>,
        redis: &Arc<RedisCounters>,
        quotas: AppliedQuotas,
        tenant: &TenantId,
    ) -> Result<Result<Admission, QuotaExceeded>, RequestError> {
        let place = match redis.admit(&quotas).await {
            Ok(Ok(place)) => Some(place),
            Ok(Err(exceeded)) => return Ok(Err(exceeded)),
            Err(OnRedisFailure::Open) => None,
            Err(OnRedisFailure::Closed) => {
                let text = "Redis, which stores the quota counters, does not answer: try again shortly";
                return Err(RequestError::new(Reason::QuotaUnknown, text));
            }
            Err(OnRedisFailure::Shares) => {
                let admitted = self.take_shares(Arc::clone(&quotas), tenant).await;
                if let Ok(Ok(_)) = &admitted {
                    redis.miss(&quotas, Used { requests: 1, tokens: 0 });
                }
                return admitted;
            }
        };

        if place.is_none() {
            redis.miss(&quotas, Used { requests: 1, tokens: 0 });
        }

        // The leader has to know, for the tokens of the month and in case that Redis fails.
        self.shares.lock().begin(&quotas, 1);
        Ok(Ok(self.admission_with(quotas, place)))
    }

    /// Takes shares that this coordinator holds, or waits for some.
    async fn take_shares(
        self: &Arc<Self>,
        quotas: AppliedQuotas,
        tenant: &TenantId,
    ) -> Result<Result<Admission, QuotaExceeded>, RequestError> {
        let taken = self.shares.lock().admit(&quotas, self.now());
        match taken {
            Ok(()) => return Ok(Ok(self.admission(quotas))),
            Err(exceeded) if !exceeded.may_pass => return Ok(Err(exceeded)),
            Err(_) => {}
        }

        let (answer, answered) = oneshot::channel();
        let waiting = Waiting { quotas, since: Instant::now(), answer };

        let full = || {
            RequestError::new(
                Reason::QueueFull,
                "too many requests are waiting for a quota check: try again shortly",
            )
        };
        let _place = self.places.try_acquire(tenant, 1).ok_or_else(full)?;
        self.waiting.try_send(waiting).map_err(|_| full())?;

        answered.await.map_err(|_| {
            RequestError::new(
                Reason::Draining,
                "this coordinator is shutting down: send the request to another",
            )
        })
    }

    fn check_month(&self, quotas: &AppliedQuotas, state: &ClusterState) -> Result<(), QuotaExceeded> {
        let month = self.month();
        let exceeded = |(consumer, quota): &(Consumer, Quota)| {
            let limit = quota.tokens_per_month?;
            (state.used_in(month, consumer) >= limit).then(|| QuotaExceeded {
                consumer: consumer.clone(),
                kind: QuotaKind::Month,
                limit,
                free_in: Duration::ZERO,
                may_pass: false,
            })
        };
        quotas.iter().find_map(exceeded).map_or(Ok(()), Err)
    }

    /// Returns the current month.
    pub fn month(&self) -> Month {
        Month::of(UnixMillis(u64::try_from(self.clock.now_unix_ms()).unwrap_or(0)))
    }

    /// Returns the admission of a request whose shares are taken.
    pub fn admission(self: &Arc<Self>, quotas: AppliedQuotas) -> Admission {
        self.admission_with(quotas, None)
    }

    fn admission_with(self: &Arc<Self>, quotas: AppliedQuotas, place: Option<Place>) -> Admission {
        let by = Arc::clone(self);
        let now = Instant::now();
        Admission(Some(Admitted {
            by,
            quotas,
            place,
            is_exempt: false,
            counts_tokens: true,
            prompt_tokens: 0,
            unspent: 0,
            spent_at: now,
        }))
    }
}

/// A request that may run. It counts as running until this is dropped.
#[derive(Default)]
pub struct Admission(Option<Admitted>);

struct Admitted {
    by: Arc<Quotas>,
    quotas: AppliedQuotas,
    /// Its place in Redis, if that has admitted it.
    place: Option<Place>,
    /// Whether it resumes a stream whose prompt was counted before.
    is_exempt: bool,
    counts_tokens: bool,
    /// An estimate, until they are counted.
    prompt_tokens: u64,
    /// Tokens that were not told yet.
    unspent: u64,
    spent_at: Instant,
}

impl Admission {
    /// Counts no tokens. A batch charges those of the run that becomes a line's result, as it records them.
    pub(crate) fn leave_tokens_to_batch(&mut self) {
        self.0.iter_mut().for_each(|admitted| admitted.counts_tokens = false);
    }

    /// Counts a prompt by this estimate, unless its tokens become known.
    pub(crate) fn begin(&mut self, prompt_tokens: u32) {
        if let Some(admitted) = self.0.as_mut().filter(|admitted| !admitted.is_exempt) {
            admitted.prompt_tokens = prompt_tokens.into();
        }
    }

    /// Counts the tokens of the prompt, unless it was counted by the coordinator that began the answer.
    pub(crate) fn spend_prompt(&mut self, tokens: u32, cached: u32) {
        if let Some(admitted) = &mut self.0
            && std::mem::take(&mut admitted.prompt_tokens) > 0
            && let Some((consumer, _)) = admitted.quotas.first()
        {
            admitted.unspent += u64::from(admitted.by.state.borrow().charged_prompt_tokens(
                consumer.tenant(),
                tokens,
                cached,
            ));
        }
    }

    /// Counts tokens of the answer, and shows that the request still runs.
    pub(crate) fn spend(&mut self, tokens: u64, now: Instant) {
        let Some(admitted) = &mut self.0 else { return };
        admitted.unspent += tokens;
        if now - admitted.spent_at >= SPEND_INTERVAL {
            admitted.spent_at = now;
            admitted.tell();
        }
    }

    /// Returns how much is left, as clients of the field read it.
    pub(crate) fn headers(&self) -> MetadataMap {
        let Some(admitted) = &self.0 else { return MetadataMap::new() };
        let levels = match &admitted.place {
            Some(place) => place.levels,
            None => admitted.by.shares.lock().levels(&admitted.quotas),
        };
        level_headers(levels)
    }
}

impl Admitted {
    fn tell(&mut self) {
        let used =
            Used { requests: 0, tokens: std::mem::take(&mut self.unspent) * u64::from(self.counts_tokens) };
        self.by.shares.lock().spend(&self.quotas, used.tokens);
        match (&self.place, &self.by.redis) {
            (Some(place), _) => place.spend(used),
            (None, Some(redis)) => redis.miss(&self.quotas, used),
            (None, None) => {}
        }
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        self.unspent += self.prompt_tokens;
        if self.unspent > 0 {
            self.tell();
        }
        self.by.shares.lock().end(&self.quotas);
    }
}

fn level_headers([requests, tokens]: [Option<Level>; 2]) -> MetadataMap {
    let mut headers = MetadataMap::new();
    for (what, level) in [("requests", requests), ("tokens", tokens)] {
        let Some(Level { limit, remaining }) = level else { continue };

        // In a sliding window, this request itself counts for a minute.
        let values = [
            ("limit", limit.to_string()),
            ("remaining", remaining.to_string()),
            ("reset", "1m0s".to_owned()),
        ];

        for (which, value) in values {
            let key = AsciiMetadataKey::from_bytes(format!("x-ratelimit-{which}-{what}").as_bytes());
            if let Ok(key) = key
                && let Ok(value) = value.parse()
            {
                headers.insert(key, value);
            }
        }
    }

    headers
}

/// Returns the refusal of a request, which says when another one fits.
fn refusal(exceeded: &QuotaExceeded) -> RequestError {
    let QuotaExceeded { consumer, kind, limit, free_in, .. } = exceeded;
    let reason =
        if *kind == QuotaKind::Month { Reason::InsufficientQuota } else { Reason::RateLimitExceeded };
    let retry_after = (*kind != QuotaKind::Month).then_some(*free_in);

    let level = Some(Level::new(*limit, *limit));
    let levels = match kind {
        QuotaKind::Requests => [level, None],
        QuotaKind::Tokens => [None, level],
        QuotaKind::Concurrent | QuotaKind::Month => [None, None],
    };
    let quota = QuotaDetails { subject: consumer.to_string(), retry_after, headers: level_headers(levels) };
    RequestError { quota: Some(Box::new(quota)), ..RequestError::new(reason, exceeded.to_string()) }
}
