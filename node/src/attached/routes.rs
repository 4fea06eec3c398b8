//! The routes of an attached engine that answer with one response: embeddings, rerank, transcriptions and tokenize. A node calls only the
//! routes that its dialects list, so no client reaches an engine's administration.

use std::sync::Arc;

use helixflow_model::{ModelTask, TokenId};
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_proto::v1::{RerankQuery, ShardTranscribeRequest, Transcription};
use serde_json::json;
use tonic::Status;

use super::calls::{Calls, calls, error_status};
use super::dialect::rerank;
use super::dialect::transcription::{self, Form};
use super::error::EngineError;
use super::traffic::OpenSequences;
use crate::backend::{Caller, EmbeddingSender, EngineChat, RerankTexts};
use crate::offload::offload;

impl Calls {
    /// Runs work that generates nothing, once it has a slot in the engine.
    pub(super) async fn in_slot<F: Future>(
        mut self,
        _open: OpenSequences,
        caller: Caller,
        work: impl FnOnce(Self) -> F,
    ) -> F::Output {
        let (turn, traffic) = (self.wait_for_probation(caller.is_suspect).await, Arc::clone(&self.traffic));
        let _slot = traffic.wait_for_slot(caller.tenant).await;
        self.begin_attempt(turn, 1);
        work(self).await
    }

    /// Lets the engine embed texts, a few at a time, and passes the embeddings on.
    pub(super) async fn embed(self, texts: Vec<Vec<TokenId>>, sender: EmbeddingSender) {
        for texts in calls(&texts) {
            if !self.pass_on(self.embed_some(texts).await, &sender).await {
                return;
            }
        }
    }

    /// Scores documents. `pairs` has the node's tokens of each, by which the documents are divided into calls.
    pub(super) async fn rerank(
        self,
        texts: RerankTexts,
        pairs: Vec<Vec<TokenId>>,
        context: usize,
        sender: EmbeddingSender,
    ) {
        let mut rest = texts.documents.as_slice();
        for call in calls(&pairs) {
            let documents = rest.split_off(..call.len()).unwrap_or_default();
            if !self.pass_on(self.score(&texts, documents, context).await, &sender).await {
                return;
            }
        }
    }

    pub(super) async fn transcription(
        self,
        request: ShardTranscribeRequest,
    ) -> Result<Transcription, Status> {
        match self.transcribe(Form::new(request)).await {
            Ok(transcription) => Ok(transcription),
            Err(error) => Err(self.failure_status(&error.on_optional_route(), "file", false).await),
        }
    }

    /// Returns the token ids of a chat as the engine renders it.
    pub(super) async fn tokenize(
        &self,
        EngineChat { mut members, .. }: EngineChat,
    ) -> Result<Vec<TokenId>, Status> {
        let text = "the engine renders this chat, and has no route that counts its tokens: read the usage of a response";
        let path = self.api.tokenize_path().ok_or_else(|| invalid_argument("messages", text))?;
        members.insert("model".to_owned(), json!(self.model));
        let answer = self.client.call(path, members.into()).await;
        let mut answer =
            answer.map_err(|error| error_status(&error.on_optional_route(), "messages", false))?;
        let tokens = answer.get_mut("tokens").and_then(|tokens| serde_json::from_value(tokens.take()).ok());
        tokens.ok_or_else(|| status(Reason::Internal, "the engine's response has no token ids"))
    }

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
