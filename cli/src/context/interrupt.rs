//! Shutdown signals: SIGINT (Ctrl-C) and SIGTERM.

use anyhow::Context;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Receives shutdown signals. A signal that arrives while nothing waits for it is not lost.
#[derive(Debug)]
pub(crate) struct Interrupt {
    sigint: Signal,
    sigterm: Signal,
}

impl Interrupt {
    /// Starts to listen. Needs a running tokio runtime.
    pub(crate) fn listen() -> anyhow::Result<Self> {
        let listen = |kind| signal(kind).context("listening for signals");
        Ok(Self { sigint: listen(SignalKind::interrupt())?, sigterm: listen(SignalKind::terminate())? })
    }

    /// Waits for the next signal.
    pub(crate) async fn requested(&mut self) {
        tokio::select! {
            _ = self.sigint.recv() => {}
            _ = self.sigterm.recv() => {}
        }
    }
}

/// Runs `work` until it ends or a shutdown signal arrives. Returns false after a signal.
pub(crate) async fn unless_interrupted(
    work: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<bool> {
    let mut interrupt = Interrupt::listen()?;
    tokio::select! {
        outcome = work => outcome.map(|()| true),
        () = interrupt.requested() => Ok(false),
    }
}
