//! The latest reading of every GPU. Each GPU's actor is the only writer of its entry.

use std::collections::BTreeMap;

use helixflow_model::{
    Band, BoardAssessment, BoardId, BoardInfo, BoardReading, BoardReport, SchedulingState,
};
use tokio::sync::watch;
use tokio::time::Instant;

/// The latest reading of each board.
pub(crate) type Readings = BTreeMap<BoardId, AssessedReading>;

/// A reading and the assessment that follows from it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AssessedReading {
    pub(super) info: BoardInfo,
    pub(super) reading: BoardReading,
    pub(super) assessment: BoardAssessment,
    /// When the reading was taken; before the first one, when it was requested.
    pub(super) at: Instant,
    /// Whether the last attempt brought no reading: it was late, or failed.
    pub(super) is_missing: bool,
}

impl AssessedReading {
    /// Returns the report for coordinators, with its age at `now`.
    pub(crate) fn report(&self, now: Instant) -> BoardReport {
        let Self { info, reading, assessment, at, .. } = self.clone();
        BoardReport { info, reading, age: now.saturating_duration_since(at), assessment }
    }
}

/// Returns whether the driver of `board`, which cannot be read, cannot read any of its other boards either.
pub(super) fn reads_no_board(readings: &Readings, board: &BoardInfo) -> bool {
    let mut others =
        readings.values().filter(|other| other.info.kind == board.kind && other.info.board != board.board);
    others.all(|other| other.is_missing)
}

/// The latest assessments of a node's boards.
#[derive(Clone, Debug)]
pub struct BoardWatch(pub(crate) watch::Receiver<Readings>);

impl BoardWatch {
    /// Returns whether a board takes new shards. One without any reading yet does.
    pub fn takes_shards(&self, board: &BoardId) -> bool {
        let readings = self.0.borrow();
        readings.get(board).is_none_or(|reading| {
            reading.assessment.scheduling.accepts_shards() && reading.assessment.band < Band::Hot
        })
    }

    /// Returns why the first of these boards takes no requests, if one does not; of all boards of the node where the list
    /// is empty.
    ///
    /// Only a quarantined board refuses requests, even if a gateway does not know its state yet. A hot or draining board
    /// accepts them: only the coordinators know whether another board is available, and route around it.
    pub fn first_unavailable(&self, boards: &[BoardId]) -> Option<String> {
        let readings = self.0.borrow();
        let mut quarantined = readings.iter().filter(|(board, reading)| {
            (boards.is_empty() || boards.contains(board))
                && reading.assessment.scheduling == SchedulingState::Quarantined
        });
        let (board, reading) = quarantined.next()?;
        let BoardAssessment { band, scheduling, .. } = reading.assessment;
        Some(format!(
            "its board {board} is unavailable (thermal band {band}, scheduling state {scheduling})"
        ))
    }
}
