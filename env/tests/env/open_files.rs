//! The ports of a process share its open-file limit.

use futures::StreamExt;
use helixflow_env::Env;
use helixflow_env::net::grpc;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::AsyncReadExt;

#[tokio::test]
async fn a_full_port_refuses_connections_and_leaves_half_of_the_open_files_to_others() {
    let limit = Rlimit { current: Some(64), ..getrlimit(Resource::Nofile) };
    setrlimit(Resource::Nofile, limit).expect("a lower limit");

    let env = Env::simulated(1);
    let port = env.network.bind(([127, 0, 0, 1], 0).into()).await.expect("a free port");
    let address = port.local_addr().to_string();
    let mut incoming = grpc::incoming(port);
    let connect = async || env.network.connect(address.clone()).await.expect("a connection");
    let mut held = Vec::new();

    for _ in 0..32 {
        let client = connect().await;
        held.push((client, incoming.next().await.expect("an open port").expect("a connection")));
    }

    let mut refused = connect().await;
    let next = tokio::spawn(async move { incoming.next().await.is_some() });
    refused.read_to_end(&mut Vec::new()).await.expect("an end");
    held.pop();
    let _client = connect().await;
    assert!(next.await.expect("no panic"), "a place is free again");
}
