//! The state machine: the pure `ClusterState` in memory, its applied index, and snapshots of it.
//!
//! A write is answered only after its result is published, so that the caller's next read sees it.

use std::io;
use std::sync::Arc;

use futures::{Stream, TryStreamExt};
use helixflow_policy::state::{ClusterState, CommandOutcome};
use openraft::storage::{ApplyResponder, EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use openraft::{AsyncRuntime, EntryPayload, OptionalSend};
use tokio::sync::watch;

use super::codec::{decode, encode};
use super::record::StateRecord;
use super::snapshot::{Snapshot, Snapshots};
use super::types::{Entry, LogId, OpenraftSnapshot, SnapshotMeta, StoredMembership, TypeConfig};

/// Applies the log.
pub(crate) struct StateMachine {
    applied: Option<LogId>,
    membership: StoredMembership,
    state: Arc<ClusterState>,
    publish: watch::Sender<Arc<ClusterState>>,
    snapshots: Snapshots,
}

impl StateMachine {
    /// Makes an empty state: openraft installs the last snapshot and applies the committed entries after it.
    pub(crate) fn new(snapshots: Snapshots) -> Self {
        let (publish, _) = watch::channel(Arc::default());
        Self {
            applied: None,
            membership: StoredMembership::default(),
            state: Arc::default(),
            publish,
            snapshots,
        }
    }

    /// Makes the state of the last snapshot, for work without openraft.
    pub(crate) fn of_snapshot(snapshots: Snapshots) -> io::Result<Self> {
        let current = snapshots.current();
        let mut machine = Self::new(snapshots);
        if let Some(Snapshot { meta, data }) = current {
            let StateRecord(state) = decode(&data)?;
            machine.state = Arc::new(state);
            machine.applied = meta.last_log_id;
            machine.membership = meta.last_membership;
        }

        Ok(machine)
    }

    /// The last entry that is applied.
    pub(crate) const fn applied(&self) -> Option<LogId> {
        self.applied
    }

    pub(crate) fn state(&self) -> &ClusterState {
        &self.state
    }

    /// Returns the state and the membership after the last snapshot and these entries, and the last log id.
    pub(crate) fn replay(
        snapshots: Snapshots,
        entries: impl IntoIterator<Item = Entry>,
    ) -> io::Result<(Arc<ClusterState>, StoredMembership, Option<LogId>)> {
        let mut machine = Self::of_snapshot(snapshots)?;
        for entry in entries {
            if Some(entry.log_id) > machine.applied {
                machine.apply_entry(entry);
            }
        }

        Ok((machine.state, machine.membership, machine.applied))
    }

    /// Watches the applied state.
    pub(crate) fn watch(&self) -> watch::Receiver<Arc<ClusterState>> {
        self.publish.subscribe()
    }

    pub(crate) fn apply_entry(&mut self, entry: Entry) -> Option<CommandOutcome> {
        self.applied = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Blank => None,
            EntryPayload::Normal(write) => {
                let LogId { leader_id, index } = entry.log_id;
                Some(Arc::make_mut(&mut self.state).apply_in_term(index, leader_id.term, write))
            }
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
                None
            }
        }
    }

    fn publish_state(&self) {
        self.publish.send_replace(Arc::clone(&self.state));
    }
}

impl<R: AsyncRuntime> RaftStateMachine<TypeConfig<R>> for StateMachine {
    type SnapshotData = bytes::Bytes;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig<R>>>> + Unpin + OptionalSend,
    {
        let mut answers: Vec<(ApplyResponder<TypeConfig<R>>, Option<CommandOutcome>)> = Vec::new();
        while let Some((entry, responder)) = entries.try_next().await? {
            let outcome = self.apply_entry(entry);
            answers.extend(responder.map(|responder| (responder, outcome)));
        }

        self.publish_state();
        for (responder, outcome) in answers {
            responder.send(outcome);
        }

        Ok(())
    }

    /// Returns `None` while disk space is low: the log still holds everything, and openraft tries again later.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Builder> {
        if !force && self.snapshots.disk_space().measure().await {
            return None;
        }
        Some(RaftStateMachine::<TypeConfig<R>>::get_snapshot_builder(self).await)
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder {
            meta: SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() },
            state: Arc::clone(&self.state),
            snapshots: self.snapshots.clone(),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, data: bytes::Bytes) -> io::Result<()> {
        let StateRecord(state) = decode(&data)?;
        self.snapshots.save(Snapshot { meta: meta.clone(), data }).await?;
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.state = Arc::new(state);
        self.publish_state();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<OpenraftSnapshot>> {
        let current = self.snapshots.current();
        Ok(current.map(|Snapshot { meta, data }| OpenraftSnapshot { meta, snapshot: data }))
    }
}

/// Makes a snapshot of the state as it was when the builder was created, while further entries are applied.
pub(crate) struct Builder {
    meta: SnapshotMeta,
    state: Arc<ClusterState>,
    snapshots: Snapshots,
}

impl<R: AsyncRuntime> RaftSnapshotBuilder<TypeConfig<R>> for Builder {
    type SnapshotData = bytes::Bytes;

    async fn build_snapshot(&mut self) -> io::Result<OpenraftSnapshot> {
        let state = Arc::clone(&self.state);
        let meta = self.meta.clone();
        let encoded = move || Ok(encode(&StateRecord(state.as_ref().clone()))?.into());
        let Snapshot { meta, data } = self.snapshots.create(meta, encoded).await?;
        Ok(OpenraftSnapshot { meta, snapshot: data })
    }
}
