//! The TCP network and the in-memory network both carry bytes between a listener and a client.

use std::net::SocketAddr;

use futures::{StreamExt, stream};
use helixflow_env::Env;
use helixflow_env::net::{Connection, Listener, grpc};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Duration, Instant};

async fn check_bytes_both_ways(env: Env) {
    let any: SocketAddr = ([127, 0, 0, 1], 0).into();
    let mut listener = env.network.bind(any).await.expect("a free port");
    let address = listener.local_addr();
    assert_ne!(address.port(), 0);

    let client = async {
        let mut connection = env.network.connect(address.to_string()).await.expect("a connection");
        connection.write_all(b"ping").await.expect("a write");
        let mut reply = [0u8; 4];
        connection.read_exact(&mut reply).await.expect("a reply");
        reply
    };

    let server = async {
        let mut connection = listener.accept().await.expect("a client");
        let mut request = [0u8; 4];
        connection.read_exact(&mut request).await.expect("a request");
        connection.write_all(b"pong").await.expect("a write");
        request
    };
    let (reply, request) = tokio::join!(client, server);
    assert_eq!((&request, &reply), (b"ping", b"pong"));

    let in_use = env.network.bind(address).await.map(|_| ()).map_err(|error| error.kind());
    assert_eq!(in_use, Err(std::io::ErrorKind::AddrInUse));

    drop(listener);
    assert!(env.network.connect(address.to_string()).await.is_err());
}

#[tokio::test]
async fn tcp_carries_bytes_both_ways() {
    check_bytes_both_ways(Env::real()).await;
}

#[tokio::test]
async fn the_network_in_memory_carries_bytes_both_ways() {
    check_bytes_both_ways(Env::simulated(1)).await;
}

/// Opens a port, starts its server and returns its address.
async fn serve<F: Future<Output = ()> + Send + 'static>(env: &Env, server: fn(Listener) -> F) -> String {
    let port = env.network.bind(([127, 0, 0, 1], 0).into()).await.expect("a free port");
    let address = port.local_addr().to_string();
    tokio::spawn(server(port));
    address
}

async fn serve_http(port: Listener) {
    axum::serve(port, axum::Router::new()).await.expect("a server");
}

async fn serve_grpc(port: Listener) {
    let routes = tonic::service::Routes::default();
    grpc::server().add_routes(routes).serve_with_incoming(grpc::incoming(port)).await.expect("a server");
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_never_finishes_its_first_request_is_closed() {
    let env = Env::simulated(1);
    let http = serve(&env, serve_http).await;
    let grpc = serve(&env, serve_grpc).await;
    for (address, start) in [
        (&http, "GET /healthz HTTP/1.1\r\n"),
        (&http, ""),
        (&grpc, "PRI * HTTP/2.0\r\n\r\nSM\r\n"),
        (&grpc, ""),
    ] {
        let mut connection = env.network.connect(address.clone()).await.expect("a connection");
        connection.write_all(start.as_bytes()).await.expect("a write");
        connection.read_to_end(&mut Vec::new()).await.expect("an end");
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_has_made_a_request_may_be_idle() {
    let env = Env::simulated(1);
    let address = serve(&env, serve_http).await;
    let mut connection = env.network.connect(address).await.expect("a connection");
    for _ in 0..2 {
        connection.write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n").await.expect("a write");
        let mut response = [0; 12];
        connection.read_exact(&mut response).await.expect("a response");
        assert_eq!(&response, b"HTTP/1.1 404");

        while !response.ends_with(b"\r\n\r\n") {
            response.rotate_left(1);
            response[11] = connection.read_u8().await.expect("the rest of the head");
        }

        tokio::time::sleep(Duration::from_secs(3600)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_port_without_a_free_file_descriptor_pauses_and_then_accepts_again() {
    let (client, server) = tokio::io::duplex(64);
    let no_descriptor = || Err(std::io::Error::from_raw_os_error(24));
    let accepted = [no_descriptor(), no_descriptor(), Ok(Connection::new(server, None, None))];
    let port = Listener::new(([127, 0, 0, 1], 1).into(), stream::iter(accepted));
    let start = Instant::now();
    assert!(grpc::incoming(port).next().await.is_some_and(|connection| connection.is_ok()));
    assert!(Instant::now() > start, "it tried again without a pause");

    drop(client);
}
