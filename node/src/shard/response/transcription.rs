//! Transcription requests: sends heartbeats while the engine works, and then the text.

use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{BoxStream, StreamExt, once, try_unfold};
use helixflow_model::HEARTBEAT_INTERVAL;
use helixflow_proto::error::{Reason, status};
use helixflow_proto::v1::{ShardTranscribeResponse, Transcription};
use tokio::time::{Instant, timeout};
use tonic::Status;

/// The time limit of a request without an earlier deadline. A CPU transcribes the longest audio in about as long as it plays.
const TIME_LIMIT: Duration = Duration::from_secs(3600);

/// The messages of a transcription. Dropping them cancels the request at the engine.
pub(crate) type TranscriptionStream = BoxStream<'static, Result<ShardTranscribeResponse, Status>>;

pub(crate) fn messages(
    model_version: String,
    work: BoxFuture<'static, Result<Transcription, Status>>,
    deadline: Option<Instant>,
) -> TranscriptionStream {
    let latest = Instant::now() + TIME_LIMIT;
    let deadline = deadline.map_or(latest, |deadline| deadline.min(latest));
    let rest = try_unfold(Some(work), move |work| async move {
        let Some(mut work) = work else { return Ok(None) };
        match timeout(HEARTBEAT_INTERVAL, &mut work).await {
            Ok(result) => Ok(Some((
                ShardTranscribeResponse { transcription: Some(result?), ..Default::default() },
                None,
            ))),
            Err(_) if Instant::now() >= deadline => {
                Err(status(Reason::DeadlineExceeded, "the deadline passed before the audio was transcribed"))
            }
            Err(_) => Ok(Some((ShardTranscribeResponse::default(), Some(work)))),
        }
    });
    once(async { Ok(ShardTranscribeResponse { model_version, transcription: None }) }).chain(rest).boxed()
}
