//! One safetensors file: its validated header, and those byte ranges of it that are on this machine.
//!
//! ```text
//! length of the JSON (8 bytes, little-endian) | JSON: name → dtype, shape, data_offsets | data
//! ```
//!
//! The entries and their types are those of the `safetensors` crate. Its reader needs the whole file, which a node lacks when it
//! describes a model or holds only some layers, so the byte ranges are checked here.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::path::Path;

use memmap2::Mmap;
use safetensors::tensor::TensorInfo;
use serde::Deserializer;
use serde::de::{Error, IgnoredAny, MapAccess, Visitor};

use super::SafetensorsError;
use crate::memory::{map_file, release};

/// The size of the length that precedes the JSON.
const PREFIX_BYTES: u64 = 8;
/// Maximum length of the JSON, as in the reference implementation.
const MAX_JSON_BYTES: u64 = 100_000_000;

/// Returns the length of a file's header with its prefix, given the file's first eight bytes.
pub fn header_length(prefix: [u8; 8], file_size: u64) -> Result<u64, SafetensorsError> {
    let length = u64::from_le_bytes(prefix);
    if length > MAX_JSON_BYTES {
        return Err(SafetensorsError::OversizedHeader { length, limit: MAX_JSON_BYTES });
    }

    let needed = PREFIX_BYTES + length;
    if needed > file_size {
        Err(SafetensorsError::TruncatedHeader { needed, size: file_size })
    } else {
        Ok(needed)
    }
}

/// Returns the offsets of a tensor, counted from the end of the header.
const fn offsets(tensor: &TensorInfo) -> [u64; 2] {
    [tensor.data_offsets.0 as u64, tensor.data_offsets.1 as u64]
}

/// Returns the problem of an entry in a file with so many bytes of data.
fn problem(tensor: &TensorInfo, data_bytes: u64) -> Option<&'static str> {
    let [start, end] = offsets(tensor);
    let bits = tensor
        .shape
        .iter()
        .try_fold(tensor.dtype.bitsize() as u128, |bits, size| bits.checked_mul(*size as u128));
    if start > end {
        Some("ends before it begins")
    } else if bits != Some(u128::from(end - start) * 8) {
        Some("has a size that does not match its shape")
    } else {
        (end > data_bytes).then_some("ends beyond the end of the file, which is truncated")
    }
}

/// Reads the header entry by entry: a map would hide duplicates, and a `Value` would take many times the header's size.
struct HeaderVisitor;

impl<'de> Visitor<'de> for HeaderVisitor {
    type Value = BTreeMap<String, TensorInfo>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a safetensors header")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut tensors = BTreeMap::new();
        while let Some(name) = map.next_key::<String>()? {
            if name == "__metadata__" {
                map.next_value::<IgnoredAny>()?;
            } else if tensors.insert(name, map.next_value()?).is_some() {
                return Err(A::Error::custom("a tensor occurs twice"));
            }
        }

        Ok(tensors)
    }
}

/// A safetensors file with a validated header.
#[derive(Debug)]
pub struct SafetensorsFile {
    pub(super) name: String,
    pub(super) tensors: BTreeMap<String, TensorInfo>,
    header_bytes: u64,
    size: u64,
    /// The ranges that are present, each with its offset in the file.
    chunks: Vec<(u64, Mmap)>,
}

impl SafetensorsFile {
    /// Reads the header, which `header` has from the first byte of the file on. No tensor data is present. `name` is the file's path
    /// inside the model's folder.
    pub fn from_header(name: &str, header: &[u8], file_size: u64) -> Result<Self, SafetensorsError> {
        let truncated = |needed| SafetensorsError::TruncatedHeader { needed, size: header.len() as u64 };
        let (prefix, rest) = header.split_first_chunk().ok_or_else(|| truncated(PREFIX_BYTES))?;
        let header_bytes = header_length(*prefix, file_size)?;
        let json =
            rest.get(..(header_bytes - PREFIX_BYTES) as usize).ok_or_else(|| truncated(header_bytes))?;
        let mut json = serde_json::Deserializer::from_slice(json);
        let tensors = json.deserialize_map(HeaderVisitor).and_then(|tensors| json.end().map(|()| tensors));
        let tensors = tensors.map_err(|source| SafetensorsError::Json { file: name.to_owned(), source })?;
        let file = Self { name: name.to_owned(), tensors, header_bytes, size: file_size, chunks: Vec::new() };
        file.validate()?;
        Ok(file)
    }

    /// Maps a whole file and reads its header. The file must not be changed while it is open.
    pub fn open(name: &str, path: &Path) -> Result<Self, SafetensorsError> {
        let content = map(path)?;
        let file = Self::from_header(name, &content, content.len() as u64)?;
        Ok(Self { chunks: vec![(0, content)], ..file })
    }

    /// Maps a file that holds a byte range of this one. A tensor is present if one chunk holds all of it.
    pub fn add_chunk(&mut self, range: Range<u64>, path: &Path) -> Result<(), SafetensorsError> {
        let content = map(path)?;
        let Range { start, end } = range;
        if end.checked_sub(start) != Some(content.len() as u64) || end > self.size {
            return Err(SafetensorsError::BadChunk {
                file: self.name.clone(),
                path: path.to_owned(),
                start,
                end,
            });
        }

        self.chunks.push((start, content));
        Ok(())
    }

    /// Returns the name and the bytes of each tensor.
    pub fn tensor_sizes(&self) -> impl Iterator<Item = (&str, u64)> {
        self.tensors.iter().map(|(name, tensor)| {
            let [start, end] = offsets(tensor);
            (name.as_str(), end.saturating_sub(start))
        })
    }

    /// Returns the file's path inside the model's folder.
    pub fn name(&self) -> &str {
        &self.name
    }

    fn validate(&self) -> Result<(), SafetensorsError> {
        let mut in_order: Vec<_> = self.tensors.iter().collect();
        in_order.sort_unstable_by_key(|(_, tensor)| tensor.data_offsets);
        let mut previous_end = 0;
        for (name, tensor) in in_order {
            let [start, end] = offsets(tensor);
            let overlap = (start < previous_end).then_some("overlaps another tensor");
            if let Some(reason) = problem(tensor, self.size - self.header_bytes).or(overlap) {
                return Err(self.bad_tensor(name, reason));
            }
            previous_end = end;
        }

        Ok(())
    }

    pub(super) fn bad_tensor(&self, tensor: &str, reason: &'static str) -> SafetensorsError {
        SafetensorsError::BadTensor { file: self.name.clone(), tensor: tensor.to_owned(), reason }
    }

    /// Returns the range in the file of one of its tensors.
    pub(super) fn range(&self, tensor: &TensorInfo) -> Range<u64> {
        let [start, end] = offsets(tensor);
        self.header_bytes + start..self.header_bytes + end
    }

    /// Takes the mapped pages of one of its tensors out of the process's resident memory.
    pub(super) fn release(&self, tensor: &TensorInfo) {
        let bytes = self.bytes(tensor).unwrap_or_default();
        self.chunks.iter().for_each(|(_, content)| release(content, bytes));
    }

    /// Returns the bytes of one of its tensors, if they are present.
    pub(super) fn bytes(&self, tensor: &TensorInfo) -> Option<&[u8]> {
        let Range { start, end } = self.range(tensor);
        self.chunks.iter().find_map(|(offset, content)| {
            let within = |position: u64| usize::try_from(position.checked_sub(*offset)?).ok();
            content.get(within(start)?..within(end)?)
        })
    }
}

fn map(path: &Path) -> Result<Mmap, SafetensorsError> {
    map_file(path).map_err(|source| SafetensorsError::Io { path: path.to_owned(), source })
}
