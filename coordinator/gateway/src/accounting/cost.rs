//! The cost of a request: the regions that served it, and the energy that it used.

use std::collections::BTreeSet;
use std::sync::Arc;

use helixflow_model::Region;
use parking_lot::Mutex;

/// What a request has cost on the replicas that it was sent to. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct RequestCost(Arc<Mutex<(BTreeSet<Region>, u64)>>);

impl RequestCost {
    pub(crate) fn add_region(&self, region: &Region) {
        self.0.lock().0.insert(region.clone());
    }

    pub(crate) fn microjoules(&self) -> u64 {
        self.0.lock().1
    }

    /// Calls `read` with the regions and the energy in microjoules, under one lock.
    pub(crate) fn with(&self, read: impl FnOnce(&BTreeSet<Region>, u64)) {
        let (regions, microjoules) = &*self.0.lock();
        read(regions, *microjoules);
    }

    pub(crate) fn add_energy(&self, microjoules: u64) {
        let sum = &mut self.0.lock().1;
        *sum = sum.saturating_add(microjoules);
    }
}
