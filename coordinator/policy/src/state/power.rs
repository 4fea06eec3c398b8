//! Power budgets, and the shares of the nodes that they cover.

use std::collections::BTreeMap;

use helixflow_model::{Epoch, NodeId, PowerScope, Zone};
use serde::{Deserialize, Serialize};

use super::{ClusterState, CommandOutcome, CommandRefusal};

const MAX_POWER_BUDGETS: usize = 256;

/// A node's part of the budgets that cover it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PowerShare {
    /// The node's limit.
    pub watts: u32,
    /// The highest limit that the node may still obey, until it has acknowledged this one.
    pub held: u32,
    /// The log index that last changed `watts`; the state sets it.
    pub epoch: Epoch,
    /// The node's zone, for a leader that has never heard from it.
    pub zone: Option<Zone>,
}

/// New shares by node; `None` lifts a node's limit.
pub type ShareChanges = BTreeMap<NodeId, Option<PowerShare>>;

/// The budgets and their division.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PowerBudgets {
    /// The watts of each scope.
    pub budgets: BTreeMap<PowerScope, u32>,
    /// The shares.
    pub shares: BTreeMap<NodeId, PowerShare>,
    /// The log index of the last change.
    pub changed: Epoch,
}

impl PowerBudgets {
    pub(super) fn was_never_used(&self) -> bool {
        *self == Self::default()
    }

    /// Applies the changes of the log entry at `epoch`.
    pub fn set_shares(&mut self, changes: ShareChanges, epoch: Epoch) {
        for (node, share) in changes {
            let before = self.shares.remove(&node);
            let Some(share) = share else { continue };
            let epoch =
                before.filter(|before| before.watts == share.watts).map_or(epoch, |before| before.epoch);
            self.shares.insert(node, PowerShare { epoch, ..share });
        }
        self.changed = epoch;
    }
}

impl ClusterState {
    /// The power budgets and their division.
    pub fn power(&self) -> &PowerBudgets {
        &self.power
    }

    pub(super) fn set_power_budgets(
        &mut self,
        watts: BTreeMap<PowerScope, u32>,
    ) -> Result<CommandOutcome, CommandRefusal> {
        let mut budgets = self.power.budgets.clone();
        budgets.extend(watts);
        budgets.retain(|_, watts| *watts > 0);

        if budgets.len() > MAX_POWER_BUDGETS {
            return Err(CommandRefusal::TooManyPowerBudgets { limit: MAX_POWER_BUDGETS as u32 });
        }
        if budgets == self.power.budgets {
            return Ok(CommandOutcome::Unchanged);
        }

        self.power.budgets = budgets;
        self.power.changed = self.mark_changed();
        Ok(CommandOutcome::Applied)
    }

    /// Shares change every few seconds, so they make no placement plan stale.
    pub(super) fn set_power_shares(&mut self, mut shares: ShareChanges, after: Epoch) -> CommandOutcome {
        shares.retain(|node, _| self.nodes.contains_key(node));
        if after != self.power.changed || shares.is_empty() {
            return CommandOutcome::Unchanged;
        }
        self.power.set_shares(shares, self.epoch);
        CommandOutcome::Applied
    }
}
