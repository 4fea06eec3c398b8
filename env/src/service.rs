//! systemd integration: readiness notification, watchdog and socket activation. Without systemd, these are no-ops.
//!
//! A process passes its ports to a successor in the same way as systemd does, and that works everywhere.
#![expect(clippy::disallowed_types, reason = "systemd hands over sockets of the standard library")]

use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::process::{Child, Command};
use std::sync::{Arc, LazyLock, Weak};
use std::time::Duration;

use listenfd::ListenFd;
use parking_lot::Mutex;
use rustix::io::{FdFlags, fcntl_dupfd_cloexec, fcntl_setfd};
use sd_notify::{NotifyState, notify, watchdog_enabled};
use tokio::time::sleep;

/// Default of `drain_timeout_s`: OpenAI's and Anthropic's SDKs wait as long for an answer. The units and the chart allow this time.
pub const DEFAULT_DRAIN_TIMEOUT_S: u32 = 600;
/// Time for a process to exit after its drain.
const EXIT_TIME: Duration = Duration::from_secs(120);

/// Listening sockets that systemd or a predecessor has opened for this process.
static INHERITED: LazyLock<Mutex<Vec<TcpListener>>> = LazyLock::new(|| {
    let mut sockets = ListenFd::from_env();
    let listeners = (0..sockets.len()).filter_map(|index| sockets.take_tcp_listener(index).ok().flatten());
    Mutex::new(listeners.collect())
});

/// The sockets on which this process listens.
static LISTENING: Mutex<Vec<Weak<tokio::net::TcpListener>>> = Mutex::new(Vec::new());

/// Tells systemd that the service answers. Closes the inherited sockets that it has not taken, on which clients would wait in vain.
pub fn ready() {
    INHERITED.lock().clear();
    send(&[NotifyState::Ready]);
}

/// Tells systemd that another process is the service from now on.
pub fn hand_over(successor: u32) {
    send(&[NotifyState::MainPid(successor)]);
}

/// Starts a process that inherits the listening sockets of this one, and may take its place towards systemd.
pub fn spawn_successor(command: &mut Command) -> io::Result<Child> {
    let listeners: Vec<_> = LISTENING.lock().iter().filter_map(Weak::upgrade).collect();
    let copies = consecutive_copies(&listeners)?;
    for copy in &copies {
        fcntl_setfd(copy, FdFlags::empty())?;
    }

    let first = copies.first().map_or(0, AsRawFd::as_raw_fd);
    command
        .env("LISTEN_FDS", copies.len().to_string())
        .env("LISTEN_FDS_FIRST_FD", first.to_string())
        .env_remove("LISTEN_PID")
        .env_remove("WATCHDOG_PID")
        .spawn()
}

/// Copies sockets to consecutive file descriptors, as the protocol of socket activation demands.
fn consecutive_copies(listeners: &[Arc<tokio::net::TcpListener>]) -> io::Result<Vec<OwnedFd>> {
    let mut copies: Vec<OwnedFd> = Vec::new();
    let mut next: RawFd = 3;

    // `next` rises with each copy, so the limit of open files ends the search.
    while let Some(listener) = listeners.get(copies.len()) {
        let copy = fcntl_dupfd_cloexec(listener, next)?;
        let is_consecutive = copies.is_empty() || copy.as_raw_fd() == next;

        if is_consecutive {
            next = copy.as_raw_fd() + 1;
            copies.push(copy);
        } else {
            next = copy.as_raw_fd();
            copies.clear();
        }
    }

    Ok(copies)
}

/// Records a listening socket, which a successor inherits as long as it is open.
pub(crate) fn register_listener(listener: &Arc<tokio::net::TcpListener>) {
    let mut listening = LISTENING.lock();
    listening.retain(|earlier| earlier.strong_count() > 0);
    listening.push(Arc::downgrade(listener));
}

/// Tells systemd that the service is stopping, and needs this long to drain. That extends a shorter `TimeoutStopSec`.
pub fn stopping(drain_timeout: Duration) {
    // The library's own variant holds only 71 minutes.
    let extension = format!("EXTEND_TIMEOUT_USEC={}", drain_timeout.saturating_add(EXIT_TIME).as_micros());
    send(&[NotifyState::Stopping, NotifyState::Custom(&extension)]);
}

/// Tells systemd again and again that the service makes progress, as long as `is_alive` says so. Otherwise systemd restarts it.
pub async fn feed_watchdog<F: Future<Output = bool>>(is_alive: impl Fn() -> F) {
    let Some(limit) = watchdog_enabled() else { return std::future::pending().await };
    loop {
        if is_alive().await {
            send(&[NotifyState::Watchdog]);
        } else {
            tracing::error!("no progress; systemd restarts this process if that lasts");
        }
        // One message may be late.
        sleep(limit / 3).await;
    }
}

fn send(state: &[NotifyState<'_>]) {
    if let Err(error) = notify(state) {
        tracing::warn!(%error, "failed to notify systemd of the service state");
    }
}

/// Takes the socket that listens on this address, if this process has inherited one.
pub(crate) fn take_listener(address: SocketAddr) -> Option<TcpListener> {
    let mut inherited = INHERITED.lock();
    let index =
        inherited.iter().position(|socket| socket.local_addr().is_ok_and(|bound| bound == address))?;
    Some(inherited.swap_remove(index))
}
