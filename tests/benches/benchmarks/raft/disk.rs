//! Measures the disk alone: log records written and synced one after the other.

use std::fs::File;
use std::io::{Seek, SeekFrom, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;

/// A record of about the size of a 256-byte write in a log.
const RECORD: [u8; 512] = [0x5a; 512];
/// The number of records in the zero-filled file.
const PREPARED: u64 = 8192;
/// The duration of the measurement of each kind of file.
const MEASURED: Duration = Duration::from_millis(300);

/// Syncs per second.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rates {
    /// In a file that was filled with zeros before.
    pub(crate) zero_filled: f64,
    /// At the end of a growing file.
    pub(crate) growing: f64,
}

/// Measures the filesystem of a folder.
pub(crate) fn rates(folder: &Path) -> Result<Rates> {
    let mut prepared = tempfile::tempfile_in(folder)?;
    prepared.write_all(&vec![0; RECORD.len() * PREPARED as usize])?;
    prepared.sync_all()?;
    prepared.seek(SeekFrom::Start(0))?;

    let zero_filled = rate(&mut prepared, PREPARED)?;
    let growing = rate(&mut tempfile::tempfile_in(folder)?, u64::MAX)?;
    Ok(Rates { zero_filled, growing })
}

/// Writes and syncs one record after the other, and returns to the start of the file after `records` of them.
fn rate(file: &mut File, records: u64) -> Result<f64> {
    let began = Instant::now();
    let mut synced = 0;
    while began.elapsed() < MEASURED {
        if synced % records == 0 {
            file.seek(SeekFrom::Start(0))?;
        }
        file.write_all(&RECORD)?;
        file.sync_data()?;
        synced += 1;
    }

    Ok(synced as f64 / began.elapsed().as_secs_f64())
}
