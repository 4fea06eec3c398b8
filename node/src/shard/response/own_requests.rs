//! The probes and quick checks that an engine is computing. They are left out of the reported load, or an idle model would never scale down.

use std::sync::Arc;

use helixflow_model::LoadReport;

/// Counts such requests at one data-parallel rank.
#[derive(Default)]
pub(crate) struct OwnRequests(Arc<()>);

/// Counts a request until it is dropped. The request's sink holds it, since the engine drops that only when the request has left its batch.
pub(crate) struct OwnRequest {
    _counted: Arc<()>,
}

impl OwnRequests {
    pub(crate) fn begin(&self) -> OwnRequest {
        OwnRequest { _counted: Arc::clone(&self.0) }
    }

    fn count(&self) -> u32 {
        u32::try_from(Arc::strong_count(&self.0) - 1).unwrap_or(u32::MAX)
    }
}

/// Reads the load of some ranks, and returns the part of it that is due to clients.
pub(crate) fn load_of_clients(ranks: &[OwnRequests], read: impl FnOnce() -> LoadReport) -> LoadReport {
    let count = || ranks.iter().map(OwnRequests::count).sum::<u32>();

    // A request may begin or end while the load is read.
    let before = count();
    let load = read();
    let own = before.max(count());

    let queued = load.queued.saturating_sub(own);
    let active = load.active.saturating_sub(own - (load.queued - queued));
    let is_only_own = own > 0 && queued + active == 0;

    LoadReport { queued, active, prefill_backlog: if is_only_own { 0 } else { load.prefill_backlog }, ..load }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_requests_of_clients_are_load() {
        let ranks = [OwnRequests::default(), OwnRequests::default()];
        let reported = |queued, active| {
            let load = LoadReport { queued, active, prefill_backlog: 9, ..LoadReport::default() };
            let load = load_of_clients(&ranks, || load);
            (load.queued, load.active, load.prefill_backlog)
        };

        let checks = [ranks[0].begin(), ranks[1].begin()];
        assert_eq!(reported(0, 2), (0, 0, 0));
        assert_eq!(reported(1, 4), (0, 3, 9));

        drop(checks);
        assert_eq!(reported(1, 4), (1, 4, 9));
    }
}
