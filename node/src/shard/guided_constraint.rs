//! Applies a JSON schema to a part of an answer on the built-in engine: after the reasoning, or to each tool call. Also
//! ends the reasoning after its budget, and begins a required call.

use helixflow_engine::sampling::{ConstraintFailure, TokenConstraint};
use helixflow_model::TokenId;
use helixflow_text::{Guidance, SchemaGuide, Tokenizer};

const WORD_BITS: u32 = u32::BITS;

#[derive(Clone, Debug)]
pub(super) struct GuidedConstraint {
    guide: SchemaGuide,
    /// The schema before its first token.
    start: Box<dyn TokenConstraint>,
    /// The schema while it applies.
    active: Option<Box<dyn TokenConstraint>>,
    /// The mask of all tokens.
    all: Vec<u32>,
    ends: Vec<TokenId>,
}

impl GuidedConstraint {
    pub(super) fn new(guide: SchemaGuide, start: Box<dyn TokenConstraint>, tokenizer: &Tokenizer) -> Self {
        let count = (0..)
            .take_while(|id| tokenizer.token_bytes(TokenId(*id)).is_ok())
            .last()
            .map_or(0, |last| last + 1);
        let all = (0..count.div_ceil(WORD_BITS)).map(|index| word(index, |token| token.0 < count)).collect();
        Self { guide, start, active: None, all, ends: tokenizer.ends().iter().copied().collect() }
    }

    /// Returns the tokens that may come while the schema does not apply.
    fn free(&self) -> Vec<u32> {
        let mut free = self.all.clone();
        for TokenId(end) in self.ends.iter().filter(|_| !self.guide.may_end()) {
            free.get_mut((end / WORD_BITS) as usize)
                .into_iter()
                .for_each(|word| *word &= !(1 << (end % WORD_BITS)));
        }
        if self.guide.is_choosing() {
            (0..)
                .zip(&mut free)
                .for_each(|(index, bits)| *bits &= word(index, |token| !self.guide.rejects(token)));
        }
        free
    }

    fn schema(&mut self) -> &mut Box<dyn TokenConstraint> {
        self.active.get_or_insert_with(|| self.start.clone())
    }
}

/// Returns one word of a mask.
fn word(index: u32, has: impl Fn(TokenId) -> bool) -> u32 {
    (0..WORD_BITS).filter(|bit| has(TokenId(index * WORD_BITS + bit))).fold(0, |bits, bit| bits | 1 << bit)
}

impl TokenConstraint for GuidedConstraint {
    fn allowed(&mut self) -> Result<Vec<u32>, ConstraintFailure> {
        if let Some(forced) = self.guide.forced() {
            let mut only = vec![0; self.all.len()];
            only.get_mut((forced.0 / WORD_BITS) as usize)
                .into_iter()
                .for_each(|word| *word = 1 << (forced.0 % WORD_BITS));
            return Ok(only);
        }
        match self.guide.guidance() {
            Guidance::Free => Ok(self.free()),
            Guidance::Schema => self.schema().allowed(),
            Guidance::Either => {
                let mut allowed = self.start.allowed()?;
                for (index, (bits, free)) in (0..).zip(allowed.iter_mut().zip(self.free())) {
                    *bits |= free & word(index, |token| self.guide.is_free(token));
                }
                Ok(allowed)
            }
        }
    }

    fn push(&mut self, token: TokenId) -> Result<(), ConstraintFailure> {
        if self.guide.constrains(token) {
            self.schema().push(token)?;
        }
        self.guide.push(token);
        if self.guide.guidance() != Guidance::Schema {
            self.active = None;
        }
        Ok(())
    }

    fn is_finished(&self) -> bool {
        self.active.as_ref().is_some_and(|schema| schema.is_finished())
    }

    fn boxed_clone(&self) -> Box<dyn TokenConstraint> {
        Box::new(self.clone())
    }
}
