//! Finds the previous turn of a conversation, and the first message that its client has changed since. It keeps hashes only.

use std::sync::OnceLock;
use std::time::Duration;

use helixflow_model::{DataRank, PromptPrefix};

use super::prefix::hash;
use super::{PrefixHashes, PrefixMemory};

/// The first messages of a chat that can be named. This bounds the entries that one request takes in the memory.
const MAX_MESSAGES: usize = 4096;
/// The last bytes of a message stand for it in an anchor.
const ANCHOR_BYTES: usize = 256;

/// The hashes of a prompt up to the end of each message. The tools count as message 0.
#[derive(Clone, Debug, Default)]
pub struct MessageHashes {
    /// The hash of the model and the tenant.
    scope: u64,
    ends: Vec<u64>,
    /// The hash of the messages from the first answer on, or else of the last message. It identifies the conversation even if the
    /// tools or the system prompt change.
    anchor: u64,
    /// The prompt of the last answer.
    previous: Option<TurnEnd>,
}

#[derive(Clone, Copy, Debug)]
struct TurnEnd {
    prefix: PromptPrefix,
    messages: usize,
    anchor: u64,
}

impl MessageHashes {
    /// Begins beside the hashes of an empty prompt.
    pub fn new(empty: &PrefixHashes) -> Self {
        Self { scope: empty.end().hash, ..Self::default() }
    }

    /// Records that `prompt` has got a whole message with this content.
    pub fn end_message(&mut self, prompt: &PrefixHashes, content: &[u8]) {
        if self.ends.len() < MAX_MESSAGES {
            self.ends.push(prompt.end().hash);
        }
        let before = if self.previous.is_some() { self.anchor } else { self.scope };
        self.anchor =
            hash(before ^ content.len() as u64, &content[content.len().saturating_sub(ANCHOR_BYTES)..]);
    }

    /// Records that an answer follows.
    pub fn end_turn(&mut self, prompt: &PrefixHashes) {
        let turn = TurnEnd { prefix: prompt.end(), messages: self.ends.len(), anchor: self.anchor };
        if self.previous.replace(turn).is_none() {
            self.anchor = !self.scope;
        }
    }
}

/// The relation of a prompt to earlier ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PromptHistory {
    /// No earlier prompt is known.
    #[default]
    None,
    /// The prompt repeats or extends an earlier one.
    Extends {
        /// The estimated length of the earlier prompt.
        tokens: u32,
        /// The replica that had it.
        rank: DataRank,
        /// The time of that use.
        used: Duration,
    },
    /// The prompt continues a known conversation, but with another history.
    Rewrites {
        /// The estimated length of that history.
        tokens: u32,
        /// The first message that differs.
        message: u32,
    },
}

/// The messages that a gateway has seen. They have a table of their own, so that they displace nothing that routing needs.
#[derive(Debug, Default)]
pub struct MessageMemory(OnceLock<PrefixMemory>);

impl MessageMemory {
    /// Returns the history of a prompt that goes to a replica, and remembers its messages. `prefixes` must not have the prompt yet.
    pub fn trace(
        &self,
        prefixes: &PrefixMemory,
        prompt: &PrefixHashes,
        messages: &MessageHashes,
        rank: DataRank,

        now: Duration,
    ) -> PromptHistory {
        if prompt.fixed().next().is_none() {
            return PromptHistory::None;
        }

        let own = self.0.get_or_init(PrefixMemory::default);
        let extends = |PromptPrefix { hash, tokens }| {
            let (rank, idle) = prefixes.users(hash, now).min_by_key(|(user, idle)| (*user != rank, *idle))?;
            Some(PromptHistory::Extends { tokens, rank, used: now.saturating_sub(idle) })
        };

        // The turns that other gateways have served are among the prefixes.
        let was_prompt = |hash: &u64| prefixes.users(*hash, now).next().is_some();
        let is_known = |hash: &u64| own.users(*hash, now).next().is_some() || was_prompt(hash);
        let rewrites = |turn: TurnEnd| {
            let unchanged = messages.ends.iter().rposition(is_known).map_or(0, |last| last + 1);

            // Shared messages do not make one conversation, unless a request has ended with them.
            let is_same = messages.ends.iter().any(was_prompt)
                || is_known(&turn.anchor)
                || prompt.affinity_key().as_ref().is_some_and(is_known);
            (is_same && unchanged < turn.messages)
                .then_some(PromptHistory::Rewrites { tokens: turn.prefix.tokens, message: unchanged as u32 })
        };

        let history = extends(prompt.end())
            .or_else(|| messages.previous.and_then(|turn| extends(turn.prefix).or_else(|| rewrites(turn))));
        for hash in messages.ends.iter().copied().chain([messages.anchor]) {
            own.insert(hash, rank, now);
        }

        history.unwrap_or_default()
    }
}
