//! Typed access to the metadata of a GGUF file. Values are read from the file on demand.

use std::collections::BTreeMap;
use std::ops::Range;

use super::GgufError;
use super::cursor::Cursor;

/// Maximum length of a metadata key according to the specification.
const MAX_KEY_BYTES: usize = 65_535;

/// The types of metadata values, in the order of their numbers in GGUF.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ValueType {
    U8,
    I8,
    U16,
    I16,
    U32,
    I32,
    F32,
    Bool,
    String,
    Array,
    U64,
    I64,
    F64,
}

impl ValueType {
    fn from_id(id: u32) -> Result<Self, GgufError> {
        use ValueType::{Array, Bool, F32, F64, I8, I16, I32, I64, String, U8, U16, U32, U64};
        let all = [U8, I8, U16, I16, U32, I32, F32, Bool, String, Array, U64, I64, F64];
        let found = all.into_iter().find(|kind| *kind as u32 == id);
        found.ok_or(GgufError::Corrupt { field: "the type of a metadata value" })
    }

    /// Returns the size of a value in bytes, if it is fixed.
    fn fixed_bytes(self) -> Option<usize> {
        match self {
            Self::U8 | Self::I8 | Self::Bool => Some(1),
            Self::U16 | Self::I16 => Some(2),
            Self::U32 | Self::I32 | Self::F32 => Some(4),
            Self::U64 | Self::I64 | Self::F64 => Some(8),
            Self::String | Self::Array => None,
        }
    }

    /// Decodes a boolean or an integer that is not negative; `None` for any other value.
    fn unsigned(self, raw: &[u8]) -> Option<u64> {
        let is_unsigned = match self {
            Self::Bool | Self::U8 | Self::U16 | Self::U32 | Self::U64 => true,
            // The sign is the top bit of the last byte.
            Self::I8 | Self::I16 | Self::I32 | Self::I64 => raw.last().is_some_and(|byte| *byte < 0x80),
            Self::F32 | Self::F64 | Self::String | Self::Array => false,
        };
        is_unsigned.then(|| raw.iter().rev().fold(0, |value, byte| (value << 8) | u64::from(*byte)))
    }
}

/// The type of a value and its position in the file.
#[derive(Clone, Debug)]
struct Entry {
    kind: ValueType,
    /// For an array, the type of its elements.
    element: ValueType,
    /// For an array, the number of elements.
    count: usize,
    span: Range<usize>,
    /// The whole entry, with its key and type.
    whole: Range<usize>,
}

/// The metadata keys of a file with the positions of their values.
#[derive(Clone, Debug, Default)]
pub(super) struct MetadataIndex(BTreeMap<String, Entry>);

impl MetadataIndex {
    /// Reads `count` keys and skips their values.
    pub(super) fn read(cursor: &mut Cursor<'_>, count: usize) -> Result<Self, GgufError> {
        let mut entries = BTreeMap::new();
        for _ in 0..count {
            let start = cursor.offset();
            let key = cursor.name("a metadata key", MAX_KEY_BYTES)?.to_owned();
            let kind = ValueType::from_id(cursor.u32("the type of a metadata value")?)?;
            let mut entry = read_entry(cursor, kind)?;
            entry.whole.start = start;
            if entries.insert(key.clone(), entry).is_some() {
                return Err(GgufError::Duplicate { name: key });
            }
        }

        Ok(Self(entries))
    }

    pub(super) fn view<'a>(&'a self, bytes: &'a [u8]) -> Metadata<'a> {
        Metadata { index: self, bytes }
    }
}

fn read_entry(cursor: &mut Cursor<'_>, kind: ValueType) -> Result<Entry, GgufError> {
    const WHAT: &str = "a metadata value";

    let (element, count) = if kind == ValueType::Array {
        let element = ValueType::from_id(cursor.u32(WHAT)?)?;
        // Nothing is allocated for the elements, so the end of the bytes is their only limit.
        (element, cursor.count("elements of an array", u64::MAX)?)
    } else {
        (kind, 1)
    };

    let start = cursor.offset();
    match element {
        ValueType::Array => return Err(GgufError::Corrupt { field: "an array of arrays in the metadata" }),
        ValueType::String => (0..count).try_for_each(|_| cursor.string(WHAT).map(|_| ()))?,
        fixed => {
            let size = fixed.fixed_bytes().and_then(|size| size.checked_mul(count));
            cursor.take(size.ok_or(GgufError::Corrupt { field: WHAT })?, WHAT)?;
        }
    }

    let span = start..cursor.offset();
    Ok(Entry { kind, element, count, whole: span.clone(), span })
}

/// The metadata of a file.
#[derive(Clone, Copy, Debug)]
pub struct Metadata<'a> {
    index: &'a MetadataIndex,
    bytes: &'a [u8],
}

impl<'a> Metadata<'a> {
    /// Returns the number of keys without a prefix, and their entries as they are in the file.
    pub(super) fn raw(&self, without: &str) -> (u64, Vec<u8>) {
        let entries = self.index.0.iter().filter(|(key, _)| !key.starts_with(without));
        let entries: Vec<&[u8]> =
            entries.map(|(_, entry)| self.bytes.get(entry.whole.clone()).unwrap_or_default()).collect();
        (entries.len() as u64, entries.concat())
    }

    /// Returns whether the key exists.
    pub fn contains(&self, key: &str) -> bool {
        self.index.0.contains_key(key)
    }

    fn find(&self, key: &str) -> Result<(&'a Entry, &'a [u8]), GgufError> {
        let entry = self.index.0.get(key).ok_or_else(|| GgufError::MissingKey { key: key.to_owned() })?;
        Ok((entry, self.bytes.get(entry.span.clone()).unwrap_or_default()))
    }

    /// Returns a string.
    pub fn string(&self, key: &str) -> Result<&'a str, GgufError> {
        let (entry, bytes) = self.find(key)?;
        if entry.kind != ValueType::String {
            return Err(wrong(key, entry, "a string"));
        }
        Cursor::new(bytes).name("a metadata string", usize::MAX)
    }

    /// Returns an integer of any type that is not negative.
    pub fn unsigned(&self, key: &str) -> Result<u64, GgufError> {
        let (entry, bytes) = self.find(key)?;
        let value = entry.kind.unsigned(bytes).filter(|_| entry.kind != ValueType::Bool);
        value.ok_or_else(|| wrong(key, entry, "an unsigned integer"))
    }

    /// Returns one value or an array, of booleans or of integers of any type that are not negative. Some architectures have
    /// a value for each layer where others have one for all.
    pub fn integers(&self, key: &str) -> Result<Vec<u64>, GgufError> {
        let (entry, bytes) = self.find(key)?;
        let values = |size| bytes.chunks_exact(size).map(|raw| entry.element.unsigned(raw)).collect();
        entry.element.fixed_bytes().and_then(values).ok_or_else(|| wrong(key, entry, "unsigned integers"))
    }

    /// Returns a 32-bit float.
    pub fn float(&self, key: &str) -> Result<f32, GgufError> {
        let (entry, bytes) = self.find(key)?;
        match (entry.kind, <[u8; 4]>::try_from(bytes)) {
            (ValueType::F32, Ok(raw)) => Ok(f32::from_le_bytes(raw)),
            _ => Err(wrong(key, entry, "a 32-bit float")),
        }
    }

    /// Returns a boolean.
    pub fn boolean(&self, key: &str) -> Result<bool, GgufError> {
        let (entry, bytes) = self.find(key)?;
        match (entry.kind, bytes) {
            (ValueType::Bool, [value]) => Ok(*value != 0),
            _ => Err(wrong(key, entry, "a bool")),
        }
    }

    /// Returns an array of strings as bytes, because tokens in a vocabulary may be partial UTF-8.
    pub fn strings(&self, key: &str) -> Result<impl Iterator<Item = &'a [u8]> + use<'a>, GgufError> {
        let (entry, bytes) = self.array(key, ValueType::String, "an array of strings")?;
        let mut cursor = Cursor::new(bytes);
        Ok((0..entry.count).map_while(move |_| cursor.string("a string of an array").ok()))
    }

    /// Returns an array of 32-bit floats, for instance the scores of a vocabulary.
    pub fn floats(&self, key: &str) -> Result<impl Iterator<Item = f32> + use<'a>, GgufError> {
        let (_, bytes) = self.array(key, ValueType::F32, "an array of 32-bit floats")?;
        Ok(bytes.as_chunks::<4>().0.iter().map(|raw| f32::from_le_bytes(*raw)))
    }

    /// Returns an array of signed 32-bit integers, for instance the token types of a vocabulary.
    pub fn signed_integers(&self, key: &str) -> Result<impl Iterator<Item = i32> + use<'a>, GgufError> {
        let (_, bytes) = self.array(key, ValueType::I32, "an array of signed 32-bit integers")?;
        Ok(bytes.as_chunks::<4>().0.iter().map(|raw| i32::from_le_bytes(*raw)))
    }

    fn array(
        &self,
        key: &str,
        element: ValueType,
        expected: &'static str,
    ) -> Result<(&'a Entry, &'a [u8]), GgufError> {
        let (entry, bytes) = self.find(key)?;
        let fits = entry.kind == ValueType::Array && entry.element == element;
        if fits { Ok((entry, bytes)) } else { Err(wrong(key, entry, expected)) }
    }
}

fn wrong(key: &str, entry: &Entry, expected: &'static str) -> GgufError {
    GgufError::WrongType { key: key.to_owned(), found: format!("{:?}", entry.kind), expected }
}
