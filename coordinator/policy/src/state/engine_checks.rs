//! The versions for which nodes check their engines, and the images that nodes keep.

use std::collections::BTreeSet;

use helixflow_model::{ModelSpec, VersionCheck};

use super::{ClusterState, CommandRefusal, Field, ModelKey, Node, ReplicaPool, VersionSettings};

impl ClusterState {
    /// Returns the pools that need a node's verdict before it gets a replica. Versions of earlier releases need none.
    pub fn checked_pools(&self) -> impl Iterator<Item = ReplicaPool<'_>> {
        self.pools().filter(|pool| {
            pool.spec.launch.image.is_some() || self.version_settings(pool.key).engine_check.is_some()
        })
    }

    /// Returns whether a node checks its engine for one of the [`Self::checked_pools`]. A lost node does too, so that it is ready when it returns.
    pub fn is_checked_by(&self, pool: ReplicaPool<'_>, node: &Node) -> bool {
        self.version_settings(pool.key).selects(node) && node.supports(pool.spec)
    }

    /// Returns the images of all versions, also of those that only a rollback needs.
    pub fn deployed_images(&self) -> BTreeSet<&str> {
        let unknown = self.unknown_replicas().iter().map(|replica| &replica.spec);
        self.models
            .values()
            .chain(unknown)
            .filter_map(|spec: &ModelSpec| spec.launch.image.as_deref())
            .collect()
    }

    pub(super) fn set_engine_check(
        &mut self,
        key: &ModelKey,
        check: &VersionCheck,
    ) -> Result<(), CommandRefusal> {
        if !check.is_valid() {
            return Err(CommandRefusal::InvalidField { field: Field::Deployment });
        }

        let settings =
            VersionSettings { engine_check: Some(check.clone()), ..self.version_settings(key).clone() };
        self.put_version_settings(key.clone(), settings);
        Ok(())
    }
}
