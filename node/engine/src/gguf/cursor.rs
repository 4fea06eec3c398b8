//! Reads little-endian fields from bytes, never past their end.

use super::GgufError;

/// A read position in the bytes of a file.
#[derive(Clone, Copy)]
pub(super) struct Cursor<'a> {
    bytes: &'a [u8],
    offset: usize,
}

impl<'a> Cursor<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, offset: 0 }
    }

    pub(super) fn offset(&self) -> usize {
        self.offset
    }

    /// Reads the next `count` bytes.
    pub(super) fn take(&mut self, count: usize, field: &'static str) -> Result<&'a [u8], GgufError> {
        let end = self.offset.checked_add(count).filter(|&end| end <= self.bytes.len());
        let Some(end) = end else {
            return Err(GgufError::Truncated { field, offset: self.bytes.len() as u64 });
        };

        let bytes = &self.bytes[self.offset..end];
        self.offset = end;
        Ok(bytes)
    }

    pub(super) fn array<const N: usize>(&mut self, field: &'static str) -> Result<[u8; N], GgufError> {
        let mut array = [0; N];
        array.copy_from_slice(self.take(N, field)?);
        Ok(array)
    }

    pub(super) fn u32(&mut self, field: &'static str) -> Result<u32, GgufError> {
        Ok(u32::from_le_bytes(self.array(field)?))
    }

    pub(super) fn u64(&mut self, field: &'static str) -> Result<u64, GgufError> {
        Ok(u64::from_le_bytes(self.array(field)?))
    }

    /// Reads a count of at most `limit`.
    pub(super) fn count(&mut self, field: &'static str, limit: u64) -> Result<usize, GgufError> {
        let count = self.u64(field)?;
        match usize::try_from(count) {
            Ok(small) if count <= limit => Ok(small),
            _ => Err(GgufError::TooMany { field, count, limit }),
        }
    }

    /// Reads a string: its length in eight bytes, then its bytes, which need not be UTF-8.
    pub(super) fn string(&mut self, field: &'static str) -> Result<&'a [u8], GgufError> {
        let length = self.u64(field)?;
        let length = usize::try_from(length)
            .map_err(|_| GgufError::Truncated { field, offset: self.bytes.len() as u64 })?;
        self.take(length, field)
    }

    /// Reads a name: a UTF-8 string of at most `limit` bytes.
    pub(super) fn name(&mut self, field: &'static str, limit: usize) -> Result<&'a str, GgufError> {
        let bytes = self.string(field)?;
        if bytes.len() > limit {
            return Err(GgufError::Corrupt { field });
        }
        std::str::from_utf8(bytes).map_err(|_| GgufError::Corrupt { field })
    }
}
