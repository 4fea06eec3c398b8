//! Tests of LoRA adapters: their listing, and streams that move.

use std::sync::Arc;

use helixflow_model::{AdapterWeights, DeploymentSpec, Epoch, LoraLimits, ModelId, ReplicaTemplate};
use helixflow_policy::state::{Command, DeploymentChange, TargetVersion};
use helixflow_proto::v1::GenerateRequest;

use super::node::{Behavior, IGNORED_ADAPTER};
use super::resume::begin_with;
use super::usage::records;
use super::{TestGateway, code_and_reason, collect, prompt, region, registration, spec, state_with};

impl TestGateway {
    /// Starts a gateway whose model `m` takes adapters.
    pub(super) async fn with_lora(behaviors: impl IntoIterator<Item = Behavior>) -> Self {
        let gateway = Self::start(behaviors).await;
        let mut base = spec();
        base.launch.lora = Some(LoraLimits::new(None, None, None));
        gateway.state.send_replace(Arc::new(state_with(&gateway.nodes, base)));
        gateway.apply(registration(region()));
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
        gateway
    }

    pub(super) fn put_adapter(&self, name: &str, weights: u8, tenants: &[&str]) {
        let id = ModelId::new(name).unwrap();
        let template = ReplicaTemplate { model: name.to_owned(), ..Default::default() };
        let tenants = tenants.iter().map(|name| name.parse().unwrap()).collect();
        let change = DeploymentChange {
            options: Default::default(),
            expected: self.state.borrow().adapters().get(&id).map_or(Epoch(0), |adapter| adapter.changed),
            spec: DeploymentSpec {
                base: Some(spec().id),
                template,
                tenants,
                replicas: 1,
                ..Default::default()
            },
            version: TargetVersion::Adapter(Box::new(AdapterWeights::fixture(weights))),
        };
        self.apply(Command::ApplyDeployments { changes: [(id, change)].into(), remove: [].into() });
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_is_resumed_only_with_the_same_weights() {
    let gateway = TestGateway::with_lora([Behavior::Answer(&["a", "b"])]).await;
    for request in [
        GenerateRequest { model: "poet".to_owned(), ..prompt("x") },
        GenerateRequest { adapter: "poet".to_owned(), ..prompt("x") },
    ] {
        gateway.put_adapter("poet", 1, &[]);
        let begun = begin_with(&gateway, request, 1).await;
        collect(gateway.client().resume(begun.clone()).await.unwrap().into_inner()).await.unwrap();
        gateway.put_adapter("poet", 2, &[]);
        assert_eq!(code_and_reason(&gateway.client().resume(begun).await.unwrap_err()).1, "CANNOT_RESUME");
    }

    let hashes: Vec<_> =
        gateway.nodes[0].requests().into_iter().map(|(sent, _)| sent.adapter.unwrap().sha256).collect();
    assert_eq!(hashes, vec![AdapterWeights::fixture(1).sha256; 4]);
    assert_eq!(records([&gateway]).await[0].model, "poet");
    assert_eq!(gateway.call_http("/v1/models/poet", None).await.1["parent"], "m");
}

#[tokio::test(start_paused = true)]
async fn the_base_never_answers_in_place_of_an_adapter() {
    let gateway = TestGateway::with_lora([Behavior::Answer(&["a"])]).await;
    gateway.put_adapter(IGNORED_ADAPTER, 1, &[]);
    gateway.put_adapter("private", 2, &["_nobody"]);
    for (adapter, reason) in
        [(IGNORED_ADAPTER, "CANNOT_RESUME"), ("private", "UNKNOWN_ADAPTER"), ("m", "UNKNOWN_ADAPTER")]
    {
        let error = gateway
            .generate(GenerateRequest { adapter: adapter.to_owned(), ..prompt("x") })
            .await
            .unwrap_err();
        assert_eq!(code_and_reason(&error).1, reason, "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_adapter_does_not_name_a_base_that_is_hidden_from_its_tenant() {
    let gateway = TestGateway::with_lora([Behavior::Answer(&["a"])]).await;
    let mut hidden = gateway.state.borrow().deployment(&spec().id).unwrap().spec;
    hidden.tenants = ["other".parse().unwrap()].into();

    let change = DeploymentChange {
        options: Default::default(),
        expected: Epoch(0),
        spec: hidden,
        version: TargetVersion::Known("1".to_owned()),
    };
    gateway.apply(Command::ApplyDeployments { changes: [(spec().id, change)].into(), remove: [].into() });
    gateway.put_adapter("poet", 1, &["anonymous"]);
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;

    let listed = gateway.call_http("/v1/models", None).await.1;
    assert_eq!(
        (listed["data"][0]["id"].as_str(), listed["data"][0]["parent"].as_str()),
        (Some("poet"), None),
        "{listed}"
    );
}
