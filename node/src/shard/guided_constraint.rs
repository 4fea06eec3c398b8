//! Applies a JSON schema to a part of an answer on the built-in engine: after the reasoning, or to each tool call.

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
    /// The tokens that may come while it does not.
    free: Vec<u32>,
}

impl GuidedConstraint {
    pub(super) fn new(guide: SchemaGuide, start: Box<dyn TokenConstraint>, tokenizer: &Tokenizer) -> Self {
        let mut free = Vec::new();
        for token in (0..).map(TokenId).take_while(|token| tokenizer.token_bytes(*token).is_ok()) {
            free.resize((token.0 / WORD_BITS + 1) as usize, 0);
            if let Some(word) =
                free.last_mut().filter(|_| guide.may_end() || !tokenizer.ends().contains(&token))
            {
                *word |= 1 << (token.0 % WORD_BITS);
            }
        }
        Self { guide, start, active: None, free }
    }

    fn schema(&mut self) -> &mut Box<dyn TokenConstraint> {
        self.active.get_or_insert_with(|| self.start.clone())
    }
}

impl TokenConstraint for GuidedConstraint {
    fn allowed(&mut self) -> Result<Vec<u32>, ConstraintFailure> {
        match self.guide.guidance() {
            Guidance::Free => Ok(self.free.clone()),
            Guidance::Schema => self.schema().allowed(),
            Guidance::Either => {
                let mut allowed = self.start.allowed()?;
                for (index, (word, free)) in (0..).zip(allowed.iter_mut().zip(&self.free)) {
                    let is_free = |bit: &u32| self.guide.is_free(TokenId(index * WORD_BITS + bit));
                    *word |= free & (0..WORD_BITS).filter(is_free).fold(0, |bits, bit| bits | 1 << bit);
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
