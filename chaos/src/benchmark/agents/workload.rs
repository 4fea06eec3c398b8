//! Conversations as sizes and pauses, and the messages that stand for them.

use std::time::Duration;

use helixflow_env::{Randomness, SeededRandom};
use helixflow_proto::v1::ChatTurn;

use crate::benchmark::load::WORDS;

/// A longer pause is an agent whose user has left, and such an agent needs no capacity.
pub(super) const LONGEST_PAUSE: Duration = Duration::from_secs(300);
/// Shorter parts are joined into messages of this size, so that a chat template adds about a percent.
const MESSAGE_TOKENS: u32 = 512;

/// A piece of a prompt. Parts with one id have the same text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Part {
    pub(super) id: u64,
    pub(super) tokens: u32,
}

/// One request of an agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Turn {
    /// The time since the end of the last answer, in which tools run or the user thinks.
    pub(super) pause: Duration,
    pub(super) prompt: Vec<Part>,
    pub(super) answer_tokens: u32,
}

/// The endless requests of one agent.
pub(super) type Turns = Box<dyn Iterator<Item = Turn> + Send>;

pub(super) fn tokens_of(prompt: &[Part]) -> u32 {
    prompt.iter().fold(0, |sum, part| sum.saturating_add(part.tokens))
}

/// Returns the tokens of a context that are left beside the chat template and the error of [`Writer::tokens_per_word`].
pub(super) const fn usable(context: u32) -> u32 {
    (context - context / 16).saturating_sub(64)
}

/// Writes the text of prompts.
#[derive(Clone, Copy)]
pub(super) struct Writer {
    /// Makes texts that no cache knows from an earlier run.
    pub(super) salt: u64,
    pub(super) tokens_per_word: f64,
}

impl Writer {
    /// Returns messages whose roles alternate, as some templates require, and end with the user's.
    pub(super) fn messages(self, prompt: &[Part]) -> Vec<ChatTurn> {
        let mut texts = vec![String::new()];
        let mut filled = 0;
        for part in prompt {
            if filled >= MESSAGE_TOKENS {
                texts.push(String::new());
                filled = 0;
            }

            filled += part.tokens;
            let random = SeededRandom::new(part.id ^ self.salt);
            let words = (f64::from(part.tokens) / self.tokens_per_word).round() as usize;
            let words = (0..words).flat_map(|_| [WORDS[random.next_u64() as usize % WORDS.len()], " "]);
            texts.last_mut().into_iter().zip([words]).for_each(|(text, words)| text.extend(words));
        }

        if texts.len() % 2 == 0 {
            texts.push("go on".to_owned());
        }

        let message = |(role, content): (&str, String)| ChatTurn {
            role: role.to_owned(),
            content,
            ..ChatTurn::default()
        };
        ["user", "assistant"].into_iter().cycle().zip(texts).map(message).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_longer_prompt_begins_with_the_messages_of_the_shorter_one() {
        let writer = Writer { salt: 1, tokens_per_word: 2.0 };
        let parts: Vec<_> = (0..9).map(|id| Part { id, tokens: 256 }).collect();
        let short = writer.messages(&parts[..4]);

        let long = writer.messages(&parts);
        assert_eq!(
            (short.len(), &short[..2], long[0].content.split_whitespace().count()),
            (3, &long[..2], 256)
        );
        assert!([&short, &long].iter().all(|messages| messages.last().unwrap().role == "user"));
        assert_ne!(Writer { salt: 1 << 40, ..writer }.messages(&parts)[0], long[0]);
    }
}
