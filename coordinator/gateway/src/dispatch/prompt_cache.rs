//! A request's identity in the prefix caches: its tenant's salt, and the hashes of its prompt.

use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;

use helixflow_model::TenantId;
use helixflow_policy::capacity::PromptReuse;
use helixflow_policy::routing::{MessageHashes, PrefixHashes, SentPrompt};
use helixflow_policy::state::ClusterState;
use helixflow_proto::context::CallContext;
use helixflow_proto::v1::shard_generate_request::Prompt;
use parking_lot::Mutex;
use ring::hmac;

use crate::request::chat::ASSISTANT;
use crate::request::target::Target;

/// The number of token ids that are hashed together.
const IDS_AT_ONCE: usize = 64;
/// The last bytes of an image stand for it. All of them would count as a very long prefix.
const IMAGE_SAMPLE: usize = 1024;

/// A tenant's secret salt: one half for the engines, and one for the gateways' hashes, which are not cryptographic. It is `None`
/// until the cluster has a secret.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct TenantSalt(Option<[[u8; 16]; 2]>);

impl TenantSalt {
    pub(crate) fn of(state: &ClusterState, tenant: &TenantId) -> Self {
        Self(state.cache_salt_input(tenant).and_then(|(secret, message)| {
            let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &secret.0), &message);
            tag.as_ref().as_chunks().0.try_into().ok()
        }))
    }

    pub(crate) fn for_engines(self) -> Vec<u8> {
        self.0.map(|[half, _]| half.into()).unwrap_or_default()
    }
}

/// The cache keys of one request.
pub(crate) struct PromptCache {
    /// The salt at the request's arrival. A stream that outlives its tenant must not get the salt of a successor.
    pub(crate) salt: TenantSalt,
    pub(crate) prefix: PrefixHashes,
    pub(crate) messages: MessageHashes,
    /// Set when a replica is called.
    pub(crate) sent: Mutex<Option<SentPrompt>>,
    /// Set when the first replica is called, before the gateway remembers the prompt itself.
    pub(crate) reuse: OnceLock<PromptReuse>,
    /// Set when the answer has ended without a tool call, after which the next turn takes longer to come.
    pub(crate) awaits_person: AtomicBool,
}

impl PromptCache {
    pub(crate) fn new(salt: TenantSalt, target: &Target, context: &CallContext, prompt: &Prompt) -> Self {
        let secret = salt.0.map(|[_, half]| u128::from_le_bytes(half).to_string()).unwrap_or_default();
        let scope = [context.tenant.as_str(), target.adapter_sha256(), &secret].concat();
        let mut prefix = PrefixHashes::new(&target.model, &scope, context.affinity_key.as_deref());
        let mut messages = MessageHashes::new(&prefix);
        hash_prompt(prompt, &mut prefix, &mut messages);
        Self {
            salt,
            prefix,
            messages,
            sent: Mutex::default(),
            reuse: OnceLock::new(),
            awaits_person: AtomicBool::new(false),
        }
    }
}

/// Hashes the prefixes of a prompt. A chat that goes on keeps those of its earlier messages.
fn hash_prompt(prompt: &Prompt, hashes: &mut PrefixHashes, messages: &mut MessageHashes) {
    match prompt {
        Prompt::Text(text) => hashes.push(text.as_bytes()),
        Prompt::Infill(texts) => {
            [&texts.prefix, &texts.suffix].into_iter().for_each(|text| hashes.push(text.as_bytes()));
        }
        Prompt::ChatInput(chat) => {
            let listed = chat.tools.iter().filter(|tool| !tool.deferred);
            let tools = listed.flat_map(|tool| [&tool.name, tool.description(), &tool.parameters]);
            tools.for_each(|text| hashes.push(text.as_bytes()));
            messages.end_message(hashes, &[]);

            for turn in &chat.messages {
                if turn.role == ASSISTANT {
                    hashes.end_turn();
                    messages.end_turn(hashes);
                }

                let calls = turn.tool_calls.iter().flat_map(|call| [&call.name, &call.arguments]);
                let images = turn
                    .images
                    .iter()
                    .map(|image| &image.data[image.data.len().saturating_sub(IMAGE_SAMPLE)..]);

                let texts = [&turn.role, &turn.content].into_iter().chain(calls).map(String::as_bytes);
                texts.chain(images).for_each(|part| hashes.push(part));
                messages.end_message(hashes, turn.content.as_bytes());
            }
        }
        Prompt::Tokens(tokens) => tokens.ids.chunks(IDS_AT_ONCE).for_each(|ids| {
            let mut bytes = [[0; size_of::<u32>()]; IDS_AT_ONCE];
            bytes.iter_mut().zip(ids).for_each(|(to, id)| *to = id.to_le_bytes());
            hashes.push(bytes.get(..ids.len()).unwrap_or_default().as_flattened());
        }),
    }
}
