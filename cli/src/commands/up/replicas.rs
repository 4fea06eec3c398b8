//! Determines from a cluster's status whether its models are ready, still starting, or cannot be served. Pure.

use std::collections::BTreeSet;

use helixflow_proto::v1::{Duty, ModelSpec, ModelStatus, NodeStatus, ReplicaStatus, StatusResponse};

/// The state of one model, or of several together.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ModelState {
    /// Some replicas are not ready yet.
    Waiting,
    /// All replicas that can be placed have started.
    Ready,
    /// No replica is ready or about to be, for this reason.
    Failed(String),
}

impl ModelState {
    /// The state of a model, or of all models, as all coordinators report it; `None` for one that does not answer.
    pub(crate) fn at_all(responses: &[Option<StatusResponse>], wanted: Option<&ModelSpec>) -> Self {
        let state = |response: &Option<StatusResponse>| {
            response.as_ref().map_or(Self::Waiting, |status| Self::of(status, wanted))
        };
        let states: Vec<Self> = responses.iter().map(state).collect();
        let failed = states.iter().find(|state| matches!(state, Self::Failed(_)));
        let open = states.iter().find(|state| **state != Self::Ready);
        failed.or(open).cloned().unwrap_or(Self::Ready)
    }

    /// The state of a version of a model, or of all models.
    fn of(status: &StatusResponse, wanted: Option<&ModelSpec>) -> Self {
        let is_wanted = |model: &&ModelStatus| {
            let is = |wanted: &ModelSpec| {
                model
                    .model
                    .as_ref()
                    .is_some_and(|spec| spec.id == wanted.id && spec.version == wanted.version)
            };
            wanted.is_none_or(is)
        };
        let models: Vec<&ModelStatus> = status.models.iter().filter(is_wanted).collect();

        // A version that a rollout replaced is kept without replicas.
        let with_replicas =
            models.iter().filter(|described| described.model.as_ref().is_none_or(|spec| spec.replicas > 0));
        let states: Vec<Self> = with_replicas.map(|described| of_version(status, described)).collect();
        if models.is_empty() || states.contains(&Self::Waiting) {
            return Self::Waiting;
        }

        if states.is_empty() || states.contains(&Self::Ready) {
            return Self::Ready;
        }

        let reasons = states.into_iter().filter_map(|state| match state {
            Self::Failed(reason) => Some(reason),
            Self::Waiting | Self::Ready => None,
        });
        Self::Failed(reasons.collect::<Vec<_>>().join("\n"))
    }
}

/// The ids of the models with a ready replica.
pub(crate) fn ready_models(status: &StatusResponse) -> BTreeSet<String> {
    let serving = status.models.iter().filter(|model| model.ready_replicas() > 0);
    serving.map(|model| id_of(model).to_owned()).collect()
}

fn id_of(model: &ModelStatus) -> &str {
    model.model.as_ref().map_or("", |spec| &spec.id)
}

fn of_version(status: &StatusResponse, model: &ModelStatus) -> ModelState {
    let Some(spec) = &model.model else { return ModelState::Waiting };
    let count = |matches: fn(&ReplicaStatus) -> bool| {
        model.replicas.iter().filter(|replica| replica.status.as_ref().is_some_and(matches)).count()
    };

    // The cluster must come up with a replica that needs an admin too, or nobody could repair it.
    let started = count(|status| status.is_ready || status.needs_admin);
    let failed = count(ReplicaStatus::has_failed);

    let is_placing = started < spec.replicas as usize && model.shortfall.is_none();
    if started + failed < model.replicas.len() || is_placing {
        return ModelState::Waiting;
    }
    if started > 0 {
        return ModelState::Ready;
    }

    // GPUs that are hot now take replicas again once they have cooled.
    let is_hot = |node: &NodeStatus| node.heat.is_some_and(|heat| heat.duty() != Duty::Full);
    if status.nodes.iter().any(is_hot) {
        return ModelState::Waiting;
    }

    let reports = status.nodes.iter().flat_map(|node| &node.replicas);
    let failures = reports.filter(|replica| replica.model == spec.id && replica.version == spec.version);
    let details: BTreeSet<&str> = failures
        .filter(|replica| !replica.detail.is_empty())
        .map(|replica| replica.detail.as_str())
        .collect();
    let details = details.into_iter().map(|detail| format!("\n  {detail}")).collect::<String>();

    let shortfall = model.shortfall.clone().unwrap_or_default();
    let hint = if shortfall.lacks_memory {
        ", or shorten the model's context with --model and --context N"
    } else {
        "; --model names another model"
    };
    ModelState::Failed(format!("{}{hint}{details}", shortfall.message))
}

#[cfg(test)]
mod tests {
    use helixflow_proto::v1::{Fence, PlacedReplica, ReplicaPhase, ReplicaReport, Shortfall};

    use super::*;

    /// A cluster with models whose only replica is in this phase, if it is placed, and these shortfalls.
    fn status(models: &[(&str, Option<ReplicaPhase>)], shortfalls: &[&str]) -> StatusResponse {
        let mut status = StatusResponse { nodes: vec![NodeStatus::default()], ..Default::default() };
        for (number, (id, phase)) in (1..).zip(models) {
            let fence = Some(Fence { replica: number, generation: 1 });
            let spec = ModelSpec {
                id: (*id).to_owned(),
                version: "1".to_owned(),
                replicas: 1,
                ..Default::default()
            };

            let is_ready = *phase == Some(ReplicaPhase::Ready);
            let placed = phase.map(|phase| {
                let phase = if phase == ReplicaPhase::Failed { "failed" } else { "starting" }.to_owned();
                let status = Some(ReplicaStatus { phase, is_ready, ..Default::default() });
                PlacedReplica { fence, status, ..Default::default() }
            });

            let shortfall = shortfalls.iter().find(|text| text.starts_with(id));
            status.models.push(ModelStatus {
                model: Some(spec),
                replicas: placed.into_iter().collect(),
                ready_replicas: Some(is_ready.into()),
                shortfall: shortfall
                    .map(|text| Shortfall { message: (*text).to_owned(), lacks_memory: true }),
                ..Default::default()
            });

            status.nodes[0].replicas.extend(phase.map(|phase| ReplicaReport {
                fence,
                model: (*id).to_owned(),
                version: "1".to_owned(),
                phase: phase.into(),
                detail: if phase == ReplicaPhase::Failed { "a tensor is missing" } else { "" }.to_owned(),
                ..Default::default()
            }));
        }

        status
    }

    /// The only version of the model with this id.
    fn model(id: &str) -> ModelSpec {
        ModelSpec { id: id.to_owned(), version: "1".to_owned(), ..Default::default() }
    }

    #[test]
    fn a_model_is_waited_for_until_it_is_ready_or_cannot_be_served() {
        let lacks = "a version 1 lacks 1 of 1 replicas: it needs 98 GB";
        for (phase, shortfalls, expected) in [
            (None, &[][..], "Waiting"),
            (Some(ReplicaPhase::Loading), &[], "Waiting"),
            (Some(ReplicaPhase::Ready), &[], "Ready"),
            (Some(ReplicaPhase::Failed), &[], "Waiting"),
            (None, &[lacks], "--context N"),
            (Some(ReplicaPhase::Failed), &[lacks], "a tensor is missing"),
        ] {
            let state = ModelState::of(&status(&[("a", phase)], shortfalls), Some(&model("a")));
            assert!(format!("{state:?}").contains(expected), "{phase:?}: {state:?}");
        }
    }

    #[test]
    fn a_model_that_cannot_be_served_does_not_hold_up_another_one() {
        let lacks = ["b version 1 lacks 1 of 1 replicas: it failed"];
        let both = status(&[("a", Some(ReplicaPhase::Ready)), ("b", Some(ReplicaPhase::Failed))], &lacks);
        assert_eq!(ModelState::of(&both, Some(&model("a"))), ModelState::Ready);
        assert!(matches!(ModelState::of(&both, Some(&model("b"))), ModelState::Failed(_)));
        assert_eq!(ModelState::of(&both, None), ModelState::Ready);
        assert_eq!(ready_models(&both), BTreeSet::from(["a".to_owned()]));

        let loading = status(&[("a", Some(ReplicaPhase::Ready)), ("b", Some(ReplicaPhase::Loading))], &[]);
        assert_eq!(ModelState::of(&loading, Some(&model("a"))), ModelState::Ready);
        assert_eq!(ModelState::of(&loading, None), ModelState::Waiting);
        assert_eq!(ModelState::at_all(&[Some(both), None], None), ModelState::Waiting);
    }
}
