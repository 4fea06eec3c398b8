//! Tests of ClusterService on a Raft group without a membership monitor, so that a test chooses its member's feature level.

use helixflow_env::Env;
use helixflow_env::net::grpc;
use helixflow_gateway::telemetry::Telemetry;
use helixflow_model::{ClusterId, CoordinatorId, FeatureLevel, Incarnation, Region, RequestId};
use helixflow_policy::state::{Command, Coordinator, FEATURE_LEVEL};
use helixflow_proto::context::CallContext;
use helixflow_proto::error::Reason;
use helixflow_proto::hello::{Hello, HelloLayer};
use helixflow_proto::v1::cluster_service_server::ClusterService;
use helixflow_proto::v1::{AddModelRequest, ModelSpec};
use helixflow_raft::{Handle, LogSizes, RaftSetup, Timings};
use tokio::runtime::Handle as Runtime;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tonic::Request;

use super::{LeaderPlan, Service};
use crate::problems::Problems;

const US: CoordinatorId = CoordinatorId(1);

fn cluster() -> ClusterId {
    ClusterId::new("alpha").expect("a valid name")
}

fn context() -> CallContext {
    CallContext::new(RequestId::from_random(1))
}

async fn start_alone(env: &Env) -> (Handle, Coordinator) {
    let port = env.network.bind(([127, 0, 0, 1], 0).into()).await.expect("a port");
    let address = port.local_addr().to_string();
    let region = Region::new("eu-1").expect("a valid name");
    let registration =
        Coordinator { region, grpc: address.clone(), raft: address.clone(), level: FEATURE_LEVEL };
    env.disk.create_dir_all("/data".as_ref()).expect("a folder");

    let setup = RaftSetup {
        id: US,
        registration: registration.clone(),
        hello: Hello::new(cluster()),
        timings: Timings::default(),
        sizes: LogSizes::SIMULATED,
        data_dir: "/data".into(),
        env: env.clone(),
        log_runtime: Runtime::current(),
        disk_runtime: Runtime::current(),
    };
    let (raft, routes) = helixflow_raft::start(setup).await.expect("a start");
    let mut server = grpc::server().layer(HelloLayer::new(Hello::new(cluster())));
    tokio::spawn(server.add_routes(routes).serve_with_incoming(grpc::incoming(port)));
    raft.bootstrap(vec![address]).await.expect("a bootstrap");

    let begin = Command::Bootstrap { cluster: cluster(), incarnation: Incarnation(1) };
    raft.propose(begin, context()).await.expect("a write");
    (raft, registration)
}

#[tokio::test(start_paused = true)]
async fn a_model_of_a_new_architecture_waits_until_every_coordinator_is_upgraded() {
    let env = Env::simulated(1);
    let (raft, registration) = start_alone(&env).await;
    let plan = LeaderPlan::new(
        raft.clone(),
        Telemetry::default().watch(),
        watch::channel(None).1,
        mpsc::channel(1).0,
        &env,
        cluster(),
    );

    let reports = Telemetry::default();
    let problems = Problems::of_raft_alone(raft.clone(), &env);
    let service = Service::new(cluster(), reports, plan, problems, CancellationToken::new());
    let add_at = async |level, architecture: &str| {
        let coordinator = Coordinator { level, ..registration.clone() };
        raft.propose(Command::RegisterCoordinator { id: US, coordinator }, context()).await.expect("a write");

        let model = ModelSpec {
            id: "m".to_owned(),
            version: architecture.to_owned(),
            architecture: architecture.to_owned(),
            layers: 1,
            context: 1,
            sha256: "0".repeat(64),
            ..ModelSpec::default()
        };
        let mut request = Request::new(AddModelRequest { model: Some(model), ..Default::default() });
        request.extensions_mut().insert(context());
        service.add_model(request).await.map(drop).map_err(|status| Reason::of(&status))
    };

    assert_eq!(add_at(FeatureLevel(4), "qwen3").await, Ok(()));
    assert_eq!(add_at(FeatureLevel(4), "gpt_oss").await, Err(Some(Reason::LevelTooLow.as_str().to_owned())));
    assert_eq!(add_at(FEATURE_LEVEL, "gpt_oss").await, Ok(()));
}
