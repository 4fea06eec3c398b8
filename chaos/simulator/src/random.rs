//! Counter-based random numbers: the n-th number of a seed's stream does not depend on earlier draws.
//!
//! So all policies see the same requests and the same air under one seed, however their runs differ: the
//! comparison is paired. The mixing is that of SplitMix64 (Steele, Lea, Flood: "Fast splittable pseudorandom number
//! generators", 2014).

/// Each stream has one purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stream {
    InterarrivalTimes,
    Thinning,
    Prompts,
    Answers,
    InletOffsets,
    Picks,
    Physics,
    Gateways,
    Beginnings,
    BeginningLengths,
    Pauses,
    Turns,
    Bursts,
    Sessions,
    Additions,
}

/// The step of SplitMix64: the fraction of the golden ratio.
const STEP: u64 = 0x9e37_79b9_7f4a_7c15;

/// 64 random bits.
pub(crate) fn bits(seed: u64, stream: Stream, index: u64) -> u64 {
    let base = mix(seed ^ mix((stream as u64).wrapping_add(1).wrapping_mul(STEP)));
    mix(base.wrapping_add(index.wrapping_add(1).wrapping_mul(STEP)))
}

/// A uniform number in (0, 1], so its logarithm is finite.
pub(crate) fn unit(seed: u64, stream: Stream, index: u64) -> f64 {
    const SCALE: f64 = 1.0 / (1u64 << 53) as f64;
    ((bits(seed, stream, index) >> 11) + 1) as f64 * SCALE
}

/// A standard normal number (Box and Muller).
pub(crate) fn normal(seed: u64, stream: Stream, index: u64) -> f64 {
    let one = unit(seed, stream, 2 * index);
    let other = unit(seed, stream, 2 * index + 1);
    (-2.0 * libm::log(one)).sqrt() * libm::cos(std::f64::consts::TAU * other)
}

const fn mix(bits: u64) -> u64 {
    let bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_the_moments_of_their_distributions() {
        let count = 100_000;
        let mean = |of: &dyn Fn(u64) -> f64| (0..count).map(of).sum::<f64>() / count as f64;
        assert!((mean(&|n| unit(7, Stream::InterarrivalTimes, n)) - 0.5).abs() < 0.005);
        assert!(mean(&|n| normal(7, Stream::Answers, n)).abs() < 0.02);
        assert!((mean(&|n| normal(7, Stream::Answers, n).powi(2)) - 1.0).abs() < 0.03);
    }

    #[test]
    fn different_seeds_streams_and_indexes_give_different_numbers() {
        let all = [
            bits(1, Stream::InterarrivalTimes, 0),
            bits(2, Stream::InterarrivalTimes, 0),
            bits(1, Stream::Thinning, 0),
            bits(1, Stream::InterarrivalTimes, 1),
        ];
        assert!(all.iter().enumerate().all(|(at, draw)| !all[..at].contains(draw)));
    }
}
