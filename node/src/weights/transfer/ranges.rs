//! Downloads a large file in bounded ranges on many connections. The hub limits each connection's rate, and refuses to send the
//! largest files whole. Ranges are written in order, so the file is hashed as it arrives, and resumes at its length.

use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;

use futures::{StreamExt, stream};
use http::Uri;
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::connections::MAX_CONNECTIONS;
use super::http_response::{ResponseAction, next_action};
use super::hub_client::HubClient;
use super::partial_file::{FetchJob, PartialFile};
use super::retries::Retries;
use crate::weights::error::{FetchError, InterruptionCause};
use crate::weights::progress::FetchStage;

const RANGE_BYTES: u64 = 8 << 20;

struct RemoteFile {
    job: FetchJob,
    hub: Arc<HubClient>,
    url: String,
    /// The signed address to which the hub has redirected. Asking for it with each range would exceed the hub's rate limit.
    target: Mutex<Option<Uri>>,
}

/// Completes a partial file, unless the file is small or the server does not send the requested ranges.
pub(crate) async fn download_ranges(
    job: &FetchJob,
    hub: &Arc<HubClient>,
    url: &str,
    partial: &mut PartialFile<'_>,
) -> Result<(), FetchError> {
    if job.size <= RANGE_BYTES {
        return Ok(());
    }

    let file = Arc::new(RemoteFile {
        job: job.clone(),
        hub: Arc::clone(hub),
        url: url.to_owned(),
        target: Mutex::default(),
    });

    // Permits are taken in order, so that the next range to be written always has one.
    let starts = stream::iter((partial.written..job.size).step_by(RANGE_BYTES as usize))
        .then(async |start| (start, job.connections.free.acquire().await));
    let reads = starts.map(|(start, permit)| {
        let file = Arc::clone(&file);
        let range = start..job.size.min(start + RANGE_BYTES);
        let task = AbortOnDropHandle::new(tokio::spawn(async move {
            let began = Instant::now();
            let mut bytes = Vec::with_capacity(RANGE_BYTES as usize);
            (file.read(range, &mut bytes).await, bytes, began.elapsed())
        }));
        async { (task.await, permit) }
    });

    let mut reads = pin!(reads.buffered(MAX_CONNECTIONS));
    job.reporter.report(FetchStage::Downloading, partial.written);
    while let Some((read, permit)) = reads.next().await {
        let (outcome, bytes, time) = read.map_err(|_| FetchError::Cancelled)?;
        partial.append(&bytes, FetchStage::Downloading)?;
        if !outcome? {
            break;
        }
        job.connections.release(permit.map_err(|_| FetchError::Cancelled)?, time);
    }

    Ok(())
}

impl RemoteFile {
    /// Reads a range, with retries. Returns whether the server supports it.
    async fn read(&self, range: Range<u64>, bytes: &mut Vec<u8>) -> Result<bool, FetchError> {
        let mut retries = Retries::new(0);
        let mut target = self.target.lock().clone();
        loop {
            let is_signed = target.is_some();
            match self.attempt(target.take(), &range, bytes).await {
                // The signature may have expired.
                Err(error) if is_signed && !error.is_temporary() => {}
                Err(error) => {
                    retries
                        .pause_after(error, &self.hub.limits, bytes.len() as u64, &self.job.reporter)
                        .await?;
                }
                supported => return supported,
            }
        }
    }

    async fn attempt(
        &self,
        target: Option<Uri>,
        range: &Range<u64>,
        bytes: &mut Vec<u8>,
    ) -> Result<bool, FetchError> {
        let FetchJob { offset, size, model_size, .. } = self.job;
        let first = offset + range.start + bytes.len() as u64;
        let length = (range.end - range.start) as usize;
        let header = format!("bytes={first}-{}", offset + range.end - 1);
        let target = match target {
            Some(target) => target,
            None => self.hub.locate(&self.url).await?,
        };
        let (target, response) = self.hub.get_at(&self.url, Some(target), Some(&header)).await?;

        match next_action(response.status(), response.headers(), first, model_size) {
            ResponseAction::Append => *self.target.lock() = Some(target),
            ResponseAction::Replace | ResponseAction::Restart => return Ok(false),
            ResponseAction::SizeMismatch(actual) => {
                return Err(FetchError::SizeMismatch { expected: model_size, actual });
            }
            ResponseAction::Fail => return Err(self.hub.error(&self.url, &response)),
        }

        let mut body = response.into_body();
        let limit = self.hub.limits.idle_timeout;
        while bytes.len() < length {
            let source = match timeout(limit, body.frame()).await {
                Ok(Some(Ok(frame))) => {
                    let data = frame.into_data().unwrap_or_default();
                    bytes.extend_from_slice(data.get(..length - bytes.len()).unwrap_or(&data));
                    continue;
                }
                Ok(Some(Err(error))) => InterruptionCause::Connection(error.without_url().into()),
                Ok(None) => InterruptionCause::Truncated,
                Err(_) => InterruptionCause::Timeout(limit),
            };
            return Err(FetchError::Interrupted { received: range.start + bytes.len() as u64, size, source });
        }

        Ok(true)
    }
}
