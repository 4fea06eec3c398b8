//! The special tokens around a single text or a pair of texts, and the truncation that makes them fit a limit.

use helixflow_base::TokenId;

/// The special tokens that a model expects around its input.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Framing {
    /// Before and after a single text.
    pub(crate) single: [Vec<TokenId>; 2],
    /// Before, between and after the texts of a pair.
    pub(crate) pair: [Vec<TokenId>; 3],
}

impl Framing {
    /// Frames each text of a pair like a single one, as transformers does by default.
    pub(crate) fn around_each(before: Vec<TokenId>, after: Vec<TokenId>) -> Self {
        let between = [after.as_slice(), &before].concat();
        Self { pair: [before.clone(), between, after.clone()], single: [before, after] }
    }

    /// Returns the texts with their special tokens. The texts lose their ends until all fits into `max_tokens`.
    pub(crate) fn apply(
        &self,
        mut first: Vec<TokenId>,
        second: Option<Vec<TokenId>>,
        max_tokens: usize,
    ) -> Vec<TokenId> {
        let room = |special: &[Vec<TokenId>]| max_tokens.saturating_sub(special.iter().map(Vec::len).sum());
        let Some(mut second) = second else {
            first.truncate(room(&self.single));
            let [before, after] = &self.single;
            return [before.as_slice(), &first, after].concat();
        };

        // Longest first: the shorter text keeps up to half of the room, and the longer one gets the rest.
        let room = room(&self.pair);
        let (shorter, longer) =
            if first.len() > second.len() { (&mut second, &mut first) } else { (&mut first, &mut second) };
        shorter.truncate(room / 2);
        longer.truncate(room - shorter.len());

        let [before, between, after] = &self.pair;
        [before.as_slice(), &first, between, &second, after].concat()
    }
}
