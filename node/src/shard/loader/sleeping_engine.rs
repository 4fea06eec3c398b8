//! An engine between two shards: the one that has drained, and the one that wakes it.

use std::sync::Arc;

use helixflow_actors::{GroupLink, ShardError};
use helixflow_control::DesiredShard;

use crate::attached::{Launched, Member};
use crate::device::DeviceAllocation;
use crate::shard::prefetch::WeightKeeper;
use crate::shard::running::engine_shard::{AttachedModel, EngineShard};
use crate::shard::running::follower::FollowerShard;
use crate::shard::running::node_shard::NodeShard;
use crate::shard::text::model_input::ModelInput;

/// This node's part of a replica that sleeps. Dropping it ends the engines of the whole group.
pub(super) enum SleepingEngine {
    Head(AttachedModel),
    Follower(Arc<Member>),
}

impl SleepingEngine {
    /// Takes the engine of a drained shard, if it can sleep.
    pub(super) fn of(shard: &NodeShard) -> Option<(&DesiredShard, Self)> {
        let (assignment, engine) = match shard {
            NodeShard::Engine(head) if head.assignment.spec.launch.sleep => {
                (&head.assignment, Self::Head(head.retire()?))
            }
            NodeShard::Follower(FollowerShard { assignment, member, .. }) if assignment.spec.launch.sleep => {
                (assignment, Self::Follower(Arc::clone(member)))
            }
            _ => return None,
        };
        engine.member().is_alive().then_some((assignment, engine))
    }

    /// Returns the engine that has been adopted in its sleep.
    pub(super) fn adopted(launched: Launched, input: ModelInput) -> Self {
        match launched {
            Launched::Head(replica) => Self::Head(AttachedModel { replica, input: Arc::new(input) }),
            Launched::Follower(_, member) => Self::Follower(member),
        }
    }

    pub(super) fn member(&self) -> &Member {
        match self {
            Self::Head(model) => &model.replica.member,
            Self::Follower(member) => member,
        }
    }

    pub(super) async fn fall_asleep(&self) -> Result<(), ShardError> {
        match self {
            Self::Head(model) => model.replica.sleep().await,
            Self::Follower(member) => member.wait_until_asleep().await,
        }
    }

    /// Wakes the engine for a shard, whose group has this link.
    pub(super) async fn wake(
        self,
        assignment: DesiredShard,
        link: Option<Arc<GroupLink>>,
        gpu: Option<DeviceAllocation>,
        weights: Arc<WeightKeeper>,
    ) -> Result<NodeShard, ShardError> {
        self.member().set_lease(gpu.as_ref().and_then(DeviceAllocation::lease));
        self.member().join(link.clone());

        match self {
            Self::Head(model) => {
                model.replica.wake().await?;
                model.replica.member.record_wake(&assignment);

                let mut shard = EngineShard::attach(assignment, model, gpu).await?;
                shard.was_woken = true;
                Ok(NodeShard::Engine(Box::new(shard)))
            }
            Self::Follower(member) => {
                let link =
                    link.ok_or_else(|| ShardError::transient("a follower cannot wake without its group"))?;
                link.wait_until_serving().await?;
                member.record_wake(&assignment);

                Ok(NodeShard::Follower(FollowerShard {
                    assignment: Arc::new(assignment),
                    link,
                    member,
                    gpu,
                    weights,
                }))
            }
        }
    }
}
