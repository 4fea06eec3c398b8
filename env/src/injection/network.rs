//! Network fault injection: a proxy on every connection that a process opens. The proxy sits below TLS and above TCP, so
//! faults appear as they would through TCP: a lost packet arrives late and delays all data behind it.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use crate::net::{Connection, Listener};
use crate::{Network, Randomness};
use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, duplex, split};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use super::{CurrentFaults, InjectedFaults, LinkFaults};

/// The most bytes that travel together, as one packet.
const PACKET_BYTES: usize = 16 * 1024;
/// The most packets on their way in one direction.
const MAX_IN_FLIGHT: usize = 256;
/// Linux sends a lost packet again after this time at the earliest, and doubles it with each further loss.
const RETRANSMISSION_MS: u64 = 200;
/// No packet is lost more often.
const MAX_LOSSES: usize = 6;

#[derive(Debug)]
pub(super) struct FaultyNetwork {
    pub(super) inner: Arc<dyn Network>,
    pub(super) faults: CurrentFaults,
    pub(super) random: Arc<dyn Randomness>,
}

/// One direction of a connection.
struct Link {
    address: String,
    /// 0 towards the address, 1 back.
    direction: usize,
    faults: CurrentFaults,
    random: Arc<dyn Randomness>,
}

impl Network for FaultyNetwork {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Listener>> {
        self.inner.bind(address)
    }

    fn reserve(&self, address: SocketAddr) -> io::Result<()> {
        self.inner.reserve(address)
    }

    fn connect(&self, address: String) -> BoxFuture<'_, io::Result<Connection>> {
        let [there, back] = [0, 1].map(|direction| Link {
            address: address.clone(),
            direction,
            faults: self.faults.clone(),
            random: Arc::clone(&self.random),
        });

        Box::pin(async move {
            // The handshake of TCP takes a round trip.
            for link in [&there, &back] {
                link.wait_for_arrival(Instant::now() + link.delay(link.current())).await;
            }

            let server = self.inner.connect(address.clone()).await?;
            let local = server.local_address();
            let (client, proxy) = duplex(PACKET_BYTES);
            let (from_client, to_client) = split(proxy);
            let (from_server, to_server) = split(server);
            tokio::spawn(there.relay(from_client, to_server));
            tokio::spawn(back.relay(from_server, to_client));
            Ok(Connection::new(client, local, address.parse().ok()))
        })
    }
}

impl Link {
    fn among(&self, faults: &InjectedFaults) -> LinkFaults {
        faults.links.get(&self.address).map(|both| both[self.direction]).unwrap_or_default()
    }

    fn current(&self) -> LinkFaults {
        self.among(&self.faults.borrow())
    }

    fn happens(&self, percent: u32) -> bool {
        percent > 0 && self.random.next_u64() % 100 < percent.into()
    }

    /// Draws the time that a packet takes.
    fn delay(&self, faults: LinkFaults) -> Duration {
        let jitter = self.random.next_u64() % (u64::from(faults.jitter_ms) + 1);
        let losses = (0..MAX_LOSSES).take_while(|_| self.happens(faults.loss_percent)).count();
        Duration::from_millis(u64::from(faults.delay_ms) + jitter + RETRANSMISSION_MS * ((1 << losses) - 1))
    }

    async fn wait_for_arrival(&self, due: Instant) {
        if due > Instant::now() {
            sleep_until(due).await;
        }
        if self.current().is_cut {
            // Without a sender the process is ending.
            let _ = self.faults.clone().wait_for(|faults| !self.among(faults).is_cut).await;
        }
    }

    /// Passes on bytes, and then their end.
    async fn relay(self, from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) {
        let (sent, mut in_flight) = mpsc::channel(MAX_IN_FLIGHT);
        let deliver = async {
            while let Some((due, packet)) = in_flight.recv().await {
                self.wait_for_arrival(due).await;
                to.write_all(Vec::as_slice(&packet)).await?;
            }
            self.wait_for_arrival(Instant::now()).await;
            to.shutdown().await
        };

        // Both ends notice a broken connection themselves.
        let _ = tokio::try_join!(biased; self.send(from, sent), deliver);
    }

    /// Reads packets and gives each the time of its arrival.
    async fn send(
        &self,
        mut from: impl AsyncRead + Unpin,
        sent: mpsc::Sender<(Instant, Vec<u8>)>,
    ) -> io::Result<()> {
        let mut buffer = vec![0; PACKET_BYTES];
        let mut busy_until = Instant::now();
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            let faults = self.current();
            let mut packet = buffer[..length].to_vec();
            if self.happens(faults.corrupt_percent) {
                let bit = self.random.next_u64() as usize % (length * 8);
                packet[bit / 8] ^= 1 << (bit % 8);
            }

            let micros = (length as u64 * 8000).checked_div(faults.kbit.into()).unwrap_or_default();
            busy_until = busy_until.max(Instant::now()) + Duration::from_micros(micros);
            sent.send((busy_until + self.delay(faults), packet)).await.map_err(io::Error::other)?;
        }

        Ok(())
    }
}
