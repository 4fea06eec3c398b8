//! Log frames: each holds one batch, its sequence number and a checksum.
//!
//! A batch is synced before the next one is written. So an invalid frame is the torn end of the log exactly if no valid
//! frame with a higher sequence number follows it. Otherwise durable data is damaged. With a frame for each record this
//! would not hold: a crash may keep any part of an unsynced batch, also a later record without an earlier one.
//!
//! Damage to the very last batch cannot be distinguished from a torn end.

use super::header::BLOCK;

/// The checksum, the length of the payload and the sequence number.
const HEADER: usize = 4 + 4 + 8;
/// How far a later sequence number may be above the expected one: more batches than a segment can hold.
const MAX_SEQUENCES_AHEAD: u64 = 1 << 24;

/// A valid frame in a segment.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Frame<'a> {
    pub(super) sequence: u64,
    pub(super) payload: &'a [u8],
    /// The offset of the next frame.
    pub(super) end: usize,
}

/// Returns the size of a frame with a payload of this size.
pub(super) fn size(payload: usize) -> usize {
    HEADER + payload
}

/// Encodes a frame. The checksum begins with the segment's `seed`, so that older data in reused blocks never looks
/// valid.
pub(super) fn seal(seed: u32, sequence: u64, payload: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(size(payload.len()));
    bytes.extend([0; 4]);
    bytes.extend(u32::try_from(payload.len()).unwrap_or(u32::MAX).to_le_bytes());
    bytes.extend(sequence.to_le_bytes());
    bytes.extend(payload);

    let sum = crc32c::crc32c_append(seed, &bytes[4..]);
    bytes[..4].copy_from_slice(&sum.to_le_bytes());
    bytes
}

/// Decodes the frame at `offset`, if there is a valid one.
pub(super) fn parse(segment: &[u8], offset: usize, seed: u32) -> Option<Frame<'_>> {
    let rest = segment.get(offset..)?;
    let (sum, rest) = rest.split_first_chunk::<4>()?;
    let (length, after) = rest.split_first_chunk::<4>()?;
    let (sequence, after) = after.split_first_chunk::<8>()?;
    let length = usize::try_from(u32::from_le_bytes(*length)).ok().filter(|length| *length > 0)?;
    let payload = after.get(..length)?;

    let covered = rest.get(..HEADER - 4 + length)?;
    let is_valid = crc32c::crc32c_append(seed, covered) == u32::from_le_bytes(*sum);
    let sequence = u64::from_le_bytes(*sequence);
    is_valid.then_some(Frame { sequence, payload, end: offset + HEADER + length })
}

/// Finds a valid frame with a higher sequence number than `expected`, at or after `offset`.
pub(super) fn find_later(segment: &[u8], offset: usize, seed: u32, expected: u64) -> Option<usize> {
    let ahead = 1..MAX_SEQUENCES_AHEAD;

    // Most of the last segment is preallocated zeros, among which no frame begins.
    let zeros = segment.rchunks_exact(BLOCK).take_while(|block| **block == [0; BLOCK]).count() * BLOCK;
    (offset..segment.len().saturating_sub(HEADER.max(zeros))).find(|at| {
        let sequence = segment.get(at + 8..at + HEADER).and_then(|bytes| bytes.try_into().ok());
        let sequence = sequence.map(u64::from_le_bytes).and_then(|sequence| sequence.checked_sub(expected));
        sequence.is_some_and(|distance| ahead.contains(&distance)) && parse(segment, *at, seed).is_some()
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_frame_of_another_segment_is_invalid() {
        let bytes = seal(1, 7, b"batch");
        assert_eq!(parse(&bytes, 0, 1), Some(Frame { sequence: 7, payload: b"batch", end: bytes.len() }));
        assert_eq!(parse(&bytes, 0, 2), None);
    }

    proptest! {
        #[test]
        fn a_flipped_bit_makes_a_frame_invalid(
            payload in prop::collection::vec(any::<u8>(), 1..200), at in any::<prop::sample::Index>(), bit in 0..8u8,
        ) {
            let mut bytes = seal(5, 9, &payload);
            let at = at.index(bytes.len());
            bytes[at] ^= 1 << bit;
            prop_assert_eq!(parse(&bytes, 0, 5), None);
        }

        #[test]
        fn arbitrary_bytes_have_no_valid_frame(bytes in prop::collection::vec(any::<u8>(), 0..400)) {
            prop_assert_eq!(parse(&bytes, 0, 5), None);
            prop_assert_eq!(find_later(&bytes, 0, 5, 3), None);
        }

        #[test]
        fn a_later_frame_is_found_after_damage(
            damage in prop::collection::vec(any::<u8>(), 0..100), distance in 1..1000u64, zeros in 0..3 * BLOCK,
        ) {
            let mut bytes = damage.clone();
            bytes.extend(seal(5, 40 + distance, b"batch\0\0"));
            bytes.resize(bytes.len() + zeros, 0);
            prop_assert_eq!(find_later(&bytes, 0, 5, 40), Some(damage.len()));
            prop_assert_eq!(find_later(&bytes, 0, 5, 40 + distance), None);
        }
    }
}
