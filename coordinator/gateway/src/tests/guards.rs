//! The guards' table: every route of the OpenAPI document and of gRPC reflection has a row, and each of its guards is checked.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use helixflow_model::{Autoscaling, Epoch, ModelId, ShardPhase};
use helixflow_policy::state::{
    Command, DeploymentChange, Quota, TargetVersion, TenantQuotas, TenantSettings,
};
use helixflow_proto::context::CallContext;
use helixflow_proto::error::Reason;
use helixflow_proto::v1::{ChatImage, ChatRequest, ExplainRequest, GenerateRequest, Sampling};
use prost::Message;
use serde_json::json;
use tokio::time::sleep;

use super::node::Behavior;
use super::routes::{ADAPTER, Outcome, VIEWER, frame, grpc_sample, json_sample, sample};
use super::usage::records;
use super::{TestGateway, prompt};
use crate::dispatch::model_name::ModelName;

/// The purpose of a route, which decides its guards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// Needs no key.
    Public,
    /// Needs a certificate.
    Cluster,
    /// The same, or a read-only key.
    ClusterView,
    /// Shows the caller's own requests, or all to a read-only key.
    Explain,
    /// Describes the models that the caller may use.
    Catalog,
    /// The same, also for a read-only key.
    CatalogView,
    /// Is admitted without a model.
    Stored,
    /// The same, and names nothing that is stored.
    Collection,
    /// Reads, cancels or deletes a file or a batch, whatever limits are used up.
    Managed,
    /// The same for a list.
    Listing,
    /// Is admitted for its model.
    Work,
}

#[rustfmt::skip]
const TABLE: [(&str, Kind, &[&str]); 35] = [
    ("POST ", Kind::Work, &[
        "/v1/chat/completions", "/v1/completions", "/v1/messages", "/v1/messages/count_tokens", "/v1/responses", "/v1/embeddings",
        "/v1/audio/transcriptions", "/v1/rerank", "/tokenize", "/detokenize",
    ]),
    ("GET ", Kind::Stored, &["/v1/responses/{id}"]),
    ("DELETE ", Kind::Stored, &["/v1/responses/{id}"]),
    ("GET ", Kind::Managed, &["/v1/files/{id}", "/v1/files/{id}/content", "/v1/batches/{id}"]),
    ("POST ", Kind::Managed, &["/v1/batches/{id}/cancel"]),
    ("POST ", Kind::Stored, &["/v1/batches"]),
    ("DELETE ", Kind::Managed, &["/v1/files/{id}"]),
    ("GET ", Kind::Listing, &["/v1/files", "/v1/batches"]),
    ("POST ", Kind::Collection, &["/v1/files"]),
    ("/helixflow.v1.BatchService/", Kind::Managed, &["GetBatch", "CancelBatch", "ReadFile"]),
    ("/helixflow.v1.BatchService/", Kind::Listing, &["ListBatches"]),
    ("/helixflow.v1.BatchService/", Kind::Collection, &["CreateBatch"]),
    ("/helixflow.v1.OperationsService/", Kind::Cluster, &["ListAllBatches", "CancelAnyBatch", "AdoptBatchFiles", "StopUnknownEngines", "ListBlocks", "LiftBlocks", "RestartModel", "ListRestarts", "CheckReplicas", "DescribeHealth", "TestNotifications"]),
    ("GET ", Kind::CatalogView, &["/v1/models"]),
    ("GET ", Kind::Catalog, &["/v1/models/{id}", "/v1/codex/models"]),
    ("/helixflow.v1.InferenceService/", Kind::Work, &["Generate", "Chat", "Resume", "Tokenize", "CountTokens", "Embed", "Rerank"]),
    ("/helixflow.v1.InferenceService/", Kind::CatalogView, &["ListModels"]),
    ("/helixflow.v1.InferenceService/", Kind::Explain, &["Explain"]),
    ("/inference.GRPCInferenceService/", Kind::Work, &["ModelInfer", "ModelStreamInfer"]),
    ("/inference.GRPCInferenceService/", Kind::Catalog, &["ModelReady", "ModelMetadata", "RepositoryIndex"]),
    ("/inference.GRPCInferenceService/", Kind::Public, &["ServerLive", "ServerReady", "ServerMetadata"]),
    ("/grpc.health.v1.Health/", Kind::Public, &["Check", "Watch"]),
    ("/grpc.reflection.v1.ServerReflection/", Kind::Public, &["ServerReflectionInfo"]),
    ("/grpc.reflection.v1alpha.ServerReflection/", Kind::Public, &["ServerReflectionInfo"]),
    ("/helixflow.v1.ClusterService/", Kind::ClusterView, &["Status", "ListCoordinators", "Plan", "GetTenant", "ListTenants", "ListKeys"]),
    ("/helixflow.v1.ClusterService/", Kind::Cluster, &[
        "JoinNode", "WatchNode", "AddCoordinator", "Bootstrap", "AddModel", "ScaleModel", "RemoveModel", "SetTraffic", "SetScheduling",
        "SetRegionStatus", "OpenSession", "PutTenant", "RemoveTenant", "PutKey", "RemoveKey", "RestrictTenant", "SetQuotas",
        "RemoveCoordinator", "TransferLeader", "SetLeaderRegions", "Backup",
    ]),
    ("/helixflow.v1.ModelService/", Kind::Cluster, &["Describe"]),
    ("/helixflow.v1.DeploymentService/", Kind::ClusterView, &["ListDeployments"]),
    ("/helixflow.v1.DeploymentService/", Kind::Cluster, &["ApplyDeployments", "EditDeployment", "RollBackDeployment", "SetRecipe", "ListRecipes"]),
    ("/helixflow.v1.OperationsService/", Kind::ClusterView, &["ListEvents", "ForecastCapacity"]),
    ("/helixflow.v1.OperationsService/", Kind::Cluster, &["ReadLogs", "RemoveNode", "SetPowerBudgets", "ListUnreadyModels"]),
    ("/helixflow.v1.OperationsService/", Kind::Cluster, &["ListWeights", "FetchWeights", "PruneWeights", "DescribeProcess", "KillEngine", "RecheckGpus", "ReadGpuRecording"]),
    ("/helixflow.v1.TelemetryService/", Kind::Cluster, &["Report"]),
    ("POST ", Kind::Work, &ALIASES),
    ("GET ", Kind::Public, &PROBES),
];
/// Further paths of `/v1/rerank`, which the document does not repeat.
const ALIASES: [&str; 2] = ["/rerank", "/v2/rerank"];
/// The health routes, which generated clients do not need.
const PROBES: [&str; 2] = ["/health", "/v1/health"];
/// The tenants that may use the model: one without limits, one of another region, and one at its rate limit.
const ALLOWED: [&str; 3] = ["acme", "abroad", "limited"];
const OTHER: &str = "other";

fn table() -> BTreeMap<String, Kind> {
    let rows = TABLE
        .iter()
        .flat_map(|(prefix, kind, names)| names.iter().map(move |name| (format!("{prefix}{name}"), *kind)));
    rows.collect()
}

/// Starts a gateway whose model `m` is private and has autoscaling, so that every request for a replica counts as demand.
async fn start(behavior: Behavior) -> TestGateway {
    let gateway = TestGateway::with_lora([behavior]).await;
    let model = ModelId::new("m").unwrap();
    let [_, abroad, limited] = ALLOWED.map(|name| {
        gateway.apply(Command::PutTenant {
            tenant: name.parse().unwrap(),
            display_name: String::new(),
            expected: None,
        });
        name.parse().unwrap()
    });

    let settings = TenantSettings { regions: ["us-1".parse().unwrap()].into(), ..Default::default() };
    gateway.apply(Command::RestrictTenant { tenant: abroad, settings });
    let quota = Quota { requests_per_minute: Some(1), ..Default::default() };
    gateway.apply(Command::SetQuotas {
        tenant: limited,
        quotas: TenantQuotas { tenant: quota, ..Default::default() },
    });

    let mut spec = gateway.state.borrow().deployment(&model).unwrap().spec;
    spec.template.launch.lora = None;
    spec.tenants = ALLOWED.map(|name| name.parse().unwrap()).into();
    spec.autoscaling = Some(Autoscaling { min: 1, max: 1, ..Default::default() });

    let change = DeploymentChange {
        options: Default::default(),
        expected: Epoch(0),
        spec,
        version: TargetVersion::Known("1".to_owned()),
    };
    gateway.apply(Command::ApplyDeployments { changes: [(model, change)].into(), remove: [].into() });
    gateway.report(ShardPhase::Ready);
    sleep(Duration::from_secs(1)).await;
    gateway
}

impl TestGateway {
    async fn call_sample(&self, route: &str, key: Option<&str>, model: &str) -> Outcome {
        self.call(&route.replace("{id}", model), key, sample(route, model)).await
    }

    /// Checks that a request is refused for this reason, reaches no replica, and leaves this many usage records.
    async fn assert_refused(&self, route: &str, key: &str, body: Bytes, reason: Reason, recorded: usize) {
        let of_tenant = async || {
            // The refusal of a key does not wait for its record.
            sleep(Duration::from_millis(100)).await;
            let all = records([self]).await.into_iter();
            all.filter(|record| record.tenant == key && record.outcome == reason.as_str().to_lowercase())
                .count()
        };
        let before = of_tenant().await;

        // Forgets the demand of earlier calls.
        self.wake_queue.take_demand();

        let outcome = self.call(&route.replace("{id}", "r"), Some(key), body).await;
        assert_eq!(outcome.reason, reason.as_str(), "{route} for {key}: {}", outcome.text);
        assert_eq!(self.wake_queue.take_demand(), [].into(), "{route} for {key}");
        assert_eq!(of_tenant().await - before, recorded, "the records of {route} for {key}");
    }
}

#[tokio::test(start_paused = true)]
async fn every_route_has_a_row_and_each_of_its_guards() {
    let gateway = start(Behavior::Answer(&["a"])).await;
    let mut published = gateway.http_routes().await;
    published.extend(gateway.grpc_routes().await.into_iter().map(|(path, _)| path));
    published.extend(ALIASES.map(|path| format!("POST {path}")));
    published.extend(PROBES.map(|path| format!("GET {path}")));

    let rows = table().into_keys().collect();
    assert_eq!(
        Vec::from_iter(published.symmetric_difference(&rows)),
        [""; 0],
        "only in the table or not in it"
    );

    for (route, kind) in table() {
        check_callers(&gateway, &route, kind).await;
        if matches!(kind, Kind::Catalog | Kind::CatalogView | Kind::Work) {
            check_visibility(&gateway, &route, "m").await;
        }

        if matches!(kind, Kind::Collection | Kind::Stored | Kind::Managed | Kind::Listing | Kind::Work) {
            check_admission(&gateway, &route, kind, "m").await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn adapters_have_the_guards_of_models_and_are_demand_for_their_base() {
    for tenants in [&[][..], &ALLOWED] {
        let gateway = start(Behavior::Answer(&["a"])).await;
        gateway.put_adapter(ADAPTER, 1, tenants);
        sleep(Duration::from_millis(200)).await;
        for (route, kind) in table() {
            if matches!(kind, Kind::Catalog | Kind::CatalogView | Kind::Work) {
                check_visibility(&gateway, &route, ADAPTER).await;
            }
            if kind == Kind::Work {
                check_admission(&gateway, &route, kind, ADAPTER).await;
            }
        }
    }
}

/// Adapters only generate text.
fn serves(route: &str, model: &str) -> bool {
    model != ADAPTER
        || !["embed", "rerank", "transcriptions"].iter().any(|word| route.to_lowercase().contains(word))
}

async fn check_callers(gateway: &TestGateway, route: &str, kind: Kind) {
    let (for_viewers, for_clients) = match kind {
        Kind::Public | Kind::Explain | Kind::CatalogView => (true, true),
        Kind::Cluster => (false, false),
        Kind::ClusterView => (true, false),
        Kind::Catalog | Kind::Collection | Kind::Stored | Kind::Managed | Kind::Listing | Kind::Work => {
            (false, true)
        }
    };

    for (key, is_served, refusal) in [
        (None, kind == Kind::Public, Reason::Unauthenticated),
        (Some(VIEWER), for_viewers, Reason::NotAllowed),
        (Some("acme"), for_clients, Reason::NotAllowed),
    ] {
        // A watch never ends.
        let outcome =
            tokio::time::timeout(Duration::from_secs(1), gateway.call_sample(route, key, "m")).await;
        let reason = outcome.map(|outcome| outcome.reason).unwrap_or_default();
        let is_refused =
            [Reason::Unauthenticated, Reason::NotAllowed].iter().any(|refusal| refusal.as_str() == reason);
        assert!(
            if is_served { !is_refused } else { reason == refusal.as_str() },
            "{route} for {key:?}: {reason}"
        );
    }
}

async fn check_visibility(gateway: &TestGateway, route: &str, model: &str) {
    let visible = gateway.call_sample(route, Some("acme"), model).await;
    assert_eq!(
        visible.reason,
        if serves(route, model) { "" } else { "INVALID_PARAMETER" },
        "{route}: {}",
        visible.text
    );

    let hidden = gateway.call_sample(route, Some(OTHER), model).await;
    let mut absent = gateway.call_sample(route, Some(OTHER), "zzz").await;
    absent.text = absent.text.replace("zzz", model);
    assert_eq!(hidden, absent, "{route}");
    assert_ne!(hidden, visible, "{route}");
}

async fn check_admission(gateway: &TestGateway, route: &str, kind: Kind, model: &str) {
    let body = sample(route, model);
    gateway.assert_refused(route, VIEWER, body.clone(), Reason::NotAllowed, 1).await;

    // A tenant's names are kept only in its own regions.
    gateway.assert_refused(route, "abroad", body.clone(), Reason::WrongCoordinator, 0).await;
    if kind == Kind::Listing {
        return assert_eq!(gateway.call(route, Some("limited"), body).await.reason, "", "{route}");
    }
    if kind == Kind::Managed {
        return gateway.assert_refused(route, "limited", body, Reason::UnknownRequest, 1).await;
    }

    gateway.assert_refused(route, "limited", body.clone(), Reason::RateLimitExceeded, 1).await;
    if kind == Kind::Collection {
        return;
    }
    if kind == Kind::Stored {
        return gateway.assert_refused(route, "acme", body, Reason::UnknownRequest, 1).await;
    }

    gateway.assert_refused(route, OTHER, body.clone(), Reason::UnknownModel, 1).await;
    gateway.assert_refused(route, "limited", sample(route, "absent"), Reason::RateLimitExceeded, 1).await;

    let garbage = if route.starts_with('/') { frame(true, b"no gzip") } else { Bytes::from("{") };
    gateway.assert_refused(route, "acme", garbage, Reason::InvalidParameter, 1).await;
    gateway.call(route, Some("acme"), body).await;

    let demand = gateway.wake_queue.take_demand();
    assert!(
        demand.keys().map(ModelId::as_str).eq(serves(route, model).then_some("m")),
        "the demand of {route}: {demand:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn admission_comes_before_parameters_images_and_stored_responses() {
    let gateway = start(Behavior::Answer(&["a"])).await;
    let image =
        json!([{ "role": "user", "content": [{ "type": "image_url", "image_url": "data:;base64,AA==" }] }]);
    let mut requests = Vec::new();
    for (route, field, value) in [
        ("POST /v1/completions", "temperature", json!(-1)),
        ("POST /v1/chat/completions", "messages", image.clone()),
        ("POST /tokenize", "messages", image),
        ("POST /v1/responses", "previous_response_id", json!("resp_9_0")),
    ] {
        let mut request = json_sample(route, "m");
        request[field] = value;
        requests.push((route, Bytes::from(request.to_string())));
    }

    let route = "/helixflow.v1.InferenceService/Chat";
    let mut chat = ChatRequest::decode(&grpc_sample(route, "m")[..]).unwrap();
    chat.input.as_mut().unwrap().messages[0]
        .images
        .push(ChatImage { url: "data:;base64,AA==".to_owned(), ..Default::default() });
    requests.push((route, frame(false, &chat.encode_to_vec())));

    for (route, body) in requests {
        assert_ne!(gateway.call(route, Some("acme"), body.clone()).await.reason, "", "{route}");
        gateway.assert_refused(route, OTHER, body.clone(), Reason::UnknownModel, 1).await;
        gateway.assert_refused(route, "abroad", body.clone(), Reason::WrongCoordinator, 0).await;
        gateway.assert_refused(route, "limited", body, Reason::RateLimitExceeded, 1).await;
    }

    for model in ["m", "absent"] {
        let sampling = Some(Sampling { temperature: Some(-1.0), ..Default::default() });
        let body = frame(
            false,
            &GenerateRequest { model: model.to_owned(), sampling, ..prompt("x") }.encode_to_vec(),
        );
        gateway
            .assert_refused("/helixflow.v1.InferenceService/Generate", OTHER, body, Reason::UnknownModel, 1)
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_tenant_that_cannot_reach_a_models_regions_is_no_demand_for_it() {
    let gateway = start(Behavior::Answer(&["a"])).await;
    let wakes = |tenant: &str| {
        let context =
            CallContext { tenant: tenant.parse().unwrap(), ..CallContext::new("r".parse().unwrap()) };
        gateway.routes.inference.may_wake(&ModelName::any_version("m".to_owned()), &context)
    };
    assert_eq!(["acme", "abroad"].map(wakes), [true, false]);
}

#[tokio::test(start_paused = true)]
async fn a_read_only_key_sees_the_reason_of_an_error_but_not_its_message() {
    for behavior in [Behavior::Refuse(Reason::InvalidParameter), Behavior::Fail(Reason::InvalidParameter)] {
        let gateway = start(behavior).await;
        let failure = gateway.call_sample("POST /v1/completions", Some("acme"), "m").await;
        let error: serde_json::Value = serde_json::from_str(&failure.text).unwrap();
        let request = frame(false, &ExplainRequest { request_id: "drawn".to_owned() }.encode_to_vec());
        let shown = gateway.call("/helixflow.v1.InferenceService/Explain", Some(VIEWER), request).await.text;
        assert!(shown.contains(&failure.reason), "{shown}");
        assert!(!shown.contains(error["error"]["message"].as_str().unwrap()), "{shown}");
    }
}
