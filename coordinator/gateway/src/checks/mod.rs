//! Runs the quick checks: short requests with known answers.
//!
//! A check calls a replica directly. It belongs to no tenant, so it has no usage record and no quota, and it wakes no stopped model.
//!
//! ```text
//! answers     the requests, and whether their answers pass
//! call        sends one check to one replica
//! scheduled   the checks that the leader's monitor asks for
//! on_demand   the checks that an admin asks for
//! ```

mod answers;
mod call;
mod on_demand;
mod scheduled;

use std::time::Duration;

use helixflow_env::Env;

use crate::dispatch::Dispatch;
use crate::dispatch::crash_memory::Propose;
pub(crate) use on_demand::CheckOrders;
pub use on_demand::ReplicaChecker;

/// The most checks of one kind that run at once.
const MAX_RUNNING: usize = 32;
/// The time limit of an attempt, which may wait behind the prefill of long prompts.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The checks of one gateway.
pub(crate) struct Checks {
    pub(crate) dispatch: Dispatch,
    pub(crate) propose: Propose,
    pub(crate) env: Env,
    /// The time between the checks of a busy replica; zero leaves only the checks of rollouts.
    pub(crate) interval: Duration,
}

impl Checks {
    /// Runs for as long as it is polled.
    pub(crate) async fn run(&self, is_leader: impl Fn() -> bool, orders: &CheckOrders) {
        tokio::join!(self.check_replicas(&is_leader), self.serve_orders(orders));
    }
}
