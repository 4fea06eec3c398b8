//! Relays the bytes of one connection, subject to the faults of its two links.
#![expect(clippy::disallowed_types, reason = "the proxy stands between real processes")]

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use helixflow_env::{OsRandom, Randomness};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};

use super::{FaultRule, LinkFault};

/// The most bytes that are read at once.
const CHUNK_BYTES: usize = 64 * 1024;
/// The most chunks that are on their way on one link of a connection: 4 MiB, as much as a fast connection between far regions.
const MAX_IN_FLIGHT: usize = 64;

/// The way from one process to another.
#[derive(Clone)]
pub(super) struct Link {
    pub(super) from: Arc<str>,
    pub(super) to: Arc<str>,
    pub(super) rule: watch::Receiver<FaultRule>,
}

impl Link {
    fn back(&self) -> Self {
        Self { from: Arc::clone(&self.to), to: Arc::clone(&self.from), rule: self.rule.clone() }
    }

    fn fault(&self) -> LinkFault {
        (self.rule.borrow())(&self.from, &self.to)
    }

    /// Waits until the link has such a fault, or the proxy ends.
    async fn wait_for(&self, holds: impl Fn(LinkFault) -> bool) {
        let _ = self.rule.clone().wait_for(|rule| holds(rule(&self.from, &self.to))).await;
    }

    /// Draws the time that the next bytes take.
    fn delay(&self) -> Duration {
        let LinkFault::Delay { time, jitter } = self.fault() else { return Duration::ZERO };
        time + jitter.mul_f64(OsRandom.next_u64() as f64 / u64::MAX as f64)
    }
}

/// Connects a caller to its target, and passes on what they send until the connection ends.
pub(super) async fn relay(mut caller: TcpStream, target: SocketAddr, there: Link) {
    let back = there.back();

    // The handshake of TCP needs both links, and a round trip.
    there.wait_for(|fault| !fault.cuts()).await;
    back.wait_for(|fault| !fault.cuts()).await;
    sleep(there.delay() + back.delay()).await;

    let Ok(mut target) = TcpStream::connect(target).await else {
        let _ = caller.set_zero_linger();
        return;
    };

    let _ = (caller.set_nodelay(true), target.set_nodelay(true));
    let is_reset = {
        let (from_caller, to_caller) = caller.split();
        let (from_target, to_target) = target.split();
        tokio::select! {
            _ = async { tokio::join!(pass(from_caller, to_target, &there), pass(from_target, to_caller, &back)) } => false,
            () = there.wait_for(|fault| fault == LinkFault::Reset) => true,
            () = back.wait_for(|fault| fault == LinkFault::Reset) => true,
        }
    };

    if is_reset {
        let _ = (caller.set_zero_linger(), target.set_zero_linger());
    }
}

/// Passes on what is sent on one link, until the sender closes it.
async fn pass(from: ReadHalf<'_>, to: WriteHalf<'_>, link: &Link) {
    let (sent, in_flight) = mpsc::channel(MAX_IN_FLIGHT);
    tokio::join!(read(from, sent, link), write(to, in_flight, link));
}

/// Reads bytes and gives them the time of their arrival.
async fn read(mut from: ReadHalf<'_>, sent: mpsc::Sender<(Instant, Vec<u8>)>, link: &Link) {
    let mut buffer = vec![0; CHUNK_BYTES];
    let mut is_broken = false;
    while let Ok(length @ 1..) = from.read(&mut buffer).await {
        is_broken |= link.fault() == LinkFault::Lose;
        let arrival = Instant::now() + link.delay();
        if !is_broken && sent.send((arrival, buffer[..length].to_vec())).await.is_err() {
            return;
        }
    }

    if is_broken || link.fault() == LinkFault::Lose {
        // The end is lost as well.
        std::future::pending::<()>().await;
    }
}

/// Writes bytes when they arrive, then closes the link.
async fn write(mut to: WriteHalf<'_>, mut in_flight: mpsc::Receiver<(Instant, Vec<u8>)>, link: &Link) {
    while let Some((arrival, bytes)) = in_flight.recv().await {
        sleep_until(arrival).await;
        link.wait_for(|fault| fault != LinkFault::Hold).await;
        if to.write_all(&bytes).await.is_err() {
            return;
        }
    }

    link.wait_for(|fault| fault != LinkFault::Hold).await;
    let _ = to.shutdown().await;
}
