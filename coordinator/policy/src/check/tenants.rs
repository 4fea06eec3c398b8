//! Invariants of tenants, keys and sessions: limits, epochs, existing tenants, unique secrets.

use std::collections::BTreeMap;

use helixflow_model::{Epoch, KeyId};

use super::{Violation, invalid_epoch};
use crate::state::{ClusterState, KeyDigest, MAX_DISPLAY_NAME_BYTES, WriterSession};

pub(super) fn check(state: &ClusterState, violations: &mut Vec<Violation>) {
    let is_invalid = |epoch: Epoch| epoch > state.epoch || epoch == Epoch(0);
    for (id, tenant) in &state.tenants {
        let bytes = tenant.display_name.len();
        if bytes > MAX_DISPLAY_NAME_BYTES {
            violations.push(Violation::of(id, format!("its display name has {bytes} bytes")));
        } else if is_invalid(tenant.revision) {
            violations.push(Violation::of(id, invalid_epoch(tenant.revision)));
        }
    }

    let mut secrets: BTreeMap<KeyDigest, &KeyId> = BTreeMap::new();
    for (id, key) in state.keys() {
        if !state.tenants.contains_key(&key.tenant) {
            violations.push(Violation::of(id, format!("its tenant, {}, does not exist", key.tenant)));
        }
        if let Some(other) = secrets.insert(key.digest, id) {
            violations.push(Violation::of(id, format!("its secret is also that of {other}")));
        }
    }

    for (id, session) in &state.sessions {
        let opened = WriterSession::opened_at(*id);
        if is_invalid(opened) {
            violations.push(Violation::of(id, invalid_epoch(opened)));
        } else if session.last_used > state.clock {
            violations.push(Violation::of(id, "its last write is later than the state's clock"));
        }
    }
}
