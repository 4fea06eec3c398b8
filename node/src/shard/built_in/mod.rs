//! The built-in engine as the backend of a replica: `Engine` generates, and `Embedder` serves embedding models and rerankers.

pub(super) mod gpu;
mod layer_batch;
pub(super) mod layer_shard;
pub(super) mod pipeline_parallel;

use std::time::Duration;

use helixflow_engine::compute::cpu::NUMERICS_CLASS;
use helixflow_engine::schedule::Request;
use helixflow_engine::{Embedder, Engine, EngineProgress, SubmitError};
use helixflow_model::{LoadReport, ModelTask, Priority, TokenId};
use helixflow_proto::error::{Reason, status};
use tonic::Status;

use crate::backend::{
    Backend, BackendRequest, Caller, EmbeddingSender, RequestSink, RunningRequest, refusal_status,
    text_status, wrong_task,
};

/// The time for one layer of a full batch on a busy machine. A whole step may take much longer.
const STALL_LIMIT: Duration = Duration::from_secs(30);

/// The methods of [`Backend`] that both engines have under the same names.
macro_rules! lifecycle {
    () => {
        fn numerics(&self) -> &str {
            NUMERICS_CLASS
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
    };
}

impl Backend for Engine {
    lifecycle!();

    fn context(&self) -> usize {
        self.bounds().context
    }

    fn submit(&self, request: BackendRequest, sink: Box<dyn RequestSink>) -> Result<RunningRequest, Status> {
        let handle =
            Self::submit(self, engine_request(request), sink).map_err(|error| submit_status(&error))?;
        Ok(Box::new(handle))
    }
}

impl Backend for Embedder {
    lifecycle!();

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
}

fn engine_request(request: BackendRequest) -> Request {
    let salt = request.salt();
    let BackendRequest { prompt, generated, sampling, constraints, seed, eos, tenant, priority, .. } =
        request;
    let priority = match (tenant, priority) {
        // A health probe tests whether the engine works, not whether it has free capacity.
        (None, _) => u8::MAX,
        (_, Priority::Low) => 0,
        (_, Priority::Normal) => 1,
        (_, Priority::High) => 2,
    };
    Request { prompt, generated, sampling, constraints, seed, eos, salt, priority }
}

/// Returns the gRPC status for a request that the engine refused.
fn submit_status(error: &SubmitError) -> Status {
    let text = error.to_string();
    match error {
        SubmitError::QueueFull { .. } => status(Reason::QueueFull, text),
        SubmitError::Stopped(_) => status(Reason::NoReplica, text),
        SubmitError::Refused(refusal) => refusal_status(refusal),
        SubmitError::Texts(refusal) => text_status(refusal),
    }
}
