//! Invariants that must hold in every experiment, regardless of its faults and bounds.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_linearizability::RegisterAction;
use helixflow_model::Fence;

use super::Experiment;
use super::recording::{Disruption, Recording};
use crate::load::{CompleteAnswer, RequestOutcome, RequestRecord};

/// How long after the recovery a request that began before it may still fail: a packet that was lost six times arrives after 12.6 s, and a
/// gateway then pauses for up to 1.6 s before it tries again.
const FAILURE_SLACK: Duration = Duration::from_secs(15);
/// The time in a sound cluster after which a node must have stopped a removed replica: 10 s until it gives up a silent coordinator, 3 s until
/// it asks the next, 5 s until it writes its ledger again, and 10 s for the replica's last streams.
const FENCING_GRACE: Duration = Duration::from_secs(30);

/// A promise, and how its first violation is found.
pub(super) struct Invariant {
    pub(super) name: &'static str,
    pub(super) promise: &'static str,
    pub(super) violation: fn(&Experiment, &Recording) -> Option<String>,
}

#[rustfmt::skip]
pub(super) const INVARIANTS: [Invariant; 8] = [
    Invariant { name: "exact streams", violation: exact_streams, promise: "every answer equals the one to the same request before the faults, as far as it has come" },
    Invariant { name: "availability", violation: availability, promise: "no request hangs, and none fails before a fault or after the recovery from it" },
    Invariant { name: "linearizable writes", violation: linearizable, promise: "reads and writes of the replicated state have one order, in which no acknowledged write is lost" },
    Invariant { name: "fencing", violation: fencing, promise: "a node stops a replica that was removed, and no request goes to it afterwards" },
    Invariant { name: "residency", violation: residency, promise: "no replica is placed, and no request is served, in a region that is not permitted for it" },
    Invariant { name: "memory", violation: memory, promise: "no node gets more replicas than it has memory for" },
    Invariant { name: "valid state", violation: valid_state, promise: "no coordinator finds a violated invariant in its state" },
    Invariant { name: "recovery", violation: recovery, promise: "the steady state returns in time, and writes succeed again" },
];

fn exact_streams(_: &Experiment, recording: &Recording) -> Option<String> {
    recording.requests.iter().find_map(|request| {
        let expected = recording.references.get(request.prompt);
        let partial = &request.stream.partial;
        let begins_so = |whole: &CompleteAnswer| {
            whole.tokens.starts_with(&partial.tokens) && whole.text.starts_with(&partial.text)
        };
        let (answer, is_exact) = match &request.outcome {
            RequestOutcome::Answered(answer) => (answer, expected == Some(answer)),
            _ => (partial, expected.is_some_and(begins_so)),
        };
        (!is_exact).then(|| format!("the request of {:.1?} got {answer:?}, not {expected:?}", request.start))
    })
}

fn availability(_: &Experiment, recording: &Recording) -> Option<String> {
    let disruptions = recording.disruptions();
    let is_wrong = |request: &&RequestRecord| {
        let overlaps = |Disruption { faults, recovered }: &Disruption| {
            request.end >= faults.start
                && recovered.is_none_or(|at| request.start <= at && request.end <= at + FAILURE_SLACK)
        };
        match request.outcome {
            RequestOutcome::Answered(_) => false,
            RequestOutcome::Hung => true,
            _ => !disruptions.iter().any(overlaps),
        }
    };

    let request = recording.requests.iter().find(is_wrong)?;
    Some(format!(
        "the request of {:.1?} ended at {:.1?} as {:?}",
        request.start, request.end, request.outcome
    ))
}

fn linearizable(_: &Experiment, recording: &Recording) -> Option<String> {
    helixflow_linearizability::check(&recording.operations).err().map(|violation| violation.to_string())
}

/// A node that is cut off may serve a removed replica until it learns of that. So a replica is fenced once its node reports its end, or has had
/// the time to end it.
fn fencing(_: &Experiment, recording: &Recording) -> Option<String> {
    let stopped = stopped_replicas(recording);
    let overdue = overdue_replicas(recording);
    let served = recording.services().find_map(|(at, fence)| {
        let since = stopped.get(&fence).into_iter().chain(overdue.get(&fence)).find(|since| at > **since)?;
        Some(format!("{} was fenced at {since:.1?}, and served the request of {at:.1?}", fence.replica))
    });

    served.or_else(|| {
        recording.samples.iter().flat_map(|sample| &sample.nodes).find_map(|(id, node)| {
            let at = node.reported?;
            let fence = node.running.iter().find(|fence| overdue.get(fence).is_some_and(|due| at > *due))?;
            Some(format!("node {id} still has {} at {at:.1?}, long after its removal", fence.replica))
        })
    })
}

/// Returns when each removed replica must have ended: after [`FENCING_GRACE`] without a fault or a recovery from one.
fn overdue_replicas(recording: &Recording) -> BTreeMap<Fence, Duration> {
    let samples = &recording.samples;
    let disruptions = recording.disruptions();
    let mut last_seen = BTreeMap::new();
    for (index, sample) in samples.iter().enumerate() {
        last_seen.extend(sample.shards.iter().map(|shard| (shard.fence, index)));
    }

    let due = |(fence, index): (Fence, usize)| {
        // The sample of a coordinator that lags behind may lack a replica that was not removed.
        let mut calm = samples[index..].iter().find(|later| later.applied > samples[index].applied)?.at;
        for Disruption { faults, recovered } in &disruptions {
            if faults.start <= calm + FENCING_GRACE {
                calm = calm.max((*recovered)?);
            }
        }

        Some((fence, calm + FENCING_GRACE))
    };
    last_seen.into_iter().filter_map(due).collect()
}

/// Returns when the node of each removed replica was first seen without it.
fn stopped_replicas(recording: &Recording) -> BTreeMap<Fence, Duration> {
    let mut running = BTreeMap::new();
    let mut fenced = BTreeMap::<Fence, Duration>::new();
    for sample in &recording.samples {
        // Only the first shard of a replica takes requests.
        for shard in
            sample.shards.chunk_by(|previous, next| previous.fence == next.fence).filter_map(<[_]>::first)
        {
            if sample.nodes.get(&shard.node).is_some_and(|node| node.ready.contains(&shard.fence)) {
                running.insert(shard.fence, (shard.node, sample));
            }
        }

        running.retain(|fence, (node, seen)| {
            let is_removed =
                sample.applied > seen.applied && sample.shards.iter().all(|shard| shard.fence != *fence);
            let node = sample.nodes.get(node).filter(|node| node.reported > Some(seen.at));
            let is_fenced = is_removed && node.is_some_and(|node| !node.running.contains(fence));
            fenced.extend(is_fenced.then_some((*fence, sample.at)));
            !is_fenced
        });
    }

    fenced
}

fn residency(experiment: &Experiment, recording: &Recording) -> Option<String> {
    let mut regions = BTreeMap::new();
    for sample in &recording.samples {
        for shard in &sample.shards {
            let Some(node) = sample.nodes.get(&shard.node) else { continue };
            if !shard.regions.is_empty() && !shard.regions.contains(&node.region) {
                return Some(format!(
                    "{} is placed in {} at {:.1?}",
                    shard.fence.replica, node.region, sample.at
                ));
            }

            regions.insert(shard.fence, node.region.as_str());
        }
    }

    let permitted = &experiment.load.regions;
    recording.services().find_map(|(at, fence)| {
        let region = *regions.get(&fence)?;
        let is_outside = !permitted.is_empty() && permitted.iter().all(|allowed| allowed.as_str() != region);
        is_outside.then(|| format!("the request of {at:.1?} was served in {region}"))
    })
}

/// Where the experiment does not set the nodes' memory, the coordinators' own check of their state has to do.
fn memory(experiment: &Experiment, recording: &Recording) -> Option<String> {
    let offered = u64::from(experiment.cluster.memory_mib?) << 20;
    recording.samples.iter().find_map(|sample| {
        sample.nodes.keys().find_map(|node| {
            let used: u64 =
                sample.shards.iter().filter(|shard| shard.node == *node).map(|shard| shard.memory).sum();
            (used > offered).then(|| {
                format!("node {node} has replicas of {used} bytes in {offered} at {:.1?}", sample.at)
            })
        })
    })
}

fn valid_state(_: &Experiment, recording: &Recording) -> Option<String> {
    recording
        .samples
        .iter()
        .find_map(|sample| Some(format!("at {:.1?}, {}", sample.at, sample.violations.first()?)))
}

fn recovery(experiment: &Experiment, recording: &Recording) -> Option<String> {
    let limit = experiment.steady_state.within_s;
    let (took, from) = recording.longest_recovery();
    if took.as_secs_f64() > limit {
        return Some(format!(
            "the cluster was not steady within {limit} s after the fault that ended at {from:.1?}"
        ));
    }

    (!has_recovered(recording))
        .then(|| format!("the cluster was not steady and writable within {limit} s after the last fault"))
}

/// Whether the cluster is steady after its last fault, and has served a write and then a read.
pub(super) fn has_recovered(recording: &Recording) -> bool {
    let Some(Disruption { faults, recovered }) = recording.disruptions().pop() else { return true };
    let later = recording
        .operations
        .iter()
        .filter(|operation| u128::from(operation.invoked) > faults.end.as_micros());
    let mut served =
        later.filter(|operation| operation.returned.is_some()).map(|operation| &operation.action);
    recovered.is_some()
        && served.any(|action| matches!(action, RegisterAction::Write(_)))
        && served.any(|action| matches!(action, RegisterAction::Read(_)))
}
