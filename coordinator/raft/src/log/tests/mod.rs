//! Tests of the segmented log on an in-memory disk, with crashes and corruption.

mod differential;
mod durability;

use std::sync::Arc;

use helixflow_env::disk::MemoryDisk;
use helixflow_env::{Disk, SeededRandom};
use helixflow_model::CoordinatorId;
use openraft::EntryPayload;
use openraft::vote::RaftLeaderId;
use tokio::runtime::Handle;

use super::{LogLocation, OpenLogError, SegmentedLog, Write};
use crate::codec::encode;
use crate::record::{EntryRecord, LogIdRecord};
use crate::types::{Entry, LeaderId, LogId};

/// Small, so that a few batches fill a segment.
const SEGMENT_BYTES: usize = 8 << 10;

fn location(disk: &MemoryDisk, seed: u64) -> LogLocation {
    LogLocation {
        disk: Arc::new(disk.clone()),
        random: Arc::new(SeededRandom::new(seed)),
        folder: "/log".into(),
        owner: "coordinator-1 of cluster alpha".to_owned(),
        segment_bytes: SEGMENT_BYTES,
    }
}

async fn open(disk: &MemoryDisk) -> Result<SegmentedLog, OpenLogError> {
    SegmentedLog::open(location(disk, 1), Handle::current()).await
}

fn at(index: u64) -> LogIdRecord {
    LogId::new(LeaderId::new(1, CoordinatorId(1)), index).into()
}

fn entries(indexes: std::ops::Range<u64>) -> Write {
    let entry = |index: u64| {
        let record = EntryRecord::from(Entry { log_id: at(index).into(), payload: EntryPayload::Blank });
        (index, encode(&record).expect("a small record"))
    };
    Write::Entries(indexes.map(entry).collect())
}

/// Returns the segments in the folder, oldest first.
fn segments(disk: &MemoryDisk) -> Vec<std::path::PathBuf> {
    let files = disk.list("/log".as_ref()).expect("the folder");
    files.into_iter().filter(|path| path.extension().is_some()).collect()
}
