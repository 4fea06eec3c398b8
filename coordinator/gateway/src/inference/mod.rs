//! The request core: the operations that all APIs share. It resolves and dispatches requests, and leaves tokenizing to the nodes.

mod catalog;
mod fallback;
mod prompt;

use std::collections::BTreeMap;
use std::sync::Arc;

use helixflow_env::Env;
use helixflow_model::{ModelId, StreamId, TenantId};
use helixflow_policy::routing::StreamFailover;
use helixflow_proto::context::CallContext;
use helixflow_proto::error::Reason;
use helixflow_proto::v1::{
    ChatInput, CountTokensResponse, EmbedRequest, EmbedResponse, ExplainResponse, ReceivedChoice,
    RerankRequest, RerankResponse, ShardEmbedRequest, ShardTokenizeRequest, ShardTranscribeRequest,
    StreamStart, TokenizeResponse, Transcription,
};
use helixflow_records::entry::digest;
use prost::Message;
use tonic::Response;

use crate::admission::decompression::Decompressor;
use crate::admission::quotas::Arrival;
use crate::admission::ticket::Ticket;
use crate::dispatch::attempts::BatchLine;
use crate::dispatch::model_name::ModelName;
use crate::dispatch::{Dispatch, rerank};
use crate::nodes::explanations::PeerExplanations;
use crate::request::error::RequestError;
use crate::request::limits::check_length;
use crate::request::target::Target;
use crate::streams::relay::Relay;
use crate::streams::transcript::Transcript;
pub(crate) use catalog::CatalogEntry;
pub(crate) use prompt::{ClientPrompt, NativeClient, check_sampling};

/// The size of the start of a resumed stream. A gateway sends far less.
const MAX_START_BYTES: usize = 64 << 10;

/// Runs the requests of every API.
#[derive(Clone)]
pub(crate) struct Inference {
    dispatch: Arc<Dispatch>,
    env: Env,
    /// `None` if only this coordinator's requests are explained.
    peers: Option<Arc<PeerExplanations>>,
}

impl Inference {
    pub(crate) fn new(dispatch: Arc<Dispatch>, env: Env) -> Self {
        Self { dispatch, env, peers: None }
    }

    pub(crate) fn with_peers(self, peers: PeerExplanations) -> Self {
        Self { peers: Some(Arc::new(peers)), ..self }
    }

    /// Returns the ticket of a request that has been authenticated. Whoever creates it has to record the request's refusal.
    pub(crate) fn ticket(&self, operation: &'static str, context: CallContext) -> Ticket {
        Ticket::new(operation, context, self.dispatch.memory.clone())
    }

    /// Returns the core for one attempt at a line of a batch.
    pub(crate) fn for_batch_line(&self, line: BatchLine) -> Self {
        let mut dispatch = Dispatch::clone(&self.dispatch);
        dispatch.batch_line = Some(line);
        Self::new(Arc::new(dispatch), self.env.clone())
    }

    pub(crate) fn is_batch_line(&self) -> bool {
        self.dispatch.batch_line.is_some()
    }

    pub(crate) fn decompressor(&self) -> &Decompressor {
        &self.dispatch.decompressor
    }

    /// Describes each model that a tenant may use by this version, or else by its newest one.
    pub(crate) fn catalog(
        &self,
        tenant: &TenantId,
        version: Option<&str>,
    ) -> BTreeMap<ModelId, CatalogEntry> {
        catalog::list(&self.dispatch.current.load(), tenant, version)
    }

    /// Resolves a name for a request that only describes the model.
    pub(crate) async fn find_model(
        &self,
        name: &ModelName,
        context: &CallContext,
    ) -> Result<Target, RequestError> {
        self.dispatch.find_model(name, context).await
    }

    /// Admits a request before it is converted. Otherwise its operation does that.
    pub(crate) async fn admit(&self, ticket: &Ticket, model: Option<&ModelName>) -> Result<(), RequestError> {
        let Some(model) = model else { return self.dispatch.admit_early(ticket, None).await };
        let target = self.dispatch.resolve(model, ticket).await?;
        self.dispatch.admit_early(ticket, Some(target.name())).await
    }

    /// Admits a request that manages files or batches, and counts towards no limit.
    pub(crate) async fn admit_management(&self, ticket: &Ticket) -> Result<(), RequestError> {
        self.dispatch.admit_management(ticket).await
    }

    /// Records a refused request, unless it has a record.
    pub(crate) async fn record_refusal(&self, ticket: &Ticket, reason: Reason) {
        self.dispatch.record_refusal(ticket, reason).wait().await;
    }

    async fn resolve_prompt(&self, prompt: &ClientPrompt, ticket: &Ticket) -> Result<Target, RequestError> {
        let base = self.dispatch.resolve(&prompt.model, ticket).await?;
        if prompt.adapter.is_empty() {
            return Ok(base);
        }

        let name =
            ModelName { name: prompt.adapter.clone(), version: base.version.clone().unwrap_or_default() };

        // Boxed, because the future of every request would have room for it.
        match Box::pin(self.dispatch.resolve(&name, ticket)).await {
            Ok(target) if target.adapter.is_some() && target.model == base.model => Ok(target),
            Err(error) if !matches!(error.reason, Reason::UnknownModel | Reason::InvalidParameter) => {
                Err(error)
            }
            _ => {
                let message = format!(
                    "model {} has no such adapter: `GET /v1/models` lists the adapters with their parents",
                    base.name()
                );
                Err(RequestError {
                    reason: Reason::UnknownAdapter,
                    ..RequestError::invalid("adapter", message)
                })
            }
        }
    }

    /// Runs a prompt on a replica. What can be checked without the model is checked here.
    pub(crate) async fn run(&self, mut prompt: ClientPrompt, ticket: &Ticket) -> Result<Relay, RequestError> {
        let mut target = self.resolve_prompt(&prompt, ticket).await?;
        let context = &ticket.context;
        let diversion = self.divert(&prompt, &mut target, ticket).await?;
        self.load_images(prompt.chat_mut(), &target, ticket, false).await?;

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

        let mut request = prompt.into_request(target, &stream, context, &self.dispatch)?;
        if let Some((step, requested)) = diversion {
            request.record.add(step);
            request.requested = Some(requested);
        }

        let choices = request.choices();
        self.dispatch.generate(request, Transcript::new(choices), ticket, Arrival::New).await
    }

    /// Continues a stream that has begun at another coordinator, after the output that its client has received.
    pub(crate) async fn run_resumed(
        &self,
        mut prompt: ClientPrompt,
        start: StreamStart,
        choices: Vec<ReceivedChoice>,
        ticket: &Ticket,
    ) -> Result<Relay, RequestError> {
        check_length("start", start.encoded_len(), MAX_START_BYTES)?;
        if start.cached {
            let text = "an answer from the semantic cache cannot be resumed: send the request again";
            return Err(RequestError::new(Reason::CannotResume, text));
        }

        let has_tags = choices.iter().any(|choice| !choice.token_ids.is_empty());
        if has_tags {
            self.dispatch.wait_for_stream_keys(&ticket.context).await?;
        }

        let target = self.resumed_target(&prompt, &start, ticket).await?;
        let context = &ticket.context;
        self.load_images(prompt.chat_mut(), &target, ticket, true).await?;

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

        self.dispatch.check_received(&request, &start, &choices)?;

        let arrival = if has_tags {
            let stream = digest(&[context.tenant.as_str().as_bytes(), start.stream_id.as_bytes()]);
            Arrival::Resumed { stream, began_unix_ms: start.render_time_unix_ms }
        } else {
            Arrival::New
        };
        self.dispatch.generate(request, Transcript::resumed(start, choices), ticket, arrival).await
    }

    /// Returns this gateway's decisions for a recent request.
    pub(crate) fn decisions(&self, request_id: &str, context: &CallContext) -> Option<ExplainResponse> {
        self.dispatch.log.explain(request_id, context)
    }

    /// Returns the decisions of another coordinator to a client. Admins and viewers ask each coordinator themselves.
    pub(crate) async fn decisions_of_peers(
        &self,
        request_id: &str,
        context: &CallContext,
    ) -> Option<ExplainResponse> {
        let peers = self.peers.as_ref().filter(|_| !context.sees_all_tenants())?;
        let snapshot = self.dispatch.current.load_full();

        peers.find(&snapshot.state, request_id, context).await
    }

    /// Whether a request may have to wait until its model has started.
    pub(crate) fn may_wake(&self, model: &ModelName, context: &CallContext) -> bool {
        let snapshot = self.dispatch.current.load();
        model.resolve(&snapshot, &context.tenant).is_ok_and(|target| snapshot.wakes(&target, &context.tenant))
    }

    /// Admits a chat that has images, and loads them. A resumed stream may need no admission, but only its loaded images prove
    /// that: it is admitted here only if they have to be downloaded.
    async fn load_images(
        &self,
        chat: Option<&mut ChatInput>,
        target: &Target,
        ticket: &Ticket,
        is_resumed: bool,
    ) -> Result<(), RequestError> {
        let Some(chat) = chat.filter(|chat| chat.images().next().is_some()) else { return Ok(()) };
        let load = async {
            if !is_resumed || self.dispatch.images.needs_download(chat) {
                self.dispatch.admit_early(ticket, Some(target.name())).await?;
            }
            self.dispatch.images.load(chat, &ticket.context.tenant).await
        };

        // Boxed, because the future of every request would have room for it.
        Box::pin(load).await
    }

    /// Returns the text of speech, and what is left of the client's quotas.
    pub(crate) async fn run_transcription(
        &self,
        model: &ModelName,
        message: ShardTranscribeRequest,
        ticket: &Ticket,
    ) -> Result<Response<Transcription>, RequestError> {
        let target = self.dispatch.resolve_base(model, ticket).await?;
        self.dispatch.transcribe(target, message, ticket).await
    }

    /// Returns the embeddings of texts, and what is left of the client's quotas.
    pub(crate) async fn run_embedding(
        &self,
        request: EmbedRequest,
        ticket: &Ticket,
        idempotency: Option<u128>,
    ) -> Result<Response<EmbedResponse>, RequestError> {
        let EmbedRequest { model, version, texts, tokens, truncate_prompt_tokens } = request;
        let message = ShardEmbedRequest { texts, tokens, truncate_prompt_tokens, ..Default::default() };
        self.embed_texts(&ModelName { name: model, version }, message, ticket, idempotency).await
    }

    /// Returns documents in the order of their relevance, and what is left of the client's quotas.
    pub(crate) async fn run_rerank(
        &self,
        request: RerankRequest,
        ticket: &Ticket,
        idempotency: Option<u128>,
    ) -> Result<Response<RerankResponse>, RequestError> {
        let top_n = request.top_n;
        let (model, message) = rerank::read(request)?;
        let logits = self.embed_texts(&model, message, ticket, idempotency).await;
        let (quota_headers, logits, extensions) = logits.map_err(rerank::rename_input)?.into_parts();
        Ok(Response::from_parts(quota_headers, rerank::rank(logits, top_n)?, extensions))
    }

    /// Converts a text or a chat to tokens, or tokens to their pieces.
    pub(crate) async fn run_tokenize(
        &self,
        model: &ModelName,
        mut request: ShardTokenizeRequest,
        ticket: &Ticket,
    ) -> Result<TokenizeResponse, RequestError> {
        request.render_time_unix_ms = self.env.wall_clock.now_unix_ms();
        let target = self.dispatch.resolve(model, ticket).await?;
        self.load_images(request.chat_input.as_mut(), &target, ticket, false).await?;
        self.dispatch.tokenize(&target, &request, ticket).await
    }

    /// Counts the tokens of a chat's prompt.
    pub(crate) async fn run_count_tokens(
        &self,
        mut prompt: ClientPrompt,
        ticket: &Ticket,
    ) -> Result<CountTokensResponse, RequestError> {
        let request = ShardTokenizeRequest {
            has_answer_schema: prompt.schema.is_for_answer(),
            chat_input: prompt.chat_mut().map(std::mem::take),
            ..Default::default()
        };

        // The limits of the adapter apply, as they do to the chat itself.
        let model = if prompt.adapter.is_empty() {
            prompt.model
        } else {
            ModelName { name: prompt.adapter, ..prompt.model }
        };
        let TokenizeResponse { ids, model, model_version, context, .. } =
            self.run_tokenize(&model, request, ticket).await?;

        let prompt_tokens = u32::try_from(ids.len()).unwrap_or(u32::MAX);
        Ok(CountTokensResponse { prompt_tokens, model, model_version, context })
    }

    async fn embed_texts(
        &self,
        model: &ModelName,
        message: ShardEmbedRequest,
        ticket: &Ticket,
        idempotency: Option<u128>,
    ) -> Result<Response<EmbedResponse>, RequestError> {
        let salt = idempotency.map_or_else(|| self.env.random.next_u64(), |key| key as u64);
        let target = self.dispatch.resolve_base(model, ticket).await?;
        self.dispatch.embed(target, message, ticket, salt).await
    }
}
