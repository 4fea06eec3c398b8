//! The segment header, in the first block: the segment's number, disk, coordinator and cluster.

use crate::types::DiskId;

/// The format of segments. Any other one is refused.
pub(super) const FORMAT: u32 = 1;
/// The size of the header, which has a block to itself. Frames begin after it.
pub(super) const BLOCK: usize = 4096;

const MAGIC: [u8; 8] = *b"HELIXLOG";

/// The header of a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Header {
    /// Rises by one with each segment.
    pub(super) number: u64,
    /// Random for each segment, so that a client cannot write data that looks like a valid frame.
    pub(super) salt: u64,
    pub(super) disk: DiskId,
    /// The coordinator and its cluster.
    pub(super) owner: String,
}

/// Why a header is invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum InvalidHeader {
    /// It was written by another build.
    #[error("it has format {0}")]
    Format(u32),
    /// Its checksum is wrong.
    #[error("its header is damaged")]
    Damaged,
}

impl Header {
    /// Returns the start value of the checksums in this segment.
    pub(super) fn seed(&self) -> u32 {
        crc32c::crc32c_append(crc32c::crc32c(&self.number.to_le_bytes()), &self.salt.to_le_bytes())
    }

    /// Encodes the block.
    pub(super) fn encode(&self) -> Vec<u8> {
        let owner = self.owner.as_bytes();
        let mut bytes = MAGIC.to_vec();
        bytes.extend(FORMAT.to_le_bytes());
        bytes.extend(self.number.to_le_bytes());

        bytes.extend(self.salt.to_le_bytes());
        bytes.extend(self.disk.0.to_le_bytes());
        bytes.extend(u16::try_from(owner.len()).unwrap_or(u16::MAX).to_le_bytes());
        bytes.extend(owner);
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        bytes.resize(BLOCK, 0);
        bytes
    }

    /// Decodes the header of a segment.
    pub(super) fn decode(segment: &[u8]) -> Result<Self, InvalidHeader> {
        let mut reader = Reader { bytes: segment, at: 0 };
        if reader.take()? != MAGIC {
            return Err(InvalidHeader::Damaged);
        }

        let format = u32::from_le_bytes(reader.take()?);
        let number = u64::from_le_bytes(reader.take()?);
        let salt = u64::from_le_bytes(reader.take()?);
        let disk = DiskId(u128::from_le_bytes(reader.take()?));
        let owner = usize::from(u16::from_le_bytes(reader.take()?));
        let owner = reader.bytes.get(reader.at..reader.at + owner).ok_or(InvalidHeader::Damaged)?;
        reader.at += owner.len();

        let sum = crc32c::crc32c(&segment[..reader.at]);
        if format != FORMAT {
            return Err(InvalidHeader::Format(format));
        }
        if u32::from_le_bytes(reader.take()?) != sum {
            return Err(InvalidHeader::Damaged);
        }

        Ok(Self { number, salt, disk, owner: String::from_utf8_lossy(owner).into_owned() })
    }
}

struct Reader<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl Reader<'_> {
    fn take<const N: usize>(&mut self) -> Result<[u8; N], InvalidHeader> {
        let bytes = self.bytes.get(self.at..).and_then(|rest| rest.first_chunk::<N>());
        self.at += N;
        bytes.copied().ok_or(InvalidHeader::Damaged)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn header() -> Header {
        Header { number: 3, salt: 9, disk: DiskId(7), owner: "coordinator-1 of cluster alpha".to_owned() }
    }

    #[test]
    fn a_header_is_read_as_it_was_written() {
        assert_eq!(header().encode().len(), BLOCK);
        assert_eq!(Header::decode(&header().encode()), Ok(header()));
        assert_ne!(Header { number: 4, ..header() }.seed(), header().seed());
        assert_ne!(Header { salt: 8, ..header() }.seed(), header().seed());
    }

    #[test]
    fn an_unknown_format_is_reported() {
        let mut bytes = header().encode();
        bytes[8] = 2;
        assert_eq!(Header::decode(&bytes), Err(InvalidHeader::Format(2)));
    }

    proptest! {
        #[test]
        fn a_flipped_bit_is_refused(at in 0..78usize, bit in 0..8u8) {
            let mut bytes = header().encode();
            bytes[at] ^= 1 << bit;
            prop_assert!(Header::decode(&bytes).is_err());
        }

        #[test]
        fn arbitrary_bytes_are_refused(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            prop_assert!(Header::decode(&bytes).is_err());
        }
    }
}
