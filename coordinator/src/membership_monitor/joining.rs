//! Automatic join: a new coordinator asks to be added to the cluster that its configuration names.

use std::time::Duration;

use helixflow_env::Env;
use helixflow_env::net::grpc::{self, ChannelOptions, ExpectedServer, KeepAlive};
use helixflow_model::{RequestId, Role};
use helixflow_proto::context::{CallContext, attach};
use helixflow_proto::v1::AddCoordinatorRequest;
use helixflow_proto::v1::cluster_service_client::ClusterServiceClient;
use helixflow_raft::Handle;
use tokio::time::sleep;
use tonic::{Request, Status};

const OPTIONS: ChannelOptions = ChannelOptions {
    connect_timeout: Some(Duration::from_secs(3)),
    // Detects a coordinator whose machine is lost while it adds this one.
    keep_alive: Some(KeepAlive {
        interval: Duration::from_secs(5),
        timeout: Duration::from_secs(5),
        while_idle: false,
    }),
    windows: None,
    server: ExpectedServer::Role(Role::Coordinator),
};
/// The pause before the next coordinator is asked.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Asks these coordinators by turns to add this one, until it is a member. It never ends, like the other tasks of a coordinator.
pub(crate) async fn join(raft: Handle, env: Env, coordinators: Vec<String>, us: AddCoordinatorRequest) {
    for coordinator in coordinators.iter().cycle() {
        let status = raft.status();

        // An interrupted addition leaves a member without a vote.
        if status.voters.contains(&status.id) || raft.state().borrow().observers().contains(&status.id) {
            break;
        }

        match ask(&env, coordinator, &us).await {
            Ok(()) => tracing::info!(by = coordinator, "this coordinator was added to the cluster"),
            Err(status) => {
                tracing::warn!(
                    by = coordinator,
                    reason = status.message(),
                    "not added to the cluster yet; trying again"
                );
            }
        }

        sleep(RETRY_PAUSE).await;
    }

    std::future::pending::<()>().await;
}

async fn ask(env: &Env, coordinator: &str, us: &AddCoordinatorRequest) -> Result<(), Status> {
    let channel = grpc::dial(&env.network, coordinator, &OPTIONS);
    let channel = channel.map_err(|error| Status::invalid_argument(error.to_string()))?;
    let mut request = Request::new(us.clone());
    attach(&CallContext::new(RequestId::from_random(env.random.next_u64())), request.metadata_mut());
    let mut progress = ClusterServiceClient::new(channel).add_coordinator(request).await?.into_inner();
    while progress.message().await?.is_some() {}

    Ok(())
}
