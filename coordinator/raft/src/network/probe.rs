//! Checks whether a coordinator's machine refuses connections, which shows that its process has ended.

use std::io;
use std::time::Duration;

use helixflow_model::CoordinatorId;
use tokio::time::{sleep, timeout};

use super::Peers;

/// The number of attempts: a process that is ending closes its port and its connections in any order.
const ATTEMPTS: usize = 5;
/// The pause between two attempts.
const PAUSE: Duration = Duration::from_millis(10);
/// A machine refuses at once: one that takes longer does not answer at all.
const TIMEOUT: Duration = Duration::from_millis(100);

impl Peers {
    /// Returns whether a member's machine refuses connections. No answer at all is not a refusal.
    pub(crate) async fn refuses_connections(&self, id: CoordinatorId) -> bool {
        let Some(address) = self.known_address(id) else { return false };
        for _ in 0..ATTEMPTS {
            match timeout(TIMEOUT, self.network().connect(address.clone())).await {
                Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => return true,
                Ok(Ok(_)) => sleep(PAUSE).await,
                Ok(Err(_)) | Err(_) => return false,
            }
        }
        false
    }
}
