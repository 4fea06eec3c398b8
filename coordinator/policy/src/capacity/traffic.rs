//! The counts from which a forecast is made: the new tokens of prompts, and the pauses after which the others came again.
//!
//! The counts name no tenant and no prompt. Those of several gateways, and of several minutes, add up.

use std::time::Duration;

/// The number of classes of pauses: four for each doubling, from a second to four and a half hours.
pub(super) const PAUSE_CLASSES: usize = 57;
/// After a longer pause, a person no longer counts as being at work on the conversation.
const LONGEST_WORKING_PAUSE: Duration = Duration::from_secs(600);

/// A part of a prompt that an earlier request has had too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReusedPart {
    /// The part's length, as the gateway estimates it.
    pub tokens: u32,
    /// The time since a request has last used the part.
    pub pause: Duration,
}

/// The relation of a prompt to all earlier ones, whether or not a cache still has them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PromptReuse {
    /// The prompt's length, as the gateway estimates it.
    pub tokens: u32,
    /// The known parts. A shared system prompt has a shorter pause than the conversation after it.
    pub parts: Vec<ReusedPart>,
    /// The time since the previous turn of its conversation; `None` for a first turn.
    pub turn_pause: Option<Duration>,
}

/// The facts about a request that are known when it has been answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AnsweredPrompt {
    /// The prompt's tokens, as the engine has counted them.
    pub tokens: u32,
    /// The tokens that the engine has found in a cache.
    pub cached: u32,
    /// The time to the first token.
    pub waited: Duration,
    /// The time from the first token to the last.
    pub answered_in: Duration,
}

/// The prompts of one model in some span of time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PromptTraffic {
    /// The answered requests.
    pub requests: u64,
    /// The tokens that no earlier prompt had.
    pub new_tokens: u64,
    /// The other tokens, by the class of their pause. Empty classes at the end are left out.
    pub reused_tokens: Vec<u64>,
    /// The tokens that the engines have computed.
    pub computed_tokens: u64,
    /// The sum of each prompt's tokens times the seconds of its answer, during which it cannot be evicted.
    pub running_token_seconds: u64,
    /// The time that people have spent on answers and between turns, in milliseconds.
    pub working_ms: u64,
    /// The time that people have waited for first tokens, in milliseconds.
    pub waiting_ms: u64,
}

/// Returns the longest pause of a class.
pub(super) const fn class_end(class: usize) -> Duration {
    Duration::from_millis(((4 + class as u64 % 4) << (class / 4)) * 250)
}

fn class_of(pause: Duration) -> usize {
    (0..PAUSE_CLASSES).find(|class| pause <= class_end(*class)).unwrap_or(PAUSE_CLASSES - 1)
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

impl PromptTraffic {
    /// Returns the traffic of one request.
    pub fn of(reuse: &PromptReuse, answered: AnsweredPrompt) -> Self {
        let tokens = u64::from(answered.tokens);
        let working_pause = reuse.turn_pause.filter(|pause| *pause <= LONGEST_WORKING_PAUSE);

        let mut traffic = Self {
            requests: 1,
            new_tokens: tokens,
            reused_tokens: Vec::new(),
            computed_tokens: tokens.saturating_sub(answered.cached.into()),
            running_token_seconds: tokens.saturating_mul(millis(answered.answered_in)) / 1000,
            working_ms: millis(answered.answered_in.saturating_add(working_pause.unwrap_or_default())),
            waiting_ms: millis(answered.waited),
        };

        for part in &reuse.parts {
            // The gateway estimates lengths from bytes, so each part gets its share of the real length.
            let share = u64::from(part.tokens) * tokens / u64::from(reuse.tokens.max(1));
            let reused = share.min(traffic.new_tokens);

            traffic.new_tokens -= reused;
            traffic.add_reused(class_of(part.pause), reused);
        }

        traffic
    }

    /// Adds the traffic of another gateway, or of another time.
    pub fn add(&mut self, other: &Self) {
        self.requests = self.requests.saturating_add(other.requests);
        self.new_tokens = self.new_tokens.saturating_add(other.new_tokens);
        self.computed_tokens = self.computed_tokens.saturating_add(other.computed_tokens);
        self.running_token_seconds = self.running_token_seconds.saturating_add(other.running_token_seconds);
        self.working_ms = self.working_ms.saturating_add(other.working_ms);
        self.waiting_ms = self.waiting_ms.saturating_add(other.waiting_ms);

        for (class, tokens) in other.reused_tokens.iter().enumerate().take(PAUSE_CLASSES) {
            self.add_reused(class, *tokens);
        }
    }

    fn add_reused(&mut self, class: usize, tokens: u64) {
        if self.reused_tokens.len() <= class {
            self.reused_tokens.resize(class + 1, 0);
        }
        self.reused_tokens[class] = self.reused_tokens[class].saturating_add(tokens);
    }
}
