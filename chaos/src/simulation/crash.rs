//! Simulates a process crash. Tasks cannot be killed, since all processes share one runtime. Instead, the process's ports
//! and connections close and its disk accepts no more writes, which is all that other processes see of a crash; then it
//! shuts down unobserved.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use futures::stream::{self, StreamExt};
use helixflow_env::injection::{FaultyDisk, InjectedFaults};
use helixflow_env::net::{Connection, Listener};
use helixflow_env::{Env, Network};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// The process crashes when this is dropped.
pub(super) struct CrashGuard {
    crashed: CancellationToken,
    disk: watch::Sender<InjectedFaults>,
}

impl CrashGuard {
    /// Returns the environment of a new process on a machine.
    pub(super) fn new(machine: &Env) -> (Self, Env) {
        let guard = Self { crashed: CancellationToken::new(), disk: watch::Sender::default() };
        let network =
            Arc::new(ProcessNetwork { inner: Arc::clone(&machine.network), crashed: guard.crashed.clone() });
        let disk = Arc::new(FaultyDisk { inner: Arc::clone(&machine.disk), faults: guard.disk.subscribe() });
        (guard, Env { network, disk, ..machine.clone() })
    }
}

impl Drop for CrashGuard {
    fn drop(&mut self) {
        self.disk.send_modify(|faults| faults.is_read_only = true);
        self.crashed.cancel();
    }
}

#[derive(Debug)]
struct ProcessNetwork {
    inner: Arc<dyn Network>,
    crashed: CancellationToken,
}

impl Network for ProcessNetwork {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Listener>> {
        let accept = async |(mut port, crashed): (Listener, CancellationToken)| {
            let accepted = crashed.run_until_cancelled(port.accept()).await?;
            Some((accepted.map(|connection| Socket::open(connection, &crashed)), (port, crashed)))
        };

        Box::pin(async move {
            let port = self.inner.bind(address).await?;
            let address = port.local_addr();
            let incoming = stream::unfold((port, self.crashed.clone()), accept);
            Ok(Listener::new(address, incoming.chain(stream::pending())))
        })
    }

    fn connect(&self, address: String) -> BoxFuture<'_, io::Result<Connection>> {
        Box::pin(async {
            let connected = self.crashed.run_until_cancelled(self.inner.connect(address)).await;
            Ok(Socket::open(connected.ok_or(io::ErrorKind::NetworkDown)??, &self.crashed))
        })
    }
}

/// A connection that closes with its process.
struct Socket {
    connection: Option<Connection>,
    crash: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl Socket {
    fn open(connection: Connection, crashed: &CancellationToken) -> Connection {
        let local = connection.local_address();
        let crash = Box::pin(crashed.clone().cancelled_owned());
        Connection::new(Self { connection: Some(connection), crash }, local, None)
    }

    fn connection(&mut self, cx: &mut Context<'_>) -> io::Result<Pin<&mut Connection>> {
        self.connection.take_if(|_| self.crash.as_mut().poll(cx).is_ready());
        self.connection.as_mut().map(Pin::new).ok_or_else(|| io::ErrorKind::ConnectionAborted.into())
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.connection(cx)?.poll_read(cx, to)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.connection(cx)?.poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.connection(cx)?.poll_shutdown(cx)
    }
}
