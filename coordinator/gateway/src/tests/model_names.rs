//! Tests of model names: ids with slashes, and aliases.

use std::time::Duration;

use helixflow_env::Env;
use helixflow_model::{ModelId, ModelSpec, ShardPhase};
use helixflow_policy::state::{Command, DeploymentChange, TargetVersion};
use helixflow_proto::inference::{ModelReadyRequest, RepositoryIndexRequest};
use helixflow_proto::v1::{EmbedRequest, GenerateRequest, TokenizeRequest};
use http::StatusCode;
use serde_json::json;
use tokio::time::sleep;
use tonic::{Code, Status};

use super::node::{Behavior, FakeNode};
use super::usage::records;
use super::{TestGateway, prompt, region, registration, spec, state_with};

const ALIAS: &str = "Owner/Name@v1.0";

fn model(id: &str, version: &str, aliases: &[&str]) -> ModelSpec {
    let aliases = aliases.iter().map(|alias| (*alias).to_owned()).collect();
    ModelSpec { id: id.parse().expect("a valid name"), version: version.to_owned(), aliases, ..spec() }
}

/// Starts a gateway with a ready replica of `m`, which has aliases, and with other models that have no replica.
async fn start(others: impl IntoIterator<Item = ModelSpec>, is_member: bool) -> TestGateway {
    let env = Env::simulated(7);
    let nodes = vec![FakeNode::start(&env, Behavior::Answer(&["a"])).await];
    let state = state_with(&nodes, model("m", "1", &[ALIAS, "Owner/Name"]));
    let gateway =
        TestGateway { nodes, ..TestGateway::in_region(env, region(), state, is_member, false).await };
    others
        .into_iter()
        .for_each(|spec| gateway.apply(Command::AddVersion { spec, settings: Some(Box::default()) }));

    gateway.report(ShardPhase::Ready);
    sleep(Duration::from_secs(1)).await;
    gateway
}

async fn generate(gateway: &TestGateway, name: &str) -> Result<(), Status> {
    gateway.generate(GenerateRequest { model: name.to_owned(), ..prompt("x") }).await.map(drop)
}

async fn code(gateway: &TestGateway, name: &str) -> Code {
    generate(gateway, name).await.map_or_else(|status| status.code(), |()| Code::Ok)
}

#[tokio::test(start_paused = true)]
async fn an_alias_works_in_every_api_and_records_name_the_id() {
    let gateway = start([], true).await;
    let name = || ALIAS.to_owned();
    generate(&gateway, ALIAS).await.expect("an answer");
    gateway.client().tokenize(TokenizeRequest { model: name(), ..Default::default() }).await.expect("tokens");

    let texts = vec!["a".to_owned()];
    gateway
        .client()
        .embed(EmbedRequest { model: name(), texts, ..Default::default() })
        .await
        .expect("a vector");

    let ready =
        gateway.open_inference().model_ready(ModelReadyRequest { name: name(), ..Default::default() }).await;
    assert!(ready.expect("an answer").into_inner().ready);

    for (path, request) in [
        ("/v1/chat/completions", json!({"model": ALIAS, "messages": [{"role": "user", "content": "x"}]})),
        ("/v1/rerank", json!({"model": ALIAS, "query": "q", "documents": ["a"]})),
    ] {
        assert_eq!(gateway.call_http(path, Some(request)).await.0, StatusCode::OK, "{path}");
    }

    let recorded: Vec<_> = records([&gateway]).await.into_iter().map(|record| record.model).collect();
    assert_eq!(recorded, ["m"; 4]);
    assert_eq!(code(&gateway, "Owner/Name@other").await, Code::NotFound);
}

#[tokio::test(start_paused = true)]
async fn a_request_for_one_revision_is_not_answered_by_another() {
    let gateway = start([model("m", "2", &["Owner/Name", "Owner/Name@v2.0"])], true).await;
    for (name, expected) in
        [("Owner/Name", Code::Ok), (ALIAS, Code::Ok), ("Owner/Name@v2.0", Code::Unavailable)]
    {
        assert_eq!(code(&gateway, name).await, expected, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_coordinator_that_has_just_started_waits_for_the_aliases() {
    let gateway = start([], false).await;
    let join = async {
        sleep(Duration::from_secs(1)).await;
        gateway.apply(registration(region()));
    };
    assert_eq!(tokio::join!(code(&gateway, ALIAS), join).0, Code::Ok);
}

#[tokio::test(start_paused = true)]
async fn a_model_is_found_by_a_name_with_slashes_whether_encoded_or_not() {
    let id = "unsloth/Qwen3-8B-GGUF:Q4_K_M";
    let gateway = start([model(id, "1", &[])], true).await;
    for (name, expected) in
        [(id, id), ("unsloth%2FQwen3-8B-GGUF%3AQ4_K_M", id), (ALIAS, "m"), ("Owner%2FName%40v1.0", "m")]
    {
        let (_, body) = gateway.call_http(&format!("/v1/models/{name}"), None).await;
        assert_eq!((&body["id"], &body["task"]), (&json!(expected), &json!("generate")), "{name}");
    }

    assert_eq!(gateway.call_http("/v1/models/Owner/Other", None).await.0, StatusCode::NOT_FOUND);
    let (_, list) = gateway.call_http("/v1/models", None).await;
    assert_eq!(list["data"][0]["aliases"], json!(["Owner/Name", ALIAS]));
}

#[tokio::test(start_paused = true)]
async fn a_deployment_has_aliases_and_is_hidden_from_other_tenants() {
    let gateway = start([], true).await;
    let id = ModelId::new("m").expect("a valid name");
    for (tenant, expected) in [("anonymous", Code::Ok), ("acme", Code::NotFound)] {
        let mut known = gateway.state.borrow().deployment(&id).expect("a model");
        known.spec.aliases = ["prod".to_owned()].into();
        known.spec.tenants = [tenant.parse().expect("a valid name")].into();

        let change = DeploymentChange {
            options: Default::default(),
            expected: known.changed,
            spec: known.spec,
            version: TargetVersion::Known(known.version),
        };
        gateway
            .apply(Command::ApplyDeployments { changes: [(id.clone(), change)].into(), remove: [].into() });
        gateway.report(ShardPhase::Ready);
        sleep(Duration::from_secs(1)).await;

        for name in ["m", "prod", ALIAS] {
            assert_eq!(code(&gateway, name).await, expected, "{name}");
        }

        let list = gateway.call_http("/v1/models", None).await.1;
        let index = gateway
            .open_inference()
            .repository_index(RepositoryIndexRequest::default())
            .await
            .expect("an index");

        let is_visible = expected == Code::Ok;
        assert_eq!(
            (list["data"][0]["aliases"][0] == "prod", index.get_ref().models.is_empty()),
            (is_visible, !is_visible)
        );
        assert_eq!(gateway.call_http("/v1/models/m", None).await.0 == StatusCode::OK, is_visible);
    }
}
