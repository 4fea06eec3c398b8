//! Finds a running coordinator whose release is too old for a rolling upgrade.
//!
//! A low feature level in the state is not enough: after all processes were stopped, each keeps its old level until it has started
//! with the new binary. So such members are asked for a method that the previous release has added.

use std::collections::BTreeMap;

use futures::future::join_all;
use helixflow_env::Env;
use helixflow_env::net::grpc;
use helixflow_model::CoordinatorId;
use helixflow_policy::state::{Coordinator, PREVIOUS_LEVEL};
use helixflow_proto::hello::Hello;
use tonic::Code;

use crate::digests::CHANNEL_OPTIONS;
use crate::error::CoordinatorError;
use crate::problems::health::describe_storage;

/// Fails if one of the other members answers as an outdated release.
pub(crate) async fn check(
    env: &Env,
    hello: &Hello,
    us: CoordinatorId,
    members: &BTreeMap<CoordinatorId, Coordinator>,
) -> Result<(), CoordinatorError> {
    let suspects = members.iter().filter(|(id, member)| **id != us && member.level < PREVIOUS_LEVEL);
    let answers = join_all(suspects.map(|(id, member)| ask(env, hello, *id, &member.grpc))).await;
    answers.into_iter().collect()
}

async fn ask(env: &Env, hello: &Hello, id: CoordinatorId, address: &str) -> Result<(), CoordinatorError> {
    let Ok(channel) = grpc::dial(&env.network, address, &CHANNEL_OPTIONS) else { return Ok(()) };
    match describe_storage(env, channel, hello).await.map_err(|error| error.code()) {
        Err(Code::Unimplemented) => Err(CoordinatorError::OutdatedPeer { id, address: address.to_owned() }),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use helixflow_model::{ClusterId, FeatureLevel};
    use helixflow_proto::hello::HelloLayer;
    use tonic::service::Routes;

    use super::*;

    const RUNNING: &str = "127.0.0.1:7100";
    const STOPPED: &str = "127.0.0.1:7101";

    #[tokio::test(start_paused = true)]
    async fn only_another_member_of_a_low_level_that_runs_without_the_method_is_refused() {
        let env = Env::simulated(1);
        let hello = Hello::new(ClusterId::new("alpha").unwrap());
        let port = env.network.bind(RUNNING.parse().unwrap()).await.unwrap();
        let server = grpc::server().layer(HelloLayer::new(hello.clone())).add_routes(Routes::default());
        tokio::spawn(server.serve_with_incoming(grpc::incoming(port)));

        let outcome = async |id, level, address: &str| {
            let region = "eu-1".parse().unwrap();
            let grpc = address.to_owned();
            let members = [(CoordinatorId(id), Coordinator { region, grpc, raft: String::new(), level })];
            check(&env, &hello, CoordinatorId(1), &members.into()).await.map_err(|error| error.to_string())
        };

        let refusal = outcome(2, FeatureLevel(4), RUNNING).await.unwrap_err();
        assert!(
            refusal.starts_with("coordinator-2 at 127.0.0.1:7100 runs a release before 0.1.3"),
            "{refusal}"
        );
        assert_eq!(outcome(2, FeatureLevel(4), STOPPED).await, Ok(()));
        assert_eq!(outcome(2, PREVIOUS_LEVEL, RUNNING).await, Ok(()));
        assert_eq!(outcome(1, FeatureLevel(4), RUNNING).await, Ok(()));
    }
}
