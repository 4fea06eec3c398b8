//! The results of a batch. A part is stored, then committed in the state, and only then is its usage recorded. So a request that runs
//! twice has one result and one record.

use std::sync::Arc;
use std::time::Duration;

use helixflow_policy::state::{BatchChange, BatchRecord, BatchStep, BatchUsage};
use helixflow_proto::error::Reason;
use helixflow_proto::v1::{BatchPart, RecordEntry, RecordKind};
use helixflow_records::Recorder;
use helixflow_records::entry::record_id;
use tokio::time::{Instant, sleep};

use super::Batches;
use super::job::STORAGE_FAILS;
use super::line::{Answer, ResultLine};
use super::store::{PART_BYTES, encode};
use crate::request::error::RequestError;

/// The time between two checkpoints. It grows with their number, so that a batch of a day has a few thousand parts.
const FIRST_INTERVAL: Duration = Duration::from_secs(1);
const INTERVAL_GROWTH: Duration = Duration::from_millis(20);
/// A checkpoint is retried for five minutes. After that, its requests run again.
const ATTEMPTS: u32 = 150;
/// The attempts after which the batch says why it stands still, or ends if it is to end.
const PATIENT_ATTEMPTS: u32 = 3;
const MAX_IGNORED_FIELDS: usize = 8;
const RETRY_PAUSE: Duration = Duration::from_secs(2);

pub(super) struct Results {
    batches: Arc<Batches>,
    recorder: Recorder,
    /// The batch, whose counts include the pending part.
    pub(super) batch: BatchRecord,
    writer: u64,
    pending: BatchPart,
    committed: Instant,
    /// Whether the tenant had room for further results at the last look.
    has_room: Option<(bool, Instant)>,
}

async fn with_retries<T, F: Future<Output = Result<T, RequestError>>>(
    attempt: impl Fn() -> F,
) -> Result<T, RequestError> {
    for _ in 1..ATTEMPTS {
        if let Ok(done) = attempt().await {
            return Ok(done);
        }
        sleep(RETRY_PAUSE).await;
    }
    attempt().await
}

impl Results {
    /// Continues after the last checkpoint.
    pub(super) async fn open(
        batches: Arc<Batches>,
        recorder: Recorder,
        batch: BatchRecord,
    ) -> Result<Self, RequestError> {
        let pending = match batch.results.parts.names().pop() {
            Some(last) => batches.get(&last).await?,
            None => BatchPart::default(),
        };

        let writer = batches.setup.env.random.next_u64();
        let mut results =
            Self { batches, recorder, batch, writer, pending, committed: Instant::now(), has_room: None };
        results.close_part().await.map(|()| results)
    }

    pub(super) fn contains(&self, index: u32) -> bool {
        self.pending.finished.get(index as usize / 8).is_some_and(|bits| bits >> (index % 8) & 1 == 1)
    }

    pub(super) fn count(&self) -> u32 {
        self.batch.results.lines.iter().sum()
    }

    /// Whether the tenant's files and results are within its quota.
    pub(super) fn has_room(&mut self) -> bool {
        self.has_room.take_if(|(_, at)| at.elapsed() >= FIRST_INTERVAL);
        let look = || (self.batches.state().batches().has_room(&self.batch.tenant, 1), Instant::now());
        self.has_room.get_or_insert_with(look).0
    }

    /// Adds the result of a request to the output file, or to the error file.
    pub(super) fn add(
        &mut self,
        index: u32,
        line: &ResultLine<'_>,
        answer: Option<&Answer>,
        usage: Option<RecordEntry>,
    ) {
        let is_error = answer.is_none_or(|answer| answer.failure.is_some());
        if let Some(details) = &mut self.batch.results.details {
            let BatchUsage { input, cached, output, reasoning } = &mut details.usage;
            if let Some(entry) = &usage {
                *input += u64::from(entry.prompt_tokens);
                *cached += u64::from(entry.cached_tokens);
                *output += u64::from(entry.generated_tokens);
            }

            *reasoning += answer.map_or(0, Answer::reasoning_tokens);
            for field in answer.iter().flat_map(|answer| &answer.ignored_fields) {
                if details.ignored_fields.len() < MAX_IGNORED_FIELDS {
                    details.ignored_fields.insert(field.clone());
                }
            }
        }

        let BatchPart { content, errors, finished, usage: entries } = &mut self.pending;
        let byte = index as usize / 8;
        finished.resize(finished.len().max(byte + 1), 0);
        finished[byte] |= 1 << (index % 8);

        let text = line.to_text();
        let file = if is_error { errors } else { content };
        file.extend_from_slice(text.as_bytes());
        self.batch.results.lines[usize::from(is_error)] += 1;

        self.batch.results.bytes[usize::from(is_error)] += text.len() as u64;
        entries.extend(usage.filter(|_| self.recorder.records_usage()).map(|entry| RecordEntry {
            id: record_id(&[self.batch.id.as_bytes(), &index.to_le_bytes()]),
            ..entry
        }));
    }

    pub(super) async fn commit_if_due(&mut self) -> Result<(), RequestError> {
        let is_late =
            self.committed.elapsed() >= FIRST_INTERVAL + INTERVAL_GROWTH * self.batch.results.parts.count();
        if is_late || self.pending_bytes() >= PART_BYTES { self.commit().await } else { Ok(()) }
    }

    pub(super) async fn commit(&mut self) -> Result<(), RequestError> {
        if self.pending_bytes() == 0 {
            return Ok(());
        }

        if let Some(details) = self.batch.results.details.as_mut().filter(|_| !self.pending.errors.is_empty())
        {
            let name = details.error_parts.push(self.writer);
            let errors = std::mem::take(&mut self.pending.errors);
            self.put(&name, &BatchPart { errors, ..BatchPart::default() }).await?;
        }

        let name = self.batch.results.parts.push(self.writer);
        self.put(&name, &self.pending).await?;

        let stored = self.step(BatchStep::Checkpoint(self.batch.results.clone())).await?;
        if stored.is_none_or(|stored| stored.results != self.batch.results) {
            return Err(RequestError::new(
                Reason::RevisionDiffers,
                "another coordinator has advanced the batch",
            ));
        }

        self.close_part().await
    }

    async fn put(&self, name: &str, part: &BatchPart) -> Result<(), RequestError> {
        let data = encode(part);
        let mut attempts = 0;
        loop {
            let Err(error) = self.batches.put(&self.batch.tenant, name, data.clone()).await else {
                return Ok(());
            };

            attempts += 1;
            let is_to_end =
                self.current().is_none_or(|batch| batch.interruption(self.batches.now()).is_some());
            if attempts >= if is_to_end { PATIENT_ATTEMPTS } else { ATTEMPTS } {
                return Err(error);
            }

            if attempts == PATIENT_ATTEMPTS {
                self.batches.set_waiting_reason(&self.batch.id, Some(STORAGE_FAILS)).await;
            }

            sleep(RETRY_PAUSE).await;
        }
    }

    /// Returns the batch as the state has it, unless it has ended.
    pub(super) fn current(&self) -> Option<BatchRecord> {
        self.batches
            .state()
            .batches()
            .batches
            .get(&self.batch.id)
            .filter(|batch| batch.ended.is_none())
            .cloned()
    }

    /// Makes a step, and returns the batch after it.
    pub(super) async fn step(&self, step: BatchStep) -> Result<Option<BatchRecord>, RequestError> {
        let state =
            with_retries(|| self.batches.change(BatchChange::Step(self.batch.id.clone(), step.clone())))
                .await?;
        Ok(state.batches().batches.get(&self.batch.id).cloned())
    }

    /// Records the usage of the last committed part. After a crash in between, the same ids are recorded again, which merges them.
    async fn close_part(&mut self) -> Result<(), RequestError> {
        let BatchPart { finished, usage, .. } = std::mem::take(&mut self.pending);
        let parts = self.batch.results.parts.count();
        self.pending.finished = finished;
        self.committed = Instant::now();
        if self.batch.recorded == parts {
            return Ok(());
        }

        let RecordEntry { coordinator, region, .. } = self.recorder.begin(RecordKind::Usage, String::new());
        let append = |entry: RecordEntry| {
            // Like other requests that no replica has accepted, they must not push real usage out of the files.
            let append =
                if entry.model_version.is_empty() { Recorder::append_refusal } else { Recorder::append };
            append(&self.recorder, &mut RecordEntry { coordinator, region: region.clone(), ..entry }).wait()
        };
        futures::future::join_all(usage.into_iter().map(append)).await;
        self.step(BatchStep::Recorded(parts)).await.map(drop)
    }

    fn pending_bytes(&self) -> usize {
        self.pending.content.len() + self.pending.errors.len()
    }
}
