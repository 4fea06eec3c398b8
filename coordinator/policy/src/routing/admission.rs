//! Admission control: whether a gateway may serve a request at all, regardless of the available replicas.

use std::time::Duration;

use helixflow_model::{ModelId, Region, TenantId};

use super::NoReplica;
use crate::state::{ClusterState, ModelKey};

/// A gateway without contact to a majority for less than this is up to date: leaders send heartbeats several times a second.
const FRESH: Duration = Duration::from_secs(1);

/// The gateway that gets a request.
#[derive(Clone, Copy, Debug)]
pub struct GatewayPosition<'a> {
    /// Its region.
    pub region: &'a Region,
    /// How long it has had no contact with a majority of the coordinators; `None` if it has had none since it started.
    pub quorum_age: Option<Duration>,
}

/// Refuses a request whose tenant is served only in other regions.
pub fn check_region(state: &ClusterState, region: &Region, tenant: &TenantId) -> Result<(), NoReplica> {
    let Some(settings) = state.tenant_settings().get(tenant).filter(|settings| !settings.permits(region))
    else {
        return Ok(());
    };
    let regions = settings.regions.iter().map(Region::as_str).collect::<Vec<_>>().join(", ");
    Err(NoReplica::OtherGateway { tenant: tenant.clone(), regions })
}

/// Refuses a request whose tenant is served in other regions, and one that needs a fresher state than this gateway has. The limits
/// of a model that the tenant may not use do not apply, since they would reveal it.
pub fn admit(
    state: &ClusterState,
    gateway: GatewayPosition<'_>,
    tenant: &TenantId,
    model: &ModelId,
) -> Result<(), NoReplica> {
    check_region(state, gateway.region, tenant)?;
    if gateway.quorum_age.is_some_and(|age| age < FRESH) {
        return Ok(());
    }

    let base = state.base_of(model);
    let first = ModelKey { id: base.clone(), version: String::new() };
    let versions = state.models().range(first..).take_while(|(key, _)| key.id == *base);
    let versions = versions.filter(|_| state.may_use(tenant, model));
    let limits = versions.map(|(key, _)| state.version_settings(key).max_staleness_s);

    let of_tenant = state.tenant_settings().get(tenant).and_then(|settings| settings.max_staleness_s);
    match limits.chain([of_tenant]).flatten().min() {
        Some(limit) if gateway.quorum_age.is_none_or(|age| age > Duration::from_secs(limit.into())) => {
            Err(NoReplica::Stale { model: model.clone(), limit_s: limit })
        }
        _ => Ok(()),
    }
}
