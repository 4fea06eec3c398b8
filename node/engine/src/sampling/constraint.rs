//! Constrained decoding for structured output: the interface that tells the engine which tokens may come next.

use std::fmt::Debug;

use helixflow_base::TokenId;

/// Restricts the tokens of one choice, for instance to those of a JSON text. Called on the engine's thread, between two steps.
pub trait TokenConstraint: Debug + Send + Sync {
    /// Returns the tokens that may come next, as the set bits of one long number, lowest first. The tokens that end a
    /// sequence are among them exactly when the text is complete.
    fn allowed(&mut self) -> Result<Vec<u32>, ConstraintFailure>;

    /// Adds a token to the text.
    fn push(&mut self, token: TokenId) -> Result<(), ConstraintFailure>;

    /// Adds a token if it is allowed, and returns whether it is. Implementations may avoid computing the whole mask.
    fn try_push(&mut self, token: TokenId) -> Result<bool, ConstraintFailure> {
        let word = self.allowed()?.get((token.0 / u32::BITS) as usize).copied().unwrap_or(0);
        if word >> (token.0 % u32::BITS) & 1 == 0 {
            return Ok(false);
        }
        self.push(token).map(|()| true)
    }

    /// Returns whether the text is complete and nothing can follow.
    fn is_finished(&self) -> bool;

    /// Returns a copy with a state of its own.
    fn boxed_clone(&self) -> Box<dyn TokenConstraint>;
}

impl Clone for Box<dyn TokenConstraint> {
    fn clone(&self) -> Self {
        (**self).boxed_clone()
    }
}

/// A constraint cannot tell which tokens may come next.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("structured output failed during generation ({0}); request a simpler format")]
pub struct ConstraintFailure(pub String);
