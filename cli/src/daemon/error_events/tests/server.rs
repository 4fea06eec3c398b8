//! A mock Sentry server on a loopback port, which records the bytes of every request. The end-to-end tests use it too.
#![expect(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "the SDK calls over the real network"
)]

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::Value;

/// The key in the DSN.
pub(crate) const KEY: &str = "0123456789abcdef0123456789abcdef";
/// The time limit for an event on a machine that also runs other tests.
const TIMEOUT: Duration = Duration::from_secs(180);

pub(crate) struct SentryServer {
    pub(crate) dsn: String,
    /// Each with its head. A request is here before it is answered.
    pub(crate) requests: Receiver<String>,
}

impl SentryServer {
    /// Starts a server that keeps this many connections open without ever reading them, and serves the later ones.
    pub(crate) fn start(hanging: usize) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let dsn = format!("http://{KEY}@{}/7", listener.local_addr()?);
        let (received, requests) = channel();
        std::thread::spawn(move || {
            let _open: Vec<_> = listener.incoming().take(hanging).collect();
            for connection in listener.incoming().flatten() {
                let received = received.clone();
                std::thread::spawn(move || serve(&connection, &received));
            }
        });

        Ok(Self { dsn, requests })
    }

    /// Waits for the next request, and returns it with the event in its envelope.
    pub(crate) fn next_event(&self) -> Result<(String, Value)> {
        let request = self.requests.recv_timeout(TIMEOUT).context("no event has arrived")?;
        let mut items = request.lines().skip_while(|line| !line.starts_with(r#"{"type":"event""#));
        let event = serde_json::from_str(items.nth(1).with_context(|| format!("no event in {request}"))?)?;
        Ok((request, event))
    }
}

fn serve(mut connection: &TcpStream, received: &Sender<String>) -> io::Result<()> {
    let mut reader = BufReader::new(connection);
    loop {
        let mut request = String::new();
        while !request.ends_with("\r\n\r\n") {
            if reader.read_line(&mut request)? == 0 {
                return Ok(());
            }
        }

        let length = request.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        reader.by_ref().take(length.unwrap_or(0)).read_to_string(&mut request)?;
        received.send(request).map_err(io::Error::other)?;
        connection.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n{}")?;
    }
}
