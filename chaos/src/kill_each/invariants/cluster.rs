//! Invariants of the cluster: killed processes return with their identity, and the replicated state stays valid.

use helixflow_env::cluster_file::ProcessRole;

use super::BrokenInvariant;
use crate::kill_each::history::{History, Kill};
use crate::kill_each::plan::RECOVERY_BOUND;
use crate::target::Snapshot;

/// A killed process recovers within the bound, with the same id and address, and the replicated state is preserved.
pub(super) fn processes_return(history: &History) -> Vec<BrokenInvariant> {
    let broken = |details| BrokenInvariant::new("processes return", details);
    let mut all = Vec::new();
    for kill in &history.kills {
        let id = &kill.victim.id;
        let Some(recovery) = &kill.recovery else {
            all.push(broken(format!("{id} did not recover within {RECOVERY_BOUND:?}")));
            continue;
        };

        if recovery.process.grpc != kill.victim.grpc {
            all.push(broken(format!("{id} moved from {} to {}", kill.victim.grpc, recovery.process.grpc)));
        }

        let changes = changes(kill, &recovery.after).into_iter();
        all.extend(changes.map(|change| broken(format!("after {id} was killed, {change}"))));
    }

    all
}

/// Changes of the state since before the kill.
fn changes(kill: &Kill, after: &Snapshot) -> Vec<String> {
    let before = &kill.before;
    let ids = |status: &Snapshot| {
        status.nodes.iter().map(|(address, node)| (address.clone(), node.id)).collect::<Vec<_>>()
    };
    let mut found = Vec::new();

    // A killed coordinator reports its own status, before and after.
    if kill.victim.role == ProcessRole::Coordinator && after.coordinator != before.coordinator {
        found.push(format!("coordinator {} became coordinator {}", before.coordinator, after.coordinator));
    }
    if after.coordinators != before.coordinators {
        found.push(format!("the members {:?} became {:?}", before.coordinators, after.coordinators));
    }

    if ids(after) != ids(before) {
        found.push(format!("the nodes {:?} became {:?}", ids(before), ids(after)));
    }

    if after.models != before.models {
        found.push(format!("the models {:?} became {:?}", before.models, after.models));
    }

    if after.applied < before.applied {
        found.push(format!("the applied log index fell from {} to {}", before.applied, after.applied));
    }

    found
}

/// The replicated state never violates its own rules, and at the end every coordinator reports a healthy cluster.
pub(super) fn state_is_sound(history: &History) -> Vec<BrokenInvariant> {
    let recoveries = history.kills.iter().filter_map(|kill| Some((kill, &kill.recovery.as_ref()?.after)));
    let violations = recoveries.flat_map(|(kill, status)| {
        status.violations.iter().map(|violation| format!("after {} was killed: {violation}", kill.victim.id))
    });

    let final_problems = history.final_status.iter().filter_map(|(endpoint, status)| match status {
        Some(status) => {
            status.problem().map(|problem| format!("at the end {endpoint} reports that {problem}"))
        }
        None => Some(format!("at the end {endpoint} does not answer")),
    });
    let all = violations.chain(final_problems);
    all.map(|details| BrokenInvariant::new("state is sound", details)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kill_each::history::Recovery;
    use crate::kill_each::invariants::sample;

    #[test]
    fn a_process_that_stays_away_or_returns_with_another_identity_breaks_the_invariant() {
        let history = sample::healthy();
        assert_eq!(processes_return(&history), []);

        let violations = |change: fn(&mut Recovery)| {
            let mut other = history.clone();
            other.kills[0].recovery.as_mut().map(change).expect("it recovered");
            processes_return(&other).len()
        };

        assert_eq!(violations(|recovery| recovery.process.grpc.push('0')), 1);
        assert_eq!(violations(|recovery| recovery.after.applied -= 1), 1);
        assert_eq!(violations(|recovery| recovery.after.models.clear()), 1);
        assert_eq!(violations(|recovery| recovery.after.nodes.values_mut().for_each(|node| node.id += 1)), 1);
        assert_eq!(violations(|recovery| recovery.after.coordinators.clear()), 1);

        let mut not_recovered = history.clone();
        not_recovered.kills[0].recovery = None;
        assert_eq!(processes_return(&not_recovered).len(), 1);
    }

    #[test]
    fn a_violation_after_a_recovery_or_an_unhealthy_end_breaks_the_invariant() {
        let history = sample::healthy();
        assert_eq!(state_is_sound(&history), []);

        let mut invalid = history.clone();
        let recovery = invalid.kills[0].recovery.as_mut().expect("it recovered");
        recovery.after.violations.push("two replicas share an id".to_owned());
        assert_eq!(state_is_sound(&invalid).len(), 1);

        for change in
            [|status: &mut Snapshot| status.leader = None, |status: &mut Snapshot| status.nodes.clear()]
        {
            let mut unhealthy = history.clone();
            unhealthy.final_status.values_mut().flatten().for_each(change);
            assert_eq!(state_is_sound(&unhealthy).len(), 1);
        }

        let mut unreachable = history;
        unreachable.final_status.values_mut().for_each(|status| *status = None);
        assert_eq!(state_is_sound(&unreachable).len(), 1);
    }
}
