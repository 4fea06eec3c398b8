//! The interface between a shard and the engine that computes for it, whether built in or attached.
//!
//! ```text
//! request   a request to generate or to rerank, for any engine
//! chat      a chat that the engine renders, and which chats it gets; pure
//! refusals  the statuses of requests that no backend can run
//! ```

mod chat;
mod refusals;
mod request;

use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use helixflow_control::CachedTokens;
use helixflow_engine::schedule::SinkResponse;
use helixflow_engine::{EngineProgress, Sink};
use helixflow_model::{LoadReport, ModelTask, ReplicaId, TokenId};
use helixflow_proto::v1::PrefillResponse;
use helixflow_proto::v1::generate_response::Event;
use tokio::sync::mpsc;
use tonic::Status;

pub(crate) use chat::{ChatRoute, EngineChat};
pub(crate) use refusals::{context_overflow, refusal_status, text_status, wrong_role, wrong_task};
pub(crate) use request::{
    AdapterRequest, BackendRequest, CacheHint, Caller, Continuation, PrefillJob, PrefillPeers, RerankTexts,
    WarmUp,
};

/// Work that ends with one result.
pub(crate) type BackendCall<'a, T> = BoxFuture<'a, Result<T, Status>>;

/// The heartbeats and the ticket of a prompt that is computed for another replica. Dropping it cancels that.
pub(crate) type TicketStream = BoxStream<'static, Result<PrefillResponse, Status>>;

/// A request that runs. Dropping it cancels the request.
pub(crate) type RunningRequest = Box<dyn Send + Sync>;

/// Receives the embeddings of a request in the order of its texts, with room for all of them, or why there are no more.
pub(crate) type EmbeddingSender = mpsc::Sender<Result<Vec<f32>, Status>>;

/// Receives the events of a request.
pub(crate) trait RequestSink: Sink {
    /// Ends the request with an error that the built-in engine does not have.
    fn fail(&mut self, status: Status);

    /// Records the prompt tokens that the engine's KV events show as cached.
    fn expect_cached(&mut self, _: CachedTokens) {}

    /// Records the prompt tokens that the engine has pulled from another replica.
    fn record_pull(&mut self, _: u32) {}

    /// Records which of the request's prefill replicas has computed its prompt, if any has.
    fn record_handoff(&mut self, _: Option<ReplicaId>) {}

    /// Sends a chunk or the end of a choice from an engine that parses the answer itself.
    fn forward(&mut self, _: Event) -> SinkResponse {
        SinkResponse::Continue
    }
}

/// Computes the tokens of one replica.
pub(crate) trait Backend: Send + Sync {
    /// Returns the name that all backends share which compute the same tokens from the same model.
    fn numerics(&self) -> &str;

    /// Returns the context length in tokens.
    fn context(&self) -> usize;

    /// Returns the number of data-parallel ranks, each of which can hang while the others answer.
    fn ranks(&self) -> usize {
        1
    }

    /// Starts a request, whose events are sent to `sink`.
    fn submit(&self, request: BackendRequest, sink: Box<dyn RequestSink>) -> Result<RunningRequest, Status>;

    /// Returns the task of the model. For a reranker, [`Self::embed`] gives the logit as an embedding with one value.
    fn task(&self) -> ModelTask {
        ModelTask::Generate
    }

    /// Returns the health probe of a model that neither generates nor embeds.
    fn probe(&self, _rank: usize) -> Option<BackendCall<'static, ()>> {
        None
    }

    /// Starts to compute the embeddings of texts. A health check has no tenant, and is admitted while the engine is full.
    fn embed(&self, _: Vec<Vec<TokenId>>, _: EmbeddingSender, _: Caller) -> Result<RunningRequest, Status> {
        Err(wrong_task(ModelTask::Generate, ModelTask::Embed))
    }

    /// Returns the present load.
    fn load(&self) -> LoadReport;

    /// Returns the progress of a data-parallel rank since the start.
    fn progress(&self, rank: usize) -> EngineProgress;

    /// Returns why no more requests can run; `None` while all is well.
    fn failure(&self) -> Option<String>;

    /// Returns how long a health check may wait for tokens, of whatever request.
    fn stall_limit(&self) -> Duration;

    /// Returns whether the node has lately lacked the file descriptors to call the engine. A failed probe then says nothing about it.
    fn is_out_of_files(&self) -> bool {
        false
    }

    /// Returns whether somebody else runs the engine. The node then only connects to it again, which costs nothing.
    fn is_external(&self) -> bool {
        false
    }

    /// Records that a health check has found no progress, before the backend is shut down.
    fn record_stall(&self, _rank: usize) {}

    /// Refuses further requests and lets the others finish.
    fn drain(&self);

    /// Ends all requests, and waits for the thread that computes.
    fn shut_down(&self);
}
