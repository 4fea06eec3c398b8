//! Power reports.

use helixflow_model::{Epoch, Permille, PowerDemand, PowerReport, ReplicaId};

use crate::v1;

impl From<PowerReport> for v1::PowerReport {
    fn from(report: PowerReport) -> Self {
        let demand = |demand: PowerDemand| v1::PowerDemand {
            group: demand.group.map(|replica| replica.0),
            priority: demand.priority,
            gpus: demand.gpus,
            load_permille: demand.load.0.into(),
            watts: demand.watts,
            min_clock_permille: demand.min_clock.0.into(),
            max_clock_permille: demand.max_clock.0.into(),
        };

        Self {
            draw_watts: report.draw,
            rated_watts: report.rated,
            limit_watts: report.limit,
            share_epoch: report.share_epoch.0,
            fixed_watts: report.fixed,
            demands: report.demands.into_iter().map(demand).collect(),
        }
    }
}

impl From<v1::PowerReport> for PowerReport {
    fn from(wire: v1::PowerReport) -> Self {
        let permille = |value: u32| Permille(value.min(1000) as u16);
        let demand = |wire: v1::PowerDemand| PowerDemand {
            group: wire.group.map(ReplicaId),
            priority: wire.priority,
            gpus: wire.gpus,
            load: permille(wire.load_permille),
            watts: wire.watts,
            min_clock: permille(wire.min_clock_permille),
            max_clock: permille(wire.max_clock_permille),
        };

        Self {
            draw: wire.draw_watts,
            rated: wire.rated_watts,
            limit: wire.limit_watts,
            share_epoch: Epoch(wire.share_epoch),
            fixed: wire.fixed_watts,
            demands: wire.demands.into_iter().map(demand).collect(),
        }
    }
}
