//! `GroupService`: answers the head's calls for the followers on this node.

use std::sync::Weak;
use std::time::Duration;

use helixflow_model::{Fence, ShardPhase};
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_proto::v1::group_service_server::GroupService;
use helixflow_proto::v1::{self, GroupOrder};
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::{Request, Response, Status};

use super::GroupLinks;
use crate::{RunningShard, ShardTable};

/// A follower is ready a heartbeat after its head, and at most this much later.
const READY_DELAY: Duration = Duration::from_secs(5);

/// The gRPC service that the heads of groups call.
#[derive(Debug)]
pub struct GroupGrpcService<R> {
    /// The groups of the node.
    pub links: GroupLinks,
    /// The node's shards, which have the state of a member before it has joined and after it has ended.
    pub shards: watch::Receiver<ShardTable<R>>,
}

#[tonic::async_trait]
impl<R: RunningShard> GroupService for GroupGrpcService<R> {
    async fn stage_adapter(
        &self,
        request: Request<v1::StageAdapterRequest>,
    ) -> Result<Response<v1::StageAdapterResponse>, Status> {
        let request = request.into_inner();
        let fence: Fence = request.fence.unwrap_or_default().into();
        let running = |shards: &ShardTable<R>| {
            shards.get(&fence.replica).filter(|slot| slot.runs(fence))?.running.clone()
        };

        let ended = || status(Reason::Draining, "the member does not run: send the request again");
        let mut shards = self.shards.clone();
        drop(timeout(READY_DELAY, shards.wait_for(|shards| running(shards).is_some())).await);
        let shard = running(&shards.borrow()).ok_or_else(ended)?;

        // A download must not keep a shard that has ended on its GPUs.
        tokio::select! {
            staged = shard.stage_adapter(request) => staged.map(|()| Response::new(v1::StageAdapterResponse {})),
            _ = shards.wait_for(|shards| running(shards).is_none()) => Err(ended()),
        }
    }

    async fn sync(&self, request: Request<GroupOrder>) -> Result<Response<v1::RankStatus>, Status> {
        let order = request.into_inner();
        let fence: Fence =
            order.fence.ok_or_else(|| invalid_argument("fence", "the fence is missing"))?.into();
        let answer = |state: v1::RankState, detail: String| v1::RankStatus {
            state: state.into(),
            detail,
            ..v1::RankStatus::default()
        };

        let absent = || answer(v1::RankState::Absent, "it has not been assigned this generation".to_owned());
        let shards = self.shards.borrow();
        let member = self.links.members.borrow().get(&fence).cloned();

        // A sleeper outlives its shard.
        if shards.get(&fence.replica).is_none_or(|slot| slot.desired.fence() != fence)
            && let Some(sleeper) = member.as_ref().and_then(Weak::upgrade)
        {
            return Ok(Response::new(sleeper.receive(order)));
        }

        let Some(slot) = shards.get(&fence.replica) else { return Ok(Response::new(absent())) };
        let own = slot.desired.fence().generation;
        let report = slot.rank.unwrap_or_default();
        if own > fence.generation {
            return Err(status(
                Reason::StaleGeneration,
                format!("{} is at generation {own} there", fence.replica),
            ));
        }

        Ok(Response::new(match member {
            _ if own < fence.generation && slot.phase == ShardPhase::Draining => {
                answer(v1::RankState::Preparing, "finishing the previous generation".to_owned())
            }
            _ if own < fence.generation => absent(),
            _ if report.awaits_generation || slot.phase == ShardPhase::Failed => v1::RankStatus {
                blamed: report.blamed.map(|node| node.0),
                ..answer(v1::RankState::Ended, slot.failures.last_error.clone())
            },
            // The slot of a member that has just ended follows in a moment.
            Some(member) => member.upgrade().map_or_else(absent, |member| member.receive(order)),
            None => answer(v1::RankState::Preparing, slot.status_text.latest()),
        }))
    }
}
