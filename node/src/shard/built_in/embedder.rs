//! The embedding backend: serves a replica of an embedding model or a reranker with the built-in engine.

use std::time::Duration;

use helixflow_engine::compute::cpu::NUMERICS_CLASS;
use helixflow_engine::{Embedder, EngineProgress};
use helixflow_model::{LoadReport, ModelTask, TokenId};
use helixflow_proto::error::{Reason, status};
use tonic::Status;

use super::STALL_LIMIT;
use super::submit_status;
use crate::backend::{
    Backend, BackendRequest, Caller, EmbeddingSender, RequestSink, RunningRequest, wrong_task,
};

impl Backend for Embedder {
    fn numerics(&self) -> &str {
        NUMERICS_CLASS
    }

    fn context(&self) -> usize {
        Self::context(self)
    }

    fn submit(&self, _: BackendRequest, _: Box<dyn RequestSink>) -> Result<RunningRequest, Status> {
        Err(wrong_task(ModelTask::Embed, ModelTask::Generate))
    }

    fn task(&self) -> ModelTask {
        ModelTask::Embed
    }

    fn embed(
        &self,
        texts: Vec<Vec<TokenId>>,
        sender: EmbeddingSender,
        caller: Caller,
    ) -> Result<RunningRequest, Status> {
        let sink = move |embedding: Result<_, _>| {
            let embedding = embedding.map_err(|failure: helixflow_engine::schedule::RequestFailure| {
                status(Reason::NoReplica, failure.to_string())
            });
            // There is room for every text, so it only fails if nobody waits any more.
            sender.try_send(embedding).is_ok()
        };
        let handle =
            Self::embed(self, texts, Box::new(sink), caller.tenant).map_err(|error| submit_status(&error))?;
        Ok(Box::new(handle))
    }

    fn load(&self) -> LoadReport {
        Self::load(self)
    }

    fn progress(&self, _: usize) -> EngineProgress {
        Self::progress(self)
    }

    fn failure(&self) -> Option<String> {
        Self::failure(self).map(|failure| failure.to_string())
    }

    fn stall_limit(&self) -> Duration {
        STALL_LIMIT
    }

    fn drain(&self) {
        Self::drain(self);
    }

    fn shut_down(&self) {
        self.shutdown();
    }
}
