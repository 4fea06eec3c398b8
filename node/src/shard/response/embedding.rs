//! Embedding and rerank requests: streams the results back as they are computed.

use futures::stream::{BoxStream, StreamExt, once, try_unfold};
use helixflow_model::HEARTBEAT_INTERVAL;
use helixflow_proto::error::{Reason, status};
use helixflow_proto::v1;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use crate::backend::RunningRequest;

/// The most embeddings of a message: a megabyte with the longest known ones.
const MAX_EMBEDDINGS_PER_MESSAGE: usize = 64;

/// Messages with embeddings.
pub(crate) type EmbeddingStream = BoxStream<'static, Result<v1::ShardEmbedResponse, Status>>;

/// The remaining results of a request.
struct Rest {
    embeddings: mpsc::Receiver<Result<Vec<f32>, Status>>,
    /// Texts without an embedding so far.
    texts: usize,
    deadline: Option<Instant>,
    /// Dropping this handle cancels the request.
    _request: RunningRequest,
}

impl Rest {
    /// Returns the next message, which is empty if nothing has been computed for a while; `None` at the end.
    async fn next(&mut self) -> Result<Option<v1::ShardEmbedResponse>, Status> {
        if self.texts == 0 {
            return Ok(None);
        }

        let heartbeat = Instant::now() + HEARTBEAT_INTERVAL;
        let until = self.deadline.map_or(heartbeat, |deadline| deadline.min(heartbeat));
        let mut arrived = Vec::new();
        match timeout_at(until, self.embeddings.recv_many(&mut arrived, MAX_EMBEDDINGS_PER_MESSAGE)).await {
            Ok(0) => {
                return Err(status(
                    Reason::NoReplica,
                    "the engine has stopped; send the request to another replica",
                ));
            }
            Err(_) if until < heartbeat => {
                let text = "the deadline passed before all embeddings were computed";
                return Err(status(Reason::DeadlineExceeded, text));
            }
            Ok(_) | Err(_) => {}
        }

        self.texts -= arrived.len();
        let embedding = |values: Result<_, Status>| Ok::<_, Status>(v1::Embedding { values: values? });
        let embeddings = arrived.into_iter().map(embedding).collect::<Result<_, _>>()?;
        Ok(Some(v1::ShardEmbedResponse { start: None, embeddings }))
    }
}

/// Returns the messages of a request: `start`, and then the embeddings of as many texts.
pub(crate) fn messages(
    start: v1::EmbedStart,
    texts: usize,
    embeddings: mpsc::Receiver<Result<Vec<f32>, Status>>,
    deadline: Option<Instant>,
    request: RunningRequest,
) -> EmbeddingStream {
    let first = v1::ShardEmbedResponse { start: Some(start), embeddings: Vec::new() };
    let rest = try_unfold(Rest { embeddings, texts, deadline, _request: request }, |mut rest| async {
        Ok(rest.next().await?.map(|message| (message, rest)))
    });
    once(async { Ok(first) }).chain(rest).boxed()
}
