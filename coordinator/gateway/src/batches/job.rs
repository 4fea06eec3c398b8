//! Runs the requests of one batch, as many at once as its model has room for.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use helixflow_model::{LoadReport, Priority, RequestId};
use helixflow_policy::batch::{Backlog, ModelLoad, Pacer};
use helixflow_policy::state::{BatchEnd, BatchRecord, BatchStep, FileKind};
use helixflow_proto::context::CallContext;
use helixflow_proto::error::Reason;
use helixflow_proto::v1::RecordEntry;
use serde::Serialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};

use super::input::{LineRequest, Lines, Survey};
use super::results::Results;
use super::runner::{Claim, Runner};
use crate::dispatch::model_name::ModelName;
use crate::request::error::RequestError;

/// The longest time between two looks at the load.
const TICK: Duration = Duration::from_millis(50);
/// The failures after which an error is a request's result, and the abortions after which it may finish.
const MAX_FAILURES: u32 = 5;
const MAX_YIELDS: u32 = 3;
/// The pause of a batch after a refusal or a failure.
const PAUSE: Duration = Duration::from_secs(1);
/// Bounds on the running requests of one batch.
const MAX_RUNNING: usize = 1024;
const MAX_RUNNING_BYTES: usize = 64 << 20;

/// Calls an endpoint with a body.
pub(crate) type Execute = Box<dyn Fn(String, CallContext, Bytes) -> BoxFuture<'static, Answer> + Send + Sync>;

/// The outcome of one attempt.
pub(crate) struct Answer {
    pub(crate) status: u16,
    pub(crate) body: Bytes,
    pub(crate) failure: Option<Reason>,
    pub(crate) usage: Option<RecordEntry>,
}

/// A line of an output file or an error file.
#[derive(Serialize)]
struct ResultLine<'a> {
    id: &'a str,
    custom_id: &'a str,
    /// The line of the input file; OpenAI lacks this key.
    line: u32,
    response: Option<LineResponse<'a>>,
    error: Option<Value>,
}

#[derive(Serialize)]
struct LineResponse<'a> {
    status_code: u16,
    request_id: &'a str,
    body: Option<&'a RawValue>,
}

struct Task {
    /// The position among the requests, and the number of the line.
    index: u32,
    line: u32,
    request: LineRequest,
    failures: u32,
    yields: u32,
}

struct Job {
    runner: Arc<Runner>,
    results: Results,
    model: ModelName,
    lines: Lines,
    /// The number of requests that have been read.
    read: u32,
    /// The requests that run, and those that wait for another attempt.
    running: BTreeMap<u32, (Task, AbortHandle, Instant)>,
    waiting: Vec<Task>,
    attempts: JoinSet<Answer>,
    paused_until: Instant,
    pacer: Pacer,
    began: Instant,
    /// The durations of the answered requests, and their number.
    answered: (Duration, u32),
}

/// Runs a batch to its end. After an error, a new run continues from the last checkpoint.
pub(super) async fn run(runner: Arc<Runner>, id: String) -> Result<(), RequestError> {
    let batches = Arc::clone(&runner.batches);
    let Some(batch) = batches.confirmed().await?.batches().open().find(|batch| batch.id == id).cloned()
    else {
        return Ok(());
    };
    let read = || Lines::new(batches.content(&batch.input, FileKind::Input));
    let mut survey = Survey::of(read(), &batch.endpoint).await?;
    let model = ModelName::any_version(std::mem::take(&mut survey.model.0));
    if batch.started.is_none()
        && survey.problems.is_empty()
        && let Err(error) = runner.dispatch.find_model(&model, &context(&batch, 0)).await
    {
        if error.reason.is_retryable() {
            return Err(error);
        }
        survey.add_problem(
            survey.model.1,
            ("model_not_found", "the model is not served: `GET /v1/models` lists the models".to_owned()),
        );
    }
    let (lines, batch) = (read(), BatchRecord { total: survey.requests, ..batch.clone() });
    let results = Results::open(batches, runner.dispatch.recorder.clone(), batch).await?;
    if !survey.problems.is_empty() {
        return results.step(BatchStep::End(BatchEnd::Failed, survey.problems)).await.map(drop);
    }
    results.step(BatchStep::Start(survey.requests)).await?;
    let job = Job {
        runner,
        results,
        model,
        lines,
        read: 0,
        running: BTreeMap::new(),
        waiting: Vec::new(),
        attempts: JoinSet::new(),
        paused_until: Instant::now(),
        pacer: Pacer::default(),
        began: Instant::now(),
        answered: Default::default(),
    };
    job.run().await
}

fn context(batch: &BatchRecord, line: u32) -> CallContext {
    let id = RequestId::new(format!("{}-{line}", batch.id))
        .unwrap_or_else(|_| RequestId::from_random(line.into()));
    CallContext {
        tenant: batch.tenant.clone(),
        user: batch.user.clone(),
        key: batch.key.clone(),
        priority: Priority::Low,
        max_priority: Priority::Low,
        // An evaluation must get the model's own answers.
        no_cache: true,
        ..CallContext::new(id)
    }
}

impl Job {
    async fn run(mut self) -> Result<(), RequestError> {
        let mut end = BatchEnd::Completed;
        while self.results.count() < self.results.batch.total {
            let (state, now) = (self.runner.batches.state(), self.runner.batches.now());
            let Some(batch) = state.batches().batches.get(&self.results.batch.id) else { return Ok(()) };
            if let Some(interruption) = batch.interruption(now) {
                end = interruption;
                self.give_up(end).await?;
                break;
            }
            let (start_below, keep) = self.limits().unwrap_or((0, usize::MAX));
            self.yield_to(keep);
            self.fill(start_below).await?;
            tokio::select! {
                Some(ended) = self.attempts.join_next_with_id() => self.finish(ended),
                () = sleep(TICK) => {}
            }
            self.results.commit_if_due().await?;
        }
        self.results.commit().await?;
        self.results.step(BatchStep::End(end, Vec::new())).await.map(drop)
    }

    /// Reports the batch's need, and returns its part of the model's pace; `None` while the model does not exist.
    fn limits(&mut self) -> Option<(usize, usize)> {
        let (snapshot, batch, now) =
            (self.runner.dispatch.current.load(), &self.results.batch, self.runner.batches.now());
        let (target, regions) =
            (self.model.resolve(&snapshot, &batch.tenant).ok()?, snapshot.permitted_regions(&batch.tenant));
        let ready = || {
            snapshot
                .table
                .ready(&target.model)
                .filter(|one| regions.is_none_or(|regions| regions.contains(one.region())))
        };
        let reports: Vec<LoadReport> = ready().map(|one| one.load).collect();
        let backlog = Backlog {
            requests: batch.total - self.results.count(),
            duration: self.answered.0.checked_div(self.answered.1),
            age: Duration::from_millis(now.0.saturating_sub(batch.created.0)),
            left: Duration::from_millis(batch.deadline.0.saturating_sub(now.0)),
        };
        let running = self.running.len() as u32;
        let replicas = reports.first().map_or(0.0, |like| backlog.replicas(like));
        let all = self.runner.claim(
            &batch.id,
            &target.model,
            Claim { running, hungry: (backlog.requests > running).into(), replicas },
        );
        if snapshot.wakes(&target, &batch.tenant) {
            self.runner.dispatch.wake_queue.set_batch_need(&target.model, all.replicas);
        }
        let in_flight = ready().map(|one| snapshot.in_flight(one.fence.replica).requests).sum();
        // An aborted attempt is in flight until its task has ended.
        let own = all.running + (self.attempts.len() as u32 - running);
        let pace = self.pacer.pace(
            ModelLoad { reports: &reports, in_flight, own },
            backlog.is_urgent(&reports),
            self.began.elapsed(),
        );
        let of_others = all.running - running;
        let start_below =
            pace.start_below.div_ceil(all.hungry.max(1)).min(pace.start_below.saturating_sub(of_others));
        Some((start_below as usize, pace.keep.saturating_sub(of_others) as usize))
    }

    /// Aborts the newest requests, which have cost the least.
    fn yield_to(&mut self, keep: usize) {
        let newest = self
            .running
            .values()
            .rev()
            .filter(|(task, attempt, _)| task.yields < MAX_YIELDS && !attempt.is_finished());
        let surplus: Vec<u32> =
            newest.take(self.running.len().saturating_sub(keep)).map(|(task, ..)| task.index).collect();
        for (task, attempt, _) in surplus.iter().filter_map(|index| self.running.remove(index)) {
            attempt.abort();
            self.waiting.push(Task { yields: task.yields + 1, ..task });
            self.paused_until = Instant::now() + PAUSE;
        }
    }

    async fn fill(&mut self, limit: usize) -> Result<(), RequestError> {
        while self.running.len() < limit.min(MAX_RUNNING)
            && self.running.values().map(|(task, ..)| task.request.body.len()).sum::<usize>()
                < MAX_RUNNING_BYTES
            && Instant::now() >= self.paused_until
            && let Some(task) = self.next_task().await?
        {
            let batch = &self.results.batch;
            let attempt = (self.runner.execute)(
                batch.endpoint.clone(),
                context(batch, task.line),
                task.request.body.clone(),
            );
            self.running.insert(task.index, (task, self.attempts.spawn(attempt), Instant::now()));
            // The other batches of the model must not take it for somebody's request.
            self.runner.set_running(&batch.id, self.running.len() as u32);
        }
        Ok(())
    }

    async fn next_task(&mut self) -> Result<Option<Task>, RequestError> {
        while self.waiting.is_empty()
            && self.read < self.results.batch.total
            && let Some((line, text)) = self.lines.next().await?
        {
            let index = self.read;
            self.read += 1;
            if !self.results.contains(index) {
                let request = LineRequest::parse(&text, &self.results.batch.endpoint)
                    .map_err(|(_, why)| RequestError::invalid("", why))?;
                return Ok(Some(Task { index, line, request, failures: 0, yields: 0 }));
            }
        }
        Ok(self.waiting.pop())
    }

    fn finish(&mut self, ended: Result<(tokio::task::Id, Answer), tokio::task::JoinError>) {
        let id = ended.as_ref().map_or_else(tokio::task::JoinError::id, |(id, _)| *id);
        let Some((_, (task, _, began))) =
            self.running.extract_if(.., |_, (_, attempt, _)| attempt.id() == id).next()
        else {
            return;
        };
        let answer = match ended {
            Ok((_, answer)) => answer,
            Err(error) if error.is_cancelled() => return self.waiting.push(task),
            Err(_) => {
                return self.add_unanswered(
                    &task,
                    "server_error",
                    "the request has failed: please report this bug",
                );
            }
        };
        let failures = match answer.failure {
            // These say nothing about the request, so only the deadline bounds them.
            Some(
                Reason::QueueFull
                | Reason::RateLimitExceeded
                | Reason::QuotaUnknown
                | Reason::ModelLoading
                | Reason::Draining
                | Reason::NoQuorum
                | Reason::WrongCoordinator,
            ) => task.failures,
            _ if answer.status >= 500 => task.failures + 1,
            _ => MAX_FAILURES,
        };
        if failures < MAX_FAILURES {
            self.paused_until = self.paused_until.max(Instant::now() + PAUSE * (failures * failures).max(1));
            return self.waiting.push(Task { failures, ..task });
        }
        if answer.failure.is_none() {
            self.answered = (self.answered.0 + began.elapsed(), self.answered.1 + 1);
        }
        let id = context(&self.results.batch, task.line).request_id;
        let response = LineResponse {
            status_code: answer.status,
            request_id: id.as_str(),
            body: serde_json::from_slice(&answer.body).ok(),
        };
        let line = ResultLine {
            id: id.as_str(),
            custom_id: &task.request.custom_id,
            line: task.line,
            response: Some(response),
            error: None,
        };
        self.results.add(task.index, answer.failure.is_some(), &line, answer.usage);
    }

    fn add_unanswered(&mut self, task: &Task, code: &str, message: &str) {
        let (id, error) = (
            context(&self.results.batch, task.line).request_id,
            Some(json!({ "code": code, "message": message })),
        );
        let line = ResultLine {
            id: id.as_str(),
            custom_id: &task.request.custom_id,
            line: task.line,
            response: None,
            error,
        };
        self.results.add(task.index, true, &line, None);
    }

    /// Keeps the finished answers, and lists all other requests in the error file.
    async fn give_up(&mut self, end: BatchEnd) -> Result<(), RequestError> {
        self.attempts.abort_all();
        while let Some(ended) = self.attempts.join_next_with_id().await {
            self.finish(ended);
            self.results.commit_if_due().await?;
        }
        let code = if end == BatchEnd::Expired { "batch_expired" } else { "batch_cancelled" };
        while let Some(task) = self.next_task().await? {
            self.add_unanswered(&task, code, "the batch ended before this request: send it in a new one");
            self.results.commit_if_due().await?;
        }
        Ok(())
    }
}
