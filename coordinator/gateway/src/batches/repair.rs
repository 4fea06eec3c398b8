//! Replaces the lost and the damaged copies on the disks of coordinators, so that files outlast the loss of one machine after another.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use helixflow_model::{CoordinatorId, TenantId};
use helixflow_policy::state::ClusterState;
use tokio::time::Instant;

use super::store::{PART_BYTES, decode, encode};
use super::{Batches, coordinators_in, regions_of};

/// The pace at which checksums are verified. It takes a day for 80 GiB, and does not show in the latency of requests.
const SCRUB_BYTES_PER_SECOND: u64 = PART_BYTES as u64;

/// The progress of the verification, which goes through all parts in turn.
pub(super) struct Scrub {
    last_name: String,
    last_time: Instant,
}

impl Scrub {
    pub(super) fn new() -> Self {
        Self { last_name: String::new(), last_time: Instant::now() }
    }
}

impl Batches {
    /// Fetches the parts that this coordinator should have and lacks, and those of which it has a damaged copy.
    pub(super) async fn repair(&self, scrub: &mut Scrub) -> io::Result<()> {
        let present = BTreeSet::from_iter(self.setup.local.list().await?);
        let state = self.state();
        let damaged = self.find_damaged(&present, scrub).await;
        let mut peers = BTreeMap::new();
        let mut outcome = Ok(());
        for content in state.batches().contents().into_values() {
            let Some(parts) = content.parts else { continue };
            let is_keeper = self.is_keeper(&state, content.tenant, &mut peers).await;
            let is_needed = |name: &String| damaged.contains(name) || (is_keeper && !present.contains(name));
            for name in parts.names().into_iter().filter(is_needed) {
                match self.find(&name).await {
                    Ok(part) => self.setup.local.put(&name, encode(&part)).await?,
                    Err(error) => {
                        outcome = Err(io::Error::other(error));
                        break;
                    }
                }
                // The file may have been deleted meanwhile.
                self.written.lock().insert(parts.owner.clone());
            }
        }

        outcome
    }

    /// Whether this is one of the first two coordinators of a tenant's regions that are up. `peers` remembers which are.
    async fn is_keeper(
        &self,
        state: &ClusterState,
        tenant: &TenantId,
        peers: &mut BTreeMap<CoordinatorId, bool>,
    ) -> bool {
        let ids = coordinators_in(state, &regions_of(state, tenant));
        let rank =
            ids.iter().position(|id| *id == self.setup.id).filter(|_| self.shared_for(tenant).is_none());
        let Some(rank) = rank else { return false };

        let mut ahead = 0;
        for id in ids.into_iter().take(if rank < 2 { 0 } else { rank }) {
            let is_up = match peers.get(&id) {
                Some(is_up) => *is_up,
                None => self.is_up(id).await,
            };
            peers.insert(id, is_up);
            ahead += usize::from(is_up);
        }

        ahead < 2
    }

    async fn find_damaged(&self, present: &BTreeSet<String>, scrub: &mut Scrub) -> BTreeSet<String> {
        let seconds = std::mem::replace(&mut scrub.last_time, Instant::now()).elapsed().as_secs();
        let mut budget = seconds * SCRUB_BYTES_PER_SECOND;
        let mut damaged = BTreeSet::new();
        let (done, next): (Vec<_>, Vec<_>) = present.iter().partition(|name| **name <= scrub.last_name);
        for name in next.into_iter().chain(done) {
            if budget == 0 {
                break;
            }

            let data = self.setup.local.get(name).await.unwrap_or_default();
            if decode(&data).is_none() {
                damaged.insert(name.clone());
            }

            budget = budget.saturating_sub(data.len() as u64);
            scrub.last_name.clone_from(name);
        }

        damaged
    }
}
