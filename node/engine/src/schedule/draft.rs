//! Drafts for speculative decoding: guesses of a sequence's next tokens, which a step verifies in rows of their own. Pure.
//!
//! A draft never changes the output. Each token is sampled from the logits and the random number that it would have without
//! one, and the rows after the first wrong guess are discarded.

use std::fmt::Debug;

use helixflow_base::TokenId;

/// The most tokens of a draft. Beyond this, a step is limited by arithmetic, and longer drafts gain little.
const MAX_DRAFT: usize = 15;
/// A draft's row costs about this share of a step that decodes one sequence, which waits for memory. With each further sequence,
/// less of a step is spent waiting, until a row of a draft costs as much as that of another sequence.
const ROW_COST: [f32; 3] = [0.3, 0.55, 0.8];

/// Shorter matches predict next to nothing.
const MIN_MATCH: usize = 2;
const MAX_MATCH: usize = 32;
/// The initial estimate of how often a match continues, for matches of at least 2, 3, 4, 6, 8 and 16 tokens.
const PRIORS: [(usize, f32); 6] = [(2, 0.25), (3, 0.4), (4, 0.55), (6, 0.7), (8, 0.85), (16, 0.95)];
/// The weight of each outcome in its estimate.
const LEARNING_RATE: f32 = 1.0 / 16.0;

/// Guesses the next tokens of one sequence.
pub trait Drafter: Debug + Send {
    /// Returns at most `limit` tokens to follow `tokens`, as far as the chance that all of them are right exceeds `least_chance`.
    /// The `tokens` of each call extend those of the call before.
    fn draft(&mut self, tokens: &[TokenId], limit: usize, least_chance: f32) -> Vec<TokenId>;

    /// Returns a drafter for another sequence.
    fn fresh(&self) -> Box<dyn Drafter>;
}

/// Returns the longest draft and its least chance for each sequence of a step that only decodes; `None` if no draft would pay.
pub(super) fn allowance(sequences: usize, free_rows: usize) -> Option<(usize, f32)> {
    let cost = *ROW_COST.get(sequences.checked_sub(1)?)?;
    Some((MAX_DRAFT.min(free_rows / sequences), cost))
}

/// Prompt lookup: finds the longest earlier occurrence of the sequence's end, and guesses that the same tokens follow. It learns
/// from every token how reliable matches of each length are, whether it has drafted that token or not.
#[derive(Clone, Debug)]
pub struct NgramDrafter {
    /// The length of the sequence at the last call.
    seen: usize,
    current: Option<Match>,
    /// For each entry of [`PRIORS`].
    chances: [f32; PRIORS.len()],
}

/// An earlier occurrence of the end of a sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Match {
    /// The position of the token after it.
    next: usize,
    length: usize,
}

impl Default for NgramDrafter {
    fn default() -> Self {
        Self { seen: 0, current: None, chances: PRIORS.map(|(_, chance)| chance) }
    }
}

impl NgramDrafter {
    fn chance(&mut self, length: usize) -> &mut f32 {
        &mut self.chances[PRIORS.iter().rposition(|(least, _)| length >= *least).unwrap_or(0)]
    }

    fn catch_up(&mut self, tokens: &[TokenId]) {
        let seen = std::mem::replace(&mut self.seen, tokens.len());
        for token in tokens.get(seen..).unwrap_or_default() {
            let Some(Match { next, length }) = self.current else { break };
            let is_right = tokens.get(next) == Some(token);
            let chance = self.chance(length);
            *chance += LEARNING_RATE * (f32::from(is_right) - *chance);
            // The longest match stays the longest for as long as it continues.
            self.current = is_right.then_some(Match { next: next + 1, length: length + 1 });
        }

        self.current = self.current.or_else(|| longest_match(tokens));
    }
}

impl Drafter for NgramDrafter {
    fn draft(&mut self, tokens: &[TokenId], limit: usize, least_chance: f32) -> Vec<TokenId> {
        self.catch_up(tokens);
        let Some(Match { next, length }) = self.current else { return Vec::new() };
        let mut chance = 1.0;

        // A match that overlaps the end of the sequence continues periodically.
        let guesses = tokens[next..].iter().cycle().zip(length..).take(limit);
        let likely = guesses.take_while(|(_, length)| {
            chance *= *self.chance(*length);
            chance > least_chance
        });
        likely.map(|(token, _)| *token).collect()
    }

    fn fresh(&self) -> Box<dyn Drafter> {
        Box::<Self>::default()
    }
}

/// Returns the latest of the longest matches. A scan of the longest context takes far less time than a step.
fn longest_match(tokens: &[TokenId]) -> Option<Match> {
    let (last, earlier) = tokens.split_last()?;
    let mut best = Match { next: 0, length: 0 };
    for (position, _) in earlier.iter().enumerate().rev().filter(|(_, token)| *token == last) {
        let pairs = tokens[..=position].iter().rev().zip(tokens.iter().rev()).take(MAX_MATCH);
        let length = pairs.take_while(|(left, right)| left == right).count();
        if length > best.length {
            best = Match { next: position + 1, length };
        }
        if length == MAX_MATCH {
            break;
        }
    }

    (best.length >= MIN_MATCH).then_some(best)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(text: &str) -> Vec<TokenId> {
        text.bytes().map(|byte| TokenId(byte.into())).collect()
    }

    #[test]
    fn a_longer_match_gives_a_longer_draft() {
        let draft = |text: &str| NgramDrafter::default().draft(&ids(text), 5, ROW_COST[0]);
        assert_eq!(draft("abcdefghijklmnop; xgh; abcdefgh"), ids("ijklm"));
        assert_eq!(draft("abcdefghijklmnop; fgh"), ids("i"));
        assert_eq!(draft("abcdefghijklmnop; h"), []);
        assert_eq!(draft("ababababab"), ids("ababa"));
    }

    #[test]
    fn drafts_stop_where_matches_keep_misleading() {
        let mut drafter = NgramDrafter::default();
        let mut tokens = Vec::new();
        let mut drafted = Vec::new();
        for number in 0..40 {
            tokens.extend(ids("abcd"));
            drafted.push(drafter.draft(&tokens, 5, ROW_COST[0]).len());
            tokens.push(TokenId(1000 + number));
        }

        assert!(drafted[1] > 0 && drafted[20..].iter().all(|count| *count == 0), "{drafted:?}");
    }

    #[test]
    fn a_full_batch_has_no_drafts() {
        assert_eq!([0, 4, 16].map(|sequences| allowance(sequences, 60)), [None; 3]);
        assert_eq!(allowance(2, 9), Some((4, ROW_COST[1])));
    }
}
