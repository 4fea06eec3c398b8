//! Keeps a late transfer from reaching any answer.
//!
//! A request is withdrawn after half of its ticket's lease. But an engine that hangs may act on it afterwards, and would then keep
//! another prompt's KV cache under this one's prefix. So unless it shows in time that it runs, its prefix cache is abandoned.

use std::time::Duration;

use helixflow_model::TokenId;
use tokio::time::{Instant, sleep, timeout_at};

use crate::attached::request::calls::Calls;

/// The time in which an engine that runs learns of a closed connection.
const ABORT_TIME: Duration = Duration::from_millis(500);

/// A ticket that the engine has got.
pub(super) struct Lease {
    /// `None` once the engine has answered in time.
    calls: Option<Calls>,
    /// The time at which the request is withdrawn.
    pub(super) due: Instant,
    /// The time until which a transfer is certainly valid.
    safe: Instant,
}

impl Lease {
    pub(super) fn new(calls: &Calls, issued: Instant, length: Duration) -> Self {
        Self {
            calls: Some(Calls { handoff: None, ..calls.clone() }),
            due: issued + length / 2,
            safe: issued + length * 5 / 6,
        }
    }

    /// Records that the engine has answered. Returns whether that was in time.
    pub(super) fn settle(mut self) -> bool {
        self.calls.take_if(|_| Instant::now() < self.safe).is_some()
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let Some(calls) = self.calls.take() else { return };
        let safe = self.safe;
        if Instant::now() >= safe {
            return calls.traffic.abandon_cache();
        }

        tokio::spawn(async move {
            if timeout_at(safe, wait_for_step(&calls)).await.is_err() || Instant::now() >= safe {
                calls.traffic.abandon_cache();
            }
        });
    }
}

/// A busy engine may queue the probe, and an idle one makes no step without it.
async fn wait_for_step(calls: &Calls) {
    sleep(ABORT_TIME).await;
    let before = calls.traffic.progress().steps;
    let progress = async {
        while calls.traffic.progress().steps == before {
            sleep(ABORT_TIME / 5).await;
        }
    };

    tokio::select! {
        () = progress => {}
        Ok(()) = calls.try_out(TokenId::default()) => {}
    }
}
