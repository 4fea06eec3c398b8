//! The checks that go to each replica. A client's request reaches only one of them, so it may miss the one that is broken.

use helixflow_model::{NodeId, ReplicaId};
use helixflow_proto::v1::ReplicaCheck;
use helixflow_proto::v1::replica_check::{Kind, Outcome as CheckOutcome};
use tokio::sync::OnceCell;

use super::replicas::Replicas;
use super::{Miss, Outcome, failed, skipped};
use crate::output::terminal::shell_word;

/// The most replicas that one row of the report names.
const MAX_NAMED: usize = 8;

/// The results of all quick checks, which one call brings.
#[derive(Default)]
pub(super) struct EachReplica(OnceCell<Result<Results, Miss>>);

struct Results {
    /// The deployment whose replicas were checked.
    model: String,
    checks: Vec<ReplicaCheck>,
}

impl EachReplica {
    pub(super) async fn outcome(&self, replicas: &Replicas<'_>, kind: Kind) -> Outcome {
        let results = self.0.get_or_init(|| ask(replicas)).await;
        results.as_ref().map_err(Miss::clone)?.outcome(kind)
    }
}

async fn ask(replicas: &Replicas<'_>) -> Result<Results, Miss> {
    let model = replicas.served().await?.deployment.name;
    let checks = replicas.client.check_replicas(&model).await?;

    Ok(Results { model, checks })
}

impl Results {
    fn outcome(&self, kind: Kind) -> Outcome {
        let with = |outcome: CheckOutcome| -> Vec<&ReplicaCheck> {
            self.checks.iter().filter(|check| check.kind() == kind && check.outcome() == outcome).collect()
        };
        let passed = with(CheckOutcome::Passed);
        let undecided = with(CheckOutcome::Unspecified);
        let failing = with(CheckOutcome::Failed);

        if let Some(first) = failing.first() {
            if passed.is_empty() && failing.iter().all(|check| !check.version_has_passed) {
                return Err(skipped(format!("no replica of this version has passed it: {}", first.detail)));
            }

            let model = shell_word(&self.model);
            let replica = ReplicaId(first.replica);
            let next_step = format!(
                "`helixflow status` shows whether the leader is repairing it; otherwise run `helixflow model restart {model} {replica} --clear-cache`"
            );
            return Err(failed(describe(&failing), next_step));
        }

        if !undecided.is_empty() {
            return Err(skipped(describe(&undecided)));
        }
        if passed.is_empty() {
            return Err(skipped("the model has no running replica"));
        }

        let mut replicas: Vec<u64> = passed.iter().map(|check| check.replica).collect();
        replicas.dedup();
        Ok(match replicas.len() {
            1 => "the only running replica passes".to_owned(),
            count => format!("all {count} running replicas pass"),
        })
    }
}

/// Names each replica with the reason why it has not passed.
fn describe(checks: &[&ReplicaCheck]) -> String {
    let name = |check: &&ReplicaCheck| {
        let rank = check.data_rank.map(|rank| format!(", rank {rank}")).unwrap_or_default();
        format!("{} on {}{rank}: {}", ReplicaId(check.replica), NodeId(check.node), check.detail)
    };

    let mut parts: Vec<String> = checks.iter().take(MAX_NAMED).map(name).collect();
    if checks.len() > MAX_NAMED {
        parts.push(format!("and {} more", checks.len() - MAX_NAMED));
    }

    parts.join("; ")
}
