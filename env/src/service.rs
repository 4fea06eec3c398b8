//! systemd integration: readiness notification, watchdog and socket activation.
//!
//! Without systemd, all of these are no-ops.
#![expect(clippy::disallowed_types, reason = "systemd hands over sockets of the standard library")]

use std::net::{SocketAddr, TcpListener};
use std::sync::LazyLock;
use std::time::Duration;

use listenfd::ListenFd;
use parking_lot::Mutex;
use sd_notify::{NotifyState, notify, watchdog_enabled};
use tokio::time::sleep;

/// Default of `drain_timeout_s`: OpenAI's and Anthropic's SDKs wait as long for an answer. The units and the chart allow this time.
pub const DEFAULT_DRAIN_TIMEOUT_S: u32 = 600;
/// Time for a process to exit after its drain.
const EXIT_TIME: Duration = Duration::from_secs(120);

/// Listening sockets that systemd has opened for this process.
static INHERITED: LazyLock<Mutex<Vec<TcpListener>>> = LazyLock::new(|| {
    let mut sockets = ListenFd::from_env();
    let listeners = (0..sockets.len()).filter_map(|index| sockets.take_tcp_listener(index).ok().flatten());
    Mutex::new(listeners.collect())
});

/// Tells systemd that the service answers.
pub fn ready() {
    send(&[NotifyState::Ready]);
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

/// Takes the socket that listens on this address, if systemd has opened one.
pub(crate) fn take_listener(address: SocketAddr) -> Option<TcpListener> {
    let mut inherited = INHERITED.lock();
    let index =
        inherited.iter().position(|socket| socket.local_addr().is_ok_and(|bound| bound == address))?;
    Some(inherited.swap_remove(index))
}
