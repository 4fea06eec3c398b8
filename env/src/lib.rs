//! The environment of a process: wall clock, randomness, network and disk, each real or simulated.
//!
//! A simulation can replay a run because it controls tokio's timers and tasks, and everything else through this crate.
//! Elsewhere, clippy bans the clocks, threads, sockets and files of the standard library and of tokio.

pub mod certificates;
mod clock;
pub mod cluster_file;
pub mod config;
pub mod consul;
pub mod disk;
pub mod exposition;
pub mod injection;
pub mod limits;
pub mod net;
mod random;
pub mod runtime;
pub mod secrets;
pub mod sentry;
pub mod service;

use std::sync::Arc;

pub use clock::{ManualClock, SystemClock, WallClock};
pub use disk::Disk;
pub use net::Network;
pub use random::{OsRandom, Randomness, SeededRandom};

/// Everything that a process gets from outside. All clones share one environment.
#[derive(Clone, Debug)]
#[warn(missing_docs)]
pub struct Env {
    /// Calendar time, for display and chat templates; never for timeouts or ages.
    pub wall_clock: Arc<dyn WallClock>,
    /// Random numbers for ids, seeds and jitter.
    pub random: Arc<dyn Randomness>,
    /// Listeners and connections.
    pub network: Arc<dyn Network>,
    /// Small files that must survive a crash.
    pub disk: Arc<dyn Disk>,
}

impl Env {
    /// Returns the real environment of this machine.
    pub fn real() -> Self {
        Self {
            wall_clock: Arc::new(SystemClock),
            random: Arc::new(OsRandom),
            network: Arc::new(net::Tcp),
            disk: Arc::new(disk::RealDisk),
        }
    }

    /// Returns this environment with a certificate, which encrypts all gRPC connections.
    #[must_use]
    pub fn with_tls(mut self, tls: Arc<net::Tls>) -> Self {
        self.network = Arc::new(net::Encrypted { network: self.network, mode: net::TlsMode::Member(tls) });
        self
    }

    /// Returns this environment without a certificate: it encrypts the gRPC connections that it opens.
    #[must_use]
    pub fn with_client_tls(mut self, tls: net::ClientTls) -> Self {
        self.network = Arc::new(net::Encrypted { network: self.network, mode: net::TlsMode::Client(tls) });
        self
    }

    /// Returns an environment in memory: the same seed gives the same random numbers, and the wall clock stands still until it
    /// is set.
    ///
    /// Its network connects all holders of a clone of this `Env`.
    pub fn simulated(seed: u64) -> Self {
        Self {
            wall_clock: Arc::new(ManualClock::default()),
            random: Arc::new(SeededRandom::new(seed)),
            network: Arc::new(net::MemoryNetwork::default()),
            disk: Arc::new(disk::MemoryDisk::default()),
        }
    }
}
