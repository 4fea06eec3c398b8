//! Keeps the stored parts in line with the state: expiry, lost copies, residency, export and erasure.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use helixflow_model::TenantId;
use helixflow_policy::state::{BatchChange, BatchFile, ClusterState};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::catalog::UPLOAD_TIMEOUT;
use super::input::Lines;
use super::store::{PART_BYTES, encode, owner_of, tenant_prefix};
use super::{Batches, Objects, coordinators_in, regions_of};
use crate::request::error::RequestError;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The time between two sweeps while no file is deleted.
const SWEEP_INTERVAL: Duration = Duration::from_mins(5);

impl Batches {
    /// Runs for as long as it is polled.
    pub(crate) async fn maintain(&self) {
        let (mut known, mut next_sweep) = (BTreeSet::<String>::new(), Instant::now());
        loop {
            sleep(CHECK_INTERVAL).await;
            let state = self.state();
            if state.batches().has_expired(self.now())
                && let Err(error) = self.change(BatchChange::Expire).await
            {
                tracing::debug!(%error, "expired files are not removed yet");
            }
            let live: BTreeSet<String> =
                state.batches().live_parts().into_keys().map(str::to_owned).collect();
            if Instant::now() >= next_sweep || !known.is_subset(&live) {
                let mut outcome = self.repair(&state).await;
                for place in self.places() {
                    outcome = outcome.and(self.sweep(place, &known).await);
                }
                if let Err(error) = outcome {
                    tracing::warn!(%error, "batch files cannot be cleaned up or copied; check the disk and the object store");
                }
                next_sweep = Instant::now() + SWEEP_INTERVAL;
            }
            known = live;
        }
    }

    /// Removes the parts of deleted files and of abandoned uploads, and moves those that are outside their tenant's regions.
    async fn sweep(&self, place: &Arc<dyn Objects>, known: &BTreeSet<String>) -> io::Result<()> {
        let names = place.list().await?;
        if names.is_empty() {
            return Ok(());
        }
        let state = self.confirmed().await.map_err(io::Error::other)?;
        let (live, mut outcome) = (state.batches().live_parts(), Ok(()));
        for name in names {
            let Some((owner, created)) = owner_of(&name) else { continue };
            let is_old = Duration::from_millis(self.now().0.saturating_sub(created.0)) > 2 * UPLOAD_TIMEOUT;
            match live.get(owner) {
                None if is_old || known.contains(owner) => place.remove(&name).await?,
                Some((tenant, _)) if !self.may_keep(place, &state, tenant) => {
                    match self.put(tenant, &name, place.get(&name).await?).await {
                        Ok(()) => place.remove(&name).await?,
                        Err(error) => outcome = Err(io::Error::other(error)),
                    }
                }
                _ => {}
            }
        }
        outcome
    }

    fn may_keep(&self, place: &Arc<dyn Objects>, state: &ClusterState, tenant: &TenantId) -> bool {
        if Arc::ptr_eq(place, &self.setup.local) {
            coordinators_in(state, &regions_of(state, tenant)).contains(&self.setup.id)
        } else {
            self.shared_for(tenant).is_some()
        }
    }

    /// The first two coordinators of a tenant's regions fetch every part that they lack, so files outlast the replacement of machines.
    async fn repair(&self, state: &ClusterState) -> io::Result<()> {
        let (present, mut outcome) = (BTreeSet::from_iter(self.setup.local.list().await?), Ok(()));
        for (tenant, parts) in state.batches().live_parts().into_values() {
            let is_keeper = coordinators_in(state, &regions_of(state, tenant))
                .iter()
                .take(2)
                .any(|id| *id == self.setup.id);
            let mut names =
                if is_keeper && self.shared_for(tenant).is_none() { parts.names() } else { Vec::new() };
            names.retain(|name| !present.contains(name));
            for name in names {
                match self.get(&name).await {
                    Ok(part) => self.setup.local.put(&name, encode(&part)).await?,
                    Err(error) => {
                        outcome = Err(io::Error::other(error));
                        break;
                    }
                }
            }
        }
        outcome
    }

    /// Counts a tenant's parts on this disk or in the object store, and removes them if `erases`. `None` if there is no such place.
    pub async fn find_tenant(
        &self,
        tenant: &TenantId,
        is_shared: bool,
        erases: bool,
    ) -> Option<io::Result<u64>> {
        let (place, prefix) =
            (if is_shared { self.setup.shared.as_ref()? } else { &self.setup.local }, tenant_prefix(tenant));
        let find = async {
            let mut names = place.list().await?;
            names.retain(|name| name.contains(&prefix));
            for name in if erases { &names[..] } else { &[] } {
                place.remove(name).await?;
            }
            Ok(names.len() as u64)
        };
        Some(find.await)
    }

    /// Returns a tenant's batches, and each line of its files. A long line takes several documents.
    pub fn export(self: Arc<Self>, tenant: &TenantId) -> BoxStream<'static, Result<Value, Status>> {
        let state = self.state();
        let own = || state.batches().batches.values().filter(|batch| batch.tenant == *tenant);
        let batches: Vec<_> = own()
            .map(|one| Ok(json!({ "batch": one.id, "status": one.status(), "user": one.user, "input_file_id": one.input_id, "metadata": one.metadata })))
            .collect();
        let so_far = own()
            .filter(|batch| batch.ended.is_none())
            .flat_map(|batch| batch.result_files_at(self.now()))
            .flatten();
        let files: Vec<_> = state
            .batches()
            .files
            .values()
            .filter(|file| file.tenant == *tenant)
            .cloned()
            .chain(so_far)
            .collect();
        let lines = stream::iter(files).flat_map(move |file| {
            let lines = Lines::new(self.content(&file.parts, file.kind));
            stream::try_unfold((file, lines), |(file, mut lines)| async move {
                let next = lines
                    .next()
                    .await?
                    .map(|(number, line)| documents(&file, number, &String::from_utf8_lossy(&line)));
                Ok::<_, RequestError>(next.map(|documents| (stream::iter(documents).map(Ok), (file, lines))))
            })
        });
        stream::iter(batches).chain(lines.try_flatten()).boxed()
    }
}

fn documents(file: &BatchFile, line: u32, mut rest: &str) -> Vec<Value> {
    let pieces = std::iter::from_fn(|| {
        let text;
        (text, rest) = rest.split_at(rest.floor_char_boundary(PART_BYTES / 4));
        (!text.is_empty())
            .then(|| json!({ "file": file.id, "filename": file.name, "line": line, "text": text }))
    });
    pieces.collect()
}
