//! Conversations of coding agents: their lengths, pauses and branches, without any text.

use std::time::Duration;

use helixflow_model::ModelId;
use helixflow_policy::routing::PrefixHashes;

use crate::random::{Stream, normal, unit};

/// The tokens of a block, the unit of all lengths here.
pub(super) const BLOCK_TOKENS: u32 = 64;
/// The tools and instructions that all conversations begin with.
const SYSTEM_MESSAGE: Message = Message { id: 0, blocks: 150 };
/// The bytes of a block, of which a gateway counts four as a token.
const BLOCK_BYTES: usize = 4 * BLOCK_TOKENS as usize;
/// The tokens that an answer gets in a second.
const DECODE_RATE: f64 = 60.0;
/// The bounds of the time of an answer, in seconds.
const ANSWER_SECONDS: [f64; 2] = [0.2, 40.0];
/// The number of synthetic conversations.
const SYNTHETIC_COUNT: u64 = 200;
/// A synthetic conversation ends at this length, where an agent would compact it.
const SYNTHETIC_MAX_BLOCKS: u32 = 190_000 / BLOCK_TOKENS;

/// One request of a conversation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordedRequest {
    /// The time since the previous answer.
    pub pause: Duration,
    /// The index of the earlier request whose prompt this one begins with.
    pub parent: Option<usize>,
    /// The blocks of 64 tokens that it keeps of that prompt.
    pub kept_blocks: u32,
    /// The blocks that it adds.
    pub new_blocks: u32,
    /// The tokens of its answer.
    pub output_tokens: u32,
}

/// A message, or the beginning of one. Its id also stands for all messages before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Message {
    pub(super) id: u64,
    pub(super) blocks: u32,
}

/// A request as its user sends it.
#[derive(Clone, Debug)]
pub(super) struct Prompt {
    pub(super) session: u64,
    pub(super) messages: Vec<Message>,
    /// The tokens that the user has not sent before.
    pub(super) new_tokens: u32,
    pub(super) answer_time: Duration,
}

impl Prompt {
    pub(super) fn tokens(&self) -> u32 {
        self.messages.iter().map(|message| message.blocks * BLOCK_TOKENS).sum()
    }

    /// Hashes the prompt as a gateway does, with an answer between two messages.
    pub(super) fn hashes(&self, model: &ModelId) -> PrefixHashes {
        let mut hashes = PrefixHashes::new(model, "", Some(&self.session.to_string()));
        let mut block = [0; BLOCK_BYTES];

        for (index, message) in self.messages.iter().enumerate() {
            if index > 0 {
                hashes.end_turn();
            }

            block[..8].copy_from_slice(&message.id.to_le_bytes());
            for _ in 0..message.blocks {
                hashes.push(&block);
            }
        }

        hashes
    }
}

/// Returns the prompt of each request. `session` must not be 0, and makes the messages differ from those of all other sessions.
pub(super) fn unfold(requests: &[RecordedRequest], session: u64) -> Vec<Prompt> {
    let mut prompts: Vec<Prompt> = Vec::new();

    for (index, request) in requests.iter().enumerate() {
        let parent = request.parent.and_then(|parent| prompts.get(parent));
        let mut messages =
            parent.map(|parent| beginning(&parent.messages, request.kept_blocks)).unwrap_or_default();
        let mut new_blocks = request.new_blocks;

        if messages.is_empty() && new_blocks > SYSTEM_MESSAGE.blocks {
            messages.push(SYSTEM_MESSAGE);
            new_blocks -= SYSTEM_MESSAGE.blocks;
        }
        if new_blocks > 0 {
            messages.push(Message { id: session << 20 | index as u64, blocks: new_blocks });
        }

        let seconds =
            (f64::from(request.output_tokens) / DECODE_RATE).clamp(ANSWER_SECONDS[0], ANSWER_SECONDS[1]);
        let answer_time = Duration::from_secs_f64(seconds);
        prompts.push(Prompt { session, messages, new_tokens: new_blocks * BLOCK_TOKENS, answer_time });
    }

    prompts
}

/// Returns the first blocks of some messages.
fn beginning(messages: &[Message], mut blocks: u32) -> Vec<Message> {
    let mut kept = Vec::new();

    for message in messages {
        if blocks == 0 {
            break;
        }

        let taken = message.blocks.min(blocks);
        kept.push(Message { blocks: taken, ..*message });
        blocks -= taken;
    }

    kept
}

/// Returns conversations that resemble recorded ones of Claude Code: half of the pauses are under ten seconds, and a fifth over a minute.
pub fn synthetic_conversations(seed: u64) -> Vec<Vec<RecordedRequest>> {
    (0..SYNTHETIC_COUNT).map(|number| synthetic_conversation(seed, number)).collect()
}

fn synthetic_conversation(seed: u64, number: u64) -> Vec<RecordedRequest> {
    let turns = 20 + (100.0 * unit(seed, Stream::Turns, number)) as usize;
    let mut requests = Vec::new();
    let mut blocks = 0;

    for turn in 0..turns {
        let log_normal = |stream, median: f64, sigma: f64| {
            median * libm::exp(sigma * normal(seed, stream, number << 20 | turn as u64))
        };

        let added = if turn == 0 {
            log_normal(Stream::Additions, 500.0, 0.4)
        } else {
            log_normal(Stream::Additions, 14.0, 1.1)
        };
        let new_blocks = 1 + added as u32;
        if blocks + new_blocks > SYNTHETIC_MAX_BLOCKS {
            break;
        }

        requests.push(RecordedRequest {
            pause: Duration::from_secs_f64(log_normal(Stream::Pauses, 11.0, 2.1)),
            parent: turn.checked_sub(1),
            kept_blocks: blocks,
            new_blocks,
            output_tokens: log_normal(Stream::Answers, 300.0, 0.9) as u32,
        });
        blocks += new_blocks;
    }

    requests
}
