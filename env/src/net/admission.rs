//! Connection limits for gRPC and HTTP servers. No port may use up the file descriptors, which the Raft log and the other
//! ports also need, and a connection whose client sends nothing is closed.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Context;
use std::time::Duration;

use futures::StreamExt;
use tokio::time::{Instant, Sleep, sleep};

use super::{Connection, Listener};

/// A connection is closed when the head of its first request has not arrived within this time.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Pause after a failed accept: with no file descriptor left, an immediate retry would only burn CPU.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The least time between two warnings of a port that accepts no connections.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The length of HTTP/2's preface (RFC 9113, section 3.4), which contains an empty line like the end of an HTTP/1 head.
const PREFACE_LENGTH: usize = 24;

impl Listener {
    /// Waits for the next connection that the port may hold; `None` once there will be no more.
    pub(super) async fn admit(&mut self) -> Option<Connection> {
        loop {
            match self.incoming.next().await? {
                Ok(mut connection) => match Arc::clone(&self.places).try_acquire_owned() {
                    Ok(place) => {
                        connection._place = Some(place);
                        connection.opening = Some(Opening::new());
                        return Some(connection);
                    }
                    // It is closed, so that its client can try another address.
                    Err(_) => self.warn("its share of the open files is in use"),
                },
                // Its client has given up already.
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    self.warn(&error.to_string());
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    fn warn(&mut self, reason: &str) {
        if self.last_warning.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL) {
            self.last_warning = Some(Instant::now());
            tracing::warn!(
                address = %self.address,
                reason,
                "port refuses connections: close some, or raise the limit of open files (`ulimit -n`, LimitNOFILE)"
            );
        }
    }
}

/// A connection until the head of its first request has arrived.
pub(super) struct Opening {
    timeout: Pin<Box<Sleep>>,
    received: usize,
    /// Characters of the empty line that ends a head, `\r\n\r\n`, which have just been received.
    matched: usize,
}

impl Opening {
    fn new() -> Self {
        Self { timeout: Box::pin(sleep(FIRST_REQUEST_TIMEOUT)), received: 0, matched: 0 }
    }

    /// Records received bytes and returns whether they complete the head.
    pub(super) fn is_completed_by(&mut self, bytes: &[u8]) -> bool {
        self.received += bytes.len();
        for byte in bytes {
            self.matched = match (self.matched, byte) {
                (4, _) => 4,
                (0 | 2, b'\r') | (1 | 3, b'\n') => self.matched + 1,
                (_, b'\r') => 1,
                _ => 0,
            };
        }

        self.matched == 4 && self.received >= PREFACE_LENGTH
    }

    /// Returns whether the time is over; wakes the task when it is.
    pub(super) fn is_over(&mut self, cx: &mut Context<'_>) -> bool {
        self.timeout.as_mut().poll(cx).is_ready()
    }
}
