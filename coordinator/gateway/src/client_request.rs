//! A client's request, kept until its stream ends and sent to several replicas without copying the prompt.

use std::borrow::Cow;
use std::sync::Arc;

use crate::request_error::RequestError;
use helixflow_model::{Fence, ModelId, ReplicaId, TenantId};
use helixflow_policy::routing::{PrefixHashes, StreamFailover};
use helixflow_proto::context::CallContext;
use helixflow_proto::error::Reason;
use helixflow_proto::v1::shard_generate_request::Prompt;
use helixflow_proto::v1::{
    ChatInput, ChatRenderer, GenerateResponse, Sampling, SentText, ShardGenerateRequest, StreamStart,
    TokenIds,
};
use tonic::Status;

use super::channels::NodeChannel;
use super::chat::legacy;
use super::footprint::Footprint;
use super::replies::Replies;
use super::request_log::RequestRecord;
use super::transcript::Transcript;

/// The number of token ids that are hashed together.
const IDS_AT_ONCE: usize = 64;
/// The last bytes of an image stand for it. All of them would count as a very long prefix.
const IMAGE_SAMPLE: usize = 1024;

/// The model that a request is for.
#[derive(Clone, Debug)]
pub(super) struct Target {
    pub(super) model: ModelId,
    /// `None` selects the newest that is ready.
    pub(super) version: Option<String>,
    /// Only replicas of this numerics class can answer; any if empty.
    pub(super) numerics_class: String,
}

/// A request with everything that a replica needs to start or to continue it.
pub(super) struct ClientRequest {
    pub(super) target: Target,
    /// What all replicas get.
    pub(super) message: ShardGenerateRequest,
    /// The beginnings of its prompt, which replicas may have in their caches.
    pub(super) prefix: PrefixHashes,
    pub(super) context: CallContext,
    pub(super) after_loss: AfterLoss,
    /// Whether its client leaves the answer to chance, so that an earlier one does as well.
    pub(super) may_be_cached: bool,
    /// Where its decisions are recorded.
    pub(super) record: Arc<RequestRecord>,
    pub(super) footprint: Footprint,
}

/// The behaviour of a stream after the loss of its replica or its coordinator.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct AfterLoss {
    /// Whether its client resumes it elsewhere when this coordinator stops.
    pub(super) resumes: bool,
    pub(super) failover: StreamFailover,
    /// Whether nobody will ask an attached engine to repeat the answer.
    pub(super) is_unseeded: bool,
}

/// Hashes the beginnings of a prompt. A chat that goes on keeps those of its earlier messages.
pub(super) fn prefix_hashes(model: &ModelId, tenant: &TenantId, prompt: &Prompt) -> PrefixHashes {
    let empty = PrefixHashes::new(model, tenant.as_str());
    match prompt {
        Prompt::Text(text) => empty.with(text.as_bytes()),
        Prompt::ChatInput(chat) => {
            let tools = chat.tools.iter().flat_map(|tool| [&tool.name, tool.description(), &tool.parameters]);
            let messages = chat.messages.iter().flat_map(|turn| {
                let calls = turn.tool_calls.iter().flat_map(|call| [&call.name, &call.arguments]);
                let images = turn
                    .images
                    .iter()
                    .map(|image| &image.data[image.data.len().saturating_sub(IMAGE_SAMPLE)..]);
                [&turn.role, &turn.content].into_iter().chain(calls).map(String::as_bytes).chain(images)
            });
            tools.map(str::as_bytes).chain(messages).fold(empty, PrefixHashes::with)
        }
        // Only `legacy` writes these, after routing.
        Prompt::Chat(_) | Prompt::Conversation(_) => empty,
        Prompt::Tokens(tokens) => tokens.ids.chunks(IDS_AT_ONCE).fold(empty, |prefix, ids| {
            let mut bytes = [[0; size_of::<u32>()]; IDS_AT_ONCE];
            bytes.iter_mut().zip(ids).for_each(|(to, id)| *to = id.to_le_bytes());
            prefix.with(bytes.get(..ids.len()).unwrap_or_default().as_flattened())
        }),
    }
}

/// The state from which a replica continues a stream; empty for a new one.
#[derive(Clone, Default)]
pub(super) struct Received {
    generated: Vec<TokenIds>,
    sent_text: Vec<SentText>,
    ended_choices: Vec<u32>,
    /// Whether the node renders the prompt, which lets nodes of earlier releases extend it.
    has_token_prompt: bool,
    /// Whether an attached engine has sent the latest tokens.
    pub(super) is_attached: bool,
    /// Whether the last replica still sends, so that the next one must compute the same tokens.
    pub(super) is_planned: bool,
    /// The parameters that the first replica took from the model's defaults.
    default_sampling: Option<Sampling>,
    pub(super) numerics_class: String,
    pub(super) version: Option<String>,
    /// The replica that probably still has these tokens in its cache.
    pub(super) earlier: Option<ReplicaId>,
    /// Whether a chat goes out as `ChatInput`. A stream keeps the form with which it began.
    pub(super) is_typed: bool,
}

impl Received {
    pub(super) fn of(transcript: &Transcript) -> Self {
        let start = transcript.start();
        Self {
            generated: transcript.generated(),
            sent_text: transcript.sent_text(),
            ended_choices: transcript.ended().collect(),
            has_token_prompt: start.renderer() == ChatRenderer::Node,
            is_attached: transcript.is_attached(),
            is_planned: false,
            default_sampling: start.default_sampling.clone(),
            numerics_class: transcript.numerics_class().to_owned(),
            version: Some(start.model_version.clone()),
            earlier: None,
            is_typed: start.is_parsed_by_node,
        }
    }

    pub(super) fn has_tokens(&self) -> bool {
        self.generated.iter().any(|tokens| !tokens.ids.is_empty())
    }

    /// The same for a stream that has lost its coordinator and not its replica. Without tokens there is no tag, and any new request
    /// could choose its replica this way.
    pub(super) fn resumed(transcript: &Transcript) -> Self {
        let earlier = (transcript.sent_tokens() > 0).then_some(ReplicaId(transcript.start().replica));
        Self { earlier, ..Self::of(transcript) }
    }
}

impl ClientRequest {
    /// The number of choices.
    pub(super) fn choices(&self) -> u32 {
        self.message.sampling.as_ref().and_then(|sampling| sampling.n).unwrap_or(1)
    }

    /// Rejects the stream of a node that would silently ignore a sampling parameter.
    pub(super) fn check_start(&self, start: &StreamStart) -> Result<(), RequestError> {
        let Some(sampling) = self.message.sampling.as_ref().filter(|_| !start.knows_penalties) else {
            return Ok(());
        };
        let parameters = [
            ("presence_penalty", sampling.presence_penalty != 0.0),
            ("frequency_penalty", sampling.frequency_penalty != 0.0),
            ("logit_bias", !sampling.logit_bias.is_empty()),
            ("stop_token_ids", !sampling.stop_token_ids.is_empty()),
            ("prompt_logprobs", sampling.prompt_logprobs.is_some()),
        ];
        let Some((name, _)) = parameters.into_iter().find(|(_, is_set)| *is_set) else { return Ok(()) };
        let text =
            format!("a node of this model runs an earlier release, which lacks {name}: upgrade the nodes");
        Err(RequestError::new(Reason::NotServed, text))
    }

    /// Returns the conversation, if the request is a chat.
    pub(super) const fn chat(&self) -> Option<&ChatInput> {
        if let Some(Prompt::ChatInput(input)) = &self.message.prompt { Some(input) } else { None }
    }

    pub(super) fn has_images(&self) -> bool {
        self.chat().is_some_and(|chat| chat.images().next().is_some())
    }

    /// Returns the message in the form that the replicas take.
    pub(super) fn wire(&self, is_typed: bool) -> Result<Cow<'_, ShardGenerateRequest>, Status> {
        match self.chat().filter(|_| !is_typed) {
            Some(input) => legacy::downgrade(&self.message, input).map(Cow::Owned),
            None => Ok(Cow::Borrowed(&self.message)),
        }
    }

    /// Sends the request to a replica.
    pub(super) async fn send(
        &self,
        channel: NodeChannel,
        fence: Fence,
        incarnation: u64,
        received: Received,
    ) -> Result<Replies<GenerateResponse>, Status> {
        let AfterLoss { failover, is_unseeded, .. } = self.after_loss;
        let any_numerics = failover.allows_prefill() && !received.is_planned && received.has_tokens();
        let is_plain = received.ended_choices.is_empty() && self.message.json_schema.is_empty();
        let Received {
            generated, sent_text, ended_choices, default_sampling, numerics_class, is_typed, ..
        } = received;
        let own = ShardGenerateRequest {
            fence: Some(fence.into()),
            // It is merged into the request's parameters. The start of a resumed stream is the client's word, and takes no defaults.
            sampling: default_sampling.filter(|_| self.message.unset_sampling.is_some()),
            generated,
            sent_text,
            numerics_class,
            any_numerics,
            extends_prompt: any_numerics && is_plain && received.has_token_prompt,
            ended_choices,
            is_unseeded: is_unseeded && !received.is_planned,
            heartbeats: true,
            incarnation,
            ..Default::default()
        };
        // Boxed, because the future of every request would have room for it.
        let message = Box::new(self.wire(is_typed)?);
        channel.call([&**message, &own], &self.context).await
    }
}
