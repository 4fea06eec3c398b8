//! Authorization: the permissions that each method requires. The table lists every method of every service.
//!
//! After a change to the table, `make reference` updates the Helm chart's Istio policy.

use helixflow_model::{Peer, Role};
use tonic::Status;

use crate::error::{Reason, status};

/// A kind of caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Caller {
    Coordinator,
    Node,
    Operator,
    /// A client with an API key, or a program of another user on the server's machine.
    Client,
    /// Somebody on an encrypted connection.
    Anonymous,
    /// Somebody on a connection that is not encrypted.
    Unencrypted,
}

use Caller::{Anonymous, Client, Coordinator, Node, Operator, Unencrypted};

const ANYBODY: &[Caller] = &[Coordinator, Node, Operator, Client, Anonymous, Unencrypted];
const CLIENTS: &[Caller] = &[Client, Operator, Coordinator];
const HOLDERS_OF_CERTIFICATES: &[Caller] = &[Coordinator, Node, Operator];

/// The callers of some methods of a service.
struct Row {
    service: &'static str,
    callers: &'static [Caller],
    methods: &'static [&'static str],
}

const fn row(service: &'static str, callers: &'static [Caller], methods: &'static [&'static str]) -> Row {
    Row { service, callers, methods }
}

#[rustfmt::skip]
const TABLE: [Row; 50] = [
    row("helixflow.v1.InferenceService", CLIENTS, &["Generate", "Chat", "Resume", "Tokenize", "CountTokens", "ListModels", "Embed", "Rerank", "Explain"]),
    row("inference.GRPCInferenceService", CLIENTS, &["ModelInfer", "ModelStreamInfer", "ModelReady", "ModelMetadata", "RepositoryIndex"]),
    row("inference.GRPCInferenceService", ANYBODY, &["ServerLive", "ServerReady", "ServerMetadata"]),
    row("grpc.health.v1.Health", ANYBODY, &["Check", "Watch", "List"]),
    row("grpc.reflection.v1.ServerReflection", ANYBODY, &["ServerReflectionInfo"]),
    row("grpc.reflection.v1alpha.ServerReflection", ANYBODY, &["ServerReflectionInfo"]),
    row("helixflow.v1.ShardService", &[Coordinator], &["Generate", "Tokenize", "Embed", "Transcribe", "UpdateHandover"]),
    row("helixflow.v1.BatchService", CLIENTS, &["CreateBatch", "GetBatch", "ListBatches", "CancelBatch", "ReadFile"]),
    row("helixflow.v1.BatchPartService", &[Coordinator], &["PutPart", "GetPart"]),
    row("helixflow.v1.ResponseService", &[Coordinator], &["FindResponse"]),
    row("helixflow.v1.ExplanationService", &[Coordinator], &["FindExplanation"]),
    row("helixflow.v1.EngineNetworkService", &[Coordinator], &["ListNetworkedEngines"]),
    row("helixflow.v1.EngineNetworkService", &[Node], &["ListAddresses"]),
    row("helixflow.v1.InspectionService", &[Coordinator], &["Inspect", "FindEngine", "PrepareImage"]),
    row("helixflow.v1.PipelineService", &[Node], &["Compute"]),
    row("helixflow.v1.PrefillService", &[Node], &["Prefill"]),
    row("helixflow.v1.GroupService", &[Node], &["Sync", "StageAdapter"]),
    row("helixflow.v1.WeightService", &[Node], &["Read", "Locate"]),
    row("helixflow.v1.KvCacheService", &[Coordinator], &["Describe", "Erase"]),
    row("helixflow.v1.WeightCacheService", &[Coordinator], &["List", "Fetch", "Prune"]),
    row("helixflow.v1.TelemetryService", &[Node], &["Report"]),
    row("helixflow.v1.DigestService", &[Coordinator], &["Tell", "ListSilence"]),
    row("helixflow.v1.QuotaService", &[Coordinator], &["ShareQuotas"]),
    row("helixflow.v1.RecordService", &[Coordinator], &["ReadEntries"]),
    row("helixflow.v1.RecordService", &[Operator], &["ReadRecords"]),
    row("helixflow.v1.ComplianceService", &[Coordinator], &["Inspect"]),
    row("helixflow.v1.ComplianceService", &[Operator], &["FindTenant", "EraseTenant", "CollectEvidence"]),
    row("helixflow.v1.PlacementService", &[Coordinator], &["ListShortfalls", "Plan", "PlanCommand", "ReportDemand"]),
    row("helixflow.v1.RaftService", &[Coordinator], &["Describe", "PreVote", "Vote", "Append", "Snapshot", "TransferLeader", "Propose", "ReadIndex", "Change"]),
    row("helixflow.v1.ClusterService", &[Node], &["JoinNode", "WatchNode"]),
    row("helixflow.v1.ClusterService", &[Operator, Coordinator], &["Status", "ListCoordinators", "AddCoordinator"]),
    row("helixflow.v1.ClusterService", &[Operator], &[
        "Bootstrap", "AddModel", "ScaleModel", "RemoveModel", "SetTraffic", "SetScheduling", "SetRegionStatus", "Plan", "OpenSession",
        "PutTenant", "RemoveTenant", "GetTenant", "PutKey", "RemoveKey", "ListKeys", "ListTenants", "RestrictTenant", "SetQuotas", "RemoveCoordinator", "TransferLeader", "SetLeaderRegions", "Backup",
    ]),
    row("helixflow.v1.OperationsService", &[Operator], &["ListEvents", "ReadLogs", "RemoveNode", "SetPowerBudgets", "ListWeights", "FetchWeights", "PruneWeights"]),
    row("helixflow.v1.OperationsService", &[Operator], &["ListAllBatches", "CancelAnyBatch", "AdoptBatchFiles", "DescribeProcess", "KillEngine", "TestNotifications"]),
    row("helixflow.v1.OperationsService", &[Operator], &["StopUnknownEngines", "ListBlocks", "LiftBlocks", "RestartModel", "ListRestarts", "CheckReplicas"]),
    row("helixflow.v1.OperationsService", &[Operator], &["RecheckGpus", "ReadGpuRecording", "ForecastCapacity"]),
    row("helixflow.v1.OperationsService", &[Coordinator], &["DescribeHealth"]),
    row("helixflow.v1.OperationsService", &[Node], &["ListUnreadyModels"]),
    row("helixflow.v1.EngineLogService", &[Coordinator], &["Read"]),
    row("helixflow.v1.NodeDiagnosticsService", &[Coordinator], &["Describe", "KillEngine", "RecheckGpus", "ReadGpuRecording"]),
    row("helixflow.v1.ModelService", &[Operator], &["Describe"]),
    row("helixflow.v1.DeploymentService", &[Operator], &["ApplyDeployments", "EditDeployment", "ListDeployments", "RollBackDeployment", "SetRecipe", "ListRecipes"]),
    row("helixflow.v1.ConsoleService", &[Operator], &["CreateSignInLink", "ListPeople", "RevokePerson"]),
    row("helixflow.v1.AuthorityService", ANYBODY, &["ProveAuthorities"]),
    row("helixflow.v1.IdentityService", &[Anonymous, Operator], &["Join", "Enroll"]),
    row("helixflow.v1.IdentityService", HOLDERS_OF_CERTIFICATES, &["Renew", "WatchTrust"]),
    row("helixflow.v1.IdentityService", &[Coordinator], &["RecoverAdmin"]),
    row("helixflow.v1.IdentityService", &[Operator, Coordinator], &["CreateJoinToken", "DescribeBinary"]),
    row("helixflow.v1.IdentityService", &[Operator], &["ListJoinTokens", "RevokeJoinToken"]),
    row("helixflow.v1.IdentityService", &[Operator], &["RevokeCertificates", "AddAuthority", "CloseCluster", "IssueAccessToken", "RevokeAccessToken"]),
];

/// What a read-only API key permits, besides the methods for anybody. None of it changes anything, or shows a secret or a prompt.
const FOR_VIEWERS: [&str; 13] = [
    "/helixflow.v1.ClusterService/Status",
    "/helixflow.v1.ClusterService/ListCoordinators",
    "/helixflow.v1.ClusterService/Plan",
    "/helixflow.v1.ClusterService/GetTenant",
    "/helixflow.v1.ClusterService/ListTenants",
    "/helixflow.v1.ClusterService/ListKeys",
    "/helixflow.v1.DeploymentService/ListDeployments",
    "/helixflow.v1.OperationsService/ListEvents",
    "/helixflow.v1.OperationsService/ForecastCapacity",
    "/helixflow.v1.InferenceService/Explain",
    "/helixflow.v1.InferenceService/ListModels",
    "/v1/status",
    "/v1/models",
];

/// Refuses a call that a read-only API key does not permit.
pub(super) fn check_viewer(path: &str) -> Result<(), Status> {
    if FOR_VIEWERS.contains(&path) || callers(path) == Some(ANYBODY) {
        return Ok(());
    }
    Err(status(
        Reason::NotAllowed,
        "the API key is read-only: use another key for inference, or an admin's certificate",
    ))
}

/// Refuses a call that this peer may not make. `has_key` tells whether it has shown a valid API key.
pub(super) fn check(path: &str, peer: &Peer, has_key: bool) -> Result<(), Status> {
    let caller = match peer {
        Peer::Unchecked => return Ok(()),
        Peer::Certified { identity, .. } => match identity.role {
            Role::Coordinator => Coordinator,
            Role::Node => Node,
            Role::Operator => Operator,
        },
        Peer::Local { same_user: true } => Operator,
        Peer::Local { same_user: false } => Client,
        Peer::Anonymous if has_key => Client,
        Peer::Anonymous => Anonymous,
        Peer::Unencrypted => Unencrypted,
    };

    let Some(callers) = callers(path) else {
        let hint = if path.contains('.') { "" } else { ": the paths of the HTTP interface begin with /v1/" };
        return Err(status(Reason::NotServed, format!("there is no method {path}{hint}")));
    };
    if callers.contains(&caller) {
        return Ok(());
    }

    Err(match caller {
        Unencrypted => status(
            Reason::Unauthenticated,
            "this port accepts only encrypted connections: call it with TLS, and with a certificate (`--identity FILE`) or an API key",
        ),
        Anonymous => status(
            Reason::Unauthenticated,
            "the call needs a certificate of the cluster or an API key: get one with `helixflow join` or `helixflow key create`",
        ),
        _ if callers.contains(&Operator) => status(
            Reason::NotAllowed,
            "only admins may do this: create a join token with --role operator, and join with it",
        ),
        _ => status(Reason::NotAllowed, format!("only members of the cluster may call {path}")),
    })
}

/// Whether a method is one that clients call with their keys.
pub(super) fn is_for_clients(path: &str) -> bool {
    callers(path) == Some(CLIENTS)
}

/// Returns who may call a method; `None` for one that does not exist.
fn callers(path: &str) -> Option<&'static [Caller]> {
    if ["/", "/openapi.json", "/health", "/v1/health"].contains(&path) {
        return Some(ANYBODY);
    }
    if ["/rerank", "/v2/rerank", "/tokenize", "/detokenize"].contains(&path) {
        return Some(CLIENTS);
    }

    let (service, method) = path.strip_prefix('/')?.split_once('/')?;

    // The HTTP interface itself knows which paths it has.
    match (service, method) {
        // The handlers of the last two check a join token and a sign-in.
        ("page" | "binary" | "console", _) => return Some(ANYBODY),
        ("v1", "status") => return Some(&[Operator, Coordinator]),
        ("v1", _) => return Some(CLIENTS),
        _ => {}
    }

    let is_it = |row: &&Row| row.service == service && row.methods.contains(&method);
    TABLE.iter().find(is_it).map(|row| row.callers)
}

#[cfg(test)]
mod tests {
    mod istio;

    use helixflow_model::{CoordinatorId, Identity, Region};
    use prost::Message;
    use prost_types::FileDescriptorSet;

    use super::*;

    #[test]
    fn every_method_is_in_the_table() {
        let files = FileDescriptorSet::decode(crate::DESCRIPTORS).expect("descriptors").file;
        let mut checked = 0;
        for file in &files {
            for service in &file.service {
                for method in &service.method {
                    let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                    assert!(callers(&path).is_some(), "{path} is missing: say who may call it");
                    checked += 1;
                }
            }
        }

        let known: usize =
            TABLE.iter().filter(|row| !row.service.starts_with("grpc.")).map(|row| row.methods.len()).sum();
        assert_eq!(checked, known, "the table has methods that do not exist");
    }

    #[test]
    fn a_viewer_calls_only_methods_that_exist_and_that_admins_may_call() {
        assert!(
            FOR_VIEWERS.iter().all(|path| callers(path).is_some_and(|callers| callers.contains(&Operator)))
        );
    }

    #[test]
    fn reranking_needs_the_same_permission_at_each_of_its_paths() {
        for path in ["/v1/rerank", "/v2/rerank", "/rerank", "/helixflow.v1.InferenceService/Rerank"] {
            assert_eq!(callers(path), Some(CLIENTS), "{path}");
        }
    }

    #[test]
    fn each_kind_of_caller_may_do_its_own_work_only() {
        let region = || Region::new("eu-1").expect("a valid name");
        let certified = |identity| Peer::Certified { identity, issued_at: 1 };
        let node = certified(Identity::node("0a", region()));
        let coordinator = certified(Identity::coordinator(CoordinatorId(1), region()));
        let operator = certified(Identity::operator("ann").expect("a valid name"));

        let owner = Peer::Local { same_user: true };
        let other = Peer::Local { same_user: false };
        let generate = "/helixflow.v1.InferenceService/Generate";
        let add_model = "/helixflow.v1.ClusterService/AddModel";
        let append = "/helixflow.v1.RaftService/Append";
        let health = "/grpc.health.v1.Health/Check";

        let page = "/";
        let chat = "/v1/chat/completions";
        let status = "/v1/status";
        for (peer, has_key, may) in [
            (&Peer::Unchecked, false, vec![generate, add_model, append, health, page, chat, status]),
            (&operator, false, vec![generate, add_model, health, page, chat, status]),
            (&owner, false, vec![generate, add_model, health, page, chat, status]),
            (&other, false, vec![generate, health, page, chat]),
            (&Peer::Anonymous, true, vec![generate, health, page, chat]),
            (&Peer::Anonymous, false, vec![health, page]),
            (&Peer::Unencrypted, true, vec![health, page]),
            (&node, false, vec![health, page]),
            (&coordinator, false, vec![generate, append, health, page, chat, status]),
        ] {
            for path in [generate, add_model, append, health, page, chat, status] {
                assert_eq!(check(path, peer, has_key).is_ok(), may.contains(&path), "{peer:?} calls {path}");
            }
        }
    }
}
