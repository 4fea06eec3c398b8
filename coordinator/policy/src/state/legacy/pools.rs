//! The stored form of pools. Release 0.1.4 kept each prefill pool among the models, with a copy of its version's settings.

use std::sync::Arc;

use helixflow_model::{PoolRole, decode_model_id};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::state::{ClusterState, FurtherPool, ModelKey};

impl Serialize for ClusterState {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        Self::serialize(self, to)
    }
}

impl<'de> Deserialize<'de> for ClusterState {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let mut state = Self::deserialize(from)?;
        for (key, spec) in Arc::make_mut(&mut state.models).extract_if(.., |_, spec| spec.launch.is_prefill) {
            let id = decode_model_id(&key.id)
                .ok_or_else(|| serde::de::Error::custom(format!("{key} is no pool")))?;
            let version = ModelKey { id, version: key.version.clone() };
            state.settings.versions.remove_mut(&key);
            Arc::make_mut(&mut state.pools)
                .insert(key, FurtherPool { version, role: PoolRole::Prefill, spec });
        }

        Ok(state)
    }
}
