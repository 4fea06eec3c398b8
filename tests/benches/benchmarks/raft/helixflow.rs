//! Starts coordinators, bootstraps their cluster, and sends the measured write.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use helixflow_proto::v1::{
    BootstrapRequest, BootstrapResponse, PutTenantRequest, PutTenantResponse, StatusRequest, StatusResponse,
};
use tonic::Status;
use tonic::client::Grpc;
use tonic::transport::Channel;

use super::cluster::Ports;
use super::load::unary;

/// The region of all coordinators.
const REGION: &str = "eu-1";

/// Returns the command that starts a coordinator with default settings: only names and addresses are set.
pub(crate) fn command(program: &Path, folder: &Path, own: &Ports) -> Result<Command> {
    let config = folder.join(format!("{}.toml", own.id));
    let text = format!(
        "cluster = \"bench\"\nid = {}\nregion = {REGION:?}\ndata_dir = {:?}\n\
         grpc = {{ listen = {:?} }}\nraft = {{ listen = {:?} }}\nhttp = {{ listen = {:?} }}\n",
        own.id,
        folder.join(own.id.to_string()),
        own.grpc,
        own.raft,
        own.http,
    );
    std::fs::write(&config, text).context("writing the configuration")?;

    let mut command = Command::new(program);
    command.args(["coordinator", "run", "--config"]).arg(config);
    Ok(command)
}

pub(crate) fn members(ports: &[Ports]) -> BootstrapRequest {
    BootstrapRequest { raft: ports.iter().map(|own| own.raft.clone()).collect() }
}

/// Creates the cluster. Repeating the same bootstrap has no effect.
pub(crate) async fn bootstrap(mut grpc: Grpc<Channel>, members: &BootstrapRequest) -> Result<()> {
    let call = "/helixflow.v1.ClusterService/Bootstrap";
    unary::<_, BootstrapResponse>(&mut grpc, call, members.clone()).await?;
    Ok(())
}

/// Writes one value. The coordinator responds once a majority has it on disk and the leader has applied it.
pub(crate) async fn put(grpc: &mut Grpc<Channel>, key: &str, value: &str) -> Result<(), Status> {
    let request =
        PutTenantRequest { tenant: key.to_owned(), display_name: value.to_owned(), ..Default::default() };
    let call = "/helixflow.v1.ClusterService/PutTenant";
    unary::<_, PutTenantResponse>(grpc, call, request).await.map(|_| ())
}

/// Returns whether the coordinator reports itself as leader.
pub(crate) async fn is_leader(mut grpc: Grpc<Channel>) -> Result<bool> {
    let call = "/helixflow.v1.ClusterService/Status";
    let status: StatusResponse = unary(&mut grpc, call, StatusRequest::default()).await?;
    Ok(status.leader == status.coordinator)
}
