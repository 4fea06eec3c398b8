//! The on-disk frame of an entry: a CRC-32C of what follows, the length, and the entry as protobuf. Both numbers have four
//! bytes, little-endian.

use std::ops::Range;

use helixflow_proto::v1::RecordEntry;
use prost::Message;

pub(crate) const HEADER_BYTES: usize = 8;
/// Far more than any entry has. The search for the next frame after damage checks no longer ones.
pub(crate) const MAX_ENTRY_BYTES: usize = 64 << 10;

/// Protobuf for `kind = 0` in two and in three bytes. It changes nothing, since a later value of a field wins.
const PADDING: (&[u8], &[u8]) = (&[0x10, 0], &[0x10, 0x80, 0]);

/// Appends the frame of an entry.
pub(crate) fn encode(entry: &RecordEntry, to: &mut Vec<u8>) {
    encode_after(&[], entry, to);
}

/// Returns the frame of an entry that has lost a field, with the length that it had.
pub(crate) fn encode_padded(entry: &RecordEntry, length: usize) -> Vec<u8> {
    let missing = length.saturating_sub(HEADER_BYTES + entry.encoded_len());
    let odd = PADDING.1.repeat(missing % 2);
    let padding = [PADDING.0.repeat(missing.saturating_sub(odd.len()) / 2), odd].concat();
    let mut frame = Vec::new();
    encode_after(&padding, entry, &mut frame);
    frame
}

fn encode_after(padding: &[u8], entry: &RecordEntry, to: &mut Vec<u8>) {
    let start = to.len();
    to.extend([0; 4]);
    to.extend(((padding.len() + entry.encoded_len()) as u32).to_le_bytes());
    to.extend(padding);

    // A vector has room for everything.
    let _ = entry.encode(to);
    let checksum = crc32c::crc32c(&to[start + 4..]);
    to[start..start + 4].copy_from_slice(&checksum.to_le_bytes());
}

/// What a file holds.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Decoded {
    pub(crate) entries: Vec<RecordEntry>,
    /// The length without a last frame that is incomplete: it is being written, or its process has died.
    pub(crate) length: usize,
    /// The bytes within that length that are no frame.
    pub(crate) damaged: usize,
}

/// Returns every sound frame with its place, also those after damage.
pub(crate) fn frames(bytes: &[u8]) -> impl Iterator<Item = (Range<usize>, RecordEntry)> {
    let mut end = 0;
    std::iter::from_fn(move || {
        let (start, (entry, length)) =
            (end..bytes.len()).find_map(|at| Some((at, first_frame(&bytes[at..])?)))?;
        end = start + length;
        Some((start..end, entry))
    })
}

/// Reads a file.
pub(crate) fn decode(bytes: &[u8]) -> Decoded {
    let mut decoded = Decoded::default();
    for (place, entry) in frames(bytes) {
        decoded.entries.push(entry);
        decoded.damaged += place.start - decoded.length;
        decoded.length = place.end;
    }

    let rest = &bytes[decoded.length..];
    let is_incomplete =
        rest.len() < HEADER_BYTES || frame_length(rest).is_some_and(|length| length > rest.len());
    if !is_incomplete {
        decoded.damaged += rest.len();
        decoded.length = bytes.len();
    }

    decoded
}

fn frame_length(bytes: &[u8]) -> Option<usize> {
    let length = u32::from_le_bytes(*bytes.get(4..)?.first_chunk()?) as usize;
    (length <= MAX_ENTRY_BYTES).then_some(HEADER_BYTES + length)
}

fn first_frame(bytes: &[u8]) -> Option<(RecordEntry, usize)> {
    let frame = bytes.get(..frame_length(bytes)?)?;
    let (checksum, rest) = frame.split_first_chunk()?;
    (u32::from_le_bytes(*checksum) == crc32c::crc32c(rest)).then_some(())?;
    Some((RecordEntry::decode(&frame[HEADER_BYTES..]).ok()?, frame.len()))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns entries, their file, and where each of them ends.
    fn file(tenants: Vec<String>) -> (Vec<RecordEntry>, Vec<u8>, Vec<usize>) {
        let entries: Vec<_> =
            tenants.into_iter().map(|tenant| RecordEntry { tenant, ..Default::default() }).collect();
        let mut bytes = Vec::new();
        let end = |entry| {
            encode(entry, &mut bytes);
            bytes.len()
        };
        let ends = entries.iter().map(end).collect();
        (entries, bytes, ends)
    }

    proptest! {
        #[test]
        fn an_anonymised_entry_takes_the_place_of_the_original(tenant in "[a-z]{1,64}", user in "\\PC{0,80}", kind in 0..2) {
            let mut entry = RecordEntry { tenant, user, kind, ..Default::default() };
            let mut original = Vec::new();
            encode(&entry, &mut original);
            crate::erasure::anonymise(&mut entry);
            let entries = vec![RecordEntry { kind, ..Default::default() }];
            prop_assert_eq!(decode(&encode_padded(&entry, original.len())), Decoded { entries, length: original.len(), damaged: 0 });
        }

        #[test]
        fn a_file_that_ends_anywhere_has_its_complete_entries(
            tenants in prop::collection::vec("\\PC{0,20}", 1..8), cut in any::<prop::sample::Index>(),
        ) {
            let (entries, bytes, ends) = file(tenants);
            let cut = cut.index(bytes.len() + 1);
            let complete = ends.partition_point(|end| *end <= cut);
            let length = ends[..complete].last().copied().unwrap_or(0);
            prop_assert_eq!(decode(&bytes[..cut]), Decoded { entries: entries[..complete].to_vec(), length, damaged: 0 });
        }

        #[test]
        fn a_changed_bit_costs_one_entry_and_is_told(
            tenants in prop::collection::vec("\\PC{0,20}", 2..8), at in any::<prop::sample::Index>(), bit in 0..8_u8,
        ) {
            let (mut entries, mut bytes, ends) = file(tenants);
            // A longer length in the last frame looks like a write that was cut off.
            let at = at.index(ends[ends.len() - 2]);
            bytes[at] ^= 1 << bit;
            entries.remove(ends.partition_point(|end| *end <= at));

            let decoded = decode(&bytes);
            prop_assert!(decoded.damaged > 0);
            prop_assert_eq!(decoded.entries, entries);
        }
    }
}
