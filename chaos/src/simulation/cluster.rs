//! The simulated cluster as the testbed of an experiment. Its addresses exist only in the simulated network.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use helixflow_client::{Client, ClientOptions};
use helixflow_env::{Env, ManualClock, WallClock};
use helixflow_model::{Fence, Region};
use helixflow_proto::v1::{ModelSpec, RestrictTenantRequest};
use metrics_exporter_prometheus::PrometheusBuilder;
use parking_lot::MutexGuard;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::PlantedBug;
use super::handovers::{HandoverLog, start_agents};
use super::machine::{Machine, World};
use super::schedule::MEMORY_MIB;
use super::states::StateChecker;
use crate::ChaosError;
use crate::experiment::{ActiveFault, Experiment, FaultKind, Member, TENANT, Testbed, form_groups, injected};

/// The network between two regions without a fault.
const DISTANCE: FaultKind = FaultKind::Delay { ms: 15, jitter_ms: 5 };
/// Time limit of an operator's command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);
/// The time in which all processes start, or join.
const START: Duration = Duration::from_secs(10);
/// The time in which an engine starts, unless a test sets another.
const LOAD_TIME: Duration = Duration::from_secs(2);

pub(super) struct SimulatedCluster {
    world: Arc<World>,
    members: Vec<Member>,
    machines: Vec<Arc<Machine>>,
    /// What never ends: the delays between the regions, and planted faults.
    lasting: Vec<ActiveFault>,
}

/// Calendar time that follows the simulated one.
#[derive(Debug)]
struct SimulatedClock(Instant);

impl WallClock for SimulatedClock {
    fn now_unix_ms(&self) -> i64 {
        ManualClock::default().now_unix_ms() + self.0.elapsed().as_millis() as i64
    }
}

pub(super) fn model(replicas: u16) -> ModelSpec {
    ModelSpec {
        id: "simulated".to_owned(),
        version: "1".to_owned(),
        architecture: "llama".to_owned(),
        layers: 1,
        context: 4096,
        memory_bytes: u64::from(MEMORY_MIB) << 20,
        sha256: "0".repeat(64),
        size_bytes: 1 << 20,
        replicas: replicas.into(),
        ..ModelSpec::default()
    }
}

impl SimulatedCluster {
    /// Starts all processes, forms the cluster and adds a model.
    pub(super) async fn start(
        experiment: &Experiment,
        seed: u64,
        bug: Option<PlantedBug>,
    ) -> Result<Self, ChaosError> {
        let env = Env { wall_clock: Arc::new(SimulatedClock(Instant::now())), ..Env::simulated(!seed) };
        let (numbers, members): (Vec<_>, Vec<_>) = Member::all_of(&experiment.cluster).into_iter().unzip();
        let (endpoints, raft): (Vec<_>, Vec<_>) =
            members.iter().filter_map(|member| Some((member.grpc.clone(), member.raft.clone()?))).unzip();
        let world = Arc::new(World {
            operator: Client::new(&env, &endpoints, ClientOptions { timeout: Some(COMMAND_TIMEOUT) })?,
            last_id: (endpoints.len() as u64).into(),
            metrics: PrometheusBuilder::new().build_recorder().handle(),
            states: StateChecker::default(),
            restarts: 0.into(),
            load_time: LOAD_TIME.into(),
            inbox: Arc::default(),
            engines: Vec::new().into(),
            served: Vec::new().into(),
            engine_starts: Default::default(),
            gpu_conflicts: Vec::new().into(),
            handovers: HandoverLog::default().into(),
            replacement: ().into(),
            env,
            endpoints,
            bug,
        });

        let start = |(member, number): (&Member, u16)| Machine::start(member.clone(), number.into(), &world);
        let distances = experiment.cluster.regions.iter().map(|region| {
            let inside = members.iter().filter(|member| member.region == region.as_str());
            ActiveFault { kind: DISTANCE, targets: inside.map(|member| member.id.clone()).collect() }
        });

        let machines = members.iter().zip(numbers).map(start).collect();
        let lasting = distances.collect();
        let mut cluster = Self { world, members, machines, lasting };
        cluster.apply(&[]).await?;
        sleep(START).await;
        cluster.world.operator.bootstrap(raft).await?;
        sleep(START).await;

        let mut model = model(experiment.cluster.replicas);
        model.memory_bytes <<= u8::from(bug == Some(PlantedBug::OverstatedMemory));
        model.memory_bytes *= u64::from(experiment.cluster.nodes_per_replica);
        cluster.world.operator.add_model(model).await?;
        form_groups(&cluster, &experiment.cluster, Some(super::gpus::ENGINE)).await?;
        Ok(cluster)
    }

    #[cfg(test)]
    pub(super) fn world(&self) -> &World {
        &self.world
    }

    /// Returns the machines of the coordinators, in the order of their first ids.
    #[cfg(test)]
    pub(super) fn coordinators(&self) -> Vec<&Machine> {
        self.machines.iter().filter(|machine| machine.member.raft.is_some()).map(Arc::as_ref).collect()
    }

    /// Cuts the links for which `is_cut` is true, given the ids of the processes at their ends. The next [`Testbed::apply`] repairs them.
    #[cfg(test)]
    pub(super) fn cut_links(&self, is_cut: impl Fn(&str, &str) -> bool) {
        for machine in &self.machines {
            let others = self.members.iter().filter(|other| is_cut(&machine.member.id, &other.id));
            let addresses = others.flat_map(|other| other.raft.iter().chain([&other.grpc]));

            machine.faults.send_modify(|faults| {
                for address in addresses {
                    let directions = faults.links.entry(address.clone()).or_default();
                    directions.iter_mut().for_each(|direction| direction.is_cut = true);
                }
            });
        }
    }

    pub(super) fn states(&self) -> &StateChecker {
        &self.world.states
    }

    pub(super) async fn start_agents(&self, regions: &[Region]) -> Result<JoinSet<()>, ChaosError> {
        start_agents(&self.world, &self.members, regions).await
    }

    pub(super) fn handovers(&self) -> MutexGuard<'_, HandoverLog> {
        self.world.handovers.lock()
    }

    /// Describes the first engine that started on a GPU that was in use.
    pub(super) fn gpu_conflict(&self) -> Option<String> {
        self.world
            .gpu_conflicts
            .lock()
            .first()
            .map(|fence| format!("{} started on a GPU that was in use", fence.replica))
    }

    /// Waits until no coordinator is being replaced.
    pub(super) async fn wait_for_replacement(&self) {
        drop(self.world.replacement.lock().await);
    }

    /// Lets the planted bugs happen that begin with a fault.
    async fn plant_bug(&mut self, fault: &ActiveFault) -> Result<(), ChaosError> {
        let bug = self.world.bug;
        if bug == Some(PlantedBug::IgnoredRemoval) && matches!(fault.kind, FaultKind::Partition { .. }) {
            // A node applies only what it has written to its ledger.
            self.lasting.push(ActiveFault { kind: FaultKind::ReadOnly {}, ..fault.clone() });
        }

        if bug == Some(PlantedBug::ForgottenRestriction) {
            let anywhere = RestrictTenantRequest { tenant: TENANT.to_owned(), ..Default::default() };
            self.world.operator.restrict_tenant(anywhere).await?;
        }

        Ok(())
    }
}

impl Testbed for SimulatedCluster {
    fn env(&self) -> &Env {
        &self.world.env
    }

    fn members(&self) -> &[Member] {
        &self.members
    }

    async fn trigger(&mut self, fault: &ActiveFault) -> Result<(), ChaosError> {
        self.plant_bug(fault).await?;
        for machine in self.machines.iter().filter(|machine| fault.targets.contains(&machine.member.id)) {
            match fault.kind {
                FaultKind::Kill {} | FaultKind::CrashLoop { .. } | FaultKind::PowerLoss => {
                    machine.kill.notify_waiters();
                }
                FaultKind::Terminate {} => machine.terminate.notify_waiters(),
                FaultKind::Replace => drop(tokio::spawn(Arc::clone(machine).replace())),
                _ => {}
            }
        }

        Ok(())
    }

    async fn apply(&mut self, active: &[ActiveFault]) -> Result<(), ChaosError> {
        let all = [&self.lasting, active].concat();
        for machine in &self.machines {
            let is_off = |fault: &ActiveFault| {
                fault.kind == FaultKind::PowerLoss && fault.targets.contains(&machine.member.id)
            };
            machine.has_power.send_replace(!active.iter().any(is_off));
            machine.faults.send_replace(injected(&machine.member, &self.members, &all));
        }

        Ok(())
    }

    fn restarts(&mut self) -> usize {
        self.world.restarts.load(Relaxed)
    }

    fn served(&self) -> Vec<(Instant, Fence)> {
        self.world.served.lock().clone()
    }
}
