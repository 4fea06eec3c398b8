//! Redis backend for rate limits and quotas: a single server, Redis Sentinel or Redis Cluster. Each request costs one round
//! trip. All keys of a tenant are in one hash slot, so one script reads and updates them atomically.

mod connector;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use futures::{StreamExt, stream};
use helixflow_env::config::ConfigError;
use helixflow_env::{Disk, Randomness};
use helixflow_model::TenantId;
use helixflow_policy::quotas::{Level, QuotaExceeded, QuotaKind};
use helixflow_policy::state::{Consumer, Quota};
use parking_lot::Mutex;
use redis::aio::MultiplexedConnection;
use redis::cluster_async::ClusterConnection;
use redis::{FromRedisValue, IntoConnectionInfo, Script, ScriptInvocation};
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;

use super::{AppliedQuotas, OnRedisFailure, RedisConfig, Used};
use connector::{CONNECT_TIMEOUT, RedisConnector};

/// How long a request waits for Redis: far longer than a round trip within a region.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(250);
/// The pause before the next attempt to connect. A failover takes some seconds.
const CONNECT_PAUSE: Duration = Duration::from_millis(200);
/// How long a request counts as running after it was heard of last.
const RUNNING_LIFE: Duration = Duration::from_secs(60);
/// The most messages that wait for Redis, and those that are on their way at the same time.
const MAX_NEWS: usize = 16_384;
const MAX_AT_ONCE: usize = 64;
/// How often Redis is told what it has missed, and of how many consumers at most.
const MISSED_INTERVAL: Duration = Duration::from_secs(1);
const MAX_MISSED: usize = 65_536;
/// How often the search for a tenant's counters begins again.
const MAX_SCAN_FAILURES: u32 = 5;

pub(super) fn check_urls(urls: &[String]) -> Result<(), ConfigError> {
    if urls.is_empty() || urls.iter().any(|url| url.as_str().into_connection_info().is_err()) {
        let problem = "give at least one address such as redis://HOST:6379".to_owned();
        return Err(ConfigError::Value { key: "redis.urls", problem });
    }
    Ok(())
}

/// A Redis that cannot be used as configured.
#[derive(Debug, thiserror::Error)]
pub enum RedisError {
    /// A file cannot be read.
    #[error("redis.{key}: {path} cannot be read: check the path and its permissions")]
    File {
        /// The key that names the file.
        key: &'static str,
        /// The file.
        path: PathBuf,
        /// Why.
        source: std::io::Error,
    },
    /// A file for TLS has the wrong content.
    #[error("redis.{key}: name a file that has the {what} in PEM")]
    NoPem {
        /// The key that names the file.
        key: &'static str,
        /// What the file lacks.
        what: &'static str,
    },
}

/// A way to the server that has a key.
#[derive(Clone)]
enum Connection {
    One(MultiplexedConnection),
    /// It follows the cluster by itself.
    Cluster(ClusterConnection),
}

impl Connection {
    async fn invoke<T: FromRedisValue>(self, call: &ScriptInvocation<'_>) -> Result<T, String> {
        let answer = async {
            match self {
                Self::One(mut server) => call.invoke_async(&mut server).await,
                Self::Cluster(mut cluster) => call.invoke_async(&mut cluster).await,
            }
        };

        match timeout(ANSWER_TIMEOUT, answer).await {
            Ok(answer) => answer.map_err(|error: redis::RedisError| error.to_string()),
            Err(_) => Err("no answer in time".to_owned()),
        }
    }
}

/// The place of a request among those that run at the same time. It ends when this is dropped, also while Redis is still asked.
pub(super) struct Place {
    redis: Arc<RedisCounters>,
    quotas: AppliedQuotas,
    id: String,
    is_taken: bool,
    pub(super) levels: [Option<Level>; 2],
}

impl Place {
    /// Counts tokens of the request, and keeps its place for a further minute.
    pub(super) fn spend(&self, used: Used) {
        self.send(used, false);
    }

    fn send(&self, used: Used, has_ended: bool) {
        let news = News { quotas: Arc::clone(&self.quotas), request: self.id.clone(), used, has_ended };
        if self.redis.news.try_send(news).is_err() {
            self.redis.miss(&self.quotas, used);
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        if self.is_taken {
            self.send(Used::default(), true);
        }
    }
}

/// What Redis is told about a running request.
struct News {
    quotas: AppliedQuotas,
    request: String,
    used: Used,
    has_ended: bool,
}

/// Counts in Redis.
pub struct RedisCounters {
    config: RedisConfig,
    disk: Arc<dyn Disk>,
    script: Script,
    /// With its number among the connections of this process.
    connection: Mutex<Option<(u64, Connection)>>,
    /// The number of the last connection that has failed.
    broken: watch::Sender<u64>,
    /// Whether the last call had an answer; true at first, so that a failure is told.
    answers: AtomicBool,
    /// What was used while Redis did not answer.
    missed: Mutex<BTreeMap<Consumer, Used>>,
    news: mpsc::Sender<News>,
    /// Names requests: the first half belongs to this process.
    process: u64,
    requests: AtomicU64,
}

impl RedisCounters {
    /// Returns it with the task that connects it, which has to run.
    pub fn new(
        config: RedisConfig,
        disk: Arc<dyn Disk>,
        random: &dyn Randomness,
    ) -> Result<(Arc<Self>, impl Future<Output = ()> + use<>), RedisError> {
        RedisConnector::read(&config, disk.as_ref())?;
        let (news, told) = mpsc::channel(MAX_NEWS);
        let counters = Arc::new(Self {
            config,
            disk,
            script: Script::new(include_str!("redis.lua")),
            connection: Mutex::default(),
            broken: watch::channel(0).0,
            answers: AtomicBool::new(true),
            missed: Mutex::default(),
            news,
            process: random.next_u64(),
            requests: AtomicU64::new(0),
        });

        let connecting = Arc::clone(&counters);
        let telling = Arc::clone(&counters);
        let tell = ReceiverStream::new(told).for_each_concurrent(MAX_AT_ONCE, move |news| {
            let counters = Arc::clone(&telling);
            async move { counters.tell(news).await }
        });
        Ok((counters, async move {
            tokio::join!(connecting.keep_connected(), tell);
        }))
    }

    async fn keep_connected(&self) {
        for number in 1.. {
            match timeout(CONNECT_TIMEOUT * 2, self.connect()).await {
                Ok(Ok(connection)) => self.use_connection(number, connection).await,
                Ok(Err(error)) => self.note_failure(&error),
                Err(_) => self.note_failure("connection timed out"),
            }
            sleep(CONNECT_PAUSE).await;
        }
    }

    /// Counts by this connection until it breaks.
    async fn use_connection(&self, number: u64, connection: Connection) {
        if !self.tell_missed(&connection).await {
            return;
        }

        tracing::info!("connected to Redis for rate limits and quotas");
        *self.connection.lock() = Some((number, connection.clone()));
        self.note_answer();
        let mut broken = self.broken.subscribe();

        // A cluster may lose one of its masters and go on.
        while timeout(MISSED_INTERVAL, broken.wait_for(|broken| *broken == number)).await.is_err() {
            self.tell_missed(&connection).await;
        }

        *self.connection.lock() = None;
    }

    /// Tells operators once when Redis begins to fail.
    fn note_failure(&self, problem: &str) {
        if self.answers.swap(false, Relaxed) {
            tracing::warn!(problem, on_failure = ?self.config.on_failure, "Redis is unavailable for rate limits and quotas");
        }
        metrics::gauge!("helixflow_redis_up").set(0.0);
    }

    fn note_answer(&self) {
        self.answers.store(true, Relaxed);
        metrics::gauge!("helixflow_redis_up").set(1.0);
    }

    async fn connect(&self) -> Result<Connection, String> {
        let connector =
            RedisConnector::read(&self.config, self.disk.as_ref()).map_err(|error| error.to_string())?;
        connector.connect().await.map_err(|error| match error.to_string() {
            problem if problem.contains("CertificateRequired") => {
                format!("{problem}: set redis.certificate and redis.key")
            }
            problem => problem,
        })
    }

    /// Notes what was used while Redis did not answer: it is told later.
    pub(super) fn miss(&self, quotas: &AppliedQuotas, used: Used) {
        if used.requests > 0 || used.tokens > 0 {
            quotas.iter().for_each(|(consumer, _)| self.miss_one(consumer.clone(), used));
        }
    }

    fn miss_one(&self, consumer: Consumer, used: Used) {
        let mut missed = self.missed.lock();
        if missed.len() < MAX_MISSED || missed.contains_key(&consumer) {
            let known = missed.entry(consumer).or_default();
            known.requests += used.requests;
            known.tokens += used.tokens;
        }
    }

    /// Tells Redis what was used while it did not answer. Returns whether it still answers.
    async fn tell_missed(&self, connection: &Connection) -> bool {
        let missed = std::mem::take(&mut *self.missed.lock());
        let answers = AtomicBool::new(true);
        let tell = async |(consumer, used): (Consumer, Used)| {
            let is_told = answers.load(Relaxed)
                && self.call(connection.clone(), [&consumer], &report("", used, true)).await.is_ok();
            if !is_told {
                answers.store(false, Relaxed);
                self.miss_one(consumer, used);
            }
        };
        stream::iter(missed).for_each_concurrent(MAX_AT_ONCE, tell).await;
        answers.into_inner()
    }

    /// Runs the script. An error ends the use of a connection to one server.
    async fn run(&self, quotas: &AppliedQuotas, arguments: &[String]) -> Option<Vec<i64>> {
        let (number, connection) = self.connection.lock().clone()?;
        let consumers = quotas.iter().map(|(consumer, _)| consumer);
        let problem = match self.call(connection.clone(), consumers, arguments).await {
            Ok(answer) => {
                if !self.answers.load(Relaxed) {
                    self.note_answer();
                }
                return Some(answer);
            }
            Err(problem) => problem,
        };
        self.note_failure(&problem);
        metrics::counter!("helixflow_redis_failures_total").increment(1);

        if matches!(connection, Connection::One(_)) {
            self.broken.send_replace(number);
        }

        None
    }

    async fn call(
        &self,
        connection: Connection,
        consumers: impl IntoIterator<Item = &Consumer>,
        arguments: &[String],
    ) -> Result<Vec<i64>, String> {
        let mut call = self.script.prepare_invoke();
        for consumer in consumers {
            for counted in ["requests", "tokens", "running"] {
                call.key(key(consumer, counted));
            }
        }

        for argument in arguments {
            call.arg(argument);
        }

        connection.invoke(&call).await
    }

    /// Returns the number of a tenant's counters, and removes them if `erases`.
    pub async fn find_tenant(&self, tenant: &TenantId, erases: bool) -> Result<u64, String> {
        let script = Script::new(include_str!("redis_erase.lua"));
        let any_key = key(&Consumer::Tenant(tenant.clone()), "requests");
        let mut cursor = 0_u64;
        let mut count = 0;
        let mut failures = 0;
        loop {
            let mut call = script.key(&any_key);
            call.arg(cursor).arg(format!("helixflow:{{{tenant}}}:*")).arg(u8::from(erases));
            let connection = self.connection.lock().clone();
            let page: Result<(u64, u64), String> = match connection {
                Some((_, connection)) => connection.invoke(&call).await,
                None => Err("it does not answer: try again".to_owned()),
            };

            match page {
                Ok((0, found)) => return Ok(count + found),
                Ok((next, found)) => {
                    cursor = next;
                    count += found;
                }
                Err(problem) if failures == MAX_SCAN_FAILURES => return Err(problem),
                Err(_) => {
                    // The next server may be another one, with other cursors.
                    cursor = 0;
                    failures += 1;
                    sleep(CONNECT_TIMEOUT).await;
                }
            }
        }
    }

    /// Admits a request, or says which quota it exceeds. Without an answer it returns what holds then.
    pub(super) async fn admit(
        self: &Arc<Self>,
        quotas: &AppliedQuotas,
    ) -> Result<Result<Place, QuotaExceeded>, OnRedisFailure> {
        let id = format!("{:016x}-{}", self.process, self.requests.fetch_add(1, Relaxed));
        let mut arguments = vec!["admit".to_owned(), id.clone(), RUNNING_LIFE.as_millis().to_string()];
        for (_, quota) in quotas.iter() {
            arguments.extend(limits(quota).map(|limit| limit.map_or(-1, |limit| limit as i64).to_string()));
        }

        let redis = Arc::clone(self);
        let quotas = Arc::clone(quotas);
        let mut place = Place { redis, quotas, id, is_taken: true, levels: [None, None] };
        let answer = self.run(&place.quotas, &arguments).await.ok_or(self.config.on_failure)?;
        match answer.as_slice() {
            [0, used @ ..] => {
                place.levels = tightest(&place.quotas, used);
                Ok(Ok(place))
            }
            [which, free_in_ms] => {
                place.is_taken = false;
                exceeded(&place.quotas, *which, *free_in_ms).map(Err).ok_or(self.config.on_failure)
            }
            _ => Err(self.config.on_failure),
        }
    }

    async fn tell(&self, News { quotas, request, used, has_ended }: News) {
        if self.run(&quotas, &report(&request, used, has_ended)).await.is_none() {
            self.miss(&quotas, used);
        }
    }
}

/// Returns the arguments by which the script counts what a request has used.
fn report(request: &str, used: Used, has_ended: bool) -> [String; 6] {
    let life = RUNNING_LIFE.as_millis().to_string();
    let ended = u8::from(has_ended).to_string();
    let [requests, tokens] = [used.requests, used.tokens].map(|number| number.to_string());
    ["spend".to_owned(), request.to_owned(), life, tokens, ended, requests]
}

/// Returns the key of a counter. What stands in braces selects the slot, so a tenant's name must contain none: no id does.
fn key(consumer: &Consumer, counted: &str) -> String {
    let tenant = consumer.tenant();
    match consumer {
        Consumer::Tenant(_) => format!("helixflow:{{{tenant}}}:tenant:{counted}"),
        Consumer::User(_, user) => format!("helixflow:{{{tenant}}}:user:{user}:{counted}"),
        Consumer::Key(_, key) => format!("helixflow:{{{tenant}}}:key:{key}:{counted}"),
    }
}

/// Returns the limits in the order of the script's keys.
fn limits(quota: &Quota) -> [Option<u64>; 3] {
    let Quota { requests_per_minute, tokens_per_minute, concurrent_requests, .. } = quota;
    [requests_per_minute.map(u64::from), *tokens_per_minute, concurrent_requests.map(u64::from)]
}

/// Returns the exceeded quota at a place of the script's keys, counted from 1.
fn exceeded(quotas: &AppliedQuotas, which: i64, free_in_ms: i64) -> Option<QuotaExceeded> {
    let index = usize::try_from(which).ok()?.checked_sub(1)?;
    let (consumer, quota) = quotas.get(index / 3)?;
    let kinds = [QuotaKind::Requests, QuotaKind::Tokens, QuotaKind::Concurrent];
    Some(QuotaExceeded {
        consumer: consumer.clone(),
        kind: *kinds.get(index % 3)?,
        limit: (*limits(quota).get(index % 3)?)?,
        free_in: Duration::from_millis(u64::try_from(free_in_ms).unwrap_or(0)).min(RUNNING_LIFE),
        may_pass: false,
    })
}

/// Returns what is left of the requests and of the tokens of a minute, where there is least. For each consumer, `used` has the requests and the
/// tokens.
fn tightest(quotas: &AppliedQuotas, used: &[i64]) -> [Option<Level>; 2] {
    let level = |which: usize| {
        let levels = quotas.iter().zip(used.chunks_exact(2)).filter_map(|((_, quota), used)| {
            let limit = (*limits(quota).get(which)?)?;
            Some(Level::new(limit, u64::try_from(*used.get(which)?).unwrap_or(0)))
        });
        levels.min_by_key(|level| level.remaining)
    };
    [level(0), level(1)]
}
