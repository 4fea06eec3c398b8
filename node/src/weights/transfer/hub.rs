//! Downloads a file from the Hugging Face hub or a mirror, and resumes interrupted downloads.

use std::path::PathBuf;
use std::sync::Arc;

use helixflow_env::net::HttpBody;
use http::Response;
use http_body_util::BodyExt;
use tokio::time::timeout;

use super::http_response::{ResponseAction, next_action};
use super::hub_client::HubClient;
use super::partial_file::{FetchJob, PartialFile};
use super::ranges::download_ranges;
use super::retries::Retries;
use crate::weights::disk::files;
use crate::weights::error::{FetchError, InterruptionCause};
use crate::weights::progress::FetchStage;

/// Downloads the file at `url`. After a failure, a partial file that can be resumed is kept.
pub(crate) async fn fetch_url(
    job: &FetchJob,
    hub: &Arc<HubClient>,
    url: &str,
) -> Result<PathBuf, FetchError> {
    let result = Download { job, hub, url }.run().await;
    let is_unusable = matches!(
        result,
        Err(FetchError::SizeMismatch { .. } | FetchError::HashMismatch { .. } | FetchError::DiskFull { .. })
    );

    let partial = &job.paths.partial;
    if result.is_err() && (is_unusable || files::size(partial).is_none_or(|size| size == 0)) {
        files::remove(partial)?;
    }

    result
}

/// The download of one file.
struct Download<'a> {
    job: &'a FetchJob,
    hub: &'a Arc<HubClient>,
    url: &'a str,
}

impl<'a> Download<'a> {
    async fn run(&self) -> Result<PathBuf, FetchError> {
        let mut partial = PartialFile::resume(self.job)?;
        self.complete(&mut partial).await?;
        let is_resumed = partial.is_resumed;
        match partial.finish() {
            Err(FetchError::HashMismatch { .. }) if is_resumed => {
                let mut partial = PartialFile::create(self.job)?;
                self.complete(&mut partial).await?;
                partial.finish()
            }
            result => result,
        }
    }

    /// Requests the missing bytes until the file has its full size.
    async fn complete(&self, partial: &mut PartialFile<'a>) -> Result<(), FetchError> {
        download_ranges(self.job, self.hub, self.url, partial).await?;

        // A small file is left, or one from a server without ranges.
        let mut retries = Retries::new(partial.written);
        while !partial.is_complete() {
            let Err(error) = self.attempt(partial).await else { continue };
            retries.pause_after(error, &self.hub.limits, partial.written, &self.job.reporter).await?;
        }

        Ok(())
    }

    /// Requests the missing bytes once.
    async fn attempt(&self, partial: &mut PartialFile<'a>) -> Result<(), FetchError> {
        let FetchJob { size, offset, model_size, .. } = *self.job;
        let response = self.request(partial.written).await?;
        match next_action(response.status(), response.headers(), offset + partial.written, model_size) {
            ResponseAction::Append => self.write_body(response.into_body(), partial).await,
            ResponseAction::Replace if self.job.is_chunk() => {
                Err(self.interrupted(partial.written, InterruptionCause::WrongRange))
            }
            ResponseAction::Replace => {
                *partial = PartialFile::create(self.job)?;
                self.write_body(response.into_body(), partial).await
            }
            ResponseAction::Restart => {
                let error = self.interrupted(partial.written, InterruptionCause::WrongRange);
                *partial = PartialFile::create(self.job)?;
                Err(error)
            }
            ResponseAction::SizeMismatch(actual) => Err(FetchError::SizeMismatch { expected: size, actual }),
            ResponseAction::Fail => Err(self.hub.error(self.url, &response)),
        }
    }

    async fn request(&self, from: u64) -> Result<Response<HttpBody>, FetchError> {
        let FetchJob { offset, size, .. } = self.job;
        let range = if self.job.is_chunk() {
            Some(format!("bytes={}-{}", offset + from, offset + size - 1))
        } else {
            (from > 0).then(|| format!("bytes={from}-"))
        };
        self.hub.get(self.url, range.as_deref()).await
    }

    /// Appends a response's body to the partial file.
    async fn write_body(&self, mut body: HttpBody, partial: &mut PartialFile<'a>) -> Result<(), FetchError> {
        partial.is_resumed = partial.written > 0;
        let limit = self.hub.limits.idle_timeout;
        let cause = loop {
            match timeout(limit, body.frame()).await {
                Ok(Some(Ok(frame))) => {
                    if let Some(bytes) = frame.data_ref() {
                        partial.append(bytes, FetchStage::Downloading)?;
                    }
                }
                Ok(Some(Err(error))) => break InterruptionCause::Connection(error.without_url().into()),
                Ok(None) if partial.is_complete() => return Ok(()),
                Ok(None) => break InterruptionCause::Truncated,
                Err(_) => break InterruptionCause::Timeout(limit),
            }
        };
        Err(self.interrupted(partial.written, cause))
    }

    fn interrupted(&self, received: u64, source: InterruptionCause) -> FetchError {
        FetchError::Interrupted { received, size: self.job.size, source }
    }
}
