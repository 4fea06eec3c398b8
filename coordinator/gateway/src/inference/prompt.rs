//! A client's prompt, in the form to which every API converts it.

use helixflow_model::Sampling;
use helixflow_policy::routing::{FailoverOptions, StreamFailover};
use helixflow_proto::context::CallContext;
use helixflow_proto::v1::shard_generate_request::Prompt as ShardPrompt;
use helixflow_proto::v1::{
    ChatInput, Sampling as WireSampling, ShardGenerateRequest, StreamStart, UnsetSampling,
};

use crate::accounting::cost::RequestCost;
use crate::dispatch::Dispatch;
use crate::dispatch::client_request::{AfterLoss, ClientRequest};
use crate::dispatch::model_name::ModelName;
use crate::dispatch::prompt_cache::{PromptCache, TenantSalt};
use crate::request::chat::EnforcedSchema;
use crate::request::error::RequestError;
use crate::request::target::Target;

/// The temperature of an HTTP request for which neither the client nor the model has one, as OpenAI defines it.
const HTTP_TEMPERATURE: f32 = 1.0;

/// A client's prompt with its parameters, from any API.
pub(crate) struct ClientPrompt {
    pub(crate) model: ModelName,
    /// The adapter, if a gRPC client names it beside its base.
    pub(crate) adapter: String,
    pub(crate) prompt: ShardPrompt,
    pub(crate) sampling: Option<WireSampling>,
    /// The parameters for which the model's defaults replace those in `sampling`.
    pub(crate) unset_sampling: Option<UnsetSampling>,
    pub(crate) seed: Option<u64>,
    pub(crate) schema: EnforcedSchema,
    /// `None` unless the client calls the native gRPC API.
    pub(crate) native: Option<NativeClient>,
    /// Stands for the client's idempotency key, and takes the place of random numbers.
    pub(crate) idempotency: Option<u128>,
    /// Whether the model's fallback may answer. A response to several prompts can name only one model.
    pub(crate) may_fall_back: bool,
}

/// A client of the native gRPC API.
#[derive(Clone, Copy)]
pub(crate) struct NativeClient {
    /// Whether it resumes the stream elsewhere when this coordinator stops.
    pub(crate) resumes: bool,
}

impl ClientPrompt {
    /// Returns a prompt with the default parameters.
    pub(crate) fn new(model: ModelName, prompt: ShardPrompt) -> Self {
        Self {
            model,
            prompt,
            sampling: None,
            unset_sampling: None,
            seed: None,
            schema: EnforcedSchema::default(),
            native: None,
            idempotency: None,
            may_fall_back: true,
            adapter: String::new(),
        }
    }

    /// Returns a prompt in which a parameter that is left out takes the model's default, as in the HTTP API.
    pub(crate) fn with_model_defaults(
        model: ModelName,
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
        Self { sampling: Some(sampling), unset_sampling: Some(unset), ..Self::new(model, prompt) }
    }

    pub(super) const fn chat_mut(&mut self) -> Option<&mut ChatInput> {
        if let ShardPrompt::ChatInput(chat) = &mut self.prompt { Some(chat) } else { None }
    }

    pub(super) fn after_loss(
        &self,
        target: &Target,
        context: &CallContext,
        dispatch: &Dispatch,
    ) -> AfterLoss {
        let snapshot = dispatch.current.load();
        let failover = StreamFailover::choose(FailoverOptions {
            requested: context.any_numerics,
            has_seed: self.seed.is_some(),
            deployment: snapshot
                .state
                .deployments()
                .get(&target.model)
                .and_then(|deployment| deployment.spec.any_numerics),
            is_native_generate: self.native.is_some() && !matches!(self.prompt, ShardPrompt::ChatInput(_)),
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
    pub(super) fn into_request(
        self,
        target: Target,
        stream: &StreamStart,
        context: &CallContext,
        dispatch: &Dispatch,
    ) -> Result<ClientRequest, RequestError> {
        let after_loss = self.after_loss(&target, context, dispatch);
        let sampling = check_sampling(self.sampling.unwrap_or_default())?;
        let salt = TenantSalt::of(&dispatch.current.load().state, &context.tenant);
        let cache = PromptCache::new(salt, &target, context, &self.prompt);

        let message = ShardGenerateRequest {
            stream_id: stream.stream_id.clone(),
            prompt: Some(self.prompt),
            adapter: target.shard_adapter(),
            sampling: Some(sampling.into()),
            unset_sampling: self.unset_sampling,
            seed: stream.seed,
            render_time_unix_ms: stream.render_time_unix_ms,
            json_schema: self.schema.json,
            schema_is_for_calls: self.schema.is_for_calls,
            ..Default::default()
        };

        let record = dispatch.log.begin(context, target.name().as_str());
        Ok(ClientRequest {
            requested: None,
            record,
            target,
            message,
            cache,
            context: context.clone(),
            after_loss,
            may_be_cached: self.seed.is_none() && !context.no_cache,
            may_recur: self.native.is_some() || self.idempotency.is_some(),
            cost: RequestCost::default(),
            attempts: dispatch.begin_attempts(),
        })
    }
}

/// Checks the sampling parameters that do not depend on the model.
pub(crate) fn check_sampling(sampling: WireSampling) -> Result<Sampling, RequestError> {
    Sampling::try_from(sampling).map_err(|error| RequestError::invalid(error.field, error.to_string()))
}
