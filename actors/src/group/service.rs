//! `GroupService`: answers the head's heartbeats for the followers on this node.

use helixflow_model::{Fence, ShardPhase};
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_proto::v1::group_service_server::GroupService;
use helixflow_proto::v1::{GroupOrder, RankState, RankStatus};
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use super::GroupLinks;
use crate::{RunningShard, ShardTable};

/// The gRPC service that the heads of groups call.
#[derive(Debug)]
pub struct GroupGrpcService<R> {
    /// The groups of the node.
    pub links: GroupLinks,
    /// Its shards, which tell about a rank before it has joined and after it has ended.
    pub shards: watch::Receiver<ShardTable<R>>,
}

#[tonic::async_trait]
impl<R: RunningShard> GroupService for GroupGrpcService<R> {
    async fn sync(&self, request: Request<GroupOrder>) -> Result<Response<RankStatus>, Status> {
        let order = request.into_inner();
        let fence: Fence =
            order.fence.ok_or_else(|| invalid_argument("fence", "the fence is missing"))?.into();
        let answer = |state: RankState, detail: String| RankStatus {
            state: state.into(),
            detail,
            ..RankStatus::default()
        };
        let absent = || answer(RankState::Absent, "it has not been assigned this generation".to_owned());
        let (shards, rank) = (self.shards.borrow(), self.links.ranks.borrow().get(&fence).cloned());
        let Some(slot) = shards.get(&fence.replica) else { return Ok(Response::new(absent())) };
        let (own, report) = (slot.desired.fence().generation, slot.rank.unwrap_or_default());
        if own > fence.generation {
            return Err(status(
                Reason::StaleGeneration,
                format!("{} is at generation {own} there", fence.replica),
            ));
        }
        Ok(Response::new(match rank {
            _ if own < fence.generation && slot.phase == ShardPhase::Draining => {
                answer(RankState::Preparing, "finishing the previous generation".to_owned())
            }
            _ if own < fence.generation => absent(),
            _ if report.awaits_generation || slot.phase == ShardPhase::Failed => RankStatus {
                blamed: report.blamed.map(|node| node.0),
                ..answer(RankState::Ended, slot.failures.last_error.clone())
            },
            // The slot of a rank that has just ended follows in a moment.
            Some(rank) => rank.upgrade().map_or_else(absent, |rank| rank.receive(order)),
            None => answer(RankState::Preparing, slot.status_text.latest()),
        }))
    }
}
