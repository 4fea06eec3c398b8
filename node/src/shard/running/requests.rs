//! The other requests of a shard: tokenize, embeddings, rerank, transcriptions and prefill for a decode replica.

use std::sync::Arc;

use futures::StreamExt;
use helixflow_actors::RunningShard;
use helixflow_model::{ModelTask, TenantId, TokenId, Usage};
use helixflow_proto::context::CallContext;
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_proto::v1;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::Status;

use super::engine_shard::{EngineShard, tenant_hash};
use crate::backend::{AdapterRequest, Caller, PrefillJob, TicketStream, wrong_role, wrong_task};
use crate::offload::offload;
use crate::shard::prefetch::WeightKeeper;
use crate::shard::prefetch::adapter::adapter_request;
use crate::shard::prompt::Prompt;
use crate::shard::prompt::embedding_input::EmbeddingInput;
use crate::shard::prompt::encoded::EncodedPrompt;
use crate::shard::response::embedding::{self, EmbeddingStream};
use crate::shard::response::transcription::{self, TranscriptionStream};

impl EngineShard {
    /// Renders and tokenizes a prompt as far as the node does that. Refuses one that has `limit` tokens or more.
    pub(crate) async fn encode(
        &self,
        prompt: Prompt,
        limit: usize,
        tenant: &TenantId,
    ) -> Result<EncodedPrompt, Status> {
        let route = self.attached.as_ref().map(|replica| replica.chat_route);
        let prompt = prompt.with_shipped_settings(self.assignment.spec.architecture.as_str());
        prompt.tokenize(&self.input, route, limit, tenant_hash(tenant)).await
    }

    /// Returns the token ids of a prompt, from the engine if that would render it.
    pub(crate) async fn tokenize(&self, prompt: Prompt, tenant: &TenantId) -> Result<Vec<TokenId>, Status> {
        let encoded = self.encode(prompt, usize::MAX, tenant).await?;
        match encoded.engine_chat.zip(self.attached.as_ref()) {
            Some((chat, replica)) => replica.tokenize(chat, tenant_hash(tenant)).await,
            None => Ok(encoded.tokens),
        }
    }

    /// Reads the adapter of a request, unless the engine takes none.
    pub(crate) fn adapter(
        &self,
        wire: v1::ShardAdapter,
        keeper: &Arc<WeightKeeper>,
    ) -> Result<AdapterRequest, Status> {
        if self.adapters().is_none() {
            return Err(status(
                Reason::UnknownAdapter,
                "this replica takes no adapters: run its model on vLLM or SGLang, with `lora`",
            ));
        }
        adapter_request(wire, Arc::clone(&self.assignment), Arc::clone(keeper))
    }

    /// Starts to compute embeddings, or the logits of a reranker, and returns the stream of them.
    pub(crate) async fn embed(
        &self,
        input: EmbeddingInput,
        is_suspect: bool,
        tenant: &TenantId,
        deadline: Option<Instant>,
    ) -> Result<EmbeddingStream, Status> {
        self.for_task(input.task())?;
        let text = self.text()?;
        let rerank = input.rerank_texts();
        let tenant = tenant_hash(tenant);
        let texts = input.tokenize(text, self.context(), tenant).await?;
        let count = texts.len();
        let tokens = texts.iter().map(Vec::len).sum::<usize>();

        let unknown = text.tokenizer.unknown();
        let has_unknown_tokens = texts.iter().flatten().any(|token| Some(*token) == unknown);
        let (sender, receiver) = mpsc::channel(count.max(1));
        let request = match rerank.zip(self.attached.as_ref()) {
            Some((rerank, replica)) => {
                replica.rerank(rerank, texts, sender, Caller::of(tenant, is_suspect))?
            }
            None => self.engine.embed(texts, sender, Caller::of(tenant, is_suspect))?,
        };

        self.request_notifier.send_replace(());
        let prompt_tokens = u32::try_from(tokens).unwrap_or(u32::MAX);
        self.metrics.record_usage(&Usage { prompt: prompt_tokens, ..Usage::default() });

        let (model, model_version) = self.model();
        let start = v1::EmbedStart { model, model_version, prompt_tokens, has_unknown_tokens };
        Ok(embedding::messages(start, count, receiver, deadline, request))
    }

    /// Starts to convert speech to text. Some generative models can do that too, which only their engine knows.
    pub(crate) fn transcribe(
        &self,
        request: v1::ShardTranscribeRequest,
        tenant: &TenantId,
        deadline: Option<Instant>,
    ) -> Result<TranscriptionStream, Status> {
        let task = self.assignment.spec.task();
        if !matches!(task, ModelTask::Generate | ModelTask::Transcribe) {
            return Err(wrong_task(task, ModelTask::Transcribe));
        }

        let replica =
            self.attached.as_ref().ok_or_else(|| wrong_task(self.engine.task(), ModelTask::Transcribe))?;
        let work = replica.transcribe(request, tenant_hash(tenant))?;
        self.request_notifier.send_replace(());
        Ok(transcription::messages(self.model().1, work, deadline))
    }

    /// Starts to compute a prompt for a decode replica.
    pub(crate) async fn prefill(
        &self,
        request: v1::PrefillRequest,
        context: &CallContext,
        keeper: &Arc<WeightKeeper>,
        random: u64,
    ) -> Result<TicketStream, Status> {
        let v1::PrefillRequest {
            prefixes, uncached_tokens: uncached, body, tokens, adapter, data_rank, ..
        } = request;
        let body = offload(body.len(), move || serde_json::from_str(&body)).await;
        let rank = self.choose_rank(data_rank);
        let messages = self.attached.as_ref().ok_or_else(wrong_role)?.prefill(PrefillJob {
            body: Value::Object(body.map_err(|_| invalid_argument("body", "body: send a JSON object"))?),
            tokens: tokens.into_iter().map(TokenId).collect(),
            tenant: tenant_hash(&context.tenant),
            priority: context.priority,
            uncached,
            adapter: adapter.map(|wire| self.adapter(wire, keeper)).transpose()?,
            rank,
            random,
        })?;

        self.request_notifier.send_replace(());
        let used = self.prefixes[rank].begin(prefixes.into_iter().map(Into::into).collect());
        Ok(messages
            .inspect(move |_| {
                let _ = &used;
            })
            .boxed())
    }
}
