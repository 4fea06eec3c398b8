//! Checks each replica of a model for an admin. The results change nothing.
//!
//! A connection to a node belongs to one thread of the gateway, so the admin's call passes an order to the thread of the checks.

use futures::{StreamExt, stream};
use helixflow_model::ModelId;
use helixflow_policy::replica_checks::{CheckOutcome, checked_version};
use helixflow_policy::routing::Candidate;
use helixflow_policy::state::{CHECK_ATTEMPTS, QuickCheck};
use helixflow_proto::error::{Reason, status};
use helixflow_proto::v1::ReplicaCheck;
use helixflow_proto::v1::replica_check::{Kind, Outcome};
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::time::Instant;
use tonic::Status;

use super::call::CheckTarget;
use super::{Checks, MAX_RUNNING, TIMEOUT};

/// The most orders that run at once, and the most that wait.
const MAX_ORDERS: usize = 4;

struct CheckOrder {
    model: ModelId,
    deadline: Instant,
    reply: oneshot::Sender<Vec<ReplicaCheck>>,
}

/// Lets a gateway check the replicas of a model. Clones share the gateway.
#[derive(Clone, Debug)]
pub struct ReplicaChecker(mpsc::Sender<CheckOrder>);

/// The orders that wait.
pub(crate) struct CheckOrders(Mutex<mpsc::Receiver<CheckOrder>>);

impl ReplicaChecker {
    pub(crate) fn new() -> (Self, CheckOrders) {
        let (sender, receiver) = mpsc::channel(MAX_ORDERS);
        (Self(sender), CheckOrders(Mutex::new(receiver)))
    }

    /// Returns the result of each check at each running replica, within two minutes.
    pub async fn check(&self, model: ModelId) -> Result<Vec<ReplicaCheck>, Status> {
        let (reply, results) = oneshot::channel();
        let order = CheckOrder { model, deadline: Instant::now() + TIMEOUT, reply };

        let busy =
            |_| status(Reason::QueueFull, "too many checks of replicas are running: retry in a minute");
        self.0.try_send(order).map_err(busy)?;

        let stopped = || status(Reason::Draining, "the coordinator is stopping: call another one");
        let results = tokio::time::timeout(TIMEOUT * 2, results).await;
        results.ok().and_then(Result::ok).ok_or_else(stopped)
    }
}

impl Checks {
    pub(super) async fn serve_orders(&self, orders: &CheckOrders) {
        let mut receiver = orders.0.lock().await;

        let serve = async |order: CheckOrder| {
            let results = self.check_model(&order.model, order.deadline).await;

            // The admin may have left.
            let _ = order.reply.send(results);
        };
        stream::poll_fn(|context| receiver.poll_recv(context)).for_each_concurrent(MAX_ORDERS, serve).await;
    }

    async fn check_model(&self, model: &ModelId, deadline: Instant) -> Vec<ReplicaCheck> {
        let snapshot = self.dispatch.current.load_full();

        let mut attempts = Vec::new();
        for candidate in snapshot.table.checkable() {
            let version = checked_version(&snapshot.state, candidate.fence);
            let Some(version) = version.filter(|version| version.id == *model) else { continue };

            for check in QuickCheck::ALL {
                let row = ReplicaCheck {
                    version_has_passed: snapshot.state.has_passed(version, check),
                    ..describe(candidate, check)
                };
                attempts.push(self.decide(check, self.target(&snapshot, candidate), deadline, row));
            }
        }

        drop(snapshot);
        stream::iter(attempts).buffered(MAX_RUNNING).collect().await
    }

    /// Confirms a failed attempt with the other questions, and adds the result to the row.
    async fn decide(
        &self,
        check: QuickCheck,
        target: Option<CheckTarget>,
        deadline: Instant,
        mut row: ReplicaCheck,
    ) -> ReplicaCheck {
        let Some(target) = target else {
            return ReplicaCheck { detail: "its node cannot be reached".to_owned(), ..row };
        };

        for question in 0..CHECK_ATTEMPTS {
            let Err(error) = self.ask(check, question, &target, deadline).await else {
                return ReplicaCheck { outcome: Outcome::Passed.into(), detail: String::new(), ..row };
            };

            row.detail = error.to_string();
            if error.outcome(false) == CheckOutcome::Inconclusive {
                return row;
            }
        }

        ReplicaCheck { outcome: Outcome::Failed.into(), ..row }
    }
}

/// Returns the row of a check without a result.
fn describe(candidate: &Candidate, check: QuickCheck) -> ReplicaCheck {
    let kind = match check {
        QuickCheck::Chat => Kind::Chat,
        QuickCheck::ToolCall => Kind::ToolCall,
    };

    ReplicaCheck {
        kind: kind.into(),
        replica: candidate.fence.replica.0,
        data_rank: candidate.rank.index.map(Into::into),
        node: candidate.node.0,
        ..ReplicaCheck::default()
    }
}
