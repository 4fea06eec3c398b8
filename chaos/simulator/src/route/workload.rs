//! Workloads of the routing study: synthetic requests, and the format of requests from a trace.

use std::time::Duration;

use helixflow_model::{InvalidName, ModelId};
use helixflow_policy::routing::PrefixHashes;

use super::prefix_cache::PrefixCache;
use crate::random::{Stream, normal, unit};
use crate::{Arrivals, Curve, ProductName, Requests, Serving};

/// Tokens in a block, as in the traces of Mooncake.
pub(super) const BLOCK_TOKENS: u32 = 512;
/// The bytes of text that stand for a block, at four bytes a token.
const BLOCK_WORDS: usize = 256;

/// A request of a trace.
#[derive(Clone, Debug, PartialEq)]
pub struct TracedRequest {
    /// Time of arrival, in seconds.
    pub arrival: f64,
    /// Prompt tokens; at least 2.
    pub prompt: u32,
    /// Tokens to generate; at least 1.
    pub answer: u32,
    /// The ids of the prompt's blocks. Equal ids stand for equal tokens in the block and before it.
    pub blocks: Vec<u64>,
    /// What the gateway sees of the prompt.
    pub(super) prefix: PrefixHashes,
}

impl TracedRequest {
    /// A request with these blocks. Like a plain prompt, it does not show where earlier turns ended.
    pub fn new(arrival: f64, prompt: u32, answer: u32, blocks: Vec<u64>) -> Result<Self, InvalidName> {
        let mut prefix = no_prefix()?;
        push_blocks(&mut prefix, &blocks);
        Ok(Self { arrival, prompt: prompt.max(2), answer: answer.max(1), blocks, prefix })
    }

    /// The blocks that a cache can save: the last token is always computed, because its logits are needed.
    pub(super) fn reusable(&self) -> &[u64] {
        let reusable = (self.prompt.saturating_sub(1) / BLOCK_TOKENS) as usize;
        self.blocks.get(..reusable).unwrap_or(&self.blocks)
    }
}

fn no_prefix() -> Result<PrefixHashes, InvalidName> {
    Ok(PrefixHashes::new(&ModelId::new("simulated")?, "", None))
}

fn push_blocks(prefix: &mut PrefixHashes, blocks: &[u64]) {
    blocks.iter().for_each(|block| prefix.push([block.to_le_bytes(); BLOCK_WORDS].as_flattened()));
}

/// The share of prompt tokens that one unbounded cache for all replicas would have, if it had each prompt at once.
pub fn ideal_hit_ratio(requests: &[TracedRequest], from: f64) -> f64 {
    hit_ratio(requests, from, usize::MAX)
}

/// The same for one cache of the size of all these replicas' caches.
pub fn shared_hit_ratio(requests: &[TracedRequest], from: f64, replicas: usize) -> f64 {
    let spec = Serving::engine(ProductName::H100);
    hit_ratio(requests, from, (spec.pages * spec.page_positions / BLOCK_TOKENS) as usize * replicas)
}

fn hit_ratio(requests: &[TracedRequest], from: f64, blocks: usize) -> f64 {
    let mut cache = PrefixCache::default();
    let mut cached = 0;
    let mut all = 0;
    for request in requests {
        let hits = cache.cached(request.reusable());
        cache.insert(&request.blocks, blocks, Duration::ZERO);
        if request.arrival >= from {
            cached += hits as u64 * u64::from(BLOCK_TOKENS);
            all += u64::from(request.prompt);
        }
    }

    cached as f64 / (all as f64).max(1.0)
}

/// Unrelated requests with these lengths, for some seconds.
pub fn unrelated(
    lengths: &Requests,
    rate: f64,
    seconds: f64,
    seed: u64,
) -> Result<Vec<TracedRequest>, InvalidName> {
    let steady = Curve(vec![(0.0, 1.0)]);
    let requests = Arrivals::new(&steady, lengths, rate, 0.0, seed);
    let requests = requests.take_while(|request| request.arrival < seconds);
    let block = |n: usize, index: u32| (n as u64 + 1) << 20 | u64::from(index);
    requests
        .enumerate()
        .map(|(n, request)| {
            TracedRequest::new(
                request.arrival,
                request.prompt,
                request.answer,
                (0..request.prompt / BLOCK_TOKENS).map(|index| block(n, index)).collect(),
            )
        })
        .collect()
}

/// Conversations that grow turn by turn after one of a few shared beginnings.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Conversations {
    /// The number of shared beginnings; the nth is used in proportion to 1 / n.
    pub beginnings: u64,
    /// Their length in tokens: from the first to the second value.
    pub beginning: (f64, f64),
    /// The mean number of turns.
    pub turns: f64,
    /// The median number of tokens that each turn adds to the prompt, beside the last answer.
    pub question: f64,
    /// The median number of tokens in an answer.
    pub answer: f64,
    /// The mean time between an answer and the next turn, in seconds.
    pub pause: f64,
    /// The prompt tokens at which a conversation ends.
    pub longest: f64,
}

/// Shared instructions, each with a question.
pub const SHARED_INSTRUCTIONS: Conversations = Conversations {
    beginnings: 200,
    beginning: (1000.0, 6000.0),
    turns: 1.0,
    question: 200.0,
    answer: 150.0,
    pause: 0.0,
    longest: 60_000.0,
};
/// Chats with people.
pub const CHATS: Conversations = Conversations {
    beginnings: 20,
    beginning: (300.0, 1500.0),
    turns: 8.0,
    question: 150.0,
    answer: 250.0,
    pause: 30.0,
    longest: 60_000.0,
};
/// Agents that call tools.
pub const AGENTS: Conversations = Conversations {
    beginnings: 10,
    beginning: (3000.0, 8000.0),
    turns: 20.0,
    question: 600.0,
    answer: 100.0,
    pause: 3.0,
    longest: 60_000.0,
};
/// Coding agents, whose prompts grow to the whole context.
pub const CODING_AGENTS: Conversations = Conversations {
    beginnings: 3,
    beginning: (10_000.0, 25_000.0),
    turns: 80.0,
    question: 1200.0,
    answer: 200.0,
    pause: 2.0,
    longest: 120_000.0,
};

impl Conversations {
    /// The requests of conversations that begin within some seconds, at `rate` requests per second.
    pub fn requests(&self, rate: f64, seconds: f64, seed: u64) -> Result<Vec<TracedRequest>, InvalidName> {
        let mut requests = Vec::new();
        let mut began = 0.0;
        let mut conversation = 0;
        loop {
            began -= libm::log(unit(seed, Stream::InterarrivalTimes, conversation)) / (rate / self.turns);
            if began > seconds {
                break;
            }
            self.converse(seed, conversation, began, seconds, &mut requests)?;
            conversation += 1;
        }

        requests.sort_by(|left, right| left.arrival.total_cmp(&right.arrival));
        Ok(requests)
    }

    fn converse(
        &self,
        seed: u64,
        conversation: u64,
        began: f64,
        seconds: f64,
        requests: &mut Vec<TracedRequest>,
    ) -> Result<(), InvalidName> {
        // With a logarithmic distribution, the nth of them is used in proportion to 1 / n.
        let shared = libm::pow(self.beginnings as f64, unit(seed, Stream::Beginnings, conversation)) as u64;
        let (shortest, longest) = self.beginning;
        let shared_tokens = shortest + (longest - shortest) * unit(seed, Stream::BeginningLengths, shared);
        let mut prompt = shared_tokens;
        let mut at = began;

        // Geometrically distributed.
        let mut turn = 0;
        let mut prefix = no_prefix()?;
        let mut hashed = 0;
        loop {
            let draw = conversation << 8 | turn;
            prompt += self.question * libm::exp(0.8 * normal(seed, Stream::Prompts, draw));

            let answer =
                (self.answer * libm::exp(0.8 * normal(seed, Stream::Answers, draw))).clamp(1.0, 4000.0);
            let block = |index: u32| {
                let is_shared = f64::from((index + 1) * BLOCK_TOKENS) <= shared_tokens;
                if is_shared {
                    shared << 20 | u64::from(index)
                } else {
                    (conversation + 1) << 40 | u64::from(index)
                }
            };

            let blocks: Vec<u64> = (0..prompt as u32 / BLOCK_TOKENS).map(block).collect();
            push_blocks(
                &mut prefix,
                blocks.get(std::mem::replace(&mut hashed, blocks.len())..).unwrap_or_default(),
            );

            requests.push(TracedRequest {
                arrival: at,
                prompt: (prompt as u32).max(2),
                answer: answer as u32,
                blocks,
                prefix,
            });

            prefix.end_turn();
            prompt += answer;
            at += answer * 0.02 - self.pause * libm::log(unit(seed, Stream::Pauses, draw));
            turn += 1;

            if at > seconds
                || turn == 255
                || prompt > self.longest
                || unit(seed, Stream::Turns, draw) < 1.0 / self.turns
            {
                return Ok(());
            }
        }
    }
}
