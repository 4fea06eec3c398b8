//! The routes of an attached engine that answer with one response: rerank, transcriptions and tokenize. A node calls only the
//! routes that its dialects list, so no client reaches an engine's administration.

use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use helixflow_engine::kv::CacheSalt;
use helixflow_model::{ModelTask, TokenId};
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_proto::v1::{RerankQuery, ShardTranscribeRequest, Transcription};
use serde_json::json;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use super::dialect::rerank;
use super::dialect::transcription::{self, Form};
use super::engine::{AttachedEngine, Calls, calls, error_status};
use super::error::EngineError;
use crate::backend::{EmbeddingSender, EngineChat, RerankTexts, RunningRequest};
use crate::offload::offload;

impl AttachedEngine {
    /// Starts to score documents. `pairs` has the node's tokens of each, by which the documents are divided into calls.
    pub(super) fn start_rerank(
        &self,
        texts: RerankTexts,
        pairs: Vec<Vec<TokenId>>,
        sender: EmbeddingSender,
        tenant: CacheSalt,
        is_suspect: bool,
    ) -> Result<RunningRequest, Status> {
        if let Some(field) = rerank::unsupported(self.calls.api, &texts) {
            return Err(invalid_argument(
                field,
                format!("unsupported parameter for this replica's engine: {field}"),
            ));
        }
        let (place, mut engine, context) = (self.enter(1, Some(tenant))?, self.calls.clone(), self.context);
        let task = tokio::spawn(async move {
            let (turn, traffic) = (engine.wait_for_probation(is_suspect).await, Arc::clone(&engine.traffic));
            let _places = (place, traffic.wait_for_slot(Some(tenant)).await);
            engine.begin_attempt(turn, 1);
            let mut rest = texts.documents.as_slice();
            for call in calls(&pairs) {
                let documents = rest.split_off(..call.len()).unwrap_or_default();
                if !engine.pass_on(engine.score(&texts, documents, context).await, &sender).await {
                    return;
                }
            }
        });
        Ok(Box::new(AbortOnDropHandle::new(task)))
    }

    /// Admits a transcription, and returns the work.
    pub(super) fn start_transcription(
        &self,
        request: ShardTranscribeRequest,
        tenant: CacheSalt,
    ) -> Result<BoxFuture<'static, Result<Transcription, Status>>, Status> {
        let (place, mut engine) = (self.enter(1, Some(tenant))?, self.calls.clone());
        Ok(Box::pin(async move {
            let (turn, traffic) =
                (engine.wait_for_probation(request.is_suspect).await, Arc::clone(&engine.traffic));
            let _places = (place, traffic.wait_for_slot(Some(tenant)).await);
            engine.begin_attempt(turn, 1);
            match engine.transcribe(Form::new(request)).await {
                Ok(transcription) => Ok(transcription),
                Err(error) => Err(engine.failure_status(&error.on_optional_route(), "file", false).await),
            }
        }))
    }

    /// Returns the token ids of a chat as the engine renders it.
    pub(super) async fn tokenize_chat(
        &self,
        EngineChat { mut members, .. }: EngineChat,
        tenant: CacheSalt,
    ) -> Result<Vec<TokenId>, Status> {
        let text = "the engine renders this chat, and has no route that counts its tokens: read the usage of a response";
        let path = self.calls.api.tokenize_path().ok_or_else(|| invalid_argument("messages", text))?;
        let _place = self.enter(1, Some(tenant))?;
        members.insert("model".to_owned(), json!(self.calls.model));
        let answer = self.calls.client.call(path, members.into()).await;
        let mut answer =
            answer.map_err(|error| error_status(&error.on_optional_route(), "messages", false))?;
        let tokens = answer.get_mut("tokens").and_then(|tokens| serde_json::from_value(tokens.take()).ok());
        tokens.ok_or_else(|| status(Reason::Internal, "the engine's response has no token ids"))
    }

    /// Returns the health probe of a model that neither generates nor embeds.
    pub(super) fn probe_route(&self) -> Option<BoxFuture<'static, Result<(), Status>>> {
        let (engine, task) = (self.calls.clone(), self.task);
        let probe = async move { engine.probe(task).await.map_err(|error| error_status(&error, "", false)) };
        matches!(task, ModelTask::Rerank | ModelTask::Transcribe).then(|| probe.boxed())
    }
}

impl Calls {
    /// Lets a reranker or a speech recognition model compute a little.
    pub(super) async fn probe(&self, task: ModelTask) -> Result<(), EngineError> {
        if task == ModelTask::Transcribe {
            return self.transcribe(Form::probe()).await.map(drop);
        }
        let query = RerankQuery { query: "a".to_owned(), ..RerankQuery::default() };
        self.score(&RerankTexts { query, ..RerankTexts::default() }, &["a".to_owned()], 0).await.map(drop)
    }

    async fn score(
        &self,
        texts: &RerankTexts,
        documents: &[String],
        context: usize,
    ) -> Result<Vec<Vec<f32>>, EngineError> {
        let answer =
            self.client.call(rerank::PATH, rerank::body(&self.model, texts, documents, context)).await?;
        rerank::read(&answer, documents.len())
    }

    async fn transcribe(&self, form: Form) -> Result<Transcription, EngineError> {
        let model = self.model.clone();
        let (content_type, body) = offload(form.audio_bytes(), move || form.encode(&model)).await;
        let answer = self.client.upload(transcription::PATH, &content_type, body).await?;
        self.traffic.count_token();
        transcription::read(&answer)
    }
}
