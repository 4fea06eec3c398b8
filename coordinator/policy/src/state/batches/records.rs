//! The records of files and batches. Prompts and answers are not in the state: a record only names their parts.

use std::collections::{BTreeMap, BTreeSet};

use helixflow_model::{KeyId, TenantId, UnixMillis};
use serde::{Deserialize, Serialize};

/// The immutable objects that make up a file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileParts {
    /// The prefix of their names.
    pub owner: String,
    /// The id of each writer, with the number of its parts. A writer that was replaced cannot overwrite its successor's.
    pub writers: Vec<(u64, u32)>,
}

impl FileParts {
    /// Returns the number of parts.
    pub fn count(&self) -> u32 {
        self.writers.iter().map(|(_, count)| count).sum()
    }

    /// Returns their names, in order.
    pub fn names(&self) -> Vec<String> {
        self.writers
            .iter()
            .flat_map(|(writer, count)| (0..*count).map(|index| self.name(*writer, index)))
            .collect()
    }

    /// Whether a part with this name is one of them.
    pub fn contains(&self, name: &str) -> bool {
        let index = name.rsplit_once('-').and_then(|(_, index)| index.parse::<u32>().ok());
        index.is_some_and(|index| {
            self.writers.iter().any(|(writer, count)| index < *count && self.name(*writer, index) == name)
        })
    }

    /// Appends a part, and returns its name.
    pub fn push(&mut self, writer: u64) -> String {
        let index = self.writers.pop_if(|(last, _)| *last == writer).map_or(0, |(_, count)| count);
        self.writers.push((writer, index.saturating_add(1)));
        self.name(writer, index)
    }

    fn name(&self, writer: u64, index: u32) -> String {
        format!("{}-{writer:x}-{index}", self.owner)
    }
}

/// The role of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileKind {
    /// An upload.
    Input,
    /// The answers of a batch.
    Output,
    /// Its failed requests.
    Errors,
}

/// A file of the Batch API.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchFile {
    /// Its id.
    pub id: String,
    /// Its owner.
    pub tenant: TenantId,
    /// The name that the client gave it.
    pub name: String,
    /// Its role.
    pub kind: FileKind,
    /// Its size.
    pub bytes: u64,
    /// The time of its creation.
    pub created: UnixMillis,
    /// The time of its deletion.
    pub expires: UnixMillis,
    /// Its content.
    pub parts: FileParts,
}

/// The way in which a batch has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BatchEnd {
    /// Every request has run.
    Completed,
    /// The batch's file is invalid or lost, or its model is gone.
    Failed,
    /// Its deadline has passed.
    Expired,
    /// The client or an admin has stopped the batch.
    Cancelled,
}

/// A problem of an input file, or the reason why a batch has ended early. It never quotes the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LineProblem {
    /// The number of the line, from 1; 0 for the batch as a whole.
    pub line: u32,
    /// OpenAI's error code.
    pub code: String,
    /// The problem and its remedy.
    pub message: String,
}

impl LineProblem {
    /// Returns a problem of the batch as a whole.
    pub fn of_batch(code: &str, message: impl Into<String>) -> Self {
        Self { line: 0, code: code.to_owned(), message: message.into() }
    }
}

/// The tokens of a batch's results.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchUsage {
    /// The prompt tokens.
    pub input: u64,
    /// The part of them that was cached.
    pub cached: u64,
    /// The generated ones.
    pub output: u64,
    /// The part of them that is reasoning.
    pub reasoning: u64,
}

/// The further results of a batch that was created by 0.1.5 or later.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResultDetails {
    /// The parts of the error file, so that each file can be deleted alone.
    pub error_parts: FileParts,
    /// The tokens.
    pub usage: BatchUsage,
    /// Some of the fields in its requests that have no effect.
    pub ignored_fields: BTreeSet<String>,
}

/// The stored results of a batch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchResults {
    /// The checkpoints, which have the output file. Without `details`, they have the error file too.
    pub parts: FileParts,
    /// The lines of the output file and of the error file.
    pub lines: [u32; 2],
    /// The sizes of both.
    pub bytes: [u64; 2],
    /// Absent from the batches of 0.1.4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub details: Option<ResultDetails>,
}

/// A batch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchRecord {
    /// Its id.
    pub id: String,
    /// The tenant of its requests.
    pub tenant: TenantId,
    /// Their user.
    pub user: Option<String>,
    /// Their API key.
    pub key: Option<KeyId>,
    /// Their path.
    pub endpoint: String,
    /// The client's labels.
    pub metadata: BTreeMap<String, String>,
    /// The id of its file.
    pub input_id: String,
    /// The content of that file, which stays until the batch ends.
    pub input: FileParts,
    /// The time of its creation.
    pub created: UnixMillis,
    /// Its deadline.
    pub deadline: UnixMillis,
    /// The lifetime of its result files, in milliseconds.
    pub result_life_ms: u64,
    /// The end of its validation.
    pub started: Option<UnixMillis>,
    /// The time at which its client asked to stop it.
    pub cancelling: Option<UnixMillis>,
    /// Its end.
    pub ended: Option<(BatchEnd, UnixMillis)>,
    /// The number of its requests.
    pub total: u32,
    /// Its results.
    pub results: BatchResults,
    /// The number of result parts whose usage is in the records.
    pub recorded: u32,
    /// The reasons for an early end.
    pub problems: Vec<LineProblem>,
    /// The size of its file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub input_bytes: Option<u64>,
    /// The model of its requests, once its file is validated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub model: Option<String>,
    /// Why none of its requests runs.
    #[serde(rename = "obstacle", default, skip_serializing_if = "Option::is_none")]
    pub waiting_reason: Option<String>,
    /// Whether an admin has asked to stop it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_cancelled_by_admin: bool,
}

impl BatchRecord {
    /// Returns OpenAI's name of its state.
    pub const fn status(&self) -> &'static str {
        match (self.ended, self.cancelling, self.started) {
            (Some((BatchEnd::Completed, _)), ..) => "completed",
            (Some((BatchEnd::Failed, _)), ..) => "failed",
            (Some((BatchEnd::Expired, _)), ..) => "expired",
            (Some((BatchEnd::Cancelled, _)), ..) => "cancelled",
            (None, Some(_), _) => "cancelling",
            (None, None, Some(_)) => "in_progress",
            (None, None, None) => "validating",
        }
    }

    /// Returns the reason to stop it at this time.
    pub fn interruption(&self, now: UnixMillis) -> Option<BatchEnd> {
        let cancelled = self.cancelling.filter(|at| *at < self.deadline).map(|_| BatchEnd::Cancelled);
        cancelled.or((now >= self.deadline).then_some(BatchEnd::Expired))
    }

    /// Returns the reason for an [`Self::interruption`], unless its own client has asked for that.
    pub fn explain(&self, interruption: BatchEnd) -> Option<LineProblem> {
        if interruption == BatchEnd::Cancelled {
            return self
                .is_cancelled_by_admin
                .then(|| LineProblem::of_batch("batch_cancelled", "an admin has cancelled the batch"));
        }

        let why = self.waiting_reason.as_deref().unwrap_or("give a longer completion_window");
        Some(LineProblem::of_batch("batch_expired", format!("the deadline has passed: {why}")))
    }

    /// Returns the number of its requests without a result.
    pub const fn unfinished(&self) -> u32 {
        self.total.saturating_sub(self.results.lines[0].saturating_add(self.results.lines[1]))
    }

    /// Returns its output file and its error file, once it has ended and unless they are empty.
    pub fn result_files(&self) -> [Option<BatchFile>; 2] {
        self.ended.map(|(_, at)| self.result_files_at(at)).unwrap_or_default()
    }

    /// Returns the batch's output and error files, dated `created`.
    pub fn result_files_at(&self, created: UnixMillis) -> [Option<BatchFile>; 2] {
        [(0, FileKind::Output, "output"), (1, FileKind::Errors, "error")].map(|(index, kind, word)| {
            (self.results.lines[index] > 0).then(|| BatchFile {
                id: format!("file-{}-{word}", self.id.trim_start_matches("batch_")),
                tenant: self.tenant.clone(),
                name: format!("{}_{word}.jsonl", self.id),
                kind,
                bytes: self.results.bytes[index],
                created,
                expires: UnixMillis(created.0.saturating_add(self.result_life_ms)),
                parts: match &self.results.details {
                    Some(details) if kind == FileKind::Errors => details.error_parts.clone(),
                    _ => self.results.parts.clone(),
                },
            })
        })
    }
}
