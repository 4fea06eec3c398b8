//! Encodes and decodes records: a version byte, then bincode.
//!
//! Only our own record types are encoded, never openraft's: their layout changes between its releases. Only this file
//! depends on bincode. Commands and states are payloads inside a record; `record::payload` has their formats.

use bincode::enc::write::SizeWriter;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The maximum size of a record: larger than a snapshot of the largest state, and small enough that a corrupt length
/// allocates no more.
const MAX_RECORD_BYTES: usize = 256 << 20;

/// Room for most log entries, so that encoding one allocates once.
const USUAL_BYTES: usize = 512;

/// A type that is stored or sent.
pub(crate) trait Record: Sized + 'static {
    /// Encodes the version byte and the record.
    fn encode(&self) -> Result<Vec<u8>, CodecError>;

    /// Decodes a record. Bytes that are left over are an error.
    fn decode(bytes: &[u8]) -> Result<Self, CodecError>;
}

/// A record with a single layout: its fields by position. To change a stored one, implement [`Record`] instead, with a [`Layout`]
/// for each version, and keep bytes of the old one in the tests.
pub(crate) trait FixedRecord: Serialize + DeserializeOwned + 'static {
    /// Its name, for error messages.
    const NAME: &'static str;
    /// The version of its layout.
    const VERSION: u8;
}

impl<T: FixedRecord> Record for T {
    fn encode(&self) -> Result<Vec<u8>, CodecError> {
        // These carry whole batches and snapshots: counting first is faster than growing the vector repeatedly.
        let mut size = SizeWriter::default();
        let _ = bincode::serde::encode_into_writer(self, &mut size, config());
        let bytes = Vec::with_capacity(size.bytes_written.min(MAX_RECORD_BYTES) + 1);
        Layout { name: T::NAME, version: T::VERSION }.encode_into(bytes, self)
    }

    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        Layout { name: T::NAME, version: T::VERSION }.decode(bytes)
    }
}

/// One version of a record.
#[derive(Clone, Copy)]
pub(crate) struct Layout {
    /// The name of the record, for error messages.
    pub(crate) name: &'static str,
    pub(crate) version: u8,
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

impl Layout {
    /// Whether encoded bytes have this version.
    pub(crate) fn is_of(self, bytes: &[u8]) -> bool {
        bytes.first() == Some(&self.version)
    }

    /// Encodes the version byte and the body.
    pub(crate) fn encode(self, body: &impl Serialize) -> Result<Vec<u8>, CodecError> {
        self.encode_into(Vec::with_capacity(USUAL_BYTES), body)
    }

    fn encode_into(self, mut bytes: Vec<u8>, body: &impl Serialize) -> Result<Vec<u8>, CodecError> {
        bytes.push(self.version);
        bincode::serde::encode_into_std_write(body, &mut bytes, config())
            .map_err(|source| CodecError::Encode { name: self.name, source: Box::new(source) })?;
        Ok(bytes)
    }

    /// Decodes the body of a record of this version.
    pub(crate) fn decode<T: DeserializeOwned>(self, bytes: &[u8]) -> Result<T, CodecError> {
        let Self { name, version: known } = self;
        let (&found, body) = bytes.split_first().ok_or(CodecError::Empty { name })?;
        if found != known {
            return Err(CodecError::Version { name, found, known });
        }

        let (record, read) = bincode::serde::decode_from_slice(body, config())
            .map_err(|source| CodecError::Decode { name, source: Box::new(source) })?;
        match body.len() - read {
            0 => Ok(record),
            count => Err(CodecError::Trailing { name, count }),
        }
    }
}

/// Encodes a record.
pub(crate) fn encode<T: Record>(record: &T) -> Result<Vec<u8>, CodecError> {
    record.encode()
}

/// Decodes a record.
pub(crate) fn decode<T: Record>(bytes: &[u8]) -> Result<T, CodecError> {
    T::decode(bytes)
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
    impl FixedRecord for Sample {
        const NAME: &'static str = "sample";
        const VERSION: u8 = 3;
    }

    #[test]
    fn a_record_of_another_version_is_refused_with_its_name() {
        let sample = Sample { number: 7, text: "seven".to_owned() };
        let mut bytes = encode(&sample).expect("a small record");
        assert_eq!(decode::<Sample>(&bytes).ok(), Some(sample));

        bytes[0] = 4;
        let refused = decode::<Sample>(&bytes).map_err(|error| error.to_string());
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
