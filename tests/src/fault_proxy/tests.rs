//! Each fault, on a connection to an echo server in this process.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep, timeout};

use super::*;

const DELAY: Duration = Duration::from_millis(60);
/// Long enough for bytes that are not held back.
const SOON: Duration = Duration::from_millis(200);

/// Starts a proxy before a server that sends back what it gets.
async fn echo() -> (FaultProxy, SocketAddr) {
    let server = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let proxy = FaultProxy::start().expect("a proxy");
    let target = server.local_addr().expect("an address");
    tokio::spawn(async move {
        while let Ok((mut connection, _)) = server.accept().await {
            tokio::spawn(async move {
                let (mut from, mut to) = connection.split();
                let _ = tokio::io::copy(&mut from, &mut to).await;
            });
        }
    });

    let address = proxy.open_port("echo", target).expect("a port");
    (proxy, address)
}

/// Sends a byte and returns the one that comes back.
async fn call(connection: &mut TcpStream, byte: u8) -> std::io::Result<u8> {
    connection.write_u8(byte).await?;
    connection.read_u8().await
}

#[tokio::test]
async fn bytes_pass_late_in_order_or_at_once() {
    let (proxy, address) = echo().await;
    let mut connection = TcpStream::connect(address).await.expect("a connection");
    assert_eq!(call(&mut connection, 1).await.ok(), Some(1));

    proxy.set_faults(|from, _| match from {
        CLIENT => LinkFault::Delay { time: DELAY, jitter: DELAY },
        _ => LinkFault::None,
    });

    let began = Instant::now();
    for byte in 0..20 {
        connection.write_u8(byte).await.expect("a write");
    }

    let mut bytes = [0; 20];
    connection.read_exact(&mut bytes).await.expect("the same bytes");
    assert!(bytes.is_sorted() && began.elapsed() >= DELAY, "{bytes:?} after {:?}", began.elapsed());
}

#[tokio::test]
async fn held_bytes_arrive_after_the_fault_and_lost_ones_never() {
    let (proxy, address) = echo().await;
    for (fault, arrives) in [(LinkFault::Hold, true), (LinkFault::Lose, false)] {
        proxy.heal();
        let mut connection = TcpStream::connect(address).await.expect("a connection");
        assert_eq!(call(&mut connection, 1).await.ok(), Some(1));

        proxy.isolate("echo", fault);
        assert!(timeout(SOON, call(&mut connection, 2)).await.is_err(), "{fault:?} lets a byte through");

        let mut during = TcpStream::connect(address).await.expect("a connection");
        assert!(timeout(SOON, call(&mut during, 3)).await.is_err(), "{fault:?} lets a connection through");

        proxy.heal();
        assert_eq!(during.read_u8().await.ok(), Some(3), "a new connection opens after the fault");
        assert_eq!(timeout(SOON, connection.read_u8()).await.is_ok(), arrives, "{fault:?}");
    }
}

#[tokio::test]
async fn a_reset_ends_an_idle_connection() {
    let (proxy, address) = echo().await;
    let mut connection = TcpStream::connect(address).await.expect("a connection");
    assert_eq!(call(&mut connection, 1).await.ok(), Some(1));

    proxy.isolate("other", LinkFault::Reset);
    sleep(DELAY).await;
    assert_eq!(call(&mut connection, 2).await.ok(), Some(2), "another process is isolated");

    proxy.isolate("echo", LinkFault::Reset);
    let error = connection.read_u8().await.map_err(|error| error.kind());
    assert_eq!(error, Err(std::io::ErrorKind::ConnectionReset));
}
