//! An admin's views of models, and the actions of `helixflow model` and `helixflow logs`.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::IntoResponse;
use futures::StreamExt;
use helixflow_model::GpuRequest;
use helixflow_policy::state::ConsoleRole;
use helixflow_proto::error::{Reason, awaits_pull, invalid_argument, status};
use helixflow_proto::v1::cluster_service_client::ClusterServiceClient;
use helixflow_proto::v1::deployment_service_client::DeploymentServiceClient;
use helixflow_proto::v1::operations_service_client::OperationsServiceClient;
use helixflow_proto::v1::planned_change::Change;
use helixflow_proto::v1::{
    ApplyDeploymentsResponse, Consistency, DeploymentStatus, EditDeploymentRequest, EditKind,
    ListDeploymentsRequest, LogBatch, PlanRequest, PlannedChange, ReadLogsRequest, RemoveModelRequest,
    RestartModelRequest, RollBackDeploymentRequest, ScaleModelRequest,
};
use http::header::CONTENT_TYPE;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::sleep;
use tonic::Status;

use super::routes::{Answer, Call, answer};
use crate::deployment_keys::diff_lines;

/// The existing lines of each log that a reader gets.
const LOG_TAIL: u32 = 500;
/// How often a stream of logs checks that its reader is still signed in.
const SIGN_IN_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The options of `model add` and `model rollout` that the console has. None of them trusts a repository's code.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct ModelForm {
    name: String,
    model: String,
    engine: String,
    image: Option<String>,
    gpus: Option<String>,
    context: Option<u32>,
    replicas: Option<u32>,
    traffic: Option<u32>,
    engine_args: Vec<String>,
    allow_downtime: bool,
    /// The version that the page has shown.
    version: String,
    dry_run: bool,
}

#[derive(Deserialize)]
struct Named {
    name: String,
}

/// The options of `model restart` that the console has.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct RestartForm {
    name: String,
    replicas: Vec<u64>,
    clear_cache: bool,
    max_unavailable: Option<u32>,
    cancel: bool,
}

impl ModelForm {
    /// Returns the edit that the command with these options sends.
    fn into_edit(self, kind: EditKind) -> Result<EditDeploymentRequest, Status> {
        let trusts_code =
            |argument: &String| argument.to_lowercase().replace('_', "-").contains("remote-code");
        if self.engine_args.iter().any(trusts_code) {
            let advice = "the console cannot trust code: use `helixflow model add --trust-remote-code`";
            return Err(status(Reason::NotAllowed, advice));
        }

        let gpus = self.gpus.map(|gpus| gpus.parse::<GpuRequest>()).transpose();
        let gpus = gpus.map_err(|error| invalid_argument("gpus", format!("gpus: {error}")))?;

        Ok(EditDeploymentRequest {
            kind: kind.into(),
            name: self.name,
            model: self.model,
            engine: self.engine,
            image: self.image,
            gpu_thousandths: gpus.map_or(0, GpuRequest::thousandths),
            context: self.context,
            replicas: self.replicas,
            traffic: self.traffic.or(Some(100)),
            engine_args: self.engine_args,
            allow_downtime: self.allow_downtime,
            expected_version: self.version,
            dry_run: self.dry_run,
            ..Default::default()
        })
    }
}

impl Call {
    /// Returns the edit in the page's form. What the console refuses by itself reaches no service, so it is recorded here.
    fn requested_edit(&self, kind: EditKind) -> Result<EditDeploymentRequest, Status> {
        let form: ModelForm = self.visit.parameters()?;
        form.into_edit(kind).map_err(|refusal| self.visit.deny(&self.person, "EditDeployment", refusal))
    }

    async fn deployments(&self, consistency: Consistency) -> Result<Vec<DeploymentStatus>, Status> {
        let request = self.request(ListDeploymentsRequest { consistency: consistency.into() });
        Ok(DeploymentServiceClient::new(self.services.clone())
            .list_deployments(request)
            .await?
            .into_inner()
            .deployments)
    }

    async fn deployment(&self, name: &str) -> Result<Option<DeploymentStatus>, Status> {
        let all = self.deployments(Consistency::Confirmed).await?;
        Ok(all
            .into_iter()
            .find(|status| status.deployment.as_ref().is_some_and(|deployment| deployment.name == name)))
    }

    async fn served(&self, name: &str) -> Result<DeploymentStatus, Status> {
        self.deployment(name)
            .await?
            .ok_or_else(|| status(Reason::UnknownModel, format!("{name} is not served: reload the page")))
    }

    /// Makes an edit. While a node pulls its image, the answer says so, and the page sends the edit again.
    async fn edit(&self, request: EditDeploymentRequest) -> Answer {
        match DeploymentServiceClient::new(self.services.clone()).edit_deployment(self.request(request)).await
        {
            Ok(response) => answer(describe(response.into_inner())),
            Err(error) if awaits_pull(&error) => answer(json!({ "pulling": error.message() })),
            Err(error) => Err(error),
        }
    }
}

fn describe(ApplyDeploymentsResponse { mut deployments, plan }: ApplyDeploymentsResponse) -> Value {
    let applied = deployments.pop().unwrap_or_default();
    let plan = plan.unwrap_or_default();
    let blocked: Vec<String> = plan.blocked.into_iter().map(|model| model.summary).collect();
    let changes = if applied.before.is_some() { diff_lines(&applied) } else { Vec::new() };

    json!({
        "name": applied.name, "changes": changes, "dropped": applied.dropped,
        "version": applied.version_after, "is_new_version": applied.version_before != applied.version_after, "notes": applied.notes,
        "estimates": applied.estimates, "command": applied.command, "moves": plan.moves, "rollouts": plan.rollouts, "blocked": blocked,
    })
}

pub(super) async fn list(call: Call) -> Answer {
    let row = |status: DeploymentStatus| {
        let rollout = status.rollout().as_str_name().trim_start_matches("ROLLOUT_PHASE_").to_lowercase();
        let deployment = status.deployment.unwrap_or_default();
        let canary_percent = deployment.rollout.and_then(|strategy| strategy.canary_percent);

        json!({
            "serving_versions": status.serving_versions, "canary_percent": canary_percent.filter(|_| status.rollout != 0),
            "name": deployment.name, "model": deployment.model, "base": deployment.base, "engine": deployment.engine,
            "replicas": deployment.replicas.unwrap_or(1), "is_autoscaled": deployment.autoscaling.is_some(),
            "ready_replicas": status.ready_replicas, "version": status.version, "previous_version": status.previous_version,
            "rollout": (status.rollout != 0).then_some(rollout), "obstacle": status.obstacle, "rollback_reason": status.rollback_reason,
            "regression": status.regression, "halt_reason": status.halt_reason, "image": deployment.launch.unwrap_or_default().image,
        })
    };
    answer(
        json!({ "models": call.deployments(Consistency::Stale).await?.into_iter().map(row).collect::<Vec<_>>() }),
    )
}

pub(super) async fn add(call: Call) -> Answer {
    call.edit(call.requested_edit(EditKind::Create)?).await
}

pub(super) async fn roll_out(call: Call) -> Answer {
    call.edit(call.requested_edit(EditKind::Rollout)?).await
}

pub(super) async fn resume(call: Call) -> Answer {
    let Named { name } = call.visit.parameters()?;
    call.edit(EditDeploymentRequest {
        kind: EditKind::Change.into(),
        name,
        resume: true,
        ..Default::default()
    })
    .await
}

pub(super) async fn scale(call: Call) -> Answer {
    #[derive(Deserialize)]
    struct Scaling {
        name: String,
        replicas: u32,
    }

    let Scaling { name, replicas } = call.visit.parameters()?;
    let version = call.served(&name).await?.version;
    let request = call.request(ScaleModelRequest { model: name, version, replicas, write: None });
    ClusterServiceClient::new(call.services).scale_model(request).await?;
    answer(json!({}))
}

pub(super) async fn roll_back(call: Call) -> Answer {
    #[derive(Deserialize)]
    struct RollbackForm {
        name: String,
        #[serde(default)]
        allow_downtime: bool,
    }

    let RollbackForm { name, allow_downtime } = call.visit.parameters()?;
    let request = call.request(RollBackDeploymentRequest { name: name.clone() });
    let started = DeploymentServiceClient::new(call.services.clone()).roll_back_deployment(request).await?;
    if !allow_downtime {
        return answer(json!({}));
    }

    // The permission is a part of the rollout, so it can only follow its start.
    call.edit(EditDeploymentRequest {
        kind: EditKind::Change.into(),
        name,
        allow_downtime,
        expected_version: started.into_inner().version,
        ..Default::default()
    })
    .await
}

pub(super) async fn restart(call: Call) -> Answer {
    let RestartForm { name: model, replicas, clear_cache, max_unavailable, cancel } =
        call.visit.parameters()?;
    let request = call.request(RestartModelRequest { model, replicas, clear_cache, max_unavailable, cancel });

    let ordered = OperationsServiceClient::new(call.services).restart_model(request).await?.into_inner();
    answer(json!({ "replicas": ordered.replicas.len() }))
}

pub(super) async fn remove(call: Call) -> Answer {
    let Named { name } = call.visit.parameters()?;
    let mut versions: Vec<_> = call.state.models().keys().filter(|key| key.id.as_str() == name).collect();
    versions.sort_by_key(|key| call.state.added(key));

    let mut versions: Vec<String> = versions.into_iter().map(|key| key.version.clone()).collect();
    if versions.is_empty() {
        // An adapter has no version among the models.
        versions.push(call.served(&name).await?.version);
    }

    let removals =
        versions.into_iter().map(|version| RemoveModelRequest { model: name.clone(), version, write: None });
    let removals = removals.collect::<Vec<_>>();
    let mut client = ClusterServiceClient::new(call.services.clone());

    // If the last version must stay, so do the others.
    if removals.len() > 1 {
        let changes = removals
            .iter()
            .map(|removal| PlannedChange { change: Some(Change::RemoveModel(removal.clone())) })
            .collect();
        client.plan(call.request(PlanRequest { changes })).await?;
    }

    for removal in removals {
        client.remove_model(call.request(removal)).await?;
    }

    answer(json!({}))
}

/// Streams one line of JSON for each batch of lines, until the sign-in ends.
pub(super) async fn logs(call: Call) -> Answer {
    let Named { name } = call.visit.parameters()?;
    let request = call.request(ReadLogsRequest {
        model: name,
        node: None,
        tail: LOG_TAIL,
        follow: true,
        before_requests: false,
    });

    let batches = OperationsServiceClient::new(call.services).read_logs(request).await?.into_inner();
    let console = Arc::clone(&call.visit.console);
    let sign_in_digest = call.sign_in_digest;
    let ended = async move {
        let is_admin = || {
            let person = console.signed_in(&console.state(), sign_in_digest);
            person.is_some_and(|person| person.role == ConsoleRole::Admin)
        };

        while is_admin() && !console.stop.is_cancelled() {
            sleep(SIGN_IN_CHECK_INTERVAL).await;
        }
    };

    let lines = batches.take_until(ended).map(|batch| {
        let batch = batch
            .unwrap_or_else(|error| LogBatch { warning: error.message().to_owned(), ..Default::default() });
        Ok::<_, Infallible>(format!("{}\n", json!(batch)))
    });
    Ok(([(CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(lines)).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_form_trusts_code() {
        let edit =
            |form: Value| serde_json::from_value::<ModelForm>(form).ok()?.into_edit(EditKind::Rollout).ok();

        assert!(edit(json!({ "model": "owner/b", "engine_args": ["--seed=1"] })).is_some());
        assert_eq!(edit(json!({ "model": "owner/b", "trust_remote_code": "commit" })), None);
        assert_eq!(edit(json!({ "model": "owner/b", "engine_args": ["--trust_remote_code"] })), None);
    }
}
