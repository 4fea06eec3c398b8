//! The embedding backend: loads the built-in engine for an embedding model and serves a replica with it.

use std::time::Duration;

use helixflow_actors::ShardStatusText;
use helixflow_engine::compute::cpu::{Encoder, NUMERICS_CLASS};
use helixflow_engine::schedule::Request;
use helixflow_engine::{Embedder, EngineProgress, KernelSet};
use helixflow_model::{Bytes, LoadReport, ModelSpec, TokenId};
use helixflow_proto::error::{Reason, status};
use tonic::Status;

use super::backend::{
    AttachedOptions, Backend, EmbeddingSender, RequestSink, RunningRequest, STALL_LIMIT, generates_nothing,
    submit_status,
};
use super::load_error::ModelLoadError;
use super::text::ModelText;
use crate::weights::ShardFiles;

/// Reads a whole model into memory, and its tokenizer.
pub(super) fn load(
    files: &ShardFiles,
    spec: &ModelSpec,
    threads: usize,
    notes: &ShardStatusText,
) -> Result<(Encoder, ModelText), ModelLoadError> {
    let file = files.open()?;
    let text = ModelText::read(file.metadata())?;
    let mut progress =
        |done, total| notes.set(format!("loading the weights: {} of {}", Bytes(done), Bytes(total)));
    let encoder = Encoder::load(&file, threads, KernelSet::best(), &mut progress)?;
    let (actual, expected) = (encoder.parameters().num_hidden_layers, spec.layers);
    if actual != expected {
        return Err(ModelLoadError::LayerCount { actual, expected });
    }
    Ok((encoder, text))
}

impl Backend for Embedder {
    fn numerics(&self) -> &str {
        NUMERICS_CLASS
    }

    fn context(&self) -> usize {
        Self::context(self)
    }

    fn takes_schemas(&self) -> bool {
        false
    }

    fn submit(
        &self,
        _: Request,
        _: AttachedOptions,
        _: Box<dyn RequestSink>,
    ) -> Result<RunningRequest, Status> {
        Err(generates_nothing())
    }

    fn only_embeds(&self) -> bool {
        true
    }

    fn embed(
        &self,
        texts: Vec<Vec<TokenId>>,
        sender: EmbeddingSender,
        is_check: bool,
    ) -> Result<RunningRequest, Status> {
        let sink = move |embedding: Result<_, _>| {
            let embedding = embedding.map_err(|failure: helixflow_engine::schedule::RequestFailure| {
                status(Reason::NoReplica, failure.to_string())
            });
            // There is room for every text, so it only fails if nobody waits any more.
            sender.try_send(embedding).is_ok()
        };
        let handle =
            Self::embed(self, texts, Box::new(sink), is_check).map_err(|error| submit_status(&error))?;
        Ok(Box::new(handle))
    }

    fn load(&self) -> LoadReport {
        Self::load(self)
    }

    fn progress(&self) -> EngineProgress {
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
