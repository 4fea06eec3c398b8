//! Applies a JSON schema to a part of an answer: after the reasoning, or to each tool call. Also ends the reasoning after its budget, and
//! begins a required call.

use helixflow_engine::sampling::{ConstraintFailure, TokenConstraint};
use helixflow_model::TokenId;
use helixflow_text::{CallMatcher, Guidance, SchemaGuide, Tokenizer};

const WORD_BITS: u32 = u32::BITS;

/// The compiled schema of a request.
#[derive(Clone, Debug)]
pub(crate) enum Grammar {
    Answer(Box<dyn TokenConstraint>),
    Calls(Box<CallMatcher>),
}

#[derive(Clone, Debug)]
pub(crate) struct GuidedConstraint {
    guide: SchemaGuide,
    grammar: Grammar,
    /// The mask of all tokens.
    all: Vec<u32>,
    ends: Vec<TokenId>,
}

impl GuidedConstraint {
    pub(crate) fn new(guide: SchemaGuide, grammar: Grammar, tokenizer: &Tokenizer) -> Self {
        let count = (0..)
            .take_while(|id| tokenizer.token_bytes(TokenId(*id)).is_ok())
            .last()
            .map_or(0, |last| last + 1);
        let all = (0..count.div_ceil(WORD_BITS)).map(|index| word(index, |token| token.0 < count)).collect();
        Self { guide, grammar, all, ends: tokenizer.ends().iter().copied().collect() }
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

        let free = self.free();
        match (&mut self.grammar, self.guide.guidance()) {
            (Grammar::Calls(calls), _) => {
                calls.allowed(&self.guide, free).map_err(|error| ConstraintFailure(error.0))
            }
            (Grammar::Answer(schema), Guidance::Schema) => schema.allowed(),
            (Grammar::Answer(schema), Guidance::Either) => {
                let mut allowed = schema.allowed()?;
                for (index, (bits, free)) in (0..).zip(allowed.iter_mut().zip(free)) {
                    *bits |= free & word(index, |token| self.guide.may_open_reasoning(token));
                }
                Ok(allowed)
            }
            (Grammar::Answer(_), Guidance::Free | Guidance::Call) => Ok(free),
        }
    }

    fn push(&mut self, token: TokenId) -> Result<(), ConstraintFailure> {
        let Grammar::Answer(schema) = &mut self.grammar else {
            let is_allowed = self.try_push(token)?;
            let text = "a tool call does not match its schema";
            return if is_allowed { Ok(()) } else { Err(ConstraintFailure(text.to_owned())) };
        };

        if self.guide.constrains(token) {
            schema.push(token)?;
        }

        self.guide.push(token);
        Ok(())
    }

    fn try_push(&mut self, token: TokenId) -> Result<bool, ConstraintFailure> {
        match &mut self.grammar {
            Grammar::Calls(calls) => {
                calls.try_push(&mut self.guide, token).map_err(|error| ConstraintFailure(error.0))
            }
            Grammar::Answer(schema) => {
                let is_allowed = !self.guide.constrains(token) || schema.try_push(token)?;
                Ok(is_allowed.then(|| self.guide.push(token)).is_some())
            }
        }
    }

    fn is_finished(&self) -> bool {
        matches!(&self.grammar, Grammar::Answer(schema) if schema.is_finished())
    }

    fn boxed_clone(&self) -> Box<dyn TokenConstraint> {
        Box::new(self.clone())
    }
}
