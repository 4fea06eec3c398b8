//! Chunk boundaries of a GGUF file. They are chosen so that a shard reads only whole chunks, and a version that changes
//! some layers shares the other chunks with the previous version.

use super::GgufFile;

/// A place where a chunk begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cut {
    /// Its offset in the file.
    pub offset: usize,
    /// The layer that the chunk's tensors belong to; `None` for a tensor outside the layers.
    pub layer: Option<u32>,
}

/// Returns the layer that a tensor belongs to, and its name there; `None` for a tensor outside the layers.
pub(crate) fn layer_tensor(name: &str) -> Option<(u32, &str)> {
    let (layer, tensor) = name.strip_prefix("blk.")?.split_once('.')?;
    Some((layer.parse().ok()?, tensor))
}

impl GgufFile {
    /// Returns where the chunks after the first one begin. The first chunk has the header; each other one has tensors of one layer that
    /// follow each other, or one tensor that belongs to no layer.
    pub fn cuts(&self) -> Vec<Cut> {
        let cut = |(name, info): (&str, &super::TensorEntry)| Cut {
            offset: info.range.start,
            layer: layer_tensor(name).map(|(layer, _)| layer),
        };
        let mut cuts: Vec<Cut> = self.tensors().map(cut).collect();
        cuts.sort_unstable_by_key(|cut| cut.offset);
        cuts.dedup_by(|next, previous| next.layer.is_some() && next.layer == previous.layer);
        cuts
    }
}
