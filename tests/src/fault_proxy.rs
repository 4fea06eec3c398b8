//! A fault-injecting TCP proxy between the processes of a local cluster: it delays, holds, drops or resets their traffic.
//!
//! A link is the way from one process to another. Each link has its own fault, which may change at any time. All processes
//! call the same advertised addresses, so the proxy recognises a caller by its port.
//!
//! The port of a process that has ended still accepts connections here, and resets them. So a crashed leader is
//! replaced only when its lease has run out.
#![expect(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "the proxy stands between real processes"
)]

mod caller;
mod cluster;
mod relay;

use std::fmt;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use helixflow_env::runtime::DedicatedRuntime;
use tokio::sync::watch;

use relay::{Link, relay};

/// The name of every caller that is no process of the cluster.
pub const CLIENT: &str = "client";

/// What happens to the bytes on a link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LinkFault {
    /// They arrive at once.
    #[default]
    None,
    /// They arrive in order, after this time and up to `jitter` more.
    Delay {
        /// The shortest delay.
        time: Duration,
        /// The most that is added at random.
        jitter: Duration,
    },
    /// They arrive when this fault ends: TCP sends them again after a short partition.
    Hold,
    /// They are accepted and never arrive. The connection stays silent for good, since it lacks them.
    Lose,
    /// The connection is reset.
    Reset,
}

impl LinkFault {
    /// Whether the link is a part of a partition, in which no connection can be opened.
    const fn cuts(self) -> bool {
        matches!(self, Self::Hold | Self::Lose)
    }
}

/// Returns the fault of the link from one process to another.
type FaultRule = Arc<dyn Fn(&str, &str) -> LinkFault + Send + Sync>;

/// The proxy. Dropping it ends every connection.
pub struct FaultProxy {
    runtime: DedicatedRuntime,
    rule: watch::Sender<FaultRule>,
}

impl FaultProxy {
    /// Starts a proxy without ports and without faults.
    ///
    /// # Errors
    /// When its thread cannot be started.
    pub fn start() -> Result<Self> {
        let runtime = DedicatedRuntime::single_threaded("fault-proxy").context("starting the proxy")?;
        Ok(Self { runtime, rule: watch::Sender::new(Arc::new(|_, _| LinkFault::None)) })
    }

    /// Opens a port that leads to a port of this process, and returns its address.
    ///
    /// # Errors
    /// When there is no free port.
    pub fn open_port(&self, process: &str, target: SocketAddr) -> Result<SocketAddr> {
        let listener = TcpListener::bind(("127.0.0.1", 0)).context("opening a port of the proxy")?;
        listener.set_nonblocking(true)?;

        let address = listener.local_addr()?;
        let process = Arc::from(process);
        let rule = self.rule.subscribe();
        self.runtime.handle().spawn(serve(listener, target, process, rule));
        Ok(address)
    }

    /// Sets the fault of each link by the names of the sending and the receiving process, such as `node-1`; a process
    /// outside the cluster is [`CLIENT`].
    pub fn set_faults(&self, rule: impl Fn(&str, &str) -> LinkFault + Send + Sync + 'static) {
        self.rule.send_replace(Arc::new(rule));
    }

    /// Sets a fault on every link to and from one process, and removes all others.
    pub fn isolate(&self, process: &str, fault: LinkFault) {
        let process = process.to_owned();
        self.set_faults(
            move |from, to| if from == process || to == process { fault } else { LinkFault::None },
        );
    }

    /// Removes all faults.
    pub fn heal(&self) {
        self.set_faults(|_, _| LinkFault::None);
    }
}

impl fmt::Debug for FaultProxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FaultProxy").finish_non_exhaustive()
    }
}

/// Connects every caller of a port to its target.
async fn serve(
    listener: TcpListener,
    target: SocketAddr,
    process: Arc<str>,
    rule: watch::Receiver<FaultRule>,
) -> io::Result<()> {
    let listener = tokio::net::TcpListener::from_std(listener)?;
    let port = listener.local_addr()?.port();
    loop {
        let (connection, caller) = listener.accept().await?;
        // On this thread, the search would delay all links.
        let from = tokio::task::spawn_blocking(move || caller::process_at(caller.port(), port)).await?;
        let from = from.unwrap_or_else(|| CLIENT.to_owned());
        let link = Link { from: from.into(), to: Arc::clone(&process), rule: rule.clone() };
        tokio::spawn(relay(connection, target, link));
    }
}

#[cfg(test)]
mod tests;
