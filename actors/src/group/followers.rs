//! The calls from the head of a group to its other members.

use std::time::Duration;

use futures::future::try_join_all;
use helixflow_env::net::grpc::{ChannelOptions, ExpectedServer, KeepAlive, dial};
use helixflow_model::{Fence, GroupAssignment, NodeId, RankNode};
use helixflow_proto::hello::{Hello, HelloClient};
use helixflow_proto::v1::group_service_client::GroupServiceClient;
use helixflow_proto::v1::{self, GroupOrder, StageAdapterRequest};
use tokio::time::timeout;
use tonic::Status;
use tonic::transport::Channel;

use super::GroupLinks;

/// Time limit for one heartbeat.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Time limit for a follower to fetch an adapter, which may have gigabytes.
const STAGING_TIMEOUT: Duration = Duration::from_secs(600);

type Client = GroupServiceClient<HelloClient<Channel>>;

/// The members of a group other than its head. Unlike a link, this does not keep the group running.
#[derive(Clone, Debug)]
pub struct Followers {
    pub(super) fence: Fence,
    /// For each of them, its client or the problem with its address.
    pub(super) clients: Vec<(NodeId, Result<Client, String>)>,
}

impl Followers {
    pub(super) fn connect(links: &GroupLinks, fence: Fence, group: &GroupAssignment) -> Self {
        let others = group.members.iter().skip(1).filter(|_| group.rank == 0);
        Self { fence, clients: others.map(|member| (member.node, client(links, member))).collect() }
    }

    /// Gives all of them the files of an adapter. Returns the first error, with its node.
    pub async fn stage_adapter(self, request: StageAdapterRequest) -> Result<(), (NodeId, Status)> {
        let request = &StageAdapterRequest { fence: Some(self.fence.into()), ..request };
        let calls = self.clients.into_iter().map(|(node, client)| async move {
            let mut client = client.map_err(|problem| (node, Status::unavailable(problem)))?;
            let staged = timeout(STAGING_TIMEOUT, client.stage_adapter(request.clone())).await;
            staged
                .unwrap_or_else(|_| Err(Status::unavailable("the download took too long")))
                .map_err(|error| (node, error))
        });
        try_join_all(calls).await.map(drop)
    }
}

fn client(links: &GroupLinks, member: &RankNode) -> Result<Client, String> {
    let options = ChannelOptions {
        connect_timeout: Some(CALL_TIMEOUT),
        keep_alive: Some(KeepAlive {
            interval: Duration::from_secs(1),
            timeout: CALL_TIMEOUT,
            while_idle: true,
        }),
        windows: None,
        server: ExpectedServer::node(&member.uuid, &links.region),
    };
    let channel = dial(&links.env.network, &member.address, &options).map_err(|error| error.to_string())?;
    Ok(GroupServiceClient::new(HelloClient::new(channel, Hello::new(links.cluster.clone()))))
}

pub(super) async fn call(client: &mut Client, order: GroupOrder) -> Result<v1::RankStatus, String> {
    match timeout(CALL_TIMEOUT, client.sync(order)).await {
        Ok(Ok(answer)) => Ok(answer.into_inner()),
        Ok(Err(error)) => Err(error.message().to_owned()),
        Err(_) => Err("no answer".to_owned()),
    }
}
