//! The coordinator's side of usage and audit records: `audit` records what operators do, `service` reads the records of the whole cluster.
//! Requests are recorded by the gateway.

mod actions;
mod audit;
mod service;

use helixflow_model::TenantId;
use helixflow_policy::state::ClusterState;

pub(crate) use audit::{Audited, Auditor};
pub(crate) use service::Service;

/// Returns the regions to which a tenant is restricted.
pub(crate) fn permitted_regions(state: &ClusterState, tenant: &TenantId) -> Vec<String> {
    let regions = state.tenant_settings().get(tenant).into_iter().flat_map(|settings| &settings.regions);
    regions.map(ToString::to_string).collect()
}

/// Cuts a text that a caller has chosen, so that its entry stays small.
pub(crate) fn shorten(text: &str, max_bytes: usize) -> String {
    text[..text.floor_char_boundary(max_bytes)].to_owned()
}
