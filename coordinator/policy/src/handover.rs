//! The leader's observations of handovers, whose beginnings and ends become events. Soft state, which starts empty after an election.

use std::collections::BTreeMap;

use helixflow_model::{Fence, NodeReport};

use crate::state::{Command, HandoverRecord};

/// The most handovers that one round records. The others follow in the next rounds.
const MAX_RECORDS: usize = 16;

/// The latest progress of each handover whose beginning has been recorded.
#[derive(Clone, Debug, Default)]
pub struct HandoverMonitor(BTreeMap<Fence, HandoverRecord>);

impl HandoverMonitor {
    /// Returns the commands that record the handovers which have begun or ended, according to the reports of the live nodes.
    pub fn steps<'r>(&mut self, reports: impl Iterator<Item = &'r NodeReport>) -> Vec<Command> {
        let mut before = std::mem::take(&mut self.0);
        let mut records = Vec::new();
        for report in reports {
            for shard in &report.replicas {
                let Some(progress) = shard.handover else { continue };
                let replica = shard.fence.replica;
                let model = shard.model.clone();
                let node = report.node;
                let record = HandoverRecord { replica, model, node, progress, has_ended: false };

                if before.remove(&shard.fence).is_none() {
                    if records.len() >= MAX_RECORDS {
                        continue;
                    }
                    records.push(record.clone());
                }

                self.0.insert(shard.fence, record);
            }
        }

        for (fence, record) in before {
            if records.len() < MAX_RECORDS {
                records.push(HandoverRecord { progress: record.progress.ended(), has_ended: true, ..record });
            } else {
                self.0.insert(fence, record);
            }
        }

        records.into_iter().map(|record| Command::RecordHandover { record }).collect()
    }
}
