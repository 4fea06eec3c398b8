//! The native gRPC inference service: Generate, Chat, Resume, Tokenize, Embed, Rerank. It validates and routes requests, and
//! leaves tokenizing to the nodes.

use std::sync::Arc;

use helixflow_env::Env;
use helixflow_model::{Sampling, StreamId};
use helixflow_policy::routing::{FailoverOptions, StreamFailover};
use helixflow_proto::context::{BodyNamesSpan, CallContext, IDEMPOTENCY_KEY, RESUMES};
use helixflow_proto::error::Reason;
use helixflow_proto::v1::generate_request::Prompt;
use helixflow_proto::v1::inference_service_server::InferenceService;
use helixflow_proto::v1::resume_request::Request as Begun;
use helixflow_proto::v1::shard_generate_request::Prompt as ShardPrompt;
use helixflow_proto::v1::{
    ChatInput, ChatRequest, EmbedRequest, EmbedResponse, ExplainRequest, ExplainResponse, GenerateRequest,
    RerankRequest, RerankResponse, ResumeRequest, Sampling as WireSampling, ShardEmbedRequest,
    ShardGenerateRequest, ShardTokenizeRequest, ShardTranscribeRequest, StreamStart, TokenizeRequest,
    TokenizeResponse, Transcription, UnsetSampling,
};
use helixflow_records::entry::digest;
use tonic::{Extensions, Request, Response, Status};

use super::chat::{self, EnforcedSchema, NO_TOKEN_LIMIT};
use super::client_request::{AfterLoss, ClientRequest, Target, prefix_hashes};
use super::dispatch::{Dispatch, Permits};
use super::footprint::Footprint;
use super::http_api::IgnoredFields;
use super::model_name::ModelName;
use super::rerank;
use super::stream::{NativeStream, Relay};
use super::transcript::Transcript;
use crate::quotas::Arrival;
use crate::request_error::RequestError;

/// The temperature of an HTTP request for which neither the client nor the model has one, as OpenAI defines it.
const HTTP_TEMPERATURE: f32 = 1.0;

/// Serves clients of `helixflow.v1`.
#[derive(Clone)]
pub(super) struct Inference {
    dispatch: Arc<Dispatch>,
    env: Env,
}

impl Inference {
    pub(super) fn new(dispatch: Arc<Dispatch>, env: Env) -> Self {
        Self { dispatch, env }
    }

    /// Runs a prompt on a replica. What can be checked without the model is checked here.
    pub(super) async fn run(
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

    /// Whether a request may have to wait until its model has started.
    pub(super) fn may_wake(&self, model: &ModelName, context: &CallContext) -> bool {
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
    pub(super) async fn admit(&self, context: &CallContext) -> Result<Permits, RequestError> {
        self.dispatch.permit(context, Arrival::New, 0).await
    }

    /// Returns the text of speech, and what is left of the client's quotas.
    pub(super) async fn run_transcription(
        &self,
        model: String,
        message: ShardTranscribeRequest,
        context: &CallContext,
    ) -> Result<Response<Transcription>, RequestError> {
        let target = self.dispatch.resolve(&ModelName::any_version(model), context).await?;
        self.dispatch.transcribe(target, message, context).await
    }

    /// Returns the embeddings of texts, and what is left of the client's quotas.
    pub(super) async fn run_embedding(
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
    pub(super) async fn run_rerank(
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
    pub(super) async fn run_tokenize(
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

/// A client's prompt with its parameters, from any API.
pub(super) struct ClientPrompt {
    pub(super) model: ModelName,
    pub(super) prompt: ShardPrompt,
    pub(super) sampling: Option<WireSampling>,
    /// The parameters for which the model's defaults replace those in `sampling`.
    pub(super) unset_sampling: Option<UnsetSampling>,
    pub(super) seed: Option<u64>,
    pub(super) schema: EnforcedSchema,
    /// `None` unless the client calls the native gRPC API.
    pub(super) native: Option<NativeClient>,
    /// Stands for the client's idempotency key, and takes the place of random numbers.
    pub(super) idempotency: Option<u128>,
}

/// A client of the native gRPC API.
#[derive(Clone, Copy)]
pub(super) struct NativeClient {
    /// Whether it resumes the stream elsewhere when this coordinator stops.
    resumes: bool,
}

impl NativeClient {
    fn of<T>(request: &Request<T>) -> Self {
        let resumes = request.metadata().get(RESUMES);
        Self { resumes: resumes.is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"true")) }
    }
}

impl ClientPrompt {
    /// One with the default parameters.
    pub(super) fn new(model: ModelName, prompt: ShardPrompt) -> Self {
        Self {
            model,
            prompt,
            sampling: None,
            unset_sampling: None,
            seed: None,
            schema: EnforcedSchema::default(),
            native: None,
            idempotency: None,
        }
    }

    /// One of the HTTP API, where a parameter that is left out takes the model's default.
    pub(super) fn with_model_defaults(
        model: String,
        prompt: ShardPrompt,
        mut sampling: WireSampling,
    ) -> Self {
        let unset = UnsetSampling {
            temperature: sampling.temperature.is_none(),
            top_k: sampling.top_k.is_none(),
            top_p: sampling.top_p.is_none(),
            min_p: sampling.min_p.is_none(),
            repetition_penalty: sampling.repetition_penalty.is_none(),
        };
        sampling.temperature.get_or_insert(HTTP_TEMPERATURE);
        let model = ModelName::any_version(model);
        Self { sampling: Some(sampling), unset_sampling: Some(unset), ..Self::new(model, prompt) }
    }

    fn after_loss(&self, target: &Target, context: &CallContext, dispatch: &Dispatch) -> AfterLoss {
        let snapshot = dispatch.current.load();
        let failover = StreamFailover::choose(FailoverOptions {
            requested: context.any_numerics,
            has_seed: self.seed.is_some(),
            deployment: snapshot
                .state
                .deployments()
                .get(&target.model)
                .and_then(|known| known.spec.any_numerics),
            is_native: self.native.is_some(),
        });
        // A repetition with the same idempotency key is recorded once, so it must not draw a new answer.
        let is_repeatable = self.seed.is_some() || self.idempotency.is_some();
        AfterLoss {
            resumes: self.native.is_some_and(|client| client.resumes),
            failover,
            is_unseeded: failover.allows_prefill() && !is_repeatable,
        }
    }

    /// Returns the request for a stream with this id, seed and time.
    fn into_request(
        self,
        target: Target,
        stream: &StreamStart,
        context: &CallContext,
        dispatch: &Dispatch,
    ) -> Result<ClientRequest, RequestError> {
        let after_loss = self.after_loss(&target, context, dispatch);
        let sampling = Sampling::try_from(self.sampling.unwrap_or_default())
            .map_err(|error| RequestError::invalid(error.field, error.to_string()))?;
        let prefix = prefix_hashes(&target.model, &context.tenant, &self.prompt);
        let message = ShardGenerateRequest {
            stream_id: stream.stream_id.clone(),
            prompt: Some(self.prompt),
            sampling: Some(sampling.into()),
            unset_sampling: self.unset_sampling,
            seed: stream.seed,
            render_time_unix_ms: stream.render_time_unix_ms,
            json_schema: self.schema.json,
            schema_is_for_calls: self.schema.is_for_calls,
            ..Default::default()
        };
        let record = dispatch.log.begin(context, target.model.as_str());
        Ok(ClientRequest {
            record,
            target,
            message,
            prefix,
            context: context.clone(),
            after_loss,
            may_be_cached: self.seed.is_none() && !context.no_cache,
            footprint: Footprint::default(),
        })
    }
}

impl TryFrom<GenerateRequest> for ClientPrompt {
    type Error = RequestError;

    fn try_from(request: GenerateRequest) -> Result<Self, RequestError> {
        let GenerateRequest { model, version, adapter, prompt, sampling, seed } = request;
        check_adapter(&adapter)?;
        let prompt = match prompt {
            Some(Prompt::Text(text)) if !text.is_empty() => ShardPrompt::Text(text),
            Some(Prompt::Tokens(tokens)) if !tokens.ids.is_empty() => ShardPrompt::Tokens(tokens),
            _ => {
                return Err(RequestError::invalid(
                    "prompt",
                    "the prompt is empty: give some text or token ids to continue",
                ));
            }
        };
        Ok(Self { sampling, seed, ..Self::new(ModelName { name: model, version }, prompt) })
    }
}

impl TryFrom<ChatRequest> for ClientPrompt {
    type Error = RequestError;

    fn try_from(request: ChatRequest) -> Result<Self, RequestError> {
        let ChatRequest { model, version, adapter, messages, mut sampling, seed, input } = request;
        check_adapter(&adapter)?;
        let (input, schema) = match input {
            Some(_) if !messages.is_empty() => {
                return Err(RequestError::invalid(
                    "messages",
                    "messages and input are both set: use only input",
                ));
            }
            Some(mut input) => {
                sampling.get_or_insert_default().max_tokens.get_or_insert(NO_TOKEN_LIMIT);
                let schema = chat::prepare(&mut input, &IgnoredFields::default())?;
                (input, schema)
            }
            None => {
                chat::check_messages(messages.len())?;
                let messages = messages.into_iter().map(Into::into).collect();
                (ChatInput { messages, ..ChatInput::default() }, EnforcedSchema::default())
            }
        };
        let model = ModelName { name: model, version };
        Ok(Self { sampling, seed, schema, ..Self::new(model, ShardPrompt::ChatInput(input)) })
    }
}

#[tonic::async_trait]
impl InferenceService for Inference {
    type GenerateStream = NativeStream;
    type ChatStream = NativeStream;
    type ResumeStream = NativeStream;

    async fn generate(&self, request: Request<GenerateRequest>) -> Result<Response<NativeStream>, Status> {
        let (context, native) = (CallContext::of(&request)?.clone(), Some(NativeClient::of(&request)));
        let idempotency = idempotency(&request, &context);
        let prompt = ClientPrompt { native, idempotency, ..request.into_inner().try_into()? };
        Ok(answer(self.run(prompt, &context).await?))
    }

    async fn chat(&self, request: Request<ChatRequest>) -> Result<Response<NativeStream>, Status> {
        let (context, native) = (CallContext::of(&request)?.clone(), Some(NativeClient::of(&request)));
        let idempotency = idempotency(&request, &context);
        let prompt = ClientPrompt { native, idempotency, ..request.into_inner().try_into()? };
        Ok(answer(self.run(prompt, &context).await?))
    }

    async fn resume(&self, request: Request<ResumeRequest>) -> Result<Response<NativeStream>, Status> {
        let context = CallContext::of(&request)?.clone();
        let ResumeRequest { request, start, choices } = request.into_inner();
        let missing =
            |field| RequestError::invalid(field, format!("{field} is missing: send the original value"));
        let mut prompt: ClientPrompt = match request.ok_or_else(|| missing("request"))? {
            Begun::Generate(request) => request.try_into()?,
            Begun::Chat(request) => request.try_into()?,
        };
        let start = start.filter(|start| !start.stream_id.is_empty()).ok_or_else(|| missing("start"))?;
        if start.cached {
            let text = "an answer from the semantic cache cannot be resumed: send the request again";
            return Err(RequestError::new(Reason::CannotResume, text).into());
        }
        let (target, arrival) = self.resolve(&mut prompt, &context).await?;
        // It has just shown that it can resume a stream.
        prompt.native = Some(NativeClient { resumes: true });
        let mut request = prompt.into_request(target, &start, &context, &self.dispatch)?;
        // All resumptions of a stream share its record, like the repetitions of a request.
        request.after_loss.is_unseeded = false;
        if choices.len() > 1 && choices.iter().any(|choice| choice.has_ended.is_none()) {
            request.after_loss.failover = StreamFailover::StrictReplay;
        }
        if choices.len() != request.choices() as usize {
            return Err(RequestError::invalid(
                "choices",
                "give the received output of every choice, in choice order",
            )
            .into());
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
        Ok(answer(self.dispatch.generate(request, Transcript::resumed(start, choices), arrival).await?))
    }

    async fn tokenize(
        &self,
        mut request: Request<TokenizeRequest>,
    ) -> Result<Response<TokenizeResponse>, Status> {
        let TokenizeRequest { model, version, text, parse_special } = std::mem::take(request.get_mut());
        let context = CallContext::of(&request)?;
        let request = ShardTokenizeRequest { text, parse_special, ..Default::default() };
        Ok(Response::new(self.run_tokenize(&ModelName { name: model, version }, request, context).await?))
    }

    async fn explain(&self, request: Request<ExplainRequest>) -> Result<Response<ExplainResponse>, Status> {
        let (context, id) = (CallContext::of(&request)?, &request.get_ref().request_id);
        let unknown = || {
            let message = "this coordinator has no record of the request: ask the coordinator that served it";
            RequestError::new(Reason::UnknownRequest, message)
        };
        Ok(Response::new(self.dispatch.log.explain(id, context).ok_or_else(unknown)?))
    }

    async fn embed(&self, request: Request<EmbedRequest>) -> Result<Response<EmbedResponse>, Status> {
        let context = CallContext::of(&request)?.clone();
        let idempotency = idempotency(&request, &context);
        Ok(self.run_embedding(request.into_inner(), &context, idempotency).await?)
    }

    async fn rerank(&self, request: Request<RerankRequest>) -> Result<Response<RerankResponse>, Status> {
        let context = CallContext::of(&request)?.clone();
        let idempotency = idempotency(&request, &context);
        Ok(self.run_rerank(request.into_inner(), &context, idempotency).await?)
    }
}

/// Hashes the idempotency key of a call together with its caller, so that the keys of others do not matter.
fn idempotency<T>(request: &Request<T>, context: &CallContext) -> Option<u128> {
    let key = request.metadata().get(IDEMPOTENCY_KEY).filter(|key| !key.is_empty())?;
    let (user, api_key) = (context.user.as_deref(), context.key.as_ref().map(|key| key.as_str()));
    let [tenant, user, api_key] =
        [Some(context.tenant.as_str()), user, api_key].map(|name| name.unwrap_or_default().as_bytes());
    Some(digest(&[tenant, user, api_key, key.as_bytes()]))
}

fn answer(relay: Relay) -> Response<NativeStream> {
    let quota_headers = relay.quota_headers();
    let mut extensions = Extensions::new();
    extensions.insert(BodyNamesSpan);
    Response::from_parts(quota_headers, relay.for_native_client(), extensions)
}

fn check_adapter(adapter: &str) -> Result<(), RequestError> {
    if adapter.is_empty() {
        return Ok(());
    }
    let message = format!("unsupported adapter {adapter:?}: leave the field empty");
    Err(RequestError { reason: Reason::UnknownAdapter, ..RequestError::invalid("adapter", message) })
}
