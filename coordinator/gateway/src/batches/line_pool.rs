//! Runs the lines of one batch, as many at once as its model and its tenant's limits have room for.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use helixflow_model::LoadReport;
use helixflow_policy::attempts::{AttemptBudget, AttemptFailure};
use helixflow_policy::batch::{Backlog, LineSizes, ModelLoad, Pacer};
use helixflow_policy::quotas::LineLimit;
use helixflow_policy::state::{BatchEnd, BatchRecord, BatchStep, FileKind, LineProblem};
use helixflow_proto::error::Reason;
use helixflow_proto::v1::RecordEntry;
use helixflow_records::entry::CANCELLED;
use parking_lot::Mutex;
use tokio::task::{AbortHandle, Id, JoinError, JoinSet};
use tokio::time::{Instant, sleep};

use super::input::{LineRequest, Lines};
use super::job::MODEL_NOT_FOUND;
use super::line::{Answer, LineCall, ResultLine, context};
use super::results::Results;
use super::runner::{Claim, LineMemory, Runner};
use crate::accounting::cost::RequestCost;
use crate::accounting::usage::{DeferredUsage, RequestUsage};
use crate::admission::quotas::LineReservation;
use crate::dispatch::attempts::BatchLine;
use crate::dispatch::model_name::ModelName;
use crate::request::error::RequestError;
use crate::request::target::Target;

/// The longest time between two looks at the load.
const TICK: Duration = Duration::from_millis(50);
/// The abortions after which a request may finish.
const MAX_YIELDS: u32 = 3;
/// The pause of a batch after a refusal or a failure.
const PAUSE: Duration = Duration::from_secs(1);
/// A batch that has run nothing for this long says why, and gives its place to another.
const IDLE_TIME: Duration = Duration::from_secs(3);
/// Bounds on the running requests of one batch.
const MAX_RUNNING: usize = 1024;
const MAX_RUNNING_BYTES: usize = 64 << 20;

const NO_REPLICA: &str = "the model has no ready replica for it: `helixflow status` shows why";
const NO_CAPACITY: &str = "other requests leave no spare capacity: add replicas";
const RATE_LIMITED: &str = "it has used its share of the tenant's rate limits: ask an admin to raise them";
const NO_ROOM: &str = "the tenant's files and results have reached 20 GiB: delete some files";

struct Task {
    /// The position among the requests, and the number of the line.
    index: u32,
    line: u32,
    request: LineRequest,
    budget: AttemptBudget,
    yields: u32,
    /// The record of a run that the end of the batch has aborted.
    usage: Option<RecordEntry>,
    _memory: Option<LineMemory>,
}

struct Run {
    task: Task,
    line: BatchLine,
    handle: AbortHandle,
    began: Instant,
    _reservation: Option<LineReservation>,
}

pub(super) struct LinePool {
    runner: Arc<Runner>,
    results: Results,
    model: ModelName,
    lines: Lines,
    /// The number of requests that have been read.
    read: u32,
    /// The requests that run, and those that wait for another run.
    running: BTreeMap<u32, Run>,
    waiting: Vec<Task>,
    runs: JoinSet<Answer>,
    paused_until: Instant,
    pacer: Pacer,
    began: Instant,
    /// The durations of the answered requests, and their number.
    answered: (Duration, u32),
    sizes: LineSizes,
    /// The latest reason why a request could not start.
    waiting_reason: &'static str,
    /// The last time at which a request got its result, or had been running for a while.
    last_work: Instant,
}

impl LinePool {
    pub(super) fn new(runner: Arc<Runner>, results: Results, model: String) -> Self {
        Self {
            lines: Lines::new(runner.batches.content(&results.batch.input, FileKind::Input)),
            runner,
            results,
            model: ModelName::any_version(model),
            read: 0,
            running: BTreeMap::new(),
            waiting: Vec::new(),
            runs: JoinSet::new(),
            paused_until: Instant::now(),
            pacer: Pacer::default(),
            began: Instant::now(),
            answered: Default::default(),
            sizes: LineSizes::default(),
            waiting_reason: NO_CAPACITY,
            last_work: Instant::now(),
        }
    }

    /// Runs until the batch ends or gives up its place.
    pub(super) async fn run(mut self) -> Result<(), RequestError> {
        while self.results.count() < self.results.batch.total {
            let Some(batch) = self.results.current() else { return Ok(()) };
            if let Some(end) = batch.interruption(self.runner.batches.now()) {
                return self.give_up(end, batch.explain(end)).await;
            }

            let (start_below, keep) = match self
                .runner
                .dispatch
                .find_model(&self.model, &context(&batch, 0))
                .await
            {
                Ok(target) => self.limits(&target),
                Err(error) if error.reason.is_retryable() => (0, usize::MAX),
                Err(_) => {
                    let message = "the model is no longer served to the tenant: send the unfinished requests to another";
                    return self
                        .give_up(BatchEnd::Failed, Some(LineProblem::of_batch(MODEL_NOT_FOUND, message)))
                        .await;
                }
            };
            self.yield_to(keep);
            self.fill(start_below).await?;

            tokio::select! {
                Some(ended) = self.runs.join_next_with_id() => self.finish(ended),
                () = sleep(TICK) => {}
            }

            self.results.commit_if_due().await?;
            if self.report_idleness(&batch).await && self.runner.park(&batch) {
                return self.results.commit().await;
            }
        }

        self.results.commit().await?;
        self.results.step(BatchStep::End(BatchEnd::Completed, Vec::new())).await.map(drop)
    }

    /// Records why the batch is waiting, and clears the reason when it runs again. Returns whether the batch is idle.
    async fn report_idleness(&mut self, batch: &BatchRecord) -> bool {
        if self.running.values().any(|run| run.began.elapsed() >= PAUSE) {
            self.last_work = Instant::now();
        }

        let is_idle = self.running.is_empty() && self.last_work.elapsed() >= IDLE_TIME;
        let works = self.last_work > self.began + TICK && self.last_work.elapsed() < PAUSE;
        if is_idle || (works && batch.waiting_reason.is_some()) {
            self.runner.batches.set_waiting_reason(&batch.id, is_idle.then_some(self.waiting_reason)).await;
        }

        is_idle
    }

    /// Reports the batch's need, and returns its part of the model's pace.
    fn limits(&mut self, target: &Target) -> (usize, usize) {
        let snapshot = self.runner.dispatch.current.load();
        let batch = &self.results.batch;
        let now = self.runner.batches.now();
        let regions = snapshot.permitted_regions(&batch.tenant);
        let ready = || {
            snapshot
                .table
                .ready(&target.model)
                .filter(|candidate| regions.is_none_or(|regions| regions.contains(candidate.region())))
        };

        let reports: Vec<LoadReport> = ready().map(|candidate| candidate.load).collect();
        let backlog = Backlog {
            requests: batch.unfinished(),
            duration: self.answered.0.checked_div(self.answered.1),
            age: Duration::from_millis(now.0.saturating_sub(batch.created.0)),
            left: Duration::from_millis(batch.deadline.0.saturating_sub(now.0)),
        };

        let running = self.running.len() as u32;
        let could_run_more = backlog.requests > running
            && ![RATE_LIMITED, NO_ROOM].contains(&self.waiting_reason)
            && Instant::now() >= self.paused_until;

        let replicas = reports.first().map_or(0.0, |like| backlog.replicas(like));
        let replicas = snapshot.wakes(target, &batch.tenant).then_some(replicas);
        let all = self.runner.claim(
            &batch.id,
            &target.model,
            Claim { running, hungry_since: could_run_more.then_some(self.last_work), replicas },
        );

        let in_flight = ready().map(|candidate| snapshot.in_flight(candidate.rank).requests).sum();

        // An aborted run is in flight until its task has ended.
        let own = all.running + (self.runs.len() as u32 - running);
        let pace = self.pacer.pace(
            ModelLoad { reports: &reports, in_flight, own },
            backlog.is_urgent(&reports),
            self.began.elapsed(),
        );

        let of_others = all.running - running;
        let start_below = pace
            .start_below
            .div_ceil(all.hungry.max(1))
            .min(pace.start_below.saturating_sub(of_others + all.ahead));
        if start_below <= running {
            self.waiting_reason = if reports.is_empty() { NO_REPLICA } else { NO_CAPACITY };
        }

        (start_below as usize, pace.keep.saturating_sub(of_others) as usize)
    }

    /// Aborts the newest requests, which have cost the least. That is planned, so it costs them neither an attempt nor tokens.
    fn yield_to(&mut self, keep: usize) {
        let newest = self
            .running
            .values()
            .rev()
            .filter(|run| run.task.yields < MAX_YIELDS && !run.handle.is_finished());

        let surplus: Vec<u32> =
            newest.take(self.running.len().saturating_sub(keep)).map(|run| run.task.index).collect();
        for Run { task, line, handle, .. } in surplus.iter().filter_map(|index| self.running.remove(index)) {
            handle.abort();
            self.waiting.push(Task { yields: task.yields + 1, budget: *line.budget.lock(), ..task });
            self.paused_until = Instant::now() + PAUSE;
        }
    }

    async fn fill(&mut self, limit: usize) -> Result<(), RequestError> {
        while self.running.len() < limit.min(MAX_RUNNING)
            && self.running.values().map(|run| run.task.request.body.len()).sum::<usize>() < MAX_RUNNING_BYTES
            && Instant::now() >= self.paused_until
        {
            // Before reading, which after a restart passes all finished lines.
            let is_limited = matches!(
                self.runner.dispatch.quotas.line_limit(&context(&self.results.batch, 0), 0),
                Some(LineLimit::Wait(_))
            );
            if is_limited || !self.results.has_room() {
                self.waiting_reason = if is_limited { RATE_LIMITED } else { NO_ROOM };
                break;
            }

            let task = match self.waiting.pop() {
                Some(task) => Some(task),
                None => match self.runner.reserve_line_buffer(&self.results.batch) {
                    Some(buffer) => self.read_task(Some(buffer)).await?,
                    None => None,
                },
            };
            if task.is_none_or(|task| !self.start(task)) {
                break;
            }
        }

        Ok(())
    }

    /// Starts a request, unless its tenant's limits let it wait.
    fn start(&mut self, task: Task) -> bool {
        let batch = &self.results.batch;
        let request = &task.request;
        let context = context(batch, task.line);
        let tokens = self.sizes.expected_tokens(request.body.len(), request.max_tokens);
        let (body, _reservation) = match self.runner.dispatch.quotas.reserve_line(&context, tokens) {
            Ok(reservation) => (Ok(request.body.clone()), Some(reservation)),
            Err(LineLimit::Month(limit)) => (Err(month_reserved(limit)), None),
            Err(LineLimit::Wait(_)) => {
                self.waiting_reason = RATE_LIMITED;
                self.waiting.push(task);
                return false;
            }
        };

        let line = BatchLine { budget: Arc::new(Mutex::new(task.budget)), ..BatchLine::default() };
        let call = LineCall { endpoint: batch.endpoint.clone(), context, body, line: line.clone() };
        let handle = self.runs.spawn((self.runner.execute)(call));
        self.running.insert(task.index, Run { task, line, handle, began: Instant::now(), _reservation });

        // The other batches of the model must not take it for somebody's request.
        self.runner.set_running(&batch.id, self.running.len() as u32);
        self.waiting_reason = NO_CAPACITY;
        true
    }

    /// Returns the next request without a result. `buffer` is the memory for reading it.
    async fn read_task(&mut self, buffer: Option<LineMemory>) -> Result<Option<Task>, RequestError> {
        while self.read < self.results.batch.total
            && let Some((line, text)) = self.lines.next().await?
        {
            let index = self.read;
            let batch = &self.results.batch;
            self.read += 1;
            if !self.results.contains(index) {
                let request = LineRequest::parse(&text, &batch.endpoint)
                    .map_err(|(_, why)| RequestError::invalid("", why))?;
                let _memory = self.runner.reserve(&batch.tenant, request.body.len()).or(buffer);
                return Ok(Some(Task {
                    index,
                    line,
                    request,
                    budget: AttemptBudget::default(),
                    yields: 0,
                    usage: None,
                    _memory,
                }));
            }
        }

        Ok(None)
    }

    fn finish(&mut self, ended: Result<(Id, Answer), JoinError>) {
        let id = ended.as_ref().map_or_else(JoinError::id, |(id, _)| *id);
        let Some((_, Run { task, line, began, .. })) =
            self.running.extract_if(.., |_, run| run.handle.id() == id).next()
        else {
            return;
        };

        let mut budget = *line.budget.lock();
        let usage = line.usage.take();
        let answer = match ended {
            Ok((_, answer)) => answer,
            Err(error) if error.is_cancelled() => return self.waiting.push(Task { usage, ..task }),
            Err(_) => {
                return self.add(
                    &task,
                    Err(("server_error", "the request has failed: please report this bug")),
                    usage,
                );
            }
        };

        let waiting_reason = match answer.failure {
            // These say nothing about the request, so only the deadline bounds them.
            Some(Reason::QueueFull) => Some(NO_CAPACITY),
            Some(Reason::RateLimitExceeded | Reason::QuotaUnknown) => Some(RATE_LIMITED),
            Some(
                Reason::NoReplica
                | Reason::ModelLoading
                | Reason::Draining
                | Reason::NoQuorum
                | Reason::WrongCoordinator,
            ) => Some(NO_REPLICA),
            _ if answer.status >= 500 => {
                if budget.failures() == task.budget.failures() {
                    budget.charge(AttemptFailure::Failure);
                }
                Some(NO_REPLICA)
            }
            _ => None,
        };

        if let Some(waiting_reason) = waiting_reason.filter(|_| !budget.is_spent()) {
            let pause = if budget.failures() > task.budget.failures() {
                PAUSE * budget.failures().pow(2)
            } else {
                PAUSE
            };

            self.waiting_reason = waiting_reason;
            self.paused_until = self.paused_until.max(Instant::now() + pause);
            return self.waiting.push(Task { budget, ..task });
        }

        if answer.failure.is_none()
            && let Some(entry) = &usage
        {
            self.answered = (self.answered.0 + began.elapsed(), self.answered.1 + 1);
            self.sizes.record(task.request.body.len(), entry.prompt_tokens, entry.generated_tokens);
        }

        self.add(&task, Ok(&answer), usage);
    }

    /// Gives a request its result, and charges the tokens of its record.
    fn add(&mut self, task: &Task, outcome: Result<&Answer, (&str, &str)>, usage: Option<RecordEntry>) {
        let context = context(&self.results.batch, task.line);
        let tokens = usage.as_ref().map_or(0, |entry| {
            let state = &self.runner.dispatch.current.load().state;
            u64::from(state.charged_prompt_tokens(&context.tenant, entry.prompt_tokens, entry.cached_tokens))
                + u64::from(entry.generated_tokens)
        });

        if tokens > 0 {
            self.runner.dispatch.quotas.charge_line(&context, tokens);
        }

        let line = ResultLine::new(&context.request_id, &task.request.custom_id, task.line, outcome);
        self.results.add(task.index, &line, outcome.ok(), usage);
        self.last_work = Instant::now();
    }

    /// Ends the batch with its finished answers, and lists all other requests in the error file.
    async fn give_up(mut self, end: BatchEnd, reason: Option<LineProblem>) -> Result<(), RequestError> {
        self.runner.release(&self.results.batch.id);
        self.runs.abort_all();

        while let Some(ended) = self.runs.join_next_with_id().await {
            self.finish(ended);
            self.results.commit_if_due().await?;
        }

        let (code, outcome) = match end {
            BatchEnd::Expired => ("batch_expired", Reason::DeadlineExceeded.as_str()),
            BatchEnd::Failed => (MODEL_NOT_FOUND, Reason::UnknownModel.as_str()),
            BatchEnd::Cancelled | BatchEnd::Completed => ("batch_cancelled", CANCELLED),
        };

        // It is charged if there is room, since no limit may keep a batch from ending.
        let _buffer = self.runner.reserve_line_buffer(&self.results.batch);
        loop {
            let task = if self.waiting.is_empty() { self.read_task(None).await? } else { self.waiting.pop() };
            let Some(mut task) = task else { break };
            let usage = task.usage.take().or_else(|| self.unserved_record(task.line, outcome));
            self.add(&task, Err((code, "the batch ended before this request: send it in a new one")), usage);
            self.results.commit_if_due().await?;
        }

        self.results.commit().await?;
        self.results.step(BatchStep::End(end, reason.into_iter().collect())).await.map(drop)
    }

    /// Returns the record of a request that no replica has got.
    fn unserved_record(&self, line: u32, outcome: &str) -> Option<RecordEntry> {
        let dispatch = &self.runner.dispatch;
        let batch = &self.results.batch;
        let deferred = DeferredUsage::default();
        let operation = match batch.endpoint.as_str() {
            "/v1/completions" => "text_completion",
            "/v1/embeddings" => "embeddings",
            _ => "chat",
        };

        let snapshot = dispatch.current.load();
        let model =
            snapshot.state.resolve_model(&self.model.name).map_or(self.model.name.as_str(), |id| id.as_str());
        let usage = RequestUsage::begin(
            &dispatch.recorder,
            String::new(),
            operation,
            &context(batch, line),
            model,
            &snapshot.state,
            RequestCost::default(),
        );

        drop(usage.deferred_to(Some(deferred.clone())).end(outcome.to_lowercase(), Duration::ZERO));
        deferred.take()
    }
}

fn month_reserved(limit: u64) -> RequestError {
    let text = format!(
        "batches have used their nine tenths of a monthly quota of {limit} tokens, and the rest is kept for other requests: ask an admin \
         for more (`helixflow tenant quota`)"
    );
    RequestError::new(Reason::InsufficientQuota, text)
}
