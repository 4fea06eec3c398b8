//! Pending updates: received from the cluster, but not yet persisted in the ledger.
//!
//! An update is complete, so the newest one replaces those before it. It belongs to the node id that was sent before
//! it, so it waits until that id is written. Nothing here is applied: until a write succeeds, the node keeps the desired
//! state in its ledger.

use std::error::Error;

use helixflow_control::ShardChange;
use helixflow_model::NodeId;

use crate::ledger::{LedgerError, Record};
use crate::node_update::NodeUpdate;

/// At most one node id and one update.
#[derive(Debug, Default)]
pub(crate) struct PendingOrders {
    node: Option<NodeId>,
    /// Whether `node` comes from a later incarnation, which knows the node's shards although it gives the node another id.
    pub(super) is_taken_over: bool,
    update: Option<NodeUpdate>,
    /// Why the last write failed; `None` if no failed write is pending.
    pub(super) error: Option<String>,
    pub(super) retry_scheduled: bool,
}

impl PendingOrders {
    /// Records the id that the cluster gives this node; `current` is the one in the ledger. Another id means another
    /// member, for which earlier updates do not count.
    pub(super) fn set_node(&mut self, node: NodeId, current: Option<NodeId>) {
        if self.node.or(current) != Some(node) {
            self.update = None;
            self.node = Some(node).filter(|_| current != Some(node));
        }
    }

    /// Records an update. One that is older than the pending one comes from a coordinator that lags behind, and is
    /// ignored, as it would be if the pending one had been written.
    pub(super) fn set_update(&mut self, update: NodeUpdate) {
        match &self.update {
            Some(pending) if update.desired.is_older_than(&pending.desired) => {
                let epoch = update.desired.epoch;
                let pending = pending.desired.epoch;
                tracing::info!(%epoch, %pending, "stale desired state ignored");
            }
            _ => self.update = Some(update),
        }
    }

    /// Returns the record to write next, if any, and the changes that it brings. A stale or unchanged update is
    /// dropped.
    pub(super) fn next_record(&mut self, current: &Record) -> Option<(Record, Vec<ShardChange>)> {
        if self.node.is_some() && self.is_taken_over {
            return Some((Record { node: self.node, ..current.clone() }, Vec::new()));
        }

        if self.node.is_some() {
            let running = current.accepted.shards.values();
            let stops = running.map(|shard| ShardChange::Stop(shard.fence())).collect();
            return Some((Record { node: self.node, ..Record::default() }, stops));
        }

        let NodeUpdate { desired, coordinators } = self.update.clone()?;
        let next = match current.accepted.accept(desired) {
            Ok((accepted, changes)) => Some((Record { node: current.node, accepted, coordinators }, changes)),
            Err(error) => {
                tracing::info!(%error, "stale desired state ignored");
                None
            }
        };

        let next = next.filter(|(record, _)| record != current);
        if next.is_none() {
            self.update = None;
        }

        next
    }

    /// Removes what [`Self::next_record`] has returned, because it is on the disk.
    pub(super) fn remove_written(&mut self) {
        if self.node.take().is_none() {
            self.update = None;
        }
    }

    /// Records that a write has failed. Only the first failure in a row is logged; the actor tree shows the latest.
    pub(super) fn set_error(&mut self, error: &LedgerError) {
        let cause = error.source().map(|source| format!(" ({source})")).unwrap_or_default();
        let error = format!("{error}{cause}");
        if self.error.is_none() {
            tracing::warn!(
                error,
                "cannot save the desired state, retrying; free disk space, or make the folder writable"
            );
        }

        self.error = Some(error);
    }

    /// Records that no failed write is pending any more.
    pub(super) fn clear_error(&mut self) {
        if self.error.take().is_some() {
            tracing::info!("the desired state can be saved again");
        }
    }
}

#[cfg(test)]
mod tests {
    use helixflow_control::{AcceptedState, DesiredState};
    use helixflow_model::{Epoch, Incarnation};

    use super::*;

    fn update(incarnation: u64, epoch: u64) -> NodeUpdate {
        let incarnation = Incarnation(incarnation);
        let epoch = Epoch(epoch);
        NodeUpdate {
            desired: DesiredState { incarnation, epoch, shards: Vec::new(), unknown: Vec::new() },
            coordinators: Vec::new(),
        }
    }

    fn record(node: u64, epoch: u64) -> Record {
        let accepted =
            AcceptedState { incarnation: Incarnation(1), epoch: Epoch(epoch), shards: Default::default() };
        Record { node: Some(NodeId(node)), accepted, coordinators: Vec::new() }
    }

    /// The node and the epoch of the record that is to be written next.
    fn next(pending: &mut PendingOrders, current: &Record) -> Option<(u64, u64)> {
        let (record, _) = pending.next_record(current)?;
        Some((record.node.map_or(0, |node| node.0), record.accepted.epoch.0))
    }

    #[test]
    fn the_newest_update_is_pending_whichever_came_last() {
        let mut pending = PendingOrders::default();
        let current = record(3, 5);
        for (sent, newest) in [((1, 7), 7), ((1, 6), 7), ((1, 8), 8), ((2, 1), 1), ((1, 9), 1)] {
            pending.set_update(update(sent.0, sent.1));
            assert_eq!(next(&mut pending, &current), Some((3, newest)), "after {sent:?}");
        }

        pending.remove_written();
        assert_eq!(next(&mut pending, &current), None);
    }

    #[test]
    fn a_stale_or_unchanged_update_is_not_pending() {
        for epoch in [4, 5] {
            let mut pending = PendingOrders::default();
            pending.set_update(update(1, epoch));
            assert_eq!(next(&mut pending, &record(3, 5)), None);
            assert!(pending.update.is_none());
        }
    }

    #[test]
    fn an_update_waits_until_the_node_id_that_it_belongs_to_is_written() {
        let mut pending = PendingOrders::default();
        pending.set_update(update(1, 9));
        pending.set_node(NodeId(4), Some(NodeId(3)));
        assert_eq!(next(&mut pending, &record(3, 5)), Some((4, 0)), "the update was for the old member");

        pending.set_update(update(1, 2));
        pending.set_node(NodeId(4), Some(NodeId(3)));
        assert_eq!(next(&mut pending, &record(3, 5)), Some((4, 0)));

        pending.remove_written();
        let joined = Record { node: Some(NodeId(4)), ..Record::default() };
        assert_eq!(next(&mut pending, &joined), Some((4, 2)));
    }

    #[test]
    fn a_node_that_gets_its_old_id_again_keeps_its_record() {
        let mut pending = PendingOrders::default();
        pending.set_node(NodeId(4), Some(NodeId(3)));
        pending.set_update(update(1, 9));
        pending.set_node(NodeId(3), Some(NodeId(3)));
        assert_eq!(next(&mut pending, &record(3, 5)), None);

        pending.set_update(update(1, 6));
        pending.set_node(NodeId(3), Some(NodeId(3)));
        assert_eq!(next(&mut pending, &record(3, 5)), Some((3, 6)), "its pending update still counts");
    }
}
