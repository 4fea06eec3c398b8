//! The view model of power budgets.

use serde::Serialize;

use crate::v1;

/// The power of the GPUs of a region, a zone or a node.
#[derive(Debug, Serialize)]
pub struct ShownPower {
    pub scope: String,
    pub nodes: u32,
    pub budget_watts: Option<u32>,
    pub draw_watts: u32,
    /// The shares of the nodes that do not report.
    pub reserved_watts: u32,
    /// The lowest budget that could be met.
    pub floor_watts: u32,
    pub joules_per_token: Option<f64>,
}

impl From<v1::PowerStatus> for ShownPower {
    fn from(wire: v1::PowerStatus) -> Self {
        let v1::PowerStatus {
            scope,
            nodes,
            budget_watts,
            draw_watts,
            reserved_watts,
            floor_watts,
            joules_per_token,
            ..
        } = wire;
        Self { scope, nodes, budget_watts, draw_watts, reserved_watts, floor_watts, joules_per_token }
    }
}

impl ShownPower {
    /// Describes a scope that has a budget, in one line.
    pub fn summary(&self) -> Option<String> {
        let energy =
            self.joules_per_token.map(|joules| format!(", {joules:.2} J per token")).unwrap_or_default();
        Some(format!("{} draws {} of {} W{energy}", self.scope, self.draw_watts, self.budget_watts?))
    }
}
