//! The invariants of the replicated state: [`check`] lists every violation.
//!
//! It deliberately shares no code with `apply`: it counts layers one by one, where `apply` compares ranges, so that
//! one mistake cannot hide another. Tests and simulations run it after every entry. It changes and repairs nothing.

mod members;
mod replicas;
mod tenants;
#[cfg(test)]
mod tests;

use std::fmt::Display;

use helixflow_model::{Epoch, ModelId, PoolRole};

use crate::state::{
    ClusterState, MAX_COORDINATORS, MAX_KEYS, MAX_MODELS, MAX_NODES, MAX_REPLICAS, MAX_SESSIONS, MAX_TENANTS,
    ModelKey, ReplicaPool,
};

/// A violated invariant, as a sentence that begins with the record that violates it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation(pub String);

/// Returns every violated invariant; none for a state that `apply` can reach.
pub fn check(state: &ClusterState) -> Vec<Violation> {
    let mut violations = Vec::new();
    check_whole(state, &mut violations);
    members::check(state, &mut violations);
    replicas::check(state, &mut violations);
    check_deployments(state, &mut violations);
    tenants::check(state, &mut violations);
    violations
}

impl Violation {
    fn of(record: impl Display, problem: impl Display) -> Self {
        Self(format!("{record}: {problem}"))
    }
}

/// Checks the limits, the epochs, the bootstrap and the models' keys.
fn check_whole(state: &ClusterState, violations: &mut Vec<Violation>) {
    let mut add = |problem| violations.push(Violation::of("the cluster's state", problem));
    let counts = [
        (state.coordinators.len(), MAX_COORDINATORS),
        (state.nodes.len(), MAX_NODES),
        (state.pools().count(), MAX_MODELS),
        (state.replicas.len(), MAX_REPLICAS),
        (state.tenants.size(), MAX_TENANTS),
        (state.keys().size(), MAX_KEYS),
        (state.sessions.size(), MAX_SESSIONS),
    ];

    for (count, limit) in counts {
        if count > limit {
            add(over_limit(count, limit));
        }
    }

    if state.identity.is_none() && counts.iter().any(|(count, _)| *count > 0) {
        add("it has members or models before the bootstrap".to_owned());
    }

    if state.changed > state.epoch {
        add(invalid_epoch(state.changed));
    }

    for ReplicaPool { key, version, role, spec } in state.pools() {
        if *key != ModelKey::of(spec) {
            violations.push(Violation(format!("{key} is stored under the key of another model")));
        }

        let is_paired = |other: ReplicaPool<'_>| {
            other.spec.sha256 == spec.sha256 && (other.spec.replicas == 0) == (spec.replicas == 0)
        };

        let partner =
            state.pool_of(version, if role == PoolRole::Main { PoolRole::Prefill } else { PoolRole::Main });
        if spec.launch.prefill.is_some() != partner.is_some_and(is_paired) {
            violations.push(Violation::of(key, "its prefill and decode replicas do not match"));
        }

        for alias in spec.aliases.iter().filter(|alias| state.resolve_model(alias) != Some(&spec.id)) {
            violations.push(Violation::of(key, format!("its alias {alias} names another model")));
        }
    }

    for (key, added) in &state.added {
        if *added > state.epoch || !state.models.contains_key(key) {
            violations.push(Violation::of(key, invalid_epoch(*added)));
        }
    }

    for key in state.settings.versions.keys().filter(|key| !state.models.contains_key(key)) {
        violations.push(Violation::of(key, "it has settings, but is not served"));
    }

    for tenant in state.settings.tenants.keys().filter(|tenant| !state.tenants.contains_key(tenant)) {
        violations.push(Violation::of(tenant, "it has settings, but does not exist"));
    }

    for node in state.settings.nodes.keys().filter(|node| !state.nodes.contains_key(node)) {
        violations.push(Violation::of(node, "it has settings, but is not a member"));
    }
}

/// Checks that each deployment has its versions and each adapter its base, and that their aliases are their own.
fn check_deployments(state: &ClusterState, violations: &mut Vec<Violation>) {
    for (name, adapter) in &state.adapters {
        let is_model = |id: &ModelId| state.models.keys().any(|key| key.id == *id);
        if is_model(name)
            || !is_model(&adapter.base)
            || adapter.aliases.iter().any(|alias| state.resolve_model(alias) != Some(name))
        {
            violations
                .push(Violation::of(name, "the adapter lacks its base, or has the name of another model"));
        }
    }

    for (name, deployment) in &state.deployments {
        let previous = deployment.previous.iter().map(|previous| &previous.version);
        for version in previous.chain([&deployment.version]) {
            if !state.models.contains_key(&ModelKey { id: name.clone(), version: version.clone() }) {
                violations
                    .push(Violation::of(name, format!("its deployment names the unknown version {version}")));
            }
        }

        for alias in deployment.spec.aliases.iter().filter(|alias| state.resolve_model(alias) != Some(name)) {
            violations.push(Violation::of(name, format!("its alias {alias} names another model")));
        }
    }
}

fn over_limit(count: usize, limit: usize) -> String {
    format!("{count} entries exceed the limit of {limit}")
}

/// An epoch above the last applied index, or in the wrong order.
fn invalid_epoch(epoch: Epoch) -> String {
    format!("{epoch} is not applied yet, or in the wrong order")
}

fn unallocated_id(last: u64) -> String {
    format!("its id was never allocated: the last one was {last}")
}
