//! The KV cache. Each layer and KV head has one memory region with all its pages.
//!
//! Keys and values are 16-bit floats, which need half the memory and bandwidth of 32 bits. The test
//! `engine_keeps_the_quality_of_f32` compares the whole engine with 32-bit floats; the effect of the cache alone is not
//! measured. The system provides the memory when pages are first written.

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::barrier::TeamFailed;
use super::strips::{read, write};
use super::{Hyperparameters, LoadError};
use crate::compute::{PAGE_POSITIONS, PageId};
use crate::kernels::{HeadShape, StoreHead};
use crate::memory::Region;

/// The start of each region has small pages. A model has hundreds of regions, each of which would occupy 2 MiB for its first token.
const SMALL_PAGE_BYTES: usize = 8 << 20;

/// The pages of all layers and heads of a range.
pub(super) struct Cache {
    heads: Vec<RwLock<Region<u16>>>,
    num_key_value_heads: usize,
}

/// The pages of one head of one layer, locked for writing.
pub(super) struct HeadPages<'a>(RwLockWriteGuard<'a, Region<u16>>);

impl Cache {
    pub(super) fn new(hyper: &Hyperparameters, layers: u32, pages: usize) -> Result<Self, LoadError> {
        let heads = hyper.num_key_value_heads.saturating_mul(layers as usize);
        let length = hyper.head_shape().page_len().saturating_mul(pages);
        let region = |_| Region::growing(length, SMALL_PAGE_BYTES).map(RwLock::new);
        let heads = (0..heads).map(region).collect::<Result<_, _>>();
        let heads =
            heads.map_err(|source| LoadError::Resources { resource: "memory for the KV cache", source })?;
        Ok(Self { heads, num_key_value_heads: hyper.num_key_value_heads })
    }

    fn head(&self, layer: usize, head: usize) -> Result<&RwLock<Region<u16>>, TeamFailed> {
        self.heads.get(layer * self.num_key_value_heads + head).ok_or(TeamFailed)
    }

    pub(super) fn write(&self, layer: usize, head: usize) -> Result<HeadPages<'_>, TeamFailed> {
        write(self.head(layer, head)?).map(HeadPages)
    }

    pub(super) fn read(
        &self,
        layer: usize,
        head: usize,
    ) -> Result<RwLockReadGuard<'_, Region<u16>>, TeamFailed> {
        read(self.head(layer, head)?)
    }
}

impl HeadPages<'_> {
    /// Returns the kernel that stores a key and a value at a position of the sequence with this page table.
    pub(super) fn store<'a>(
        &'a mut self,
        shape: HeadShape,
        table: &[PageId],
        position: usize,
        key: &'a [f32],
        value: &'a [f32],
    ) -> StoreHead<'a> {
        let length = shape.page_len();
        let start = table[position / PAGE_POSITIONS].0 as usize * length;
        let page = &mut self.0[start..start + length];
        StoreHead { shape, page, slot: position % PAGE_POSITIONS, key, value }
    }
}
