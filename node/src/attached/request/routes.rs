//! The routes of an attached engine that answer with one response: embeddings, rerank, transcriptions and tokenize. A node calls only the
//! routes that its dialects list, so no client reaches an engine's administration.

use std::sync::Arc;

use helixflow_model::{ModelTask, TokenId};
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_proto::v1::{RerankQuery, ShardTranscribeRequest, Transcription};
use serde_json::{Value, json};
use tonic::Status;

use super::calls::Calls;
use crate::attached::dialect::transcription::{self, Form};
use crate::attached::dialect::{embeddings, rerank};
use crate::attached::error::{EngineError, error_status};
use crate::attached::traffic::OpenSequences;
use crate::backend::{Caller, EmbeddingSender, EngineChat, RerankTexts};
use crate::offload::offload;

/// Texts that an engine embeds in one call: an answer of any model stays within its limit.
const MAX_TEXTS_PER_CALL: usize = 64;
/// Tokens of one call, unless its only text is longer. Only the end of a call shows that the engine makes progress.
const MAX_TOKENS_PER_CALL: usize = 4096;

impl Calls {
    /// Runs work that generates nothing, once it has a slot in the engine.
    pub(crate) async fn in_slot<F: Future>(
        mut self,
        _open: OpenSequences,
        caller: Caller,
        work: impl FnOnce(Self) -> F,
    ) -> F::Output {
        let turn = self.wait_for_probation(caller.is_suspect).await;
        let traffic = Arc::clone(&self.traffic);
        let _slot = traffic.wait_for_slot(caller.tenant).await;
        self.begin_attempt(turn, 1);
        work(self).await
    }

    /// Lets the engine embed texts, a few at a time, and passes the embeddings on.
    pub(crate) async fn embed(self, texts: Vec<Vec<TokenId>>, sender: EmbeddingSender) {
        for texts in calls(&texts) {
            if !self.pass_on(self.embed_some(texts).await, &sender).await {
                return;
            }
        }
    }

    /// Scores documents. `pairs` has the node's tokens of each, by which the documents are divided into calls.
    pub(crate) async fn rerank(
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

    pub(crate) async fn transcription(
        self,
        request: ShardTranscribeRequest,
    ) -> Result<Transcription, Status> {
        match self.transcribe(Form::new(request)).await {
            Ok(transcription) => Ok(transcription),
            Err(error) => Err(self.failure_status(&error.on_optional_route(), "file", false).await),
        }
    }

    /// Returns the token ids of a chat as the engine renders it.
    pub(crate) async fn tokenize(&self, chat: EngineChat) -> Result<Vec<TokenId>, Status> {
        let text = "the engine renders this chat, and has no route that counts its tokens: read the usage of a response";
        let path = self.api.tokenize_path.ok_or_else(|| invalid_argument("messages", text))?;

        let mut efforts = self.efforts.begin(Some(&chat));
        let mut answer = loop {
            let mut body = Value::Object(chat.members.clone());
            body["model"] = json!(self.model);
            efforts.apply(&mut body);

            match self.client.call(path, body).await {
                Ok(answer) => break answer,
                Err(EngineError::Refused(text)) if efforts.retry_after(&text) => {}
                Err(error) => return Err(error_status(&error.on_optional_route(), "messages", false)),
            }
        };
        efforts.remember();

        let tokens = answer.get_mut("tokens").and_then(|tokens| serde_json::from_value(tokens.take()).ok());
        tokens.ok_or_else(|| status(Reason::Internal, "the engine's response has no token ids"))
    }

    /// Lets a reranker or a speech recognition model compute a little.
    pub(crate) async fn probe(&self, task: ModelTask) -> Result<(), EngineError> {
        if task == ModelTask::Transcribe {
            return self.transcribe(Form::probe()).await.map(drop);
        }
        let query = RerankQuery { query: "a".to_owned(), ..RerankQuery::default() };
        self.score(&RerankTexts { query, ..RerankTexts::default() }, &["a".to_owned()], 0).await.map(drop)
    }

    /// Sends the results of one call. Returns whether the call has succeeded.
    async fn pass_on(&self, results: Result<Vec<Vec<f32>>, EngineError>, sender: &EmbeddingSender) -> bool {
        // If sending fails, nobody waits any more, and this task is about to end.
        match results {
            Ok(embeddings) => {
                for embedding in embeddings {
                    self.traffic.count_token();
                    let _ = sender.send(Ok(embedding)).await;
                }
                true
            }
            Err(error) => {
                let _ = sender.send(Err(self.failure_status(&error, "input", false).await)).await;
                false
            }
        }
    }

    /// Returns the embeddings of a few texts.
    pub(crate) async fn embed_some(&self, texts: &[Vec<TokenId>]) -> Result<Vec<Vec<f32>>, EngineError> {
        let answer = self.client.call(embeddings::PATH, embeddings::body(&self.model, texts)).await?;
        embeddings::read(answer, texts.len())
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

/// Divides texts into the calls that embed them.
fn calls(mut texts: &[Vec<TokenId>]) -> impl Iterator<Item = &[Vec<TokenId>]> {
    std::iter::from_fn(move || {
        let mut tokens = 0;
        let fits = |text: &&Vec<TokenId>| {
            tokens += text.len();
            tokens <= MAX_TOKENS_PER_CALL
        };
        let count = texts.iter().take(MAX_TEXTS_PER_CALL).take_while(fits).count().max(1);
        let (call, rest) = texts.split_at_checked(count)?;
        texts = rest;
        Some(call)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_has_a_bounded_number_of_texts_and_of_tokens() {
        let lengths = |texts: &[usize]| {
            let texts: Vec<_> = texts.iter().map(|length| vec![TokenId(0); *length]).collect();
            calls(&texts).map(<[_]>::len).collect::<Vec<_>>()
        };
        assert_eq!(lengths(&[1; 130]), [64, 64, 2]);
        assert_eq!(lengths(&[5000, 2000, 2000, 2000, 5000]), [1, 2, 1, 1]);
        assert_eq!(lengths(&[]), [0; 0]);
    }
}
