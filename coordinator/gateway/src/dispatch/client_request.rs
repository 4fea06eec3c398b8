//! A client's request, kept until its stream ends and sent to several replicas without copying the prompt.

use std::sync::Arc;

use helixflow_policy::routing::{PrefixHashes, StreamFailover};
use helixflow_proto::context::CallContext;
use helixflow_proto::error::Reason;
use helixflow_proto::v1::shard_generate_request::Prompt;
use helixflow_proto::v1::{ChatInput, ShardGenerateRequest};

use super::Dispatch;
use super::attempts::{Attempts, Retries};
use crate::accounting::footprint::Footprint;
use crate::accounting::request_log::{RequestRecord, Step};
use crate::request::chat::ASSISTANT;
use crate::request::error::RequestError;
use crate::request::target::Target;

/// The number of token ids that are hashed together.
const IDS_AT_ONCE: usize = 64;
/// The last bytes of an image stand for it. All of them would count as a very long prefix.
const IMAGE_SAMPLE: usize = 1024;

/// A request with everything that a replica needs to start or to continue it.
pub(crate) struct ClientRequest {
    pub(crate) target: Target,
    /// If the target is a fallback: the requested model, and its behaviour after a loss.
    pub(crate) requested: Option<Box<(Target, AfterLoss)>>,
    /// The message that all replicas get.
    pub(crate) message: ShardGenerateRequest,
    /// The prefixes of its prompt, which replicas may have in their caches.
    pub(crate) prefix: PrefixHashes,
    pub(crate) context: CallContext,
    pub(crate) after_loss: AfterLoss,
    /// Whether its client leaves the answer to chance, so that an earlier one does as well.
    pub(crate) may_be_cached: bool,
    /// Whether it may arrive again with the same stream id: resumed, or repeated with an idempotency key.
    pub(crate) may_recur: bool,
    /// The log of its routing decisions.
    pub(crate) record: Arc<RequestRecord>,
    pub(crate) footprint: Footprint,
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

/// Hashes the prefixes of a prompt. A chat that goes on keeps those of its earlier messages.
pub(crate) fn prefix_hashes(target: &Target, context: &CallContext, prompt: &Prompt) -> PrefixHashes {
    let scope = [context.tenant.as_str(), target.adapter_sha256()].concat();
    let mut hashes = PrefixHashes::new(&target.model, &scope, context.session.as_deref());
    match prompt {
        Prompt::Text(text) => hashes.push(text.as_bytes()),
        Prompt::Infill(texts) => {
            [&texts.prefix, &texts.suffix].into_iter().for_each(|text| hashes.push(text.as_bytes()));
        }
        Prompt::ChatInput(chat) => {
            let tools = chat.tools.iter().flat_map(|tool| [&tool.name, tool.description(), &tool.parameters]);
            tools.for_each(|text| hashes.push(text.as_bytes()));
            for turn in &chat.messages {
                if turn.role == ASSISTANT {
                    hashes.end_turn();
                }
                let calls = turn.tool_calls.iter().flat_map(|call| [&call.name, &call.arguments]);
                let images = turn
                    .images
                    .iter()
                    .map(|image| &image.data[image.data.len().saturating_sub(IMAGE_SAMPLE)..]);
                let texts = [&turn.role, &turn.content].into_iter().chain(calls).map(String::as_bytes);
                texts.chain(images).for_each(|part| hashes.push(part));
            }
        }
        Prompt::Tokens(tokens) => tokens.ids.chunks(IDS_AT_ONCE).for_each(|ids| {
            let mut bytes = [[0; size_of::<u32>()]; IDS_AT_ONCE];
            bytes.iter_mut().zip(ids).for_each(|(to, id)| *to = id.to_le_bytes());
            hashes.push(bytes.get(..ids.len()).unwrap_or_default().as_flattened());
        }),
        // The deprecated forms, which no gateway writes.
        _ => {}
    }
    hashes
}

impl ClientRequest {
    pub(crate) fn retries<'a>(&'a self, dispatch: &'a Dispatch) -> Retries<'a> {
        let Self { target, context, message, attempts, .. } = self;
        Retries { dispatch, target, context, message, attempts }
    }

    /// Turns a request that the fallback has not accepted to the requested model. Returns `None` for any other request.
    pub(crate) fn leave_fallback(&mut self, error: &RequestError) -> Option<&mut Self> {
        let requested = self.requested.take().filter(|_| error.reason != Reason::DeadlineExceeded)?;
        let (reason, model) = (error.reason.as_str(), &requested.0.model);
        self.record.add(Step::Told(format!(
            "the fallback refuses with {reason}: the request goes to model {model}"
        )));
        ((self.target, self.after_loss), self.attempts) = (*requested, Attempts::default());
        self.prefix = prefix_hashes(&self.target, &self.context, self.message.prompt.as_ref()?);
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
            prefix: PrefixHashes::new(&target.model, "", None),
            target,
            message: Default::default(),
            context,
            after_loss: AfterLoss::default(),
            record,
            footprint: Default::default(),
            attempts: Default::default(),
        }
    }
}
