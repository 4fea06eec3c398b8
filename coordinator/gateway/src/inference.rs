//! The native gRPC inference service: Generate, Chat, Resume, Tokenize, Embed. It validates and routes requests, and leaves
//! tokenizing to the nodes.

use std::sync::Arc;

use helixflow_env::Env;
use helixflow_model::{ModelId, Sampling, StreamId};
use helixflow_proto::context::{BodyNamesSpan, CallContext, IDEMPOTENCY_KEY};
use helixflow_proto::error::Reason;
use helixflow_proto::v1::generate_request::Prompt;
use helixflow_proto::v1::inference_service_server::InferenceService;
use helixflow_proto::v1::resume_request::Request as Begun;
use helixflow_proto::v1::shard_generate_request::Prompt as ShardPrompt;
use helixflow_proto::v1::{
    ChatPrompt, ChatRequest, EmbedRequest, EmbedResponse, ExplainRequest, ExplainResponse, GenerateRequest,
    ResumeRequest, Sampling as WireSampling, ShardGenerateRequest, ShardTokenizeRequest, StreamStart,
    TokenizeRequest, TokenizeResponse,
};
use helixflow_records::entry::digest;
use tonic::{Extensions, Request, Response, Status};

use super::client_request::{AfterLoss, ClientRequest, Target, prefix_hashes};
use super::dispatch::Dispatch;
use super::footprint::Footprint;
use super::request_log::RequestLog;
use super::stream::{NativeStream, Relay};
use super::transcript::Transcript;
use crate::request_error::RequestError;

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
        prompt: ClientPrompt,
        context: &CallContext,
    ) -> Result<Relay, RequestError> {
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
        let request = prompt.into_request(&stream, context, &self.dispatch.log)?;
        let choices = request.choices();
        self.dispatch.generate(request, Transcript::new(choices)).await
    }

    /// Returns the embeddings of texts, and what is left of the client's quotas.
    pub(super) async fn run_embedding(
        &self,
        request: EmbedRequest,
        context: &CallContext,
        idempotency: Option<u128>,
    ) -> Result<Response<EmbedResponse>, RequestError> {
        let salt = idempotency.map_or_else(|| self.env.random.next_u64(), |key| key as u64);
        let EmbedRequest { model, version, texts, tokens } = request;
        self.dispatch.embed(target(model, version, "")?, texts, tokens, context, salt).await
    }
}

/// What a client wants to have continued or answered.
pub(super) struct ClientPrompt {
    pub(super) target: Target,
    pub(super) prompt: ShardPrompt,
    pub(super) sampling: Option<WireSampling>,
    pub(super) seed: Option<u64>,
    /// What the answer must match; any text if empty.
    pub(super) json_schema: String,
    pub(super) after_loss: AfterLoss,
    /// Stands for the client's idempotency key, and takes the place of random numbers.
    pub(super) idempotency: Option<u128>,
}

impl ClientPrompt {
    /// One with the default parameters.
    pub(super) fn new(target: Target, prompt: ShardPrompt) -> Self {
        let (json_schema, after_loss) = (String::new(), AfterLoss::default());
        Self { target, prompt, sampling: None, seed: None, json_schema, after_loss, idempotency: None }
    }

    /// Returns the request for a stream with this id, seed and time.
    fn into_request(
        self,
        stream: &StreamStart,
        context: &CallContext,
        log: &RequestLog,
    ) -> Result<ClientRequest, RequestError> {
        let sampling = Sampling::try_from(self.sampling.unwrap_or_default())
            .map_err(|error| RequestError::invalid(error.field, error.to_string()))?;
        let prefix = prefix_hashes(&self.target.model, &context.tenant, &self.prompt);
        let message = ShardGenerateRequest {
            stream_id: stream.stream_id.clone(),
            prompt: Some(self.prompt),
            sampling: Some(sampling.into()),
            seed: stream.seed,
            render_time_unix_ms: stream.render_time_unix_ms,
            json_schema: self.json_schema,
            ..Default::default()
        };
        let record = log.begin(&context.request_id, self.target.model.as_str());
        Ok(ClientRequest {
            record,
            target: self.target,
            message,
            prefix,
            context: context.clone(),
            after_loss: self.after_loss,
            may_be_cached: self.seed.is_none() && !context.no_cache,
            footprint: Footprint::default(),
        })
    }
}

impl TryFrom<GenerateRequest> for ClientPrompt {
    type Error = RequestError;

    fn try_from(request: GenerateRequest) -> Result<Self, RequestError> {
        let GenerateRequest { model, version, adapter, prompt, sampling, seed } = request;
        let target = target(model, version, &adapter)?;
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
        Ok(Self { sampling, seed, ..Self::new(target, prompt) })
    }
}

impl TryFrom<ChatRequest> for ClientPrompt {
    type Error = RequestError;

    fn try_from(request: ChatRequest) -> Result<Self, RequestError> {
        let ChatRequest { model, version, adapter, messages, sampling, seed } = request;
        let target = target(model, version, &adapter)?;
        if messages.is_empty() {
            return Err(RequestError::invalid(
                "messages",
                "messages is empty: give at least one with role \"user\"",
            ));
        }
        let prompt = ShardPrompt::Chat(ChatPrompt { messages });
        Ok(Self { sampling, seed, ..Self::new(target, prompt) })
    }
}

#[tonic::async_trait]
impl InferenceService for Inference {
    type GenerateStream = NativeStream;
    type ChatStream = NativeStream;
    type ResumeStream = NativeStream;

    async fn generate(&self, request: Request<GenerateRequest>) -> Result<Response<NativeStream>, Status> {
        let (context, after_loss) = (CallContext::of(&request)?.clone(), AfterLoss::of(&request));
        let idempotency = idempotency(&request, &context);
        let prompt = ClientPrompt { after_loss, idempotency, ..request.into_inner().try_into()? };
        Ok(answer(self.run(prompt, &context).await?))
    }

    async fn chat(&self, request: Request<ChatRequest>) -> Result<Response<NativeStream>, Status> {
        let (context, after_loss) = (CallContext::of(&request)?.clone(), AfterLoss::of(&request));
        let idempotency = idempotency(&request, &context);
        let prompt = ClientPrompt { after_loss, idempotency, ..request.into_inner().try_into()? };
        Ok(answer(self.run(prompt, &context).await?))
    }

    async fn resume(&self, request: Request<ResumeRequest>) -> Result<Response<NativeStream>, Status> {
        let context = CallContext::of(&request)?.clone();
        // It has just shown that it can continue a stream.
        let after_loss = AfterLoss { resumes: true, ..AfterLoss::of(&request) };
        let ResumeRequest { request, start, choices } = request.into_inner();
        let missing =
            |field| RequestError::invalid(field, format!("{field} is missing: send the original value"));
        let prompt: ClientPrompt = match request.ok_or_else(|| missing("request"))? {
            Begun::Generate(request) => request.try_into()?,
            Begun::Chat(request) => request.try_into()?,
        };
        let start = start.filter(|start| !start.stream_id.is_empty()).ok_or_else(|| missing("start"))?;
        if start.cached {
            let text = "an answer from the semantic cache cannot be resumed: send the request again";
            return Err(RequestError::new(Reason::CannotResume, text).into());
        }
        let request =
            ClientPrompt { after_loss, ..prompt }.into_request(&start, &context, &self.dispatch.log)?;
        if choices.len() != request.choices() as usize {
            return Err(RequestError::invalid(
                "choices",
                "give the received output of every choice, in choice order",
            )
            .into());
        }
        self.dispatch.check_received(&request, &start, &choices).await?;
        Ok(answer(self.dispatch.generate(request, Transcript::resumed(start, choices)).await?))
    }

    async fn tokenize(
        &self,
        mut request: Request<TokenizeRequest>,
    ) -> Result<Response<TokenizeResponse>, Status> {
        let TokenizeRequest { model, version, text, parse_special } = std::mem::take(request.get_mut());
        let context = CallContext::of(&request)?;
        let target = target(model, version, "")?;
        let request = ShardTokenizeRequest { text, parse_special, ..Default::default() };
        Ok(Response::new(self.dispatch.tokenize(&target, &request, context).await?))
    }

    async fn explain(&self, request: Request<ExplainRequest>) -> Result<Response<ExplainResponse>, Status> {
        let id = request.into_inner().request_id;
        let unknown = || {
            let message = "this coordinator has no record of the request: ask the coordinator that served it";
            RequestError::new(Reason::UnknownRequest, message)
        };
        Ok(Response::new(self.dispatch.log.explain(&id).ok_or_else(unknown)?))
    }

    async fn embed(&self, request: Request<EmbedRequest>) -> Result<Response<EmbedResponse>, Status> {
        let context = CallContext::of(&request)?.clone();
        let idempotency = idempotency(&request, &context);
        Ok(self.run_embedding(request.into_inner(), &context, idempotency).await?)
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

/// Reads the model that a request names.
pub(super) fn target(model: String, version: String, adapter: &str) -> Result<Target, RequestError> {
    if !adapter.is_empty() {
        let message = format!("unsupported adapter {adapter:?}: leave the field empty");
        let refusal = RequestError::invalid("adapter", message);
        return Err(RequestError { reason: Reason::UnknownAdapter, ..refusal });
    }
    let model = ModelId::new(model).map_err(|error| RequestError::invalid("model", error.to_string()))?;
    let version = (!version.is_empty()).then_some(version);
    Ok(Target { model, version, numerics_class: String::new() })
}
