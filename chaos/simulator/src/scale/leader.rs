//! The simulated leader: the replicated state, and the rounds of the reconcile loop that scale and place.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_model::{
    Autoscaling, Bytes, ClusterId, CoordinatorId, DeploymentSpec, Epoch, Incarnation, InvalidName, ModelId,
    ModelSpec, NodeId, Region, ReplicaTemplate, StandbyReport,
};
use helixflow_policy::autoscale::{DemandReport, GatewayDemand, ScalingMonitor};
use helixflow_policy::health::{Observations, ReplicaStatuses};
use helixflow_policy::placement::{PlacementInputs, PlacementPlan, plan};
use helixflow_policy::rollout::RolloutMonitor;
use helixflow_policy::routing::TimedReport;
use helixflow_policy::state::{
    Capacity, ClusterState, Command, Coordinator, DeploymentChange, FEATURE_LEVEL, ModelKey, NodeUuid,
    TargetVersion,
};

const COORDINATOR: CoordinatorId = CoordinatorId(1);
const VERSION: &str = "1";
/// The memory of a node, and of a replica: each node is one GPU.
const MEMORY: Bytes = Bytes(80 << 30);

pub(super) struct SimulatedLeader {
    pub(super) state: ClusterState,
    /// The name of each model.
    pub(super) models: Vec<ModelId>,
    pub(super) region: Region,
    monitor: ScalingMonitor,
    /// The source of start records. A model is not scaled to zero before its first one.
    rollouts: RolloutMonitor,
}

impl SimulatedLeader {
    /// Deploys and places models, each with its first and its largest number of replicas.
    pub(super) fn new(
        sizes: impl Iterator<Item = (u32, u32)>,
        has_autoscaling: bool,
    ) -> Result<Self, InvalidName> {
        let region = Region::new("room")?;
        let mut leader = Self {
            state: ClusterState::default(),
            models: Vec::new(),
            region: region.clone(),
            monitor: ScalingMonitor::default(),
            rollouts: RolloutMonitor::default(),
        };
        leader
            .apply(Command::Bootstrap { cluster: ClusterId::new("simulated")?, incarnation: Incarnation(1) });

        let grpc = "coordinator:1".to_owned();
        let raft = "coordinator:2".to_owned();
        let coordinator = Coordinator { region, grpc, raft, level: FEATURE_LEVEL };
        leader.apply(Command::RegisterCoordinator { id: COORDINATOR, coordinator });

        for (number, (replicas, max)) in sizes.enumerate() {
            (0..max).for_each(|_| leader.add_node());
            let name = ModelId::new(format!("model-{number}"))?;
            leader.deploy(&name, replicas, None)?;
            if has_autoscaling {
                leader.deploy(&name, replicas, Some(Autoscaling { max, ..Autoscaling::default() }))?;
            }

            leader.models.push(name);
        }

        let inputs = PlacementInputs {
            live: leader.state.nodes().keys().copied().collect(),
            ..PlacementInputs::default()
        };
        plan(&leader.state, &inputs).into_command().into_iter().for_each(|command| leader.apply(command));
        Ok(leader)
    }

    fn add_node(&mut self) {
        let number = self.state.nodes().len() + 1;
        self.apply(Command::JoinNode {
            uuid: NodeUuid(number as u128),
            region: self.region.clone(),
            advertise: format!("node-{number}:1"),
            capacity: Capacity { gpus: 1, memory: MEMORY },
        });
    }

    fn deploy(
        &mut self,
        name: &ModelId,
        replicas: u32,
        autoscaling: Option<Autoscaling>,
    ) -> Result<(), InvalidName> {
        let model = ModelSpec {
            version: VERSION.to_owned(),
            layers: 1,
            context: 1,
            replicas,
            ..ModelSpec::fixture(name.clone(), MEMORY)
        };

        let template = ReplicaTemplate { model: name.to_string(), ..ReplicaTemplate::default() };
        let change = DeploymentChange {
            options: Default::default(),
            expected: self.state.deployments().get(name).map_or(Epoch(0), |deployment| deployment.changed),
            spec: DeploymentSpec { template, replicas, autoscaling, ..DeploymentSpec::default() },
            version: TargetVersion::Described { spec: Box::new(model), chunks: Vec::new() },
        };
        self.apply(Command::ApplyDeployments { changes: [(name.clone(), change)].into(), remove: [].into() });
        Ok(())
    }

    fn apply(&mut self, command: Command) {
        self.state.apply(self.state.epoch().0 + 1, command);
    }

    /// Returns the desired replicas of a model.
    pub(super) fn replicas(&self, model: usize) -> u32 {
        self.state.deployments().get(&self.models[model]).map_or(0, |deployment| deployment.spec.replicas)
    }

    /// Sets the replicas of a model, as an external autoscaler does.
    pub(super) fn scale(&mut self, model: usize, replicas: u32) {
        if replicas != self.replicas(model) {
            self.apply(Command::ScaleModel {
                model: self.models[model].clone(),
                version: VERSION.to_owned(),
                replicas,
            });
        }
    }

    pub(super) fn run_round(
        &mut self,
        reports: &BTreeMap<NodeId, TimedReport>,
        standby: &BTreeMap<NodeId, StandbyReport>,
        models: BTreeMap<ModelId, GatewayDemand>,
        now: Duration,
    ) {
        let statuses = ReplicaStatuses::derive(&self.state, Observations::of_reports(reports));
        let live = self.state.nodes().keys().copied().collect();
        let mut inputs = PlacementInputs { live, ..PlacementInputs::default() }.with_statuses(&statuses);

        let reports = reports.values().map(|timed| timed.report.as_ref());
        self.monitor.record(DemandReport { coordinator: COORDINATOR, models }, now);
        self.monitor.observe(&self.state, &mut inputs, reports.clone(), now);

        // Planning takes most of the time, and has nothing to do while every model has its replicas.
        let placed = |key: &ModelKey| {
            self.state.replicas().values().filter(|replica| replica.model == *key).count() as u32
        };
        let is_settled = self.state.models().iter().all(|(key, spec)| placed(key) == spec.replicas);
        let plan = if is_settled {
            PlacementPlan::default()
        } else {
            inputs.standby.clone_from(standby);
            plan(&self.state, &inputs)
        };

        let report_of = |node| reports.clone().find(|report| report.node == node);
        let mut steps = self.rollouts.steps(&self.state, &inputs, &plan, report_of, now);
        steps.extend(self.monitor.steps(&self.state, &plan, now));
        plan.into_command().into_iter().chain(steps).for_each(|command| self.apply(command));
    }
}
