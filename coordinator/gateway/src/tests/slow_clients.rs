//! Tests of slow clients: backpressure reaches the node, and other clients are not delayed.

use tokio::time::timeout;

use super::node::Behavior;
use super::{TEST_TIMEOUT, TestGateway, prompt};

/// Bytes of a token here.
const TOKEN_BYTES: usize = 1000;
/// Enough streams to fill the library's own connection window of five megabytes three times.
const SLOW_STREAMS: usize = 8;
/// The windows and buffers of one stream: the gateway's, the server's, the client's. Without backpressure the node would
/// generate without end.
const MAX_BUFFERED: usize = 4 << 20;

#[tokio::test(start_paused = true)]
async fn a_client_that_does_not_read_stops_generation_and_delays_no_other_client() {
    let gateway = TestGateway::start([Behavior::StreamForever(TOKEN_BYTES)]).await;
    let mut slow = Vec::new();
    for _ in 0..SLOW_STREAMS {
        slow.push(gateway.client().generate(prompt("x")).await.expect("a stream"));
    }

    tokio::time::sleep(TEST_TIMEOUT).await;
    let generated = gateway.nodes[0].generated_tokens();
    assert!(
        generated * TOKEN_BYTES < SLOW_STREAMS * MAX_BUFFERED,
        "{generated} tokens for clients that do not read"
    );

    let mut quick =
        gateway.client_with_own_connection().generate(prompt("x")).await.expect("a stream").into_inner();
    let read = async {
        for _ in 0..10_000 {
            quick.message().await.expect("a message").expect("an open stream");
        }
    };
    timeout(TEST_TIMEOUT, read).await.expect("the other client was delayed");
    drop(slow);
}
