//! The native gRPC inference service of `helixflow.v1`: converts its requests, and passes them to the request core.

use helixflow_model::{Peer, TenantId};
use helixflow_proto::context::{BodyNamesSpan, CallContext, IDEMPOTENCY_KEY, RESUMES};
use helixflow_proto::error::{Reason, invalid_argument};
use helixflow_proto::v1::explanation_service_server::ExplanationService;
use helixflow_proto::v1::generate_request::Prompt;
use helixflow_proto::v1::inference_service_server::InferenceService;
use helixflow_proto::v1::resume_request::Request as Begun;
use helixflow_proto::v1::shard_generate_request::Prompt as ShardPrompt;
use helixflow_proto::v1::{
    ChatInput, ChatRequest, CountTokensResponse, EmbedRequest, EmbedResponse, ExplainRequest,
    ExplainResponse, FindExplanationRequest, GenerateRequest, ListModelsRequest, ListModelsResponse,
    RerankRequest, RerankResponse, ResumeRequest, Sampling, ShardTokenizeRequest, TokenizeRequest,
    TokenizeResponse,
};
use helixflow_records::entry::digest;
use tonic::{Extensions, Request, Response, Status};

use super::routes::take_ticket;
use crate::dispatch::model_name::ModelName;
use crate::inference::{ClientPrompt, Inference, NativeClient};
use crate::request::chat::{self, NO_TOKEN_LIMIT};
use crate::request::error::RequestError;
use crate::request::ignored_fields::IgnoredFields;
use crate::streams::relay::{NativeStream, Relay};

impl NativeClient {
    fn of<T>(request: &Request<T>) -> Self {
        let resumes = request.metadata().get(RESUMES);
        Self { resumes: resumes.is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"true")) }
    }
}

impl TryFrom<GenerateRequest> for ClientPrompt {
    type Error = RequestError;

    fn try_from(request: GenerateRequest) -> Result<Self, RequestError> {
        let GenerateRequest { model, version, adapter, prompt, sampling, seed } = request;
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

        let model = ModelName { name: model, version };
        Ok(Self { adapter, seed, ..with_sampling(model, prompt, sampling) })
    }
}

impl TryFrom<ChatRequest> for ClientPrompt {
    type Error = RequestError;

    fn try_from(request: ChatRequest) -> Result<Self, RequestError> {
        let ChatRequest { model, version, adapter, messages, mut sampling, seed, input } = request;
        let mut input = match input {
            Some(_) if !messages.is_empty() => {
                return Err(RequestError::invalid(
                    "messages",
                    "messages and input are both set: use only input",
                ));
            }
            Some(input) => {
                sampling.get_or_insert_default().max_tokens.get_or_insert(NO_TOKEN_LIMIT);
                input
            }
            None => {
                ChatInput { messages: messages.into_iter().map(Into::into).collect(), ..ChatInput::default() }
            }
        };
        let schema = chat::prepare(&mut input, &IgnoredFields::default())?;

        let model = ModelName { name: model, version };
        Ok(Self { adapter, seed, schema, ..with_sampling(model, ShardPrompt::ChatInput(input), sampling) })
    }
}

/// Returns a prompt with the defaults that its sampling parameters ask for.
fn with_sampling(model: ModelName, prompt: ShardPrompt, sampling: Option<Sampling>) -> ClientPrompt {
    match sampling {
        Some(mut sampling) if sampling.model_defaults => {
            sampling.max_tokens.get_or_insert(NO_TOKEN_LIMIT);
            ClientPrompt::with_model_defaults(model, prompt, sampling)
        }
        sampling => ClientPrompt { sampling, ..ClientPrompt::new(model, prompt) },
    }
}

#[tonic::async_trait]
impl InferenceService for Inference {
    type GenerateStream = NativeStream;
    type ChatStream = NativeStream;
    type ResumeStream = NativeStream;

    async fn generate(
        &self,
        mut request: Request<GenerateRequest>,
    ) -> Result<Response<NativeStream>, Status> {
        let ticket = take_ticket(&mut request)?;
        let native = Some(NativeClient::of(&request));
        let idempotency = idempotency(&request, &ticket.context);
        let prompt = ClientPrompt { native, idempotency, ..request.into_inner().try_into()? };
        Ok(answer(self.run(prompt, &ticket).await?))
    }

    async fn chat(&self, mut request: Request<ChatRequest>) -> Result<Response<NativeStream>, Status> {
        let ticket = take_ticket(&mut request)?;
        let native = Some(NativeClient::of(&request));
        let idempotency = idempotency(&request, &ticket.context);
        let prompt = ClientPrompt { native, idempotency, ..request.into_inner().try_into()? };
        Ok(answer(self.run(prompt, &ticket).await?))
    }

    async fn resume(&self, mut request: Request<ResumeRequest>) -> Result<Response<NativeStream>, Status> {
        let ticket = take_ticket(&mut request)?;
        let ResumeRequest { request, start, choices } = request.into_inner();
        let missing =
            |field| RequestError::invalid(field, format!("{field} is missing: send the original value"));
        let prompt: ClientPrompt = match request.ok_or_else(|| missing("request"))? {
            Begun::Generate(request) => request.try_into()?,
            Begun::Chat(request) => request.try_into()?,
        };
        let start = start.filter(|start| !start.stream_id.is_empty()).ok_or_else(|| missing("start"))?;
        Ok(answer(self.run_resumed(prompt, start, choices, &ticket).await?))
    }

    async fn tokenize(
        &self,
        mut request: Request<TokenizeRequest>,
    ) -> Result<Response<TokenizeResponse>, Status> {
        let TokenizeRequest { model, version, text, parse_special } = std::mem::take(request.get_mut());
        let ticket = take_ticket(&mut request)?;
        let request = ShardTokenizeRequest { text, parse_special, ..Default::default() };
        Ok(Response::new(self.run_tokenize(&ModelName { name: model, version }, request, &ticket).await?))
    }

    async fn count_tokens(
        &self,
        mut request: Request<ChatRequest>,
    ) -> Result<Response<CountTokensResponse>, Status> {
        let ticket = take_ticket(&mut request)?;
        let prompt = request.into_inner().try_into()?;
        Ok(Response::new(self.run_count_tokens(prompt, &ticket).await?))
    }

    async fn list_models(
        &self,
        request: Request<ListModelsRequest>,
    ) -> Result<Response<ListModelsResponse>, Status> {
        let tenant = &CallContext::of(&request)?.tenant;
        let models = self.catalog(tenant, None).into_values().map(Into::into).collect();
        Ok(Response::new(ListModelsResponse { models }))
    }

    async fn explain(&self, request: Request<ExplainRequest>) -> Result<Response<ExplainResponse>, Status> {
        let context = CallContext::of(&request)?;
        let id = &request.get_ref().request_id;

        let decisions = match self.decisions(id, context) {
            Some(decisions) => Some(decisions),
            None => self.decisions_of_peers(id, context).await,
        };
        Ok(Response::new(decisions.ok_or_else(unknown_request)?))
    }

    async fn embed(&self, mut request: Request<EmbedRequest>) -> Result<Response<EmbedResponse>, Status> {
        let ticket = take_ticket(&mut request)?;
        let idempotency = idempotency(&request, &ticket.context);
        Ok(self.run_embedding(request.into_inner(), &ticket, idempotency).await?)
    }

    async fn rerank(&self, mut request: Request<RerankRequest>) -> Result<Response<RerankResponse>, Status> {
        let ticket = take_ticket(&mut request)?;
        let idempotency = idempotency(&request, &ticket.context);
        Ok(self.run_rerank(request.into_inner(), &ticket, idempotency).await?)
    }
}

#[tonic::async_trait]
impl ExplanationService for Inference {
    async fn find_explanation(
        &self,
        request: Request<FindExplanationRequest>,
    ) -> Result<Response<ExplainResponse>, Status> {
        let FindExplanationRequest { tenant, request_id } = request.get_ref();
        let tenant =
            TenantId::new(tenant.as_str()).map_err(|error| invalid_argument("tenant", error.to_string()))?;

        // The answer is for a client, who sees less than the coordinator that calls.
        let client = CallContext { tenant, peer: Peer::Anonymous, ..CallContext::of(&request)?.clone() };
        Ok(Response::new(self.decisions(request_id, &client).ok_or_else(unknown_request)?))
    }
}

fn unknown_request() -> RequestError {
    let message = "this coordinator has no record of the request: ask the coordinator that served it";
    RequestError::new(Reason::UnknownRequest, message)
}

/// Hashes the idempotency key of a call together with its caller, so that the keys of others do not matter.
fn idempotency<T>(request: &Request<T>, context: &CallContext) -> Option<u128> {
    let key = request.metadata().get(IDEMPOTENCY_KEY).filter(|key| !key.is_empty())?;
    let user = context.user.as_deref();
    let api_key = context.key.as_ref().map(|key| key.as_str());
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
