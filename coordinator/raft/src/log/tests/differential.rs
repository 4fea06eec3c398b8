//! Differential test: makes the same random writes to the segmented log and to redb, with crashes, and compares the
//! contents.
//!
//! A batch that a crash interrupted may be present or missing, but only as a whole.

use std::ops::Range;
use std::time::Duration;

use futures::FutureExt;
use helixflow_env::Randomness;
use helixflow_env::disk::DiskFaults;
use helixflow_model::CoordinatorId;

use super::*;
use crate::log::redb::RedbStore;
use crate::log::{Contents, LogStore};
use crate::types::Vote;

/// Operations for each seed.
const OPERATIONS: u64 = 10_000;
/// The number of seeds, in `make test` and with `HELIXFLOW_FULL_COUNTS`.
const SEEDS: (u64, u64) = (3, 12);
/// The most operations in one batch.
const MAX_BATCH: u64 = 6;
/// One batch in this many is interrupted by a crash.
const CRASH_ONE_IN: u64 = 40;

struct Run {
    random: SeededRandom,
    disk: MemoryDisk,
    log: SegmentedLog,
    reference: RedbStore,
    /// Writes that the reference does not have yet: it is slow, and only used at crashes.
    pending: Vec<Write>,
    /// The contents with the pending writes, from which the next operations are chosen.
    expected: Contents,
    crashes: u64,
}

impl Run {
    async fn new(seed: u64) -> Self {
        let disk = MemoryDisk::default();
        let log = open(&disk).await.expect("a new log");
        let reference = RedbStore::new().expect("an empty reference");
        let random = SeededRandom::new(seed);
        let expected = Contents::default();
        Self { random, disk, log, reference, pending: Vec::new(), expected, crashes: 0 }
    }

    fn below(&self, bound: u64) -> u64 {
        self.random.next_u64() % bound.max(1)
    }

    /// Returns a write that Raft could make to a log with entries of these indexes.
    fn operation(&self, indexes: &mut Range<u64>) -> Write {
        let Range { start: first, end: next } = *indexes;
        match self.below(16) {
            0 => Write::Vote(Vote::new(self.below(1 << 40), CoordinatorId(self.below(5))).into()),
            1 => Write::Committed(Some(at(self.below(next)))),
            2 if next > first => {
                indexes.end = next.saturating_sub(self.below(8)).max(first + 1);
                Write::TruncateAfter(Some(indexes.end - 1))
            }
            3 if first == 0 => {
                indexes.end = 0;
                Write::TruncateAfter(None)
            }
            3 | 4 if next > first => {
                indexes.start = first + 1 + self.below((next - first).min(60));
                Write::Purge(at(indexes.start - 1))
            }
            // A snapshot from the leader.
            5 if self.below(20) == 0 => {
                let upto = next + self.below(30);
                *indexes = upto + 1..upto + 1;
                Write::Purge(at(upto))
            }
            6 if self.below(300) == 0 => Write::Scrub,
            _ => {
                indexes.end = next + 1 + self.below(4);
                entries(next..indexes.end)
            }
        }
    }

    fn batch(&self) -> Vec<Write> {
        let first = self.expected.marks.purged.map_or(0, |id| id.index + 1);
        let mut indexes = first..self.expected.last().map_or(0, |id| id.index + 1);
        (0..1 + self.below(MAX_BATCH)).map(|_| self.operation(&mut indexes)).collect()
    }

    fn expect(&mut self, batch: Vec<Write>) {
        for write in &batch {
            self.expected.apply(write).expect("a readable entry");
        }
        self.pending.extend(batch);
    }

    async fn step(&mut self) -> u64 {
        let batch = self.batch();
        let operations = batch.len() as u64;
        if self.below(CRASH_ONE_IN) != 0 {
            self.log.commit(&batch).await.expect("a commit");
            self.expect(batch);
        } else {
            self.crash_during(batch).await;
        }

        operations
    }

    /// Cuts the power while the batch is being synced, or the next segment before it.
    async fn crash_during(&mut self, batch: Vec<Write>) {
        self.disk.set_faults(DiskFaults { sync_delay: Duration::from_secs(1), ..DiskFaults::default() });
        let interrupted = self.log.commit(&batch).now_or_never();
        assert!(interrupted.is_none(), "a sync takes a second");

        self.disk.set_faults(DiskFaults::default());
        self.disk.crash(&self.random);
        self.crashes += 1;
        self.log = open(&self.disk).await.expect("a torn end at most");

        let found = self.log.load().expect("its contents");
        if found != self.expected {
            self.expect(batch);
        }
        assert_eq!(found, self.expected, "the batch is only partly there");

        self.reference.commit(&std::mem::take(&mut self.pending)).await.expect("a commit to the reference");
        assert_eq!(self.reference.load().expect("its contents"), self.expected);
    }
}

#[tokio::test(start_paused = true)]
async fn the_segmented_log_equals_redb_after_every_crash() {
    let mut operations = 0;
    let mut crashes = 0;
    let full = std::env::var_os("HELIXFLOW_FULL_COUNTS").is_some_and(|value| value == "1");
    let seeds = if full { SEEDS.1 } else { SEEDS.0 };
    for seed in 0..seeds {
        let mut run = Run::new(seed).await;
        let mut done = 0;
        while done < OPERATIONS {
            done += run.step().await;
        }

        operations += done;
        crashes += run.crashes;
    }

    println!("{operations} operations, {crashes} crashes, {seeds} seeds: no difference");
    assert!(operations >= seeds * OPERATIONS && crashes > 100);
}
