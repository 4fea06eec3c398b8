//! The problems of the coordinators: the Raft group, their disks, backups and webhooks.

use std::collections::BTreeSet;
use std::time::Duration;

use helixflow_model::{Bytes, CoordinatorId, in_words};

use super::{ClusterProblem, CoordinatorHealth, GroupContact, ProblemInputs, ProblemKind, ProblemSeverity};
use crate::check::check;
use crate::failover::quorum_risk;

/// Less free space is a problem: well above the 128 MiB at which records stop, and the same as in the alert.
pub(super) const LOW_DISK_BYTES: u64 = 512 << 20;
/// A write that takes this long outlasts an election timeout, and uses half the time that the leader has for a round's writes.
const SLOW_WRITE: Duration = Duration::from_secs(1);
/// A majority whose writes take this long lets the writes of admins time out.
const STALLED_WRITE: Duration = Duration::from_secs(5);
/// Coordinators that lose their majority together have last had contact with it within this time of each other.
const SAME_LOSS: Duration = Duration::from_secs(2);
/// Another coordinator's contact with a majority counts for this long. It is asked every few seconds while this one has none.
const WITNESS_TIMEOUT: Duration = Duration::from_secs(15);
/// The subject of problems that concern no single member.
const CLUSTER: &str = "cluster";

pub(super) fn problems(inputs: &ProblemInputs<'_>) -> Vec<ClusterProblem> {
    let mut problems = Vec::new();
    problems.extend(missing_quorum(inputs));
    problems.extend(even_voters(&inputs.group));
    problems.extend(quorum_in_one_region(inputs));
    problems.extend(short_timings(&inputs.group));
    problems.extend(unknown_plan(inputs));
    problems.extend(invalid_state(inputs));
    problems.extend(silent_coordinators(inputs));
    problems.extend(failing_backups(inputs));
    problems.extend(backups_on_one_machine(inputs));
    problems.extend(webhook_problems(inputs));

    for (id, health) in inputs.healths() {
        problems.extend(low_disk(id, health));
        problems.extend(slow_disk(inputs, id, health));
        problems.extend(stalled_records(id, health));
        problems.extend(failing_local_backups(id, health));
    }

    problems
}

fn missing_quorum(inputs: &ProblemInputs<'_>) -> Option<ClusterProblem> {
    let group = &inputs.group;
    let id = group.id;

    if let Some(message) = &group.misdirected_message {
        let next_step = "`helixflow coordinator list` shows the members";
        return Some(ClusterProblem::new(ProblemKind::CoordinatorReplaced, id, message, next_step));
    }

    if group.voters.is_empty() {
        let cause = format!("{id} belongs to no cluster yet");
        let next_step =
            "make one with helixflow cluster bootstrap, or add it to one with helixflow coordinator add";
        return Some(ClusterProblem::new(ProblemKind::NotInCluster, id, cause, next_step));
    }

    if group.has_quorum() {
        return None;
    }

    let voters = group.voters.len();
    let needed = voters / 2 + 1;
    let duration = match group.quorum_age {
        Some(age) => format!("for {}", in_words(age)),
        None => "since it started".to_owned(),
    };

    let loss = format!("{id} has had no contact with a majority ({needed} of {voters} voters) {duration}");
    let since = inputs.before_now(group.quorum_age.unwrap_or(inputs.now));

    // The cluster works, so a recovery would only stop its other coordinators.
    if let Some(witness) = coordinator_with_quorum(inputs) {
        let cause = format!(
            "{loss}, but {witness} has. The cluster works, and {id} serves from its last known state"
        );
        let next_step = format!("check the network and the firewall between {id} and the leader");
        let problem = ClusterProblem::new(ProblemKind::NoQuorum, id, cause, next_step);
        return Some(ClusterProblem { since, severity: ProblemSeverity::Warning, ..problem });
    }

    let cause = format!("{loss}, so nothing can be written");
    let next_step = "check the network, and start the missing ones; use helixflow coordinator recover only if they are lost for good";
    Some(ClusterProblem { since, ..ClusterProblem::new(ProblemKind::NoQuorum, id, cause, next_step) })
}

/// Returns another coordinator that has had contact with a majority lately, and clearly later than this one.
fn coordinator_with_quorum(inputs: &ProblemInputs<'_>) -> Option<CoordinatorId> {
    let own_age = inputs.group.quorum_age.unwrap_or(inputs.now);
    let is_later = |age: Duration| age < WITNESS_TIMEOUT && age + SAME_LOSS < own_age;

    let witness = inputs.healths().find(|(_, health)| health.quorum_age.is_some_and(is_later));
    witness.map(|(id, _)| id)
}

fn even_voters(group: &GroupContact) -> Option<ClusterProblem> {
    let voters = group.voters.len();
    if voters == 0 || !voters.is_multiple_of(2) {
        return None;
    }

    let tolerated = voters / 2 - 1;
    let cause =
        format!("{voters} voters tolerate the loss of {tolerated}, no more than {} would", voters - 1);
    Some(ClusterProblem::new(ProblemKind::EvenVoters, CLUSTER, cause, "add one, or remove one"))
}

fn quorum_in_one_region(inputs: &ProblemInputs<'_>) -> Option<ClusterProblem> {
    let voters = inputs.group.voters.iter().filter_map(|id| inputs.state.coordinators().get(id));
    let risk = quorum_risk(voters.map(|voter| voter.region.clone()))?;
    Some(ClusterProblem::new(ProblemKind::QuorumInOneRegion, CLUSTER, risk.cause(), risk.next_step()))
}

fn short_timings(group: &GroupContact) -> Option<ClusterProblem> {
    let advice = group.advice?;
    Some(ClusterProblem::new(ProblemKind::TimingsTooShort, CLUSTER, advice.cause(), advice.next_step()))
}

fn unknown_plan(inputs: &ProblemInputs<'_>) -> Option<ClusterProblem> {
    let error = inputs.shortfalls.as_ref().err()?;
    let cause = format!("missing replicas are unknown, since {error}");
    Some(ClusterProblem::new(ProblemKind::PlanUnknown, CLUSTER, cause, "this list may be incomplete"))
}

fn invalid_state(inputs: &ProblemInputs<'_>) -> Option<ClusterProblem> {
    let violations: Vec<String> = check(inputs.state).into_iter().map(|violation| violation.0).collect();
    if violations.is_empty() {
        return None;
    }

    let cause = format!("the replicated state is inconsistent: {}", violations.join("; "));
    let next_step = "make a backup, and report this with `helixflow support-bundle`";
    Some(ClusterProblem::new(ProblemKind::InvalidState, CLUSTER, cause, next_step))
}

fn silent_coordinators(inputs: &ProblemInputs<'_>) -> impl Iterator<Item = ClusterProblem> {
    let silent = inputs.coordinators.iter().filter(|(_, health)| health.is_none());
    silent.filter_map(|(id, _)| {
        let address = &inputs.state.coordinators().get(id)?.grpc;
        if let Some(problem) = broken_link(inputs, *id, address) {
            return Some(problem);
        }

        let cause = format!("{id} at {address} does not answer");
        let next_step =
            format!("start it, or run `helixflow coordinator remove {}` if it is gone for good", id.0);
        Some(ClusterProblem::new(ProblemKind::CoordinatorDown, id, cause, next_step))
    })
}

/// Returns the broken link to a silent coordinator, if that has answered another one since it fell silent here.
fn broken_link(inputs: &ProblemInputs<'_>, silent: CoordinatorId, address: &str) -> Option<ClusterProblem> {
    let silent_for = inputs.group.silent_for.get(&silent)?;
    let has_heard =
        |health: &CoordinatorHealth| health.answer_ages.get(&silent).is_some_and(|age| age < silent_for);
    let (witness, _) = inputs.healths().find(|(_, health)| has_heard(health))?;

    let id = inputs.group.id;
    let cause = format!("{id} cannot reach {silent} at {address}, although {witness} can");
    let next_step = "check the network and the firewall between the two machines";

    // Both ends name the link alike, so that a change of leader does not begin another problem.
    let subject = format!("{} and {}", id.min(silent), id.max(silent));
    Some(ClusterProblem::new(ProblemKind::LinkBroken, subject, cause, next_step))
}

fn low_disk(id: CoordinatorId, health: &CoordinatorHealth) -> Option<ClusterProblem> {
    let free = health.disk_free_bytes.filter(|free| *free < LOW_DISK_BYTES)?;
    let cause = format!("{id} has only {} of free disk space", Bytes(free));
    let next_step = "free some, or it will stop recording usage and refuse writes";
    Some(ClusterProblem::new(ProblemKind::DiskLow, id, cause, next_step))
}

fn stalled_records(id: CoordinatorId, health: &CoordinatorHealth) -> Option<ClusterProblem> {
    let cause = format!("{id} cannot write its usage and audit records, and loses them if it restarts");
    health
        .records_stalled
        .then(|| ClusterProblem::new(ProblemKind::RecordsStalled, id, cause, "check its disk"))
}

fn slow_disk(
    inputs: &ProblemInputs<'_>,
    id: CoordinatorId,
    health: &CoordinatorHealth,
) -> Option<ClusterProblem> {
    let cause = match &health.write_error {
        Some(error) => format!("{id} cannot write to its data_dir: {error}"),
        None => {
            let time = health.write_time.filter(|time| *time >= SLOW_WRITE)?;
            format!("a write to the data_dir of {id} takes {:.1} s or more", time.as_secs_f64())
        }
    };

    let next_step = "check its disk, and keep downloads and the caches of engines on another one";
    let mut problem = ClusterProblem::new(ProblemKind::DiskSlow, id, cause, next_step);

    let voters = &inputs.group.voters;
    let stalled_voters =
        inputs.healths().filter(|(id, health)| voters.contains(id) && is_stalled(health)).count();
    if is_stalled(health) && 2 * stalled_voters >= voters.len() {
        problem.severity = ProblemSeverity::Critical;
    }

    Some(problem)
}

fn is_stalled(health: &CoordinatorHealth) -> bool {
    health.write_error.is_some() || health.write_time.is_some_and(|time| time >= STALLED_WRITE)
}

fn failing_backups(inputs: &ProblemInputs<'_>) -> Option<ClusterProblem> {
    // An error is greater than a success.
    let cause = match inputs.healths().filter_map(|(_, health)| health.backup.as_ref()).max() {
        Some(Ok(())) => return None,
        Some(Err(error)) => format!("the last scheduled backup has failed: {error}"),
        // Only a backup that succeeds ends the problem, and a new leader has not tried one yet.
        None if inputs.is_open(ProblemKind::BackupsFailing, CLUSTER) => {
            "the last scheduled backup has failed, and the next one has not ended yet".to_owned()
        }
        None => return None,
    };

    let next_step = "check the address and the credentials of backups.store";
    Some(ClusterProblem::new(ProblemKind::BackupsFailing, CLUSTER, cause, next_step))
}

fn failing_local_backups(id: CoordinatorId, health: &CoordinatorHealth) -> Option<ClusterProblem> {
    let cause = format!(
        "the last backup in the data_dir of {id} has failed: {}",
        health.local_backup_error.as_ref()?
    );
    Some(ClusterProblem::new(ProblemKind::BackupsFailing, id, cause, "check its disk"))
}

fn backups_on_one_machine(inputs: &ProblemInputs<'_>) -> Option<ClusterProblem> {
    let coordinators = inputs.state.coordinators().values();
    let hosts: BTreeSet<&str> =
        coordinators.filter_map(|coordinator| Some(coordinator.grpc.rsplit_once(':')?.0)).collect();
    let host = hosts.first().filter(|_| hosts.len() == 1)?;

    let has_only_local_backups = inputs.healths().next().is_some()
        && inputs.healths().all(|(_, health)| health.has_only_local_backups);
    if !has_only_local_backups {
        return None;
    }

    let cause = format!("the cluster's state and all its backups are on one machine, {host}");
    let next_step = "set backups.store in coordinator.toml to an object store or a mounted share, or add a coordinator on another machine";
    Some(ClusterProblem::new(ProblemKind::BackupsOnOneMachine, CLUSTER, cause, next_step))
}

fn webhook_problems(inputs: &ProblemInputs<'_>) -> Vec<ClusterProblem> {
    let names: BTreeSet<&String> = inputs.healths().flat_map(|(_, health)| health.webhooks.keys()).collect();
    let mut problems = Vec::new();

    for name in names {
        let error = inputs.healths().find_map(|(_, health)| health.webhooks.get(name)?.as_ref());
        if let Some(error) = error {
            let cause = format!("notifications to {name} fail: {error}");
            let next_step = "check its URL, and run `helixflow notifications test`";
            problems.push(ClusterProblem::new(ProblemKind::WebhookFailing, name, cause, next_step));
        }

        // An observer never leads.
        let lacking = inputs
            .healths()
            .find(|(id, health)| inputs.group.voters.contains(id) && !health.webhooks.contains_key(name));
        if let Some((id, _)) = lacking {
            let cause = format!("{id} sends no notifications to {name} while it leads");
            let next_step = "give all coordinators the same [notifications]";
            problems.push(ClusterProblem::new(ProblemKind::WebhookMissing, name, cause, next_step));
        }
    }

    problems
}
