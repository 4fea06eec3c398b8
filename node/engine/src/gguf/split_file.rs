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
    let Some(paths) = part_paths(path) else { return Ok(None) };
    let parts: Vec<GgufFile> =
        paths.iter().map(|path| GgufFile::open_plain(path)).collect::<Result<_, _>>()?;
    let alignment = parts.first().map_or(1, |part| part.alignment);
    let mut data = Vec::new();
    let (mut tensors, mut count, mut offset) = (Vec::new(), 0_u64, 0);
    for (path, part) in paths.into_iter().zip(&parts) {
        for (name, info) in part.tensors() {
            put_string(&mut tensors, name);
            tensors.extend((info.dimensions.len() as u32).to_le_bytes());
            info.dimensions.iter().for_each(|size| tensors.extend((*size as u64).to_le_bytes()));
            tensors.extend((info.kind as u32).to_le_bytes());
            tensors.extend(((offset + info.range.start - part.data) as u64).to_le_bytes());
            count += 1;
        }
        let range = part.data.min(part.size)..part.size;
        offset += range.len();
        data.push(Segment::Part { path, range });
        let padding = offset.next_multiple_of(alignment) - offset;
        offset += padding;
        data.push(Segment::Bytes(vec![0; padding]));
    }
    let (keys, metadata) = parts.first().map(|part| part.metadata().raw(PART_KEYS)).unwrap_or_default();
    let mut header = b"GGUF\x03\0\0\0".to_vec();
    header.extend(count.to_le_bytes());
    header.extend(keys.to_le_bytes());
    header.extend(metadata);
    header.extend(tensors);
    header.resize(header.len().next_multiple_of(alignment), 0);
    data.insert(0, Segment::Bytes(header));
    Ok(Some(data))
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
