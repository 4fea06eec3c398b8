//! Encodes and decodes records: a version byte, then bincode.
//!
//! Only our own record types are encoded, never openraft's: their layout changes between its releases. Only this file
//! depends on bincode.

use bincode::enc::write::SizeWriter;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The maximum size of a record: larger than a snapshot of the largest state, and small enough that a corrupt length
/// allocates no more.
const MAX_RECORD_BYTES: usize = 256 << 20;

/// A type that is stored or sent, with the version of its layout.
pub(crate) trait Record: Serialize + DeserializeOwned + 'static {
    /// Its name, for error messages.
    const NAME: &'static str;
    /// The version of its layout. If a stored layout changes, raise it, and let [`decode`] still read the old version:
    /// keep the old layout as a type that never changes, and bytes of it in the tests. A field that it lacks gets a
    /// default that does not depend on when a snapshot was made, so that all coordinators have the same state.
    const VERSION: u8;

    /// Rewrites an encoded record, so that builds that only know an earlier version can read it, if it needs nothing newer.
    fn write_for_older_builds(&self, _bytes: &mut Vec<u8>) {}

    /// Returns the current layout of a record that was encoded in this earlier version; `None` for an unknown version.
    fn upgrade(_version: u8, _body: &[u8]) -> Option<Vec<u8>> {
        None
    }
}

/// Bytes that are not a valid record, or a record that is too large.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CodecError {
    /// There are no bytes.
    #[error("the {name} is empty: the file or message is damaged")]
    Empty {
        /// The name of the record.
        name: &'static str,
    },
    /// The record has an unsupported version.
    #[error(
        "the {name} has format {found}, but this build reads {known}: use the build that wrote it, or a newer one"
    )]
    Version {
        /// The name of the record.
        name: &'static str,
        /// The version of the record.
        found: u8,
        /// The version that this build reads.
        known: u8,
    },
    /// There are bytes after the record.
    #[error("the {name} is followed by {count} extra bytes: the file or message is damaged")]
    Trailing {
        /// The name of the record.
        name: &'static str,
        /// The number of extra bytes.
        count: usize,
    },
    /// The bytes cannot be decoded.
    #[error("the {name} cannot be decoded: the file or message is damaged, or a newer build wrote it")]
    Decode {
        /// The name of the record.
        name: &'static str,
        /// The cause.
        source: Box<bincode::error::DecodeError>,
    },
    /// The record cannot be encoded.
    #[error("the {name} cannot be encoded: it is larger than {MAX_RECORD_BYTES} bytes")]
    Encode {
        /// The name of the record.
        name: &'static str,
        /// The cause.
        source: Box<bincode::error::EncodeError>,
    },
}

impl From<CodecError> for std::io::Error {
    fn from(error: CodecError) -> Self {
        Self::new(std::io::ErrorKind::InvalidData, error)
    }
}

fn config() -> impl bincode::config::Config {
    bincode::config::standard().with_limit::<MAX_RECORD_BYTES>()
}

/// The encoded size of a value, in bytes.
pub(crate) fn size(value: &impl Serialize) -> usize {
    let mut size = SizeWriter::default();
    // Counting cannot fail; if it did, the value would be refused as too large.
    bincode::serde::encode_into_writer(value, &mut size, config()).map_or(usize::MAX, |()| size.bytes_written)
}

/// Encodes the version byte and the record.
pub(crate) fn encode<T: Record>(record: &T) -> Result<Vec<u8>, CodecError> {
    // Counting the size first is faster than growing the vector repeatedly.
    let mut bytes = Vec::with_capacity(size(record).saturating_add(1).min(MAX_RECORD_BYTES));
    bytes.push(T::VERSION);
    bincode::serde::encode_into_std_write(record, &mut bytes, config())
        .map_err(|source| CodecError::Encode { name: T::NAME, source: Box::new(source) })?;
    record.write_for_older_builds(&mut bytes);
    Ok(bytes)
}

/// Decodes a record. Bytes that are left over are an error.
pub(crate) fn decode<T: Record>(bytes: &[u8]) -> Result<T, CodecError> {
    let (&found, body) = bytes.split_first().ok_or(CodecError::Empty { name: T::NAME })?;
    if found != T::VERSION {
        let body = T::upgrade(found, body);
        let unknown = CodecError::Version { name: T::NAME, found, known: T::VERSION };
        return decode_body(&body.ok_or(unknown)?);
    }
    decode_body(body)
}

fn decode_body<T: Record>(body: &[u8]) -> Result<T, CodecError> {
    let (record, read) = bincode::serde::decode_from_slice(body, config())
        .map_err(|source| CodecError::Decode { name: T::NAME, source: Box::new(source) })?;
    match body.len() - read {
        0 => Ok(record),
        count => Err(CodecError::Trailing { name: T::NAME, count }),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Sample {
        number: u64,
        text: String,
    }
    impl Record for Sample {
        const NAME: &'static str = "sample";
        const VERSION: u8 = 3;
    }

    #[test]
    fn a_record_of_another_version_is_refused_with_its_name() {
        let sample = Sample { number: 7, text: "seven".to_owned() };
        let mut bytes = encode(&sample).expect("a small record");
        assert_eq!(decode::<Sample>(&bytes).ok(), Some(sample));
        bytes[0] = 4;
        let refused = decode::<Sample>(&bytes).map_err(|e| e.to_string());
        assert_eq!(
            refused,
            Err("the sample has format 4, but this build reads 3: use the build that wrote it, or a newer one"
                .to_owned())
        );
    }

    #[test]
    fn extra_bytes_are_refused() {
        let mut bytes = encode(&Sample { number: 1, text: String::new() }).expect("a small record");
        bytes.push(0);
        assert!(matches!(decode::<Sample>(&bytes), Err(CodecError::Trailing { count: 1, .. })));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_decode_or_are_refused(bytes in prop::collection::vec(any::<u8>(), 0..256)) {
            let _ = decode::<Sample>(&bytes);
        }
    }
}
