//! The bytes of a simulated file, as processes see them and as a crash would leave them.
//!
//! A disk writes whole sectors, in any order until a sync, and a power failure may tear the sector being written.

use std::collections::BTreeSet;
use std::io;

use crate::Randomness;

/// The unit that a disk writes, in bytes.
const SECTOR: usize = 512;

/// A file's bytes.
#[derive(Debug, Default)]
pub(super) struct Bytes {
    current: Vec<u8>,
    durable: Vec<u8>,
    /// Sectors written since the last sync.
    dirty: BTreeSet<usize>,
}

impl Bytes {
    /// Creates a file that is already synced.
    pub(super) fn durable(bytes: &[u8]) -> Self {
        Self { current: bytes.to_vec(), durable: bytes.to_vec(), dirty: BTreeSet::new() }
    }

    pub(super) fn current(&self) -> &[u8] {
        &self.current
    }

    pub(super) fn grows(&self, offset: u64, written: &[u8]) -> bool {
        offset.saturating_add(written.len() as u64) > self.current.len() as u64
    }

    pub(super) fn write(&mut self, offset: u64, written: &[u8]) -> io::Result<()> {
        let start = usize::try_from(offset).map_err(io::Error::other)?;
        let end = start.checked_add(written.len()).ok_or(io::ErrorKind::FileTooLarge)?;
        if end > self.current.len() {
            self.current.resize(end, 0);
        }

        self.current[start..end].copy_from_slice(written);
        self.dirty.extend(start / SECTOR..end.div_ceil(SECTOR));
        Ok(())
    }

    pub(super) fn sync(&mut self) -> io::Result<()> {
        self.durable.resize(self.current.len(), 0);
        for sector in std::mem::take(&mut self.dirty) {
            let range = sector * SECTOR..((sector + 1) * SECTOR).min(self.current.len());
            self.durable[range.clone()].copy_from_slice(&self.current[range]);
        }
        Ok(())
    }

    /// Fails like a real kernel: the data stays readable but counts as written, so no later sync saves it.
    pub(super) fn fail_to_sync(&mut self) -> io::Result<()> {
        self.dirty.clear();
        Err(io::Error::other("the simulated disk failed to sync"))
    }

    pub(super) fn crash(&mut self, random: &dyn Randomness) {
        for sector in std::mem::take(&mut self.dirty) {
            let start = sector * SECTOR;
            let end = (start + SECTOR).min(self.current.len());
            let kept = match random.next_u64() % 3 {
                0 => start,
                1 => end,
                _ => start + (random.next_u64() as usize) % (end - start + 1),
            };

            if kept > start {
                let length = self.durable.len().max(kept);
                self.durable.resize(length, 0);
                self.durable[start..kept].copy_from_slice(&self.current[start..kept]);
            }
        }

        self.current.clone_from(&self.durable);
    }

    pub(super) fn flip_bits(&mut self, offset: u64, mask: u8) -> io::Result<()> {
        let at = usize::try_from(offset).map_err(io::Error::other)?;
        for bytes in [&mut self.current, &mut self.durable] {
            *bytes.get_mut(at).ok_or(io::ErrorKind::UnexpectedEof)? ^= mask;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SeededRandom;

    fn unsynced() -> Bytes {
        let mut bytes = Bytes::durable(&[1; 4 * SECTOR]);
        bytes.write(0, &[2; 4 * SECTOR]).expect("a write");
        bytes
    }

    #[test]
    fn a_crash_loses_nothing_that_was_synced() {
        let mut bytes = unsynced();
        bytes.sync().expect("a sync");
        bytes.crash(&SeededRandom::new(1));
        assert_eq!(bytes.current(), [2; 4 * SECTOR]);
    }

    #[test]
    fn a_crash_loses_keeps_or_tears_unsynced_sectors() {
        let after = |seed| {
            let mut bytes = unsynced();
            bytes.crash(&SeededRandom::new(seed));
            bytes
                .current()
                .chunks(SECTOR)
                .map(|sector| sector.iter().filter(|byte| **byte == 2).count())
                .collect::<Vec<_>>()
        };
        let kept: Vec<usize> = (0..20).flat_map(after).collect();
        assert!(kept.contains(&0) && kept.contains(&SECTOR));
        assert!(kept.iter().any(|bytes| (1..SECTOR).contains(bytes)));
    }

    #[test]
    fn a_later_sync_does_not_recover_what_a_failed_one_lost() {
        let mut bytes = unsynced();
        assert!(bytes.fail_to_sync().is_err());
        bytes.sync().expect("a sync");
        assert_eq!(bytes.current(), [2; 4 * SECTOR]);
        bytes.crash(&SeededRandom::new(1));
        assert_eq!(bytes.current(), [1; 4 * SECTOR]);
    }
}
