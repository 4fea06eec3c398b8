//! A client's request, kept until its stream ends and sent to several replicas without copying the prompt.

use std::sync::Arc;

use helixflow_policy::routing::StreamFailover;
use helixflow_proto::context::CallContext;
use helixflow_proto::error::Reason;
use helixflow_proto::v1::shard_generate_request::Prompt;
use helixflow_proto::v1::{ChatInput, ShardGenerateRequest};

use super::Dispatch;
use super::attempts::{Attempts, Retries};
use super::prompt_cache::PromptCache;
use crate::accounting::cost::RequestCost;
use crate::accounting::request_log::{RequestRecord, Step};
use crate::request::error::RequestError;
use crate::request::target::Target;

/// A request with everything that a replica needs to start or to continue it.
pub(crate) struct ClientRequest {
    pub(crate) target: Target,
    /// If the target is a fallback: the requested model, and its behaviour after a loss.
    pub(crate) requested: Option<Box<(Target, AfterLoss)>>,
    /// The message that all replicas get.
    pub(crate) message: ShardGenerateRequest,
    pub(crate) cache: PromptCache,
    pub(crate) context: CallContext,
    pub(crate) after_loss: AfterLoss,
    /// Whether its client leaves the answer to chance, so that an earlier one does as well.
    pub(crate) may_be_cached: bool,
    /// Whether it may arrive again with the same stream id: resumed, or repeated with an idempotency key.
    pub(crate) may_recur: bool,
    /// The log of its routing decisions.
    pub(crate) record: Arc<RequestRecord>,
    pub(crate) cost: RequestCost,
    pub(crate) attempts: Attempts,
}

/// The behaviour of a stream after the loss of its replica or its coordinator.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AfterLoss {
    /// Whether its client resumes it elsewhere when this coordinator stops.
    pub(crate) resumes: bool,
    pub(crate) failover: StreamFailover,
    /// Whether nobody will ask an attached engine to repeat the answer.
    pub(crate) is_unseeded: bool,
}

impl ClientRequest {
    pub(crate) fn retries<'a>(&'a self, dispatch: &'a Dispatch) -> Retries<'a> {
        let Self { target, context, message, attempts, .. } = self;
        Retries { dispatch, target, context, message, attempts }
    }

    /// Turns a request that the fallback has not accepted to the requested model. Returns `None` for any other request.
    pub(crate) fn leave_fallback(&mut self, error: &RequestError) -> Option<&mut Self> {
        let requested = self.requested.take().filter(|_| error.reason != Reason::DeadlineExceeded)?;
        let reason = error.reason.as_str();
        let model = &requested.0.model;
        self.record.add(Step::Told(format!(
            "the fallback refuses with {reason}: the request goes to model {model}"
        )));

        (self.target, self.after_loss) = *requested;
        self.attempts = Attempts::default();
        self.cache =
            PromptCache::new(self.cache.salt, &self.target, &self.context, self.message.prompt.as_ref()?);
        Some(self)
    }

    /// The number of choices.
    pub(crate) fn choices(&self) -> u32 {
        self.message.sampling.as_ref().and_then(|sampling| sampling.n).unwrap_or(1)
    }

    /// Returns the conversation, if the request is a chat.
    pub(crate) const fn chat(&self) -> Option<&ChatInput> {
        if let Some(Prompt::ChatInput(input)) = &self.message.prompt { Some(input) } else { None }
    }

    pub(crate) fn has_images(&self) -> bool {
        self.chat().is_some_and(|chat| chat.images().next().is_some())
    }
}

#[cfg(test)]
impl ClientRequest {
    /// Returns an empty request for the model `m`.
    pub(crate) fn fixture(tenant: &str) -> Self {
        let target = Target {
            model: "m".parse().unwrap(),
            adapter: None,
            version: None,
            numerics_class: String::new(),
        };

        let context =
            CallContext { tenant: tenant.parse().unwrap(), ..CallContext::new("r".parse().unwrap()) };
        let record = crate::accounting::request_log::RequestLog::default().begin(&context, "m");
        Self {
            may_be_cached: false,
            may_recur: true,
            requested: None,
            cache: PromptCache::new(Default::default(), &target, &context, &Prompt::Text(String::new())),
            target,
            message: Default::default(),
            context,
            after_loss: AfterLoss::default(),
            record,
            cost: Default::default(),
            attempts: Default::default(),
        }
    }
}
