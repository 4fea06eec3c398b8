//! Answers `ForecastCapacity` from this coordinator's history of the traffic and its routing table.

use std::collections::BTreeSet;

use helixflow_gateway::{RoutingView, TrafficLog};
use helixflow_model::{ModelId, ModelTask, UnixMillis};
use helixflow_policy::capacity::{CacheChange, CacheScenario, PoolCaches, TrafficQuarter, forecast};
use helixflow_policy::routing::Candidate;
use helixflow_policy::state::ClusterState;
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_proto::v1::{CapacityChange, CapacityForecast, CapacityScenario, ForecastCapacityRequest};
use tonic::Status;

const NO_TRAFFIC: &str = "it has answered no request in that time, or none since the coordinators started";
const NO_CACHES: &str = "no ready replica has reported the size of its KV cache and the speed of its prompts; that needs vLLM or \
                         SGLang, and a prompt of 512 tokens";

pub(super) fn forecasts(
    state: &ClusterState,
    routing: &RoutingView,
    log: &TrafficLog,
    request: &ForecastCapacityRequest,
) -> Result<Vec<CapacityForecast>, Status> {
    if request.people == Some(0) {
        return Err(invalid_argument("people", "people: give at least 1"));
    }

    let pools = chosen_pools(state, &request.model)?;
    let traffic = log.with_history(|history, now| history.quarters(UnixMillis(request.since_unix_ms), now));

    let of_pool = |pool: &ModelId| {
        let quarters = traffic.get(pool).map_or(&[][..], Vec::as_slice);
        let caches = routing.with_table(|table, _| {
            PoolCaches::of(state, pool, table.ready(pool).filter_map(Candidate::shard))
        });

        let found = pool_forecast(quarters, caches.as_ref(), request.people);
        let with_obstacle =
            |obstacle: &str| CapacityForecast { obstacle: obstacle.to_owned(), ..Default::default() };
        CapacityForecast { model: pool.to_string(), ..found.unwrap_or_else(with_obstacle) }
    };
    Ok(pools.into_iter().map(of_pool).collect())
}

/// Returns the pools of the named model, or else those of all models that generate text.
fn chosen_pools<'a>(state: &'a ClusterState, name: &str) -> Result<BTreeSet<&'a ModelId>, Status> {
    if name.is_empty() {
        let generating = state.pools().filter(|pool| pool.spec.task() == ModelTask::Generate);
        return Ok(generating.map(|pool| &pool.key.id).collect());
    }

    let unknown = || {
        status(Reason::UnknownModel, format!("{name} is not served: `helixflow model list` shows the models"))
    };
    let id = ModelId::new(name).map_err(|_| unknown())?;

    // An adapter's prompts go to the replicas of its base.
    let base = state.adapters().get(&id).map(|adapter| &adapter.base);
    let model = base.or_else(|| state.resolve_model(name)).ok_or_else(unknown)?;

    Ok(state.pools().filter(|pool| pool.version.id == *model).map(|pool| &pool.key.id).collect())
}

fn pool_forecast(
    quarters: &[TrafficQuarter],
    caches: Option<&PoolCaches>,
    people: Option<u32>,
) -> Result<CapacityForecast, &'static str> {
    let caches = caches.ok_or(if quarters.is_empty() { NO_TRAFFIC } else { NO_CACHES })?;
    let found = forecast(quarters, caches, people).ok_or(NO_TRAFFIC)?;

    Ok(CapacityForecast {
        replicas: u32::try_from(caches.replicas()).unwrap_or(u32::MAX),
        since_unix_ms: found.since.0,
        requests: found.requests,
        measured_prefill_ratio: found.measured_ratio,
        peak_start_unix_ms: found.peak_start.0,
        peak_people: found.peak_people,
        scenarios: found.scenarios.into_iter().map(scenario_to_wire).collect(),
        ..Default::default()
    })
}

fn scenario_to_wire(scenario: CacheScenario) -> CapacityScenario {
    let (change, host_tier_bytes) = match scenario.change {
        None => (CapacityChange::Unspecified, 0),
        Some(CacheChange::Fp8) => (CapacityChange::Fp8Cache, 0),
        Some(CacheChange::HostTier(size)) => (CapacityChange::HostTier, size.0),
        Some(CacheChange::Replica) => (CapacityChange::Replica, 0),
    };

    CapacityScenario {
        change: change.into(),
        host_tier_bytes,
        cache_tokens: scenario.cache_tokens as u64,
        prefill_ratio: scenario.prefill_ratio,
        peak_load: scenario.peak_load,
        people_that_fit: scenario.people_that_fit,
    }
}
