//! The log on the disk, with a planted bug or without.

use super::Bug;
use crate::log::{Contents, LogStore, SegmentedLog, StoreError, Write};

/// Batches that are written before the disk stops writing.
const WRITTEN_BATCHES: usize = 25;

/// The log on the disk, with a planted bug or without.
pub(in crate::simulation) struct PlantedStore {
    log: SegmentedLog,
    bug: Option<Bug>,
    /// Acknowledged and not yet written.
    unwritten: Vec<Write>,
    batches: usize,
}

impl PlantedStore {
    pub(in crate::simulation) fn new(log: SegmentedLog, bug: Option<Bug>) -> Self {
        Self { log, bug, unwritten: Vec::new(), batches: 0 }
    }
}

impl LogStore for PlantedStore {
    fn load(&mut self) -> Result<Contents, StoreError> {
        self.log.load()
    }

    async fn commit(&mut self, batch: &[Write]) -> Result<(), StoreError> {
        self.batches += 1;
        match self.bug {
            Some(Bug::VoteNotPersisted) => {
                let is_vote = |write: &&Write| matches!(write, Write::Vote(_));
                let rest: Vec<Write> = batch.iter().filter(|write| !is_vote(write)).cloned().collect();
                self.log.commit(&rest).await
            }
            Some(Bug::AnswerBeforeSync) => {
                let unwritten = std::mem::replace(&mut self.unwritten, batch.to_vec());
                self.log.commit(&unwritten).await
            }
            Some(Bug::AcknowledgedWithoutDisk) if self.batches > WRITTEN_BATCHES => Ok(()),
            _ => self.log.commit(batch).await,
        }
    }
}
