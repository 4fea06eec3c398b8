//! Keeps a version off the nodes whose engines cannot run it, and keeps the replicas that it could not replace.
//!
//! For example, three full nodes move to a new image. Each node pulls it, asks it for its flags, and reports a verdict. No replica stops while
//! a verdict is pending. Node 3 may not run that repository, so the rollout replaces the replicas of nodes 1 and 2, and then waits.

use std::collections::BTreeMap;
use std::time::Duration;

use helixflow_model::{EngineFitness, NodeId, PoolRole, StandbyReport};

use super::demand::Demand;
use super::planner::Planner;
use super::search::Search;
use super::{PlacementInputs, ShortfallReason};
use crate::state::{ClusterState, ModelKey, ReplicaPool, RolloutPhase};

/// The reason why a node's engine gets no replica of a version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EngineObstacle {
    /// The node has no verdict yet. The text says what it is doing, and may be empty.
    Pending(String),
    /// The node cannot run the version, for this reason.
    Unfit(String),
}

/// The obstacles of each pool, by their nodes. A pool that is absent has none.
pub type EngineObstacles = BTreeMap<ModelKey, BTreeMap<NodeId, EngineObstacle>>;

/// Returns the obstacles on the nodes that report. A node of an early release has no standby report.
pub fn engine_obstacles(
    state: &ClusterState,
    reports: &[(NodeId, Option<&StandbyReport>)],
) -> EngineObstacles {
    let mut obstacles = EngineObstacles::new();

    for pool in state.checked_pools() {
        for (id, report) in reports {
            let is_candidate = state.nodes().get(id).is_some_and(|node| state.is_checked_by(pool, node));
            if is_candidate && let Some(obstacle) = obstacle(pool, *report) {
                obstacles.entry(pool.key.clone()).or_default().insert(*id, obstacle);
            }
        }
    }

    obstacles
}

fn obstacle(pool: ReplicaPool<'_>, report: Option<&StandbyReport>) -> Option<EngineObstacle> {
    let Some(verdicts) = report.and_then(|report| report.engine_verdicts.as_ref()) else {
        // Such a node would overlook the image, and start the one in its configuration.
        let problem = "its release cannot run the image of a deployment: upgrade it";
        return pool.spec.launch.image.as_ref().map(|_| EngineObstacle::Unfit(problem.to_owned()));
    };

    let own =
        verdicts.iter().find(|verdict| verdict.model == pool.key.id && verdict.version == pool.key.version);
    let Some(verdict) = own else { return Some(EngineObstacle::Pending(String::new())) };

    match verdict.fitness {
        EngineFitness::Fit => None,
        EngineFitness::Pending => Some(EngineObstacle::Pending(verdict.detail.clone())),
        EngineFitness::Unfit => Some(EngineObstacle::Unfit(verdict.detail.clone())),
    }
}

/// Holds a new version back until all nodes have answered, so that its replicas go to the best nodes, and not to the quickest ones.
#[derive(Default)]
pub struct VerdictWait {
    /// The time at which this leader first saw each of the checked pools.
    first_seen: BTreeMap<ModelKey, Duration>,
}

impl VerdictWait {
    /// The longest wait. A node answers within a second, unless it pulls an image or has lost its coordinator.
    pub const LIMIT: Duration = Duration::from_secs(5);

    /// Makes every live node pending for a new pool on which one of them is.
    pub fn hold(&mut self, state: &ClusterState, inputs: &mut PlacementInputs, now: Duration) {
        let first_seen = |key: &ModelKey| self.first_seen.get(key).copied().unwrap_or(now);
        self.first_seen =
            state.checked_pools().map(|pool| (pool.key.clone(), first_seen(pool.key))).collect();

        for (key, obstacles) in &mut inputs.engine_obstacles {
            let is_new =
                self.first_seen.get(key).is_some_and(|since| now.saturating_sub(*since) < Self::LIMIT);
            let is_pending = |node| matches!(obstacles.get(node), Some(EngineObstacle::Pending(_)));

            if is_new && inputs.live.iter().any(is_pending) {
                for node in &inputs.live {
                    obstacles.entry(*node).or_insert(EngineObstacle::Pending(String::new()));
                }
            }
        }
    }
}

impl<'a> Planner<'a> {
    /// Returns whether a pool may displace no replica yet, because a node that might take it has no verdict. A rollback waits for nobody.
    pub(super) fn awaits_verdicts(&self, demand: &Demand<'a>) -> bool {
        let rollout =
            self.state.deployments().get(&demand.version.id).and_then(|deployment| deployment.rollout);
        if rollout.is_some_and(|rollout| rollout.is_rollback) {
            return false;
        }

        let obstacles = self.capacity.observed.engine_obstacles.get(demand.key).into_iter().flatten();
        let mut pending = obstacles.filter(|(_, obstacle)| matches!(obstacle, EngineObstacle::Pending(_)));
        pending.any(|(node, _)| self.capacity.node(*node).is_some_and(|node| node.is_usable))
    }

    /// Finds the rollouts that would gain no replica by stopping their last old ones, and gives them that reason.
    pub(super) fn note_irreplaceable(&mut self, demands: &[Demand<'a>]) {
        for demand in demands {
            if self.is_about_to_stop_old_replicas(demands, demand)
                && !self.fits_in_place_of_old(demands, demand)
            {
                self.unplaced.insert(demand.key, ShortfallReason::NoSuccessor);
            }
        }
    }

    fn is_about_to_stop_old_replicas(&self, demands: &[Demand<'a>], new: &Demand<'a>) -> bool {
        let Some(deployment) = self.state.deployments().get(&new.key.id) else { return false };

        let is_replacing = deployment
            .rollout
            .is_some_and(|rollout| matches!(rollout.phase, RolloutPhase::Replacing | RolloutPhase::Draining));
        if !is_replacing || deployment.version != new.key.version || new.role != PoolRole::Main {
            return false;
        }

        // An old replica on draining GPUs has to go in any case.
        let mut old = demands.iter().filter(|other| other.key.id == new.key.id && other.key != new.key);
        let has_old_replica =
            old.any(|other| other.healthy.iter().any(|(id, replica)| self.is_ready(*id, replica)));

        new.missing() > 0 && self.ready_count(new) > 0 && has_old_replica
    }

    fn fits_in_place_of_old(&mut self, demands: &[Demand<'a>], new: &Demand<'a>) -> bool {
        // Once the old version has stopped, the new one may also displace models of a lower priority.
        let gives_way = |other: &&Demand<'a>| {
            (other.version.id == new.key.id && other.version != new.key) || other.priority < new.priority
        };
        let leaving: Vec<_> = demands.iter().filter(gives_way).flat_map(Demand::replicas).collect();

        for (id, replica) in &leaving {
            self.capacity.release(*id, replica);
        }
        let fits = Search::new(&self.capacity, new.key, new.spec).shards().is_ok();
        for (id, replica) in &leaving {
            self.capacity.restore(*id, replica);
        }

        fits
    }
}
