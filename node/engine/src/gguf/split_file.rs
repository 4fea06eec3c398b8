//! Split GGUF files (`…-00001-of-00003.gguf` and so on): read as one file, with a header that this module builds.
//!
//! ```text
//! header of the first part, with the tensors of all | data of part 1 | data of part 2 | …
//! ```

use std::ops::Range;
use std::path::{Path, PathBuf};

use super::{GgufError, GgufFile};

/// Metadata that only the parts have.
const PART_KEYS: &str = "split.";

/// A piece of the file that the parts make together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Segment {
    /// The header, or bytes that align the next piece.
    Bytes(Vec<u8>),
    /// A range of one part.
    Part {
        /// The part's file.
        path: PathBuf,
        /// The range in it.
        range: Range<usize>,
    },
}

impl Segment {
    /// Returns its size in bytes.
    pub fn size(&self) -> usize {
        match self {
            Self::Bytes(bytes) => bytes.len(),
            Self::Part { range, .. } => range.len(),
        }
    }
}

/// Returns the pieces of a model in several files, given its first one; `None` for any other file.
pub fn split_file(path: &Path) -> Result<Option<Vec<Segment>>, GgufError> {
    let Some((paths, parts)) = open_parts(path)? else { return Ok(None) };
    let mut segments = vec![Segment::Bytes(JoinedLayout::of(&parts)?.header)];
    let alignment = parts.first().map_or(1, |part| part.alignment);
    for (path, part) in paths.into_iter().zip(&parts) {
        let range = part.data_range();
        let padding = range.len().next_multiple_of(alignment) - range.len();
        segments.extend([Segment::Part { path, range }, Segment::Bytes(vec![0; padding])]);
    }

    Ok(Some(segments))
}

/// The paths of a model's parts, and the opened files.
type Parts = (Vec<PathBuf>, Vec<GgufFile>);

/// Opens all parts of a model in several files, given its first one; `None` for any other file.
pub(super) fn open_parts(first: &Path) -> Result<Option<Parts>, GgufError> {
    let Some(paths) = part_paths(first) else { return Ok(None) };
    let parts = paths.iter().map(|path| GgufFile::open_plain(path)).collect::<Result<_, _>>()?;
    Ok(Some((paths, parts)))
}

/// The file that the parts make together.
pub(super) struct JoinedLayout {
    pub(super) header: Vec<u8>,
    /// Where the data of each part begins.
    pub(super) offsets: Vec<usize>,
    pub(super) size: usize,
}

impl JoinedLayout {
    pub(super) fn of(parts: &[GgufFile]) -> Result<Self, GgufError> {
        let first = parts.first().ok_or(GgufError::Corrupt { field: "the number of parts" })?;
        let too_large = || GgufError::Corrupt { field: "the total size of the parts" };
        let mut tensors = Vec::new();
        let mut count = 0_u64;
        let mut offsets = Vec::new();
        let mut end = 0_usize;

        for part in parts {
            let offset = end;
            let next = offset.checked_add(part.data_range().len());
            end =
                next.and_then(|next| next.checked_next_multiple_of(first.alignment)).ok_or_else(too_large)?;

            for (name, info) in part.tensors() {
                put_string(&mut tensors, name);
                tensors.extend((info.dimensions.len() as u32).to_le_bytes());
                info.dimensions.iter().for_each(|size| tensors.extend((*size as u64).to_le_bytes()));
                tensors.extend(info.type_id.to_le_bytes());
                tensors.extend(((offset + (info.range.start - part.data)) as u64).to_le_bytes());
                count += 1;
            }

            offsets.push(offset);
        }

        let (keys, metadata) = first.metadata().raw(PART_KEYS);
        let mut header =
            [&b"GGUF\x03\0\0\0"[..], &count.to_le_bytes(), &keys.to_le_bytes(), &metadata, &tensors].concat();
        header.resize(header.len().next_multiple_of(first.alignment), 0);

        let size = header.len().checked_add(end).ok_or_else(too_large)?;
        offsets.iter_mut().for_each(|offset| *offset += header.len());
        Ok(Self { header, offsets, size })
    }
}

/// Returns the paths of all parts, if this is the name of the first of several.
fn part_paths(first: &Path) -> Option<Vec<PathBuf>> {
    let name = first.file_name()?.to_str()?;
    let (start, count) = name.strip_suffix(".gguf")?.rsplit_once("-00001-of-")?;
    let parts: u32 = count.parse().ok().filter(|parts| *parts > 1 && count.len() == 5)?;
    let path = |part| first.with_file_name(format!("{start}-{part:05}-of-{count}.gguf"));
    Some((1..=parts).map(path).collect())
}

fn put_string(out: &mut Vec<u8>, text: &str) {
    out.extend((text.len() as u64).to_le_bytes());
    out.extend(text.as_bytes());
}
