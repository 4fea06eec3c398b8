//! The request core: the operations that all APIs share. It resolves and dispatches requests, and leaves tokenizing to the nodes.

mod prompt;

use std::sync::Arc;

use helixflow_env::Env;
use helixflow_model::StreamId;
use helixflow_policy::routing::StreamFailover;
use helixflow_proto::context::CallContext;
use helixflow_proto::error::Reason;
use helixflow_proto::v1::shard_generate_request::Prompt as ShardPrompt;
use helixflow_proto::v1::{
    ChatInput, EmbedRequest, EmbedResponse, ExplainResponse, ReceivedChoice, RerankRequest, RerankResponse,
    ShardEmbedRequest, ShardTokenizeRequest, ShardTranscribeRequest, StreamStart, TokenizeResponse,
    Transcription,
};
use helixflow_records::entry::digest;
use tonic::Response;

use crate::admission::quotas::Arrival;
use crate::dispatch::model_name::ModelName;
use crate::dispatch::{Dispatch, Permits, rerank};
use crate::request::error::RequestError;
use crate::request::target::Target;
use crate::streams::relay::Relay;
use crate::streams::transcript::Transcript;
pub(crate) use prompt::{ClientPrompt, NativeClient};

/// Runs the requests of every API.
#[derive(Clone)]
pub(crate) struct Inference {
    dispatch: Arc<Dispatch>,
    env: Env,
}

impl Inference {
    pub(crate) fn new(dispatch: Arc<Dispatch>, env: Env) -> Self {
        Self { dispatch, env }
    }

    /// Runs a prompt on a replica. What can be checked without the model is checked here.
    pub(crate) async fn run(
        &self,
        mut prompt: ClientPrompt,
        context: &CallContext,
    ) -> Result<Relay, RequestError> {
        let (target, arrival) = self.resolve(&mut prompt, context).await?;
        let (id, seed) = match prompt.idempotency {
            Some(key) => ((key >> 64) as u64, key as u64),
            None => (self.env.random.next_u64(), self.env.random.next_u64()),
        };
        let stream = StreamStart {
            stream_id: StreamId::from_random(id).to_string(),
            seed: prompt.seed.unwrap_or(seed),
            render_time_unix_ms: self.env.wall_clock.now_unix_ms(),
            ..Default::default()
        };
        let request = prompt.into_request(target, &stream, context, &self.dispatch)?;
        let choices = request.choices();
        self.dispatch.generate(request, Transcript::new(choices), arrival).await
    }

    /// Continues a stream that has begun at another coordinator, after the output that its client has received.
    pub(crate) async fn run_resumed(
        &self,
        mut prompt: ClientPrompt,
        start: StreamStart,
        choices: Vec<ReceivedChoice>,
        context: &CallContext,
    ) -> Result<Relay, RequestError> {
        if start.cached {
            let text = "an answer from the semantic cache cannot be resumed: send the request again";
            return Err(RequestError::new(Reason::CannotResume, text));
        }
        let (target, arrival) = self.resolve(&mut prompt, context).await?;
        // It has just shown that it can resume a stream.
        prompt.native = Some(NativeClient { resumes: true });
        let mut request = prompt.into_request(target, &start, context, &self.dispatch)?;
        // All resumptions of a stream share its record, like the repetitions of a request.
        request.after_loss.is_unseeded = false;
        if choices.len() > 1 && choices.iter().any(|choice| choice.has_ended.is_none()) {
            request.after_loss.failover = StreamFailover::StrictReplay;
        }
        if choices.len() != request.choices() as usize {
            return Err(RequestError::invalid(
                "choices",
                "give the received output of every choice, in choice order",
            ));
        }
        self.dispatch.check_received(&request, &start, &choices).await?;
        let arrival = match arrival {
            // Only tokens have tags.
            Arrival::New if choices.iter().any(|choice| !choice.token_ids.is_empty()) => Arrival::Resumed {
                stream: digest(&[context.tenant.as_str().as_bytes(), start.stream_id.as_bytes()]),
                began_unix_ms: start.render_time_unix_ms,
            },
            other => other,
        };
        self.dispatch.generate(request, Transcript::resumed(start, choices), arrival).await
    }

    /// Returns this gateway's decisions for a recent request.
    pub(crate) fn decisions(&self, request_id: &str, context: &CallContext) -> Option<ExplainResponse> {
        self.dispatch.log.explain(request_id, context)
    }

    /// Whether a request may have to wait until its model has started.
    pub(crate) fn may_wake(&self, model: &ModelName, context: &CallContext) -> bool {
        let snapshot = self.dispatch.current.load();
        model.resolve(&snapshot, &context.tenant).is_ok_and(|target| snapshot.wakes(&target))
    }

    /// Returns the model of a prompt, and loads its images.
    async fn resolve(
        &self,
        prompt: &mut ClientPrompt,
        context: &CallContext,
    ) -> Result<(Target, Arrival), RequestError> {
        let target = self.dispatch.resolve(&prompt.model, context).await?;
        let ShardPrompt::ChatInput(chat) = &mut prompt.prompt else { return Ok((target, Arrival::New)) };
        Ok((target, self.load_images(chat, context).await?))
    }

    /// A request that needs downloads is admitted first, so that a client above its quota causes none.
    async fn load_images(
        &self,
        chat: &mut ChatInput,
        context: &CallContext,
    ) -> Result<Arrival, RequestError> {
        if chat.images().next().is_none() {
            return Ok(Arrival::New);
        }
        let load = async {
            let downloads = self.dispatch.images.needs_download(chat);
            let permits = if downloads { Some(self.admit(context).await?) } else { None };
            self.dispatch.images.load(chat, &context.tenant).await?;
            Ok(permits.map_or(Arrival::New, |permits| Arrival::Admitted(permits.admission)))
        };
        // Boxed, because the future of every request would have room for it.
        Box::pin(load).await
    }

    /// Counts a request that reaches no replica yet towards the limits of its client.
    pub(crate) async fn admit(&self, context: &CallContext) -> Result<Permits, RequestError> {
        self.dispatch.permit(context, Arrival::New, 0).await
    }

    /// Returns the text of speech, and what is left of the client's quotas.
    pub(crate) async fn run_transcription(
        &self,
        model: String,
        message: ShardTranscribeRequest,
        context: &CallContext,
    ) -> Result<Response<Transcription>, RequestError> {
        let target = self.dispatch.resolve(&ModelName::any_version(model), context).await?;
        self.dispatch.transcribe(target, message, context).await
    }

    /// Returns the embeddings of texts, and what is left of the client's quotas.
    pub(crate) async fn run_embedding(
        &self,
        request: EmbedRequest,
        context: &CallContext,
        idempotency: Option<u128>,
    ) -> Result<Response<EmbedResponse>, RequestError> {
        let EmbedRequest { model, version, texts, tokens, truncate_prompt_tokens } = request;
        let message = ShardEmbedRequest { texts, tokens, truncate_prompt_tokens, ..Default::default() };
        self.embed_texts(&ModelName { name: model, version }, message, context, idempotency).await
    }

    /// Returns documents in the order of their relevance, and what is left of the client's quotas.
    pub(crate) async fn run_rerank(
        &self,
        request: RerankRequest,
        context: &CallContext,
        idempotency: Option<u128>,
    ) -> Result<Response<RerankResponse>, RequestError> {
        let top_n = request.top_n;
        let (model, message) = rerank::read(request)?;
        let logits = self.embed_texts(&model, message, context, idempotency).await;
        let (quota_headers, logits, extensions) = logits.map_err(rerank::rename_input)?.into_parts();
        Ok(Response::from_parts(quota_headers, rerank::rank(logits, top_n)?, extensions))
    }

    /// Converts a text or a chat to tokens, or tokens to their pieces.
    pub(crate) async fn run_tokenize(
        &self,
        model: &ModelName,
        mut request: ShardTokenizeRequest,
        context: &CallContext,
    ) -> Result<TokenizeResponse, RequestError> {
        request.render_time_unix_ms = self.env.wall_clock.now_unix_ms();
        let target = self.dispatch.resolve(model, context).await?;
        let arrival = match &mut request.chat_input {
            Some(chat) => self.load_images(chat, context).await?,
            None => Arrival::New,
        };
        self.dispatch.tokenize(&target, &request, context, arrival).await
    }

    async fn embed_texts(
        &self,
        model: &ModelName,
        message: ShardEmbedRequest,
        context: &CallContext,
        idempotency: Option<u128>,
    ) -> Result<Response<EmbedResponse>, RequestError> {
        let salt = idempotency.map_or_else(|| self.env.random.next_u64(), |key| key as u64);
        let target = self.dispatch.resolve(model, context).await?;
        self.dispatch.embed(target, message, context, salt).await
    }
}
