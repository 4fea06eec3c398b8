//! The memory layout of a model's matrices, and their packing into one memory region.

use std::cmp::Reverse;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::LoadError;
use super::rotation::PairOrder;
use crate::gguf::{GgufError, TensorType, layer_tensor};
use crate::kernels::{PackedMatrix, floats, packed_bytes};
use crate::memory::Region;
use crate::parallel;
use crate::tensors::TensorSource;

/// Matrices are aligned to cache lines.
const ALIGNMENT: usize = 64;

pub(super) fn allocate(bytes: usize) -> Result<Region<u8>, LoadError> {
    Region::zeroed(bytes)
        .map_err(|source| LoadError::Resources { resource: "memory for the weights", source })
}

/// Refuses a file with tensors that are neither among those outside the layers nor part of a layer.
pub(super) fn refuse_unknown_tensors(
    source: &dyn TensorSource,
    outside: &[&str],
    is_in_layer: impl Fn(&str) -> bool,
) -> Result<(), LoadError> {
    let known = |name: &str| match layer_tensor(name) {
        Some((_, tensor)) => is_in_layer(tensor),
        None => outside.contains(&name),
    };
    let Some(name) = source.names().into_iter().find(|name| !known(name)) else { return Ok(()) };
    Err(LoadError::UnsupportedTensor { tensor: source.describe(name)?.stored_name })
}

/// The memory layout of the matrices, computed before the allocation.
pub(super) struct MemoryLayout<'a> {
    pub(super) source: &'a dyn TensorSource,
    /// Whether tensor data is read. If not, all vectors are empty.
    reads_data: bool,
    pub(super) matrices: Vec<LaidOutMatrix>,
    pub(super) bytes: usize,
}

/// A matrix with its place in the memory.
pub(super) struct LaidOutMatrix {
    pub(super) tensor: String,
    pub(super) matrix: PackedMatrix,
    /// The order in which its rows are packed; `None` for that of the file.
    order: Option<PairOrder>,
}

impl<'a> MemoryLayout<'a> {
    pub(super) fn new(source: &'a dyn TensorSource) -> Self {
        Self { source, reads_data: true, matrices: Vec::new(), bytes: 0 }
    }

    /// Returns a layout that only validates names, types and dimensions, and so works with a file's header alone.
    pub(super) fn dry_run(source: &'a dyn TensorSource) -> Self {
        Self { reads_data: false, ..Self::new(source) }
    }
}

impl MemoryLayout<'_> {
    /// Returns the type of a tensor, unless it has other dimensions.
    fn find(&self, tensor: &str, expected: &[usize]) -> Result<TensorType, LoadError> {
        let found = self.source.describe(tensor)?;
        if found.dimensions != expected {
            return Err(LoadError::Dimensions {
                tensor: found.stored_name,
                kind: found.kind,
                found: found.dimensions,
                expected: expected.to_vec(),
            });
        }

        if self.reads_data { self.source.loaded_type(tensor) } else { Ok(found.kind) }
    }

    /// Returns a vector as floats.
    pub(super) fn vector(&self, tensor: &str, length: usize) -> Result<Vec<f32>, LoadError> {
        let kind = self.find(tensor, &[length])?;
        Ok(if self.reads_data { floats(kind, &self.source.read(tensor, kind)?, length) } else { Vec::new() })
    }

    /// Adds a matrix to the layout.
    pub(super) fn matrix(
        &mut self,
        tensor: &str,
        rows: usize,
        columns: usize,
    ) -> Result<PackedMatrix, LoadError> {
        self.stack(tensor, &[columns, rows], None)
    }

    /// Adds a tensor as one matrix with the rows of all its further dimensions. The columns come first in `dimensions`.
    pub(super) fn stack(
        &mut self,
        tensor: &str,
        dimensions: &[usize],
        order: Option<PairOrder>,
    ) -> Result<PackedMatrix, LoadError> {
        let kind = self.find(tensor, dimensions)?;
        let columns = dimensions[0];
        let rows = dimensions[1..].iter().product();
        let overflow = || GgufError::BadTensor { tensor: tensor.to_owned(), reason: "its size overflows" };
        let start = self.bytes.checked_next_multiple_of(ALIGNMENT).ok_or_else(overflow)?;
        let bytes = packed_bytes(kind, rows, columns).ok_or_else(overflow)?;
        self.bytes = start.checked_add(bytes).ok_or_else(overflow)?;

        let matrix = PackedMatrix { kind, rows, columns, range: start..self.bytes };
        self.matrices.push(LaidOutMatrix { tensor: tensor.to_owned(), matrix: matrix.clone(), order });
        Ok(matrix)
    }

    /// Allocates the memory and packs the matrices. `progress` is called with the packed bytes and their total.
    pub(super) fn pack(self, progress: &mut dyn FnMut(u64, u64)) -> Result<Region<u8>, LoadError> {
        let mut memory = allocate(self.bytes)?;
        let mut rest = &mut memory[..];
        let mut start = 0;
        let mut matrices = Vec::new();
        for laid_out in &self.matrices {
            let (own, later) = rest.split_at_mut(laid_out.matrix.range.end - start);
            matrices.push((laid_out, &mut own[laid_out.matrix.range.start - start..]));
            rest = later;
            start = laid_out.matrix.range.end;
        }

        // A matrix is in memory twice while it is packed, so the largest come first, while most memory is untouched.
        matrices.sort_by_key(|(_, packed)| Reverse(packed.len()));

        let done = AtomicU64::new(0);
        let total = self.bytes as u64;
        let pack = |(laid_out, packed): (&LaidOutMatrix, &mut [u8])| {
            self.pack_matrix(laid_out, packed).map(|()| _ = done.fetch_add(packed.len() as u64, Relaxed))
        };
        parallel::try_for_each(matrices.into_iter(), pack, &mut || progress(done.load(Relaxed), total))?;
        progress(total, total);
        Ok(memory)
    }

    /// Packs one of the matrices into zeroed memory of its size.
    pub(super) fn pack_matrix(&self, laid_out: &LaidOutMatrix, packed: &mut [u8]) -> Result<(), LoadError> {
        let raw = self.source.read(&laid_out.tensor, laid_out.matrix.kind)?;
        let matrix = &laid_out.matrix;
        match laid_out.order {
            Some(order) => matrix.pack(&order.reorder(&raw, raw.len() / matrix.rows.max(1)), packed),
            None => matrix.pack(&raw, packed),
        }

        self.source.release(&laid_out.tensor);
        Ok(())
    }
}
