//! Fallback: decides whether a deployment's fallback model answers a request. The fallback's own fallback is never used.

use std::time::Duration;

use helixflow_model::{DataRank, ModelId, TenantId};

use super::{Candidate, GatewayPosition, InFlight, RoutingTable, admit};
use crate::state::ClusterState;

/// Queue time from which a replica is overloaded, unless the deployment's autoscaling has another target.
const DEFAULT_QUEUE_TIME_MS: u32 = 2000;

/// A request that another model could answer.
#[derive(Clone, Copy, Debug)]
pub struct FallbackRequest<'a> {
    /// The requested model.
    pub model: &'a ModelId,
    /// The tenant.
    pub tenant: &'a TenantId,
    /// The estimated length of the prompt.
    pub prompt_tokens: u32,
    /// The gateway that has received it.
    pub gateway: GatewayPosition<'a>,
}

/// The reason why the requested model does not answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FallbackCause {
    /// It has no ready replica for the tenant.
    NotReady,
    /// The request would wait too long at each replica.
    Overloaded,
}

/// Returns the model that answers in place of the requested one. The restrictions of both models and of the tenant apply.
pub fn fallback<'s>(
    state: &'s ClusterState,
    table: &RoutingTable,
    FallbackRequest { model, tenant, prompt_tokens, gateway }: FallbackRequest<'_>,
    own: impl Fn(DataRank) -> InFlight,
) -> Option<(&'s ModelId, FallbackCause)> {
    let spec = &state.deployments().get(model)?.spec;
    let other = spec.fallback.as_ref()?;
    let target = spec.autoscaling.and_then(|rule| rule.queue_time_ms).unwrap_or(DEFAULT_QUEUE_TIME_MS);
    let target = Duration::from_millis(target.into());

    let queue_time = |model: &ModelId| {
        let is_usable = |candidate: &&Candidate| {
            !own(candidate.rank).is_silent
                && state
                    .tenant_settings()
                    .get(tenant)
                    .is_none_or(|settings| settings.permits(candidate.region()))
        };
        table.ready(model).filter(is_usable).map(|candidate| candidate.queue_time(own(candidate.rank))).min()
    };

    let cause = match (queue_time(model), queue_time(other)?) {
        (None, _) => FallbackCause::NotReady,
        (Some(first), second) if first > target && second <= target => FallbackCause::Overloaded,
        _ => return None,
    };

    let regions = &spec.template.regions;
    let is_permitted = state.may_use(tenant, other)
        && [model, other].into_iter().all(|model| admit(state, gateway, tenant, model).is_ok())
        && (regions.is_empty() || table.ready(other).all(|candidate| regions.contains(candidate.region())));

    let fits = state
        .versions(other)
        .iter()
        .all(|(_, version)| version.replicas == 0 || prompt_tokens < version.context);
    (is_permitted && fits).then_some((other, cause))
}
