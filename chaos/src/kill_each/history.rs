//! The history of an experiment, as data. Times are durations since its start.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_env::cluster_file::ProcessRecord;

use crate::load::{CompleteAnswer, RequestRecord};
use crate::target::Snapshot;

/// Everything that was observed.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// The answer to each prompt before any fault.
    pub references: Vec<CompleteAnswer>,
    /// The kills, in order.
    pub kills: Vec<Kill>,
    /// The requests, in the order in which they ended.
    pub requests: Vec<RequestRecord>,
    /// The final status of each coordinator, by its address; `None` where it did not answer.
    pub final_status: BTreeMap<String, Option<Snapshot>>,
}

/// One killed process and its recovery.
#[derive(Clone, Debug)]
pub struct Kill {
    /// The round, from 1.
    pub round: u16,
    /// The process as it was recorded before.
    pub victim: ProcessRecord,
    /// When it was killed.
    pub at: Duration,
    /// The cluster's status before.
    pub before: Snapshot,
    /// Its recovery; `None` when it took longer than the plan's bound.
    pub recovery: Option<Recovery>,
}

/// The recovery of a killed process.
#[derive(Clone, Debug)]
pub struct Recovery {
    /// When the cluster was healthy again.
    pub at: Duration,
    /// The process as it is recorded now.
    pub process: ProcessRecord,
    /// The cluster's status then, from the coordinator itself if one was killed.
    pub after: Snapshot,
}
