//! Memory mapping: read-only mapped files and large buffers.
//!
//! Large buffers request 2 MiB pages from the operating system (`madvise`): decoding reads every weight once per token,
//! and address translation with 4 KiB pages costs a tenth of the time. Memory locking and NUMA are not supported.
#![expect(unsafe_code, reason = "mapping a file, and viewing zeroed bytes as numbers, have no safe form")]

use std::io;
use std::marker::PhantomData;
use std::ops::{Deref, DerefMut};
use std::path::Path;

use memmap2::{Mmap, MmapMut, UncheckedAdvice};

/// The size of a large page on x86-64, and the alignment of buffers that want them.
const LARGE_PAGE: usize = 2 << 20;

/// Maps a file for reading.
pub(crate) fn map_file(path: &Path) -> io::Result<Mmap> {
    #[expect(clippy::disallowed_methods, reason = "weights are mapped, which the disk seam cannot express")]
    let file = std::fs::File::open(path)?;
    if !file.metadata()?.is_file() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "it is not a regular file"));
    }

    // SAFETY: the map is private and read-only. Model files are created by a rename and never modified,
    // which is the condition for viewing them as unchanging bytes; `GgufFile::open` passes it on to its callers.
    unsafe { Mmap::map(&file) }
}

/// Takes the pages of `bytes` out of the process's resident memory, if they lie in this mapped file. They stay in the page cache.
pub(crate) fn release(file: &Mmap, bytes: &[u8]) {
    if file.as_ptr_range().contains(&bytes.as_ptr()) {
        let offset = bytes.as_ptr().addr() - file.as_ptr().addr();
        // SAFETY: the map is read-only, so a later read gets the same bytes from the file again.
        drop(unsafe { file.unchecked_advise_range(UncheckedAdvice::DontNeed, offset, bytes.len()) });
    }
}

/// Number types for which every bit pattern is valid.
///
/// # Safety
/// Implementers have no padding, no invalid patterns and an alignment of at most 64.
pub(crate) unsafe trait Plain: Copy + Send + Sync + 'static {}

// SAFETY: an unsigned integer has neither padding nor invalid patterns.
unsafe impl Plain for u8 {}
// SAFETY: an unsigned integer has neither padding nor invalid patterns.
unsafe impl Plain for u16 {}

/// A zeroed buffer, in 2 MiB pages where possible. Untouched pages use no memory.
pub(crate) struct Region<T> {
    map: MmapMut,
    /// Bytes between the map's start and the aligned first element.
    offset: usize,
    length: usize,
    element: PhantomData<T>,
}

impl<T: Plain> Region<T> {
    /// Allocates `length` zeros.
    pub(crate) fn zeroed(length: usize) -> io::Result<Self> {
        Self::growing(length, 0)
    }

    /// Allocates `length` zeros that come into use from the start on. The first `small` bytes have small pages, so that a little
    /// use does not occupy a whole large page.
    pub(crate) fn growing(length: usize, small: usize) -> io::Result<Self> {
        let too_large = || io::Error::from(io::ErrorKind::OutOfMemory);
        let bytes = length.checked_mul(size_of::<T>()).ok_or_else(too_large)?;
        let spare = if bytes < LARGE_PAGE { 64 } else { LARGE_PAGE };
        let map = MmapMut::map_anon(bytes.checked_add(spare).ok_or_else(too_large)?)?;
        let offset = map.as_ptr().align_offset(spare);

        #[cfg(target_os = "linux")]
        if bytes >= LARGE_PAGE {
            // Only advice: if it fails, the memory consists of slower 4 KiB pages.
            let start = offset + small.min(bytes);
            drop(map.advise_range(memmap2::Advice::NoHugePage, 0, start));
            drop(map.advise_range(memmap2::Advice::HugePage, start, map.len() - start));
        }

        Ok(Self { map, offset, length, element: PhantomData })
    }
}

impl<T: Plain> Deref for Region<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        // SAFETY: `zeroed` mapped `length * size_of::<T>()` bytes behind `offset`, which is a multiple of 64 and so of
        // T's alignment; `Plain` says that any bytes are values; the borrow of `self` keeps the map.
        unsafe { std::slice::from_raw_parts(self.map.as_ptr().add(self.offset).cast(), self.length) }
    }
}

impl<T: Plain> DerefMut for Region<T> {
    fn deref_mut(&mut self) -> &mut [T] {
        // SAFETY: as in `deref`; the exclusive borrow of `self` makes this the only view.
        unsafe { std::slice::from_raw_parts_mut(self.map.as_mut_ptr().add(self.offset).cast(), self.length) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_region_is_zeroed_aligned_and_writable() {
        for length in [0, 1, 1000, (3 << 20) + 7] {
            let mut region = Region::<u16>::zeroed(length).unwrap();
            assert_eq!(region.len(), length);
            assert!(region.iter().all(|&value| value == 0));
            assert!(region.as_ptr().addr().is_multiple_of(64));
            region.fill(7);
            assert!(region.iter().all(|&value| value == 7));
        }
    }

    #[test]
    fn a_region_that_overflows_is_an_error() {
        assert!(Region::<u16>::zeroed(usize::MAX).is_err());
        assert!(Region::<u8>::zeroed(usize::MAX).is_err());
    }

    #[test]
    fn a_directory_cannot_be_mapped() {
        assert!(map_file(Path::new("/")).is_err());
    }
}
