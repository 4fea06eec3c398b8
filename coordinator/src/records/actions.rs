//! The audited admin calls, and an allowlist of their recorded arguments, so that no secret reaches the audit log.

use helixflow_gateway::shorten;
use helixflow_model::{ImageName, LaunchOptions};
use helixflow_proto::v1::{self, WriteId};
use prost::Message;
use serde_json::{Value, json};

use crate::access::id_and_end;

/// What a call does.
#[derive(Debug, Default)]
pub(super) struct Action {
    /// The tenant that it concerns.
    pub(super) tenant: String,
    pub(super) details: Value,
    /// The name of the person whom it concerns.
    pub(super) person: Option<String>,
    /// Whether it takes effect once, however often it is sent.
    pub(super) is_numbered: bool,
}

impl Action {
    pub(super) fn new(details: Value) -> Self {
        Self { details, ..Self::default() }
    }

    pub(super) fn of(self, tenant: String) -> Self {
        Self { tenant, ..self }
    }

    fn numbered(self, write: Option<WriteId>) -> Self {
        Self { is_numbered: write.is_some(), ..self }
    }
}

/// Reads the action from the message of a call; `None` if that is malformed.
pub(super) type Describe = fn(&[u8]) -> Option<Action>;

macro_rules! actions {
    ($($method:literal, $request:ident: $message:ident => $action:expr;)*) => {
        &[$(($method, |bytes| v1::$message::decode(bytes).ok().map(|$request| $action))),*]
    };
}

#[rustfmt::skip]
const ACTIONS: &[(&str, Describe)] = actions! {
    "Bootstrap", r: BootstrapRequest => Action::new(json!({ "raft": r.raft }));
    "AddModel", r: AddModelRequest => add_model(r);
    "ScaleModel", r: ScaleModelRequest => Action::new(json!({ "model": r.model, "version": r.version, "replicas": r.replicas })).numbered(r.write);
    "RemoveModel", r: RemoveModelRequest => Action::new(json!({ "model": r.model, "version": r.version })).numbered(r.write);
    "SetTraffic", r: SetTrafficRequest => Action::new(json!({ "model": r.model, "version": r.version, "percent": r.percent })).numbered(r.write);
    "ApplyDeployments", r: ApplyDeploymentsRequest => apply_deployments(&r);
    "EditDeployment", r: EditDeploymentRequest => edit_deployment(&r);
    "RollBackDeployment", r: RollBackDeploymentRequest => Action::new(json!({ "model": r.name }));
    "SetRecipe", r: SetRecipeRequest => Action::new(json!({ "recipe": shorten(&r.name, 64), "removed": r.recipe.is_none() }));
    "SetScheduling", r: SetSchedulingRequest => Action::new(json!({ "node": r.node, "duty": short(r.duty().as_str_name(), "DUTY_"), "force": r.force })).numbered(r.write);
    "SetPowerBudgets", r: SetPowerBudgetsRequest => Action::new(json!({ "watts": r.watts }));
    "CancelAnyBatch", r: BatchRequest => Action::new(json!({ "batch": shorten(&r.id, 64) }));
    "AdoptBatchFiles", _r: AdoptBatchFilesRequest => Action::default();
    "StopUnknownEngines", r: StopUnknownEnginesRequest => Action::new(json!({ "replicas": r.replicas.iter().take(64).collect::<Vec<_>>() }));
    "LiftBlocks", r: LiftBlocksRequest => Action::new(json!({ "blocks": r.ids.iter().take(64).map(|id| shorten(id, 32)).collect::<Vec<_>>() }));
    "RestartModel", r: RestartModelRequest => Action::new(json!({ "model": shorten(&r.model, 128), "replicas": r.replicas.iter().take(64).collect::<Vec<_>>(), "clear_cache": r.clear_cache, "max_unavailable": r.max_unavailable, "cancel": r.cancel }));
    "RecoverAdmin", r: RecoverAdminRequest => Action::new(json!({ "name": shorten(&r.name, 128), "user": shorten(&r.user, 64) }));
    "TestNotifications", _r: TestNotificationsRequest => Action::default();
    "RemoveNode", r: RemoveNodeRequest => Action::new(json!({ "node": r.node }));
    "FetchWeights", r: WeightsRequest => Action::new(json!({ "model": shorten(&r.model, 128), "nodes": r.nodes.iter().take(64).collect::<Vec<_>>() }));
    "PruneWeights", r: WeightsRequest => Action::new(json!({ "model": shorten(&r.model, 128), "nodes": r.nodes.iter().take(64).collect::<Vec<_>>(), "all": r.all }));
    "ReadLogs", r: ReadLogsRequest => Action::new(json!({ "model": shorten(&r.model, 128), "node": r.node }));
    "DescribeProcess", r: DescribeProcessRequest => Action::new(json!({ "node": r.node }));
    "KillEngine", r: KillEngineRequest => Action::new(json!({ "replica": r.replica }));
    "RecheckGpus", r: RecheckGpusRequest => Action::new(json!({ "node": r.node, "gpu": shorten(&r.gpu, 128) }));
    "SetRegionStatus", r: SetRegionStatusRequest => Action::new(json!({ "region": r.region, "status": short(r.status().as_str_name(), "REGION_STATUS_") })).numbered(r.write);
    "PutTenant", r: PutTenantRequest => Action::new(json!({ "display_name": r.display_name })).of(r.tenant).numbered(r.write);
    "RemoveTenant", r: RemoveTenantRequest => Action::default().of(r.tenant).numbered(r.write);
    "PutKey", r: PutKeyRequest => Action::new(json!({ "key": r.id, "expires_unix_ms": r.expires_unix_ms, "read_only": r.read_only })).of(r.tenant).numbered(r.write);
    "RemoveKey", r: RemoveKeyRequest => Action::new(json!({ "key": r.id })).numbered(r.write);
    "RestrictTenant", r: RestrictTenantRequest => Action::new(json!({ "regions": r.regions, "max_staleness_s": r.max_staleness_s, "max_priority": r.max_priority })).of(r.tenant);
    "SetQuotas", r: SetQuotasRequest => Action::new(json!({ "quotas": r.quotas })).of(r.tenant);
    "AddCoordinator", r: AddCoordinatorRequest => Action::new(json!({ "raft": r.raft, "observer": r.observer }));
    "RemoveCoordinator", r: RemoveCoordinatorRequest => Action::new(json!({ "coordinator": r.id }));
    "TransferLeader", r: TransferLeaderRequest => Action::new(json!({ "to": r.to }));
    "SetLeaderRegions", r: SetLeaderRegionsRequest => Action::new(json!({ "regions": r.regions }));
    "Backup", _r: BackupRequest => Action::default();
    "Join", r: JoinRequest => Action::new(json!({ "name": r.name, "region": r.region }));
    "Enroll", r: EnrollRequest => Action::new(json!({ "role": r.role, "name": r.name, "region": r.region }));
    "CreateJoinToken", r: CreateJoinTokenRequest => Action::new(json!({ "role": r.role, "region": r.region, "uses": r.uses, "life_s": r.life_s, "name": r.name }));
    "RevokeJoinToken", r: RevokeJoinTokenRequest => Action::new(json!({ "token": shorten(&r.id, TOKEN_ID_BYTES) }));
    "IssueAccessToken", r: IssueAccessTokenRequest => Action::new(json!({ "user": r.user, "life_s": r.life_s })).of(r.tenant);
    "RevokeAccessToken", r: RevokeAccessTokenRequest => Action::new(json!({ "token": access_token_id(&r.token) }));
    "RevokeCertificates", r: RevokeCertificatesRequest => Action::new(json!({ "role": r.role, "name": r.name }));
    "CreateSignInLink", r: CreateSignInLinkRequest => Action::new(json!({ "user": r.name, "role": r.role })).of(r.tenant);
    "RevokePerson", r: RevokePersonRequest => Action { person: Some(r.name.clone()), ..Action::new(json!({ "user_sha256": sha256(&r.name) })) };
    "CloseCluster", _r: CloseClusterRequest => Action::default();
    "AddAuthority", r: AddAuthorityRequest => Action::new(json!({ "own": !r.certificate.is_empty(), "certificate_life_s": r.certificate_life_s }));
    "ReadRecords", r: ReadRecordsRequest => read_records(r);
    "FindTenant", r: FindTenantRequest => Action::new(json!({ "tenant_sha256": sha256(&r.tenant), "export_answers": r.export_answers }));
    "EraseTenant", r: EraseTenantRequest => Action::new(json!({ "tenant_sha256": sha256(&r.tenant) }));
    "CollectEvidence", r: CollectEvidenceRequest => Action::new(json!({ "previous_report": shorten(&r.previous_report, 64) }));
};

/// The length of a join token's id. A whole token that is given by mistake must not be recorded.
const TOKEN_ID_BYTES: usize = 8;
/// The most deployments that fit into one record.
const MAX_DEPLOYMENTS: usize = 16;

/// Returns the method of a path and how to describe its calls, if those are actions.
pub(super) fn find(path: &str) -> Option<(&'static str, Describe)> {
    let (_, method) = path.strip_prefix("/helixflow.v1.")?.split_once('/')?;
    ACTIONS.iter().find(|(name, _)| *name == method).copied()
}

/// Whoever knows the name of an erased tenant or of one of its users can find the action by this.
fn sha256(name: &str) -> String {
    format!("{:?}", crate::certificates::digest_of(name))
}

fn add_model(request: v1::AddModelRequest) -> Action {
    let model = request.model.unwrap_or_default();
    let details = json!({
        "model": model.id, "version": model.version, "sha256": model.sha256, "replicas": model.replicas,
        "regions": request.regions, "traffic_percent": request.traffic_percent,
    });
    Action::new(details).numbered(request.write)
}

/// Leaves out what may be secret or personal: the query of a URL, the values of engine arguments, and the names of tenants.
fn apply_deployments(request: &v1::ApplyDeploymentsRequest) -> Action {
    let describe = |deployment: &v1::Deployment| {
        let launch = LaunchOptions::from(deployment.launch.clone().unwrap_or_default());
        let mut details = json!({
            "name": shorten(&deployment.name, 128), "model": shorten(deployment.model.split('?').next().unwrap_or_default(), 160),
            "replicas": deployment.replicas, "priority": deployment.priority, "tenants": deployment.tenants.len(),
            "engine_flags": shorten(&launch.flags().collect::<Vec<_>>().join(" "), 96),
        });

        if let Some(revision) = &launch.trust_remote_code {
            details["trust_remote_code"] = json!(shorten(revision, 64));
        }
        if let Some(image) = &launch.image {
            details["image"] = json!(image_name(image));
        }

        details
    };
    let deployments: Vec<Value> = request.deployments.iter().take(MAX_DEPLOYMENTS).map(describe).collect();

    let mut details = json!({ "deployments": deployments, "count": request.deployments.len(), "prune": request.prune, "dry_run": request.dry_run });
    if request.skip_quick_checks {
        details["skip_quick_checks"] = json!(true);
    }

    Action::new(details)
}

/// Records the settings that an edit names, without what [`apply_deployments`] leaves out.
fn edit_deployment(request: &v1::EditDeploymentRequest) -> Action {
    let launch = LaunchOptions { engine_args: request.engine_args.clone(), ..LaunchOptions::default() };

    let mut details = json!({
        "name": shorten(&request.name, 128),
        "model": shorten(request.model.split('?').next().unwrap_or_default(), 160),
        "engine": shorten(&request.engine, 64),
        "image": request.image.as_deref().map(image_name),
        "engine_flags": shorten(&launch.flags().collect::<Vec<_>>().join(" "), 96),
        "trust_remote_code": shorten(&request.trust_remote_code, 64),
        "replicas": request.replicas,
        "min_replicas": request.min_replicas,
        "max_replicas": request.max_replicas,
        "traffic": request.traffic,
        "allow_downtime": request.allow_downtime.then_some(true),
        "skip_quick_checks": request.skip_quick_checks.then_some(true),
        "resume": request.resume.then_some(true),
        "dry_run": request.dry_run,
    });

    if let Some(named) = details.as_object_mut() {
        named.retain(|_, value| !value.is_null() && *value != "");
    }

    Action::new(details)
}

/// A text that is no image's name may be an address with a password.
fn image_name(image: &str) -> String {
    let is_name = image.is_empty() || ImageName::parse(image).is_ok();
    if is_name { shorten(image, 200).to_string() } else { "invalid".to_owned() }
}

/// Returns the id of an access token that is given whole, or by that id.
fn access_token_id(token: &str) -> Option<String> {
    let (id, ends) = id_and_end(token.to_owned()).ok()?;
    // Any other text may be a secret that was pasted by mistake.
    (ends.is_some() || id.bytes().all(|digit| digit.is_ascii_hexdigit())).then_some(id)
}

fn read_records(request: v1::ReadRecordsRequest) -> Action {
    let details = json!({
        "kind": short(request.kind().as_str_name(), "RECORD_KIND_"), "since_unix_ms": request.since_unix_ms, "until_unix_ms": request.until_unix_ms,
    });
    Action::new(details).of(request.tenant)
}

/// Returns a value's name in protobuf without that of its enum.
fn short(name: &str, prefix: &str) -> String {
    name.trim_start_matches(prefix).to_lowercase()
}

#[cfg(test)]
mod tests {
    use prost_types::FileDescriptorSet;

    use super::*;

    /// What changes nothing, and what nodes and coordinators call by themselves.
    const NO_ACTIONS: [&str; 28] = [
        "CheckReplicas",
        "ListRestarts",
        "ListBlocks",
        "ForecastCapacity",
        "ListPeople",
        "DescribeBinary",
        "ListAllBatches",
        "ListEvents",
        "ListWeights",
        "ListUnreadyModels",
        "DescribeHealth",
        "ListDeployments",
        "ListRecipes",
        "Status",
        "JoinNode",
        "WatchNode",
        "Plan",
        "OpenSession",
        "GetTenant",
        "ListKeys",
        "ListTenants",
        "ListCoordinators",
        "Renew",
        "WatchTrust",
        "ListJoinTokens",
        "ReadEntries",
        "Inspect",
        "ReadGpuRecording",
    ];

    #[test]
    fn every_call_that_changes_something_is_an_action() {
        let files = FileDescriptorSet::decode(helixflow_proto::DESCRIPTORS).expect("descriptors").file;
        let services = files.iter().flat_map(|file| &file.service);
        let audited = services.filter(|service| {
            [
                "ClusterService",
                "ConsoleService",
                "DeploymentService",
                "IdentityService",
                "OperationsService",
                "RecordService",
                "ComplianceService",
            ]
            .contains(&service.name())
        });

        let methods: Vec<_> =
            audited.flat_map(|service| &service.method).map(|method| method.name()).collect();
        for method in &methods {
            let is_action = find(&format!("/helixflow.v1.ClusterService/{method}")).is_some();
            assert_ne!(
                is_action,
                NO_ACTIONS.contains(method),
                "{method}: describe it, or list it as no action"
            );
        }

        assert_eq!(methods.len(), ACTIONS.len() + NO_ACTIONS.len());
    }
}
