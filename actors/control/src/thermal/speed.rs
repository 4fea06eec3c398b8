//! The speed model: relative speed as a function of the clock.

use helixflow_model::Permille;

/// The share of the time, at the highest clock, that work waits for memory, whose clock does not change. Half is
/// between prefill, which is bound by compute, and decoding small batches, which reads weights nearly all the time.
const MEMORY_BOUND: f64 = 0.5;

/// Returns the speed at this share of the highest clock, relative to the speed there: the memory's part of the time
/// stays, and the rest grows as the clock falls.
pub(crate) fn speed_at(share: f64) -> Permille {
    let time = MEMORY_BOUND + (1.0 - MEMORY_BOUND) / share.clamp(0.01, 1.0);
    // The time is at least 1, so the result is at most 1000.
    Permille((1000.0 / time) as u16)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn speed_falls_by_less_than_the_clock() {
        assert_eq!(speed_at(1.0), Permille(1000));
        assert_eq!(speed_at(0.5), Permille(666));
    }
}
