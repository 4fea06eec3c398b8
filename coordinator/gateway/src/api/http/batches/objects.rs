//! Files and batches as OpenAI's clients read them. Times are Unix seconds.

use std::collections::BTreeMap;

use helixflow_model::UnixMillis;
use helixflow_policy::state::{BatchEnd, BatchFile, BatchRecord, BatchUsage, FileKind, LineProblem};
use schemars::JsonSchema;
use serde::Serialize;

/// A page of a list.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "{T}List")]
pub(crate) struct Page<T> {
    pub(super) object: &'static str,
    pub(super) data: Vec<T>,
    pub(super) first_id: Option<String>,
    pub(super) last_id: Option<String>,
    pub(super) has_more: bool,
}

/// A file of requests or results.
#[derive(Serialize, JsonSchema)]
pub(crate) struct FileObject {
    id: String,
    object: &'static str,
    bytes: u64,
    created_at: u64,
    expires_at: u64,
    filename: String,
    purpose: &'static str,
    status: &'static str,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct DeletedFile {
    pub(super) id: String,
    pub(super) object: &'static str,
    pub(super) deleted: bool,
}

/// A batch.
#[derive(Serialize, JsonSchema)]
pub(crate) struct BatchObject {
    id: String,
    object: &'static str,
    endpoint: String,
    input_file_id: String,
    completion_window: String,
    /// `validating`, `in_progress`, `cancelling`, `completed`, `failed`, `expired` or `cancelled`.
    status: &'static str,
    errors: Option<BatchErrors>,
    output_file_id: Option<String>,
    error_file_id: Option<String>,
    created_at: u64,
    expires_at: u64,
    in_progress_at: Option<u64>,
    cancelling_at: Option<u64>,
    /// The same as `completed_at`, since the result files are written while the batch runs.
    finalizing_at: Option<u64>,
    completed_at: Option<u64>,
    failed_at: Option<u64>,
    expired_at: Option<u64>,
    cancelled_at: Option<u64>,
    request_counts: BatchRequestCounts,
    metadata: BTreeMap<String, String>,
    /// The model of its requests, once its file is validated.
    model: Option<String>,
    /// The tokens of its results so far.
    usage: Option<BatchTokens>,
    /// Why none of its requests runs at present. OpenAI lacks this key.
    #[serde(skip_serializing_if = "Option::is_none")]
    waiting_reason: Option<String>,
    /// Up to eight fields of its requests that have no effect. OpenAI lacks this key.
    #[serde(skip_serializing_if = "Option::is_none")]
    ignored_fields: Option<Vec<String>>,
}

#[derive(Serialize, JsonSchema)]
struct BatchTokens {
    input_tokens: u64,
    input_tokens_details: BatchInputDetails,
    output_tokens: u64,
    output_tokens_details: BatchOutputDetails,
    total_tokens: u64,
}

#[derive(Serialize, JsonSchema)]
struct BatchInputDetails {
    cached_tokens: u64,
}

#[derive(Serialize, JsonSchema)]
struct BatchOutputDetails {
    reasoning_tokens: u64,
}

impl From<BatchUsage> for BatchTokens {
    fn from(BatchUsage { input, cached, output, reasoning }: BatchUsage) -> Self {
        Self {
            input_tokens: input,
            input_tokens_details: BatchInputDetails { cached_tokens: cached },
            output_tokens: output,
            output_tokens_details: BatchOutputDetails { reasoning_tokens: reasoning },
            total_tokens: input + output,
        }
    }
}

#[derive(Serialize, JsonSchema)]
struct BatchErrors {
    object: &'static str,
    data: Vec<BatchError>,
}

#[derive(Serialize, JsonSchema)]
struct BatchError {
    code: String,
    message: String,
    /// The line of the input file; 0 for the batch as a whole.
    line: u32,
}

#[derive(Serialize, JsonSchema)]
struct BatchRequestCounts {
    total: u32,
    completed: u32,
    failed: u32,
}

const fn seconds(time: UnixMillis) -> u64 {
    time.0 / 1000
}

pub(super) fn purpose(file: &BatchFile) -> &'static str {
    if file.kind == FileKind::Input { "batch" } else { "batch_output" }
}

impl From<&BatchFile> for FileObject {
    fn from(file: &BatchFile) -> Self {
        Self {
            id: file.id.clone(),
            object: "file",
            bytes: file.bytes,
            created_at: seconds(file.created),
            expires_at: seconds(file.expires),
            filename: file.name.clone(),
            purpose: purpose(file),
            status: "processed",
        }
    }
}

impl From<&BatchRecord> for BatchObject {
    fn from(batch: &BatchRecord) -> Self {
        let ended_as = |end: BatchEnd| batch.ended.filter(|(own, _)| *own == end).map(|(_, at)| seconds(at));
        let [output_file_id, error_file_id] = batch.result_files().map(|file| Some(file?.id));
        let [completed, failed] = batch.results.lines;
        let details = batch.results.details.as_ref();
        let data: Vec<_> = batch
            .problems
            .iter()
            .cloned()
            .map(|LineProblem { line, code, message }| BatchError { code, message, line })
            .collect();

        Self {
            id: batch.id.clone(),
            object: "batch",
            endpoint: batch.endpoint.clone(),
            input_file_id: batch.input_id.clone(),
            completion_window: format!("{}h", batch.deadline.0.saturating_sub(batch.created.0) / 3_600_000),
            status: batch.status(),
            errors: (!data.is_empty()).then_some(BatchErrors { object: "list", data }),
            output_file_id,
            error_file_id,
            created_at: seconds(batch.created),
            expires_at: seconds(batch.deadline),
            in_progress_at: batch.started.map(seconds),
            cancelling_at: batch.cancelling.map(seconds),
            finalizing_at: ended_as(BatchEnd::Completed),
            completed_at: ended_as(BatchEnd::Completed),
            failed_at: ended_as(BatchEnd::Failed),
            expired_at: ended_as(BatchEnd::Expired),
            cancelled_at: ended_as(BatchEnd::Cancelled),
            request_counts: BatchRequestCounts { total: batch.total, completed, failed },
            metadata: batch.metadata.clone(),
            model: batch.model.clone(),
            usage: details.map(|details| details.usage.into()),
            waiting_reason: batch.waiting_reason.clone(),
            ignored_fields: details
                .map(|details| Vec::from_iter(details.ignored_fields.iter().cloned()))
                .filter(|fields| !fields.is_empty()),
        }
    }
}
