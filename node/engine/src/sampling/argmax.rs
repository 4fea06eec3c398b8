//! Argmax for greedy sampling: finds the likeliest token in one pass that compilers can vectorize.

use helixflow_base::TokenId;

/// Number of parallel maxima: sixteen f32 fill two AVX2 or four SSE registers.
const LANES: usize = 16;
/// Logits between two updates of the overall maximum; a multiple of [`LANES`].
const BLOCK: usize = 256;

/// Replaces values that are not finite by negative infinity.
fn candidate(logit: f32) -> f32 {
    // False for NaN as well.
    if logit < f32::INFINITY { logit } else { f32::NEG_INFINITY }
}

fn maximum(block: &[f32]) -> f32 {
    let mut lanes = [f32::NEG_INFINITY; LANES];
    for group in block.chunks(LANES) {
        for (lane, &logit) in lanes.iter_mut().zip(group) {
            let logit = candidate(logit);
            *lane = if logit > *lane { logit } else { *lane };
        }
    }

    lanes.into_iter().fold(f32::NEG_INFINITY, f32::max)
}

/// Returns the token with the largest finite logit; among equals, the lowest id. `None` if no logit is finite.
pub(super) fn argmax(logits: &[f32]) -> Option<TokenId> {
    let mut best = f32::NEG_INFINITY;
    let mut start = 0;
    for (index, block) in logits.chunks(BLOCK).enumerate() {
        let candidate = maximum(block);
        if candidate > best {
            best = candidate;
            start = index * BLOCK;
        }
    }

    if best == f32::NEG_INFINITY {
        return None;
    }

    let offset = logits.iter().skip(start).position(|&logit| logit == best)?;
    u32::try_from(start + offset).ok().map(TokenId)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn logits_that_are_not_finite_are_ignored() {
        assert_eq!(argmax(&[f32::NAN, -3.0, f32::INFINITY, -2.0, f32::NEG_INFINITY]), Some(TokenId(3)));
        assert_eq!(argmax(&[f32::NAN, f32::NEG_INFINITY, f32::INFINITY]), None);
        assert_eq!(argmax(&[]), None);
    }

    proptest! {
        #[test]
        fn the_first_of_the_largest_logits_is_returned(logits in prop::collection::vec(-3_i8..3, 1..1200)) {
            let logits: Vec<f32> = logits.into_iter().map(f32::from).collect();
            let largest = logits.iter().copied().fold(f32::NEG_INFINITY, f32::max);
            let first = logits.iter().position(|&logit| logit == largest).map(|position| TokenId(position as u32));
            prop_assert_eq!(argmax(&logits), first);
        }
    }
}
