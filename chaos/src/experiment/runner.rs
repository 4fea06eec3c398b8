//! The experiment runner: injects and reverts faults on a testbed while the recorder calls the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use helixflow_env::{Env, Randomness, SeededRandom};
use helixflow_model::{Fence, Generation, ReplicaId};
use tokio::time::{Instant, sleep, sleep_until};

use super::checks::has_recovered;
use super::recorder::Recorder;
use super::recording::{FaultRecord, NodeSample, Sample};
use super::{ActiveFault, Experiment, FaultKind, FaultTarget, Member, RunResult};
use crate::ChaosError;

/// The clients go on for this long after the recovery, to show that the cluster serves them.
const AFTERMATH: Duration = Duration::from_secs(1);
/// The leaders and seeds with which targets are tried: twice the most coordinators.
const TRIALS: u64 = 18;

/// A cluster in which faults can be injected.
pub(crate) trait Testbed {
    /// The environment of its clients.
    fn env(&self) -> &Env;
    fn members(&self) -> &[Member];
    /// Does what happens once at the beginning of a fault, such as a kill.
    async fn trigger(&mut self, fault: &ActiveFault) -> Result<(), ChaosError>;
    /// Lets these faults last, and ends all others.
    async fn apply(&mut self, active: &[ActiveFault]) -> Result<(), ChaosError>;
    /// Returns how often a process was started again so far.
    fn restarts(&mut self) -> usize;
    /// Returns when each replica took a request, if the nodes tell.
    fn served(&self) -> Vec<(Instant, Fence)> {
        Vec::new()
    }
    /// Returns how many calls of floods have found a queue full.
    fn flood_refusals(&self) -> usize {
        0
    }
    /// Returns the CPU time of the pressure that has ended.
    fn pressure_cpu(&self) -> Duration {
        Duration::ZERO
    }
}

/// What happens to a fault. At equal times one ends before the next begins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    End,
    Begin,
    Repeat,
}

/// Returns the steps in their order, each with its time and the index of its fault.
fn schedule(experiment: &Experiment) -> BTreeSet<(Duration, Step, usize)> {
    let mut steps = BTreeSet::new();
    for (index, fault) in experiment.faults.iter().enumerate() {
        let [begin, length] = [fault.at_s, fault.for_s].map(Duration::from_secs_f64);
        steps.extend([
            (begin, Step::Begin, index),
            (begin + length.max(Duration::from_millis(1)), Step::End, index),
        ]);

        if let FaultKind::CrashLoop { every_s } = fault.kind {
            let later = (1..)
                .map(|count| Duration::from_secs_f64(every_s) * count)
                .take_while(|after| *after < length);
            steps.extend(later.map(|after| (begin + after, Step::Repeat, index)));
        }
    }

    steps
}

/// The active faults, by their index in the experiment.
struct ActiveFaults<'a> {
    experiment: &'a Experiment,
    random: SeededRandom,
    faults: BTreeMap<usize, ActiveFault>,
}

impl<'a> ActiveFaults<'a> {
    fn new(experiment: &'a Experiment, seed: u64) -> Self {
        Self { experiment, random: SeededRandom::new(seed), faults: BTreeMap::new() }
    }

    /// Selects the processes of a fault, unless they exceed the blast radius.
    fn add(
        &mut self,
        index: usize,
        members: &[Member],
        samples: &[Sample],
    ) -> Result<FaultTarget, ChaosError> {
        let fault = &self.experiment.faults[index];
        let limit = self.experiment.blast_radius.processes;
        let now = samples.iter().rfind(|sample| sample.leader.is_some()).cloned().unwrap_or_default();
        let targets =
            fault.target.select(members, &now, self.random.next_u64()).map_err(ChaosError::Experiment)?;
        let hit = self
            .faults
            .values()
            .flat_map(|fault| &fault.targets)
            .chain(&targets)
            .collect::<BTreeSet<_>>()
            .len();

        if hit > limit {
            return Err(ChaosError::Experiment(format!(
                "{hit} processes would have a fault at {} s, and the blast radius is {limit}: raise blast_radius.processes, or name fewer",
                fault.at_s
            )));
        }

        for other in
            self.faults.values().filter(|other| fault.kind.ends(other.kind) || other.kind.ends(fault.kind))
        {
            if let Some(id) = other.targets.intersection(&targets).next() {
                return Err(ChaosError::Experiment(format!(
                    "{id} would have {} and {} at {} s, and its restart would end the one that lasts: give them other times or targets",
                    other.kind, fault.kind, fault.at_s
                )));
            }
        }

        self.faults.insert(index, ActiveFault { kind: fault.kind, targets: targets.clone() });
        Ok(if targets.is_empty() { FaultTarget::Machine } else { FaultTarget::Processes(targets) })
    }
}

/// Returns the experiment with the processes that its targets mean now. It changes nothing in the cluster.
pub(crate) async fn pin_targets(
    testbed: &impl Testbed,
    experiment: &Experiment,
    seed: u64,
) -> Result<Experiment, ChaosError> {
    let recording =
        Recorder::open(testbed.env(), testbed.members(), experiment).await?.recording.into_inner();
    pin(experiment, testbed.members(), &recording.samples, seed)
}

/// Checks the targets of an experiment against its table `cluster`. What depends on who leads or has a replica may show only in a run.
///
/// # Errors
/// When a target does not exist, the blast radius is exceeded or faults exclude each other, whoever leads.
pub fn check_targets(experiment: &Experiment) -> Result<(), ChaosError> {
    let members: Vec<Member> =
        Member::all_of(&experiment.cluster).into_iter().map(|(_, member)| member).collect();
    let (coordinators, nodes) = members.split_at(experiment.cluster.coordinators.into());
    let ready = BTreeSet::from([Fence { replica: ReplicaId(1), generation: Generation(1) }]);
    let node = |member: &Member| NodeSample {
        address: member.grpc.clone(),
        ready: ready.clone(),
        ..Default::default()
    };

    let mut now = [Sample { nodes: (0..).zip(nodes.iter().map(node)).collect(), ..Sample::default() }];
    let mut outcome = Ok(());
    for (seed, leader) in (0..TRIALS).zip(coordinators.iter().cycle()) {
        now[0].leader = Some(leader.grpc.clone());
        match pin(experiment, &members, &now, seed) {
            Ok(_) => return Ok(()),
            Err(error) => outcome = Err(error),
        }
    }

    outcome
}

fn pin(
    experiment: &Experiment,
    members: &[Member],
    samples: &[Sample],
    seed: u64,
) -> Result<Experiment, ChaosError> {
    let mut pinned = experiment.clone();
    let mut active = ActiveFaults::new(experiment, seed);
    for (_, step, index) in schedule(experiment) {
        match step {
            Step::Begin => pinned.faults[index].target = active.add(index, members, samples)?,
            Step::End => drop(active.faults.remove(&index)),
            Step::Repeat => {}
        }
    }

    Ok(pinned)
}

/// Runs an experiment once.
pub(crate) async fn run(
    testbed: &mut impl Testbed,
    experiment: &Experiment,
    seed: u64,
) -> Result<RunResult, ChaosError> {
    let mut recorder = Recorder::open(testbed.env(), testbed.members(), experiment).await?;
    let load = Box::pin(recorder.start_load(seed)).await?;
    let active = ActiveFaults::new(experiment, seed);
    let mut runner = Runner { testbed, recorder: &recorder, active, records: BTreeMap::new() };
    let outcome = tokio::select! {
        never = Box::pin(recorder.record(&load)) => match never {},
        outcome = Box::pin(runner.run()) => outcome,
    };

    let last_requests = load.stop().await;
    if let Err(error) = recorder.remove_tenant().await {
        tracing::info!(%error, "failed to remove the experiment's tenant; it stays until the next experiment");
    }

    let mut recording = recorder.recording.into_inner();
    recording.requests.extend(last_requests);

    let since_origin = |(at, fence): (Instant, _)| Some((at.checked_duration_since(recorder.origin)?, fence));
    recording.served = testbed.served().into_iter().filter_map(since_origin).collect();
    recording.flood_refusals = testbed.flood_refusals();
    recording.pressure_cpu = testbed.pressure_cpu();
    outcome.map(|()| RunResult::of(experiment, seed, &recording))
}

struct Runner<'a, T> {
    testbed: &'a mut T,
    recorder: &'a Recorder<'a>,
    active: ActiveFaults<'a>,
    /// Where the recording has each fault that has begun.
    records: BTreeMap<usize, usize>,
}

impl<T: Testbed> Runner<'_, T> {
    async fn run(&mut self) -> Result<(), ChaosError> {
        let outcome = self.inject().await;
        self.testbed.apply(&[]).await?;
        outcome?;

        let ended = self.recorder.origin.elapsed();
        self.recorder
            .recording
            .lock()
            .faults
            .iter_mut()
            .for_each(|fault| fault.during.end = fault.during.end.min(ended));

        let limit = Instant::now() + Duration::from_secs_f64(self.active.experiment.steady_state.within_s);
        while !has_recovered(&self.recorder.recording.lock()) && Instant::now() < limit {
            sleep(self.recorder.pause()).await;
        }

        sleep(AFTERMATH).await;
        self.recorder.recording.lock().restarts = self.testbed.restarts();
        Ok(())
    }

    async fn inject(&mut self) -> Result<(), ChaosError> {
        for (at, step, index) in schedule(self.active.experiment) {
            let due = self.recorder.origin + at;
            while Instant::now() < due {
                sleep_until(due.min(Instant::now() + self.recorder.pause())).await;
                if self.must_abort() {
                    return Ok(());
                }
            }

            self.execute(step, index).await?;
        }

        Ok(())
    }

    fn must_abort(&mut self) -> bool {
        let mut recording = self.recorder.recording.lock();
        recording.restarts = self.testbed.restarts();

        let exceeded =
            self.active.experiment.abort.iter().find(|(measure, limit)| measure.of(&recording) > **limit);
        let now = self.recorder.origin.elapsed();
        recording.aborted =
            exceeded.map(|(measure, limit)| format!("{measure} exceeded {limit} at {now:.1?}"));
        exceeded.is_some()
    }

    async fn execute(&mut self, step: Step, index: usize) -> Result<(), ChaosError> {
        let Recorder { recording, origin, .. } = self.recorder;
        let kind = self.active.experiment.faults[index].kind;
        if step == Step::Begin {
            let mut recording = recording.lock();
            let description =
                format!("{kind} of {}", self.active.add(index, self.testbed.members(), &recording.samples)?);
            tracing::info!(at = ?origin.elapsed(), description, "fault begins");
            self.records.insert(index, recording.faults.len());
            recording.faults.push(FaultRecord { description, during: origin.elapsed()..Duration::MAX });
        }

        if step == Step::End {
            self.active.faults.remove(&index);
        } else {
            self.testbed.trigger(&self.active.faults[&index]).await?;
        }

        self.testbed.apply(&Vec::from_iter(self.active.faults.values().cloned())).await?;
        if step == Step::End {
            tracing::info!(at = ?origin.elapsed(), %kind, "fault ends");
            recording.lock().faults[self.records[&index]].during.end = origin.elapsed();
        }

        Ok(())
    }
}
