//! The life of one batch at the coordinator that runs it: its validation, and its end if its files fail.

use std::sync::Arc;
use std::time::Duration;

use helixflow_policy::state::{BatchChange, BatchEnd, BatchRecord, BatchStep, FileKind, LineProblem};
use tokio::time::sleep;

use super::Batches;
use super::input::{InputSummary, Lines};
use super::line::context;
use super::line_pool::LinePool;
use super::results::Results;
use super::runner::Runner;
use super::store::{is_lost, is_storage_error};
use crate::dispatch::model_name::ModelName;
use crate::request::error::RequestError;

pub(super) const STORAGE_FAILS: &str = "its files cannot be read or stored: ask an admin to check the coordinators, their 1 GiB of free space, and the object store";
pub(super) const MODEL_NOT_FOUND: &str = "model_not_found";
const MEMORY_PAUSE: Duration = Duration::from_millis(100);

/// Returns the change that ends a batch without a result for each of its requests.
pub(super) fn end_unlisted(batch: &BatchRecord, end: BatchEnd, why: &str) -> BatchChange {
    let unlisted = LineProblem::of_batch(
        "results_incomplete",
        format!("the unfinished requests are not in the error file, because {why}"),
    );
    BatchChange::Step(
        batch.id.clone(),
        BatchStep::End(end, batch.explain(end).into_iter().chain([unlisted]).collect()),
    )
}

impl Batches {
    /// Tells clients and admins why a batch stands still, or that it runs again. It is only a note, so a failure is ignored.
    pub(super) async fn set_waiting_reason(&self, id: &str, waiting_reason: Option<&str>) {
        let state = self.state();
        let is_new = state
            .batches()
            .batches
            .get(id)
            .is_some_and(|batch| batch.waiting_reason.as_deref() != waiting_reason);
        if is_new {
            let _ = self
                .change(BatchChange::Step(
                    id.to_owned(),
                    BatchStep::SetWaitingReason(waiting_reason.map(str::to_owned)),
                ))
                .await;
        }
    }
}

/// Runs a batch until it ends or gives up its place. After an error, a new run continues from the last checkpoint.
pub(super) async fn run(runner: &Arc<Runner>, id: &str) -> Result<(), RequestError> {
    let batches = &runner.batches;
    let open = async || {
        Ok::<_, RequestError>(
            batches.confirmed().await?.batches().open().find(|batch| batch.id == id).cloned(),
        )
    };

    let Some(batch) = open().await? else { return Ok(()) };
    let error = match Box::pin(run_lines(runner, batch)).await {
        Err(error) if is_storage_error(&error) => error,
        outcome => return outcome,
    };

    let Some(batch) = open().await? else { return Ok(()) };
    let change = match batch.interruption(batches.now()) {
        Some(end) => end_unlisted(&batch, end, "the batch's files cannot be read or stored"),
        None if is_lost(&error) => BatchChange::Step(
            batch.id,
            BatchStep::End(BatchEnd::Failed, vec![LineProblem::of_batch("file_lost", error.message)]),
        ),
        None => {
            batches.set_waiting_reason(id, Some(STORAGE_FAILS)).await;
            return Err(error);
        }
    };
    batches.change(change).await.map(drop)
}

async fn run_lines(runner: &Arc<Runner>, mut batch: BatchRecord) -> Result<(), RequestError> {
    let batches = Arc::clone(&runner.batches);
    let recorder = runner.dispatch.recorder.clone();
    if let Some(model) = batch.model.clone().filter(|_| batch.started.is_some()) {
        let results = Results::open(batches, recorder, batch).await?;
        return LinePool::new(Arc::clone(runner), results, model).run().await;
    }

    let InputSummary { requests, model: (model, _), problems } = validate(runner, &batch).await?;
    batch.total = requests;
    let results = Results::open(batches, recorder, batch).await?;
    if !problems.is_empty() {
        return results.step(BatchStep::End(BatchEnd::Failed, problems)).await.map(drop);
    }

    results.step(BatchStep::SetModel(model.clone())).await?;
    results.step(BatchStep::Start(requests)).await?;
    LinePool::new(Arc::clone(runner), results, model).run().await
}

async fn validate(runner: &Runner, batch: &BatchRecord) -> Result<InputSummary, RequestError> {
    let _buffer = loop {
        match runner.reserve_line_buffer(batch) {
            Some(buffer) => break buffer,
            None => sleep(MEMORY_PAUSE).await,
        }
    };

    let mut summary =
        InputSummary::of(Lines::new(runner.batches.content(&batch.input, FileKind::Input)), &batch.endpoint)
            .await?;

    if batch.started.is_none() && summary.problems.is_empty() {
        match runner
            .dispatch
            .find_model(&ModelName::any_version(summary.model.0.clone()), &context(batch, 0))
            .await
        {
            Ok(_) => {}
            Err(error) if error.reason.is_retryable() => return Err(error),
            Err(_) => {
                let message = "the model is not served: `GET /v1/models` lists the models";
                summary.add_problem(summary.model.1, (MODEL_NOT_FOUND, message.to_owned()));
            }
        }
    }

    Ok(summary)
}
