//! A GGUF file: header, metadata, tensor directory, and the bytes of each tensor. The file may consist of chunks, of which only
//! some are present.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Deref, Range};
use std::path::Path;

use memmap2::Mmap;

use super::cursor::Cursor;
use super::metadata::{Metadata, MetadataIndex};
use super::split_file::{JoinedLayout, open_parts};
use super::{GgufError, TensorEntry, TensorInfo, TensorType};
use crate::memory::{map_file, release};

/// Maximum number of metadata keys; real files have fewer than a hundred.
const MAX_KEYS: u64 = 65_536;
/// Maximum number of tensors; the largest known models have a few thousand.
const MAX_TENSORS: u64 = 65_536;
/// Maximum length of a tensor name; ggml allows 64.
const MAX_NAME_BYTES: usize = 256;
/// Maximum dimensions of a tensor, as in ggml.
const MAX_DIMENSIONS: u32 = 4;
/// Default alignment of tensors.
const DEFAULT_ALIGNMENT: usize = 32;
/// Maximum alignment; larger ones are treated as corrupt.
const MAX_ALIGNMENT: u64 = 1 << 20;

/// A mapped file, or a copy in memory.
enum Content {
    Mapped(Mmap),
    Copied(Vec<u8>),
}

impl Deref for Content {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Mapped(map) => map,
            Self::Copied(bytes) => bytes,
        }
    }
}

/// A GGUF file with a validated header.
pub struct GgufFile {
    /// The first chunk, which has the whole header.
    start: Content,
    /// Further chunks by their offset in the file.
    chunks: BTreeMap<usize, Chunk>,
    metadata: MetadataIndex,
    tensors: BTreeMap<String, TensorEntry>,
    /// Where the tensors begin, the size of the file, and the alignment of tensors.
    pub(super) data: usize,
    size: usize,
    pub(super) alignment: usize,
}

/// A part of the file, which may be a part of another one.
struct Chunk {
    content: Content,
    range: Range<usize>,
}

impl GgufFile {
    /// Maps the file and reads its header. The file must not be changed while it is open. Of a model in several files, the first one
    /// must be given, and all are mapped.
    pub fn open(path: &Path) -> Result<Self, GgufError> {
        match open_parts(path)? {
            Some((_, parts)) => Self::join(parts),
            None => Self::open_plain(path),
        }
    }

    /// Joins the parts of a model in several files, given in order: the metadata of the first, and the tensors of all. Tensors
    /// whose bytes a part lacks are missing from the result too.
    pub fn join(parts: Vec<Self>) -> Result<Self, GgufError> {
        let JoinedLayout { header, offsets, size } = JoinedLayout::of(&parts)?;
        let mut file = Self::parse(Content::Copied(header), size)?;
        for (part, offset) in parts.into_iter().zip(offsets) {
            let range = part.data_range().start.min(part.start.len())..part.start.len();
            file.chunks.insert(offset, Chunk { content: part.start, range });
            for (start, chunk) in part.chunks {
                let Some(start) = start.checked_sub(part.data) else { continue };
                file.chunks.insert(offset.saturating_add(start), chunk);
            }
        }

        Ok(file)
    }

    /// Returns the range of the file that follows the header.
    pub(super) fn data_range(&self) -> Range<usize> {
        self.data.min(self.size)..self.size
    }

    /// Maps one file, whether it is a part of a model or a whole one.
    pub(super) fn open_plain(path: &Path) -> Result<Self, GgufError> {
        let content = map(path)?;
        let size = content.len();
        Self::parse(content, size)
    }

    /// Maps the first chunk of a file of `size` bytes, which must have the whole header, and reads that.
    pub fn open_start(chunk: &Path, size: usize) -> Result<Self, GgufError> {
        Self::parse(map(chunk)?, size)
    }

    /// Maps a further chunk, given with its offset in the file. No tensor may cross its ends.
    pub fn add_chunk(&mut self, offset: usize, chunk: &Path) -> Result<(), GgufError> {
        let content = map(chunk)?;
        let range = 0..content.len();
        self.chunks.insert(offset, Chunk { content, range });
        Ok(())
    }

    /// Reads the header of a file in memory.
    pub fn from_bytes(bytes: Vec<u8>) -> Result<Self, GgufError> {
        let size = bytes.len();
        Self::parse(Content::Copied(bytes), size)
    }

    /// Reads the header from the first bytes of a file. If they are too few, the error says [`GgufError::needs_more_bytes`].
    pub fn from_header(mut bytes: Vec<u8>, file_size: u64) -> Result<Self, GgufError> {
        let size = usize::try_from(file_size).unwrap_or(usize::MAX);
        bytes.truncate(size);

        Self::parse(Content::Copied(bytes), size).map_err(|error| match error {
            GgufError::Truncated { offset, .. } if offset < file_size => {
                GgufError::IncompleteHeader { given: offset }
            }
            other => other,
        })
    }

    fn parse(start: Content, size: usize) -> Result<Self, GgufError> {
        let mut cursor = Cursor::new(&start);
        check_magic(&mut cursor)?;

        let tensor_count = cursor.count("tensors", MAX_TENSORS)?;
        let keys = cursor.count("metadata keys", MAX_KEYS)?;
        let metadata = MetadataIndex::read(&mut cursor, keys)?;
        let alignment = alignment(metadata.view(&start))?;
        let mut tensors = BTreeMap::new();

        for _ in 0..tensor_count {
            let (name, info) = read_tensor(&mut cursor, alignment)?;
            if tensors.insert(name.clone(), info).is_some() {
                return Err(GgufError::Duplicate { name });
            }
        }

        let data = resolve_offsets(&mut tensors, cursor.offset(), alignment, size)?;
        Ok(Self { start, chunks: BTreeMap::new(), metadata, tensors, data, size, alignment })
    }

    /// Returns the metadata.
    pub fn metadata(&self) -> Metadata<'_> {
        self.metadata.view(&self.start)
    }

    /// Returns all tensors by name.
    pub fn tensors(&self) -> impl Iterator<Item = (&str, &TensorEntry)> {
        self.tensors.iter().map(|(name, info)| (name.as_str(), info))
    }

    /// Returns a tensor's directory entry, or `None`.
    pub fn find_tensor(&self, name: &str) -> Option<&TensorEntry> {
        self.tensors.get(name)
    }

    /// Describes a tensor from the header alone. Refuses one of a type that is not supported.
    pub fn tensor_info(&self, name: &str) -> Result<TensorInfo, GgufError> {
        let entry = self.tensors.get(name).ok_or_else(|| missing(name))?;
        let kind = TensorType::from_id(entry.type_id)
            .map_err(|type_name| GgufError::UnsupportedTensorType { tensor: name.to_owned(), type_name })?;
        Ok(TensorInfo { kind, dimensions: entry.dimensions.clone(), range: entry.range.clone() })
    }

    /// Returns a tensor of a supported type, and its bytes.
    pub fn tensor(&self, name: &str) -> Result<(TensorInfo, &[u8]), GgufError> {
        let info = self.tensor_info(name)?;
        let bytes = self.bytes(&info.range).ok_or_else(|| missing(name))?;
        Ok((info, bytes))
    }

    /// Returns the bytes of a range that lies in one chunk; `None` if the chunk is not present.
    fn bytes(&self, range: &Range<usize>) -> Option<&[u8]> {
        if let Some(bytes) = self.start.get(range.clone()) {
            return Some(bytes);
        }
        let (offset, chunk) = self.chunks.range(..=range.start).next_back()?;
        chunk.content.get(chunk.range.clone())?.get(range.start - offset..range.end - offset)
    }

    /// Takes the mapped pages of a tensor out of the process's resident memory.
    pub(crate) fn release_tensor(&self, name: &str) {
        let Ok((_, bytes)) = self.tensor(name) else { return };
        for content in self.chunks.values().map(|chunk| &chunk.content).chain([&self.start]) {
            if let Content::Mapped(map) = content {
                release(map, bytes);
            }
        }
    }

    /// Returns a tensor's bytes. Reads them all, and refuses infinite weights and NaN.
    pub fn finite_tensor(&self, name: &str) -> Result<&[u8], GgufError> {
        match self.tensor(name)? {
            (info, bytes) if info.kind.all_finite(bytes) => Ok(bytes),
            _ => Err(GgufError::NonFinite { tensor: name.to_owned() }),
        }
    }
}

fn missing(tensor: &str) -> GgufError {
    GgufError::MissingTensor { tensor: tensor.to_owned() }
}

fn map(path: &Path) -> Result<Content, GgufError> {
    match map_file(path) {
        Ok(map) => Ok(Content::Mapped(map)),
        Err(source) => Err(GgufError::Io { path: path.to_owned(), source }),
    }
}

fn check_magic(cursor: &mut Cursor<'_>) -> Result<(), GgufError> {
    let magic = cursor.array("the magic number")?;
    if &magic != b"GGUF" {
        return Err(GgufError::NotGguf(magic));
    }

    match cursor.u32("the version")? {
        2 | 3 => Ok(()),
        other => Err(GgufError::UnsupportedVersion(other)),
    }
}

fn alignment(metadata: Metadata<'_>) -> Result<usize, GgufError> {
    if !metadata.contains("general.alignment") {
        return Ok(DEFAULT_ALIGNMENT);
    }

    let alignment = metadata.unsigned("general.alignment")?;
    match usize::try_from(alignment) {
        Ok(small) if small.is_power_of_two() && alignment <= MAX_ALIGNMENT => Ok(small),
        _ => Err(GgufError::Corrupt { field: "general.alignment" }),
    }
}

/// Reads a directory entry; its range is still relative to the data section.
fn read_tensor(cursor: &mut Cursor<'_>, alignment: usize) -> Result<(String, TensorEntry), GgufError> {
    const WHAT: &str = "the tensor directory";

    let name = cursor.name("a tensor name", MAX_NAME_BYTES)?.to_owned();
    let count = cursor.u32(WHAT)?;
    if count > MAX_DIMENSIONS {
        return Err(GgufError::BadTensor { tensor: name, reason: "it has more than four dimensions" });
    }

    let mut dimensions = Vec::new();
    for _ in 0..count {
        dimensions.push(cursor.u64(WHAT)?);
    }

    let type_id = cursor.u32(WHAT)?;
    let offset = cursor.u64(WHAT)?;
    match extent(type_id, &dimensions, offset, alignment) {
        Ok(info) => Ok((name, info)),
        Err(reason) => Err(GgufError::BadTensor { tensor: name, reason }),
    }
}

/// The range of a tensor whose type is not supported is still empty.
fn extent(
    type_id: u32,
    dimensions: &[u64],
    offset: u64,
    alignment: usize,
) -> Result<TensorEntry, &'static str> {
    const TOO_LARGE: &str = "its size overflows";

    let sizes: Result<Vec<usize>, _> = dimensions.iter().map(|&size| usize::try_from(size)).collect();
    let sizes = sizes.map_err(|_| TOO_LARGE)?;
    let columns = sizes.first().copied().unwrap_or(1);
    let row = TensorType::from_id(type_id).map_or(Some(0), |kind| kind.row_bytes(columns));
    let row = row.ok_or("its rows are not whole blocks")?;
    let rows = sizes.iter().skip(1).try_fold(1_usize, |rows, &size| rows.checked_mul(size));
    let bytes = rows.and_then(|rows| rows.checked_mul(row)).ok_or(TOO_LARGE)?;

    let start = usize::try_from(offset).map_err(|_| TOO_LARGE)?;
    if !start.is_multiple_of(alignment) {
        return Err("its data is not aligned");
    }

    let end = start.checked_add(bytes).ok_or(TOO_LARGE)?;
    Ok(TensorEntry { type_id, dimensions: sizes, range: start..end })
}

/// Converts the ranges to offsets in the file, checks that they are inside it, and returns where the tensors begin.
fn resolve_offsets(
    tensors: &mut BTreeMap<String, TensorEntry>,
    header_end: usize,
    alignment: usize,
    file_bytes: usize,
) -> Result<usize, GgufError> {
    let truncated = || GgufError::Truncated { field: "the tensor data", offset: file_bytes as u64 };
    let data = header_end.checked_next_multiple_of(alignment).ok_or_else(truncated)?;
    for info in tensors.values_mut() {
        let end = info.range.end.checked_add(data).filter(|&end| end <= file_bytes);
        let end = end.ok_or_else(truncated)?;
        info.range = info.range.start + data..end;
    }

    let starts: BTreeSet<usize> = tensors.values().map(|info| info.range.start).collect();
    for info in tensors.values_mut().filter(|info| TensorType::from_id(info.type_id).is_err()) {
        let next = starts.range((Bound::Excluded(info.range.start), Bound::Unbounded)).next();
        info.range.end = next.copied().unwrap_or(file_bytes);
    }

    Ok(data)
}
