//! A simulated member of a group, on the product's link.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use helixflow_actors::{EngineActivity, GroupLink, GroupLinks, MemberOffer, ShardError, ShardStatusText};
use helixflow_model::ShardAssignment;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

const REPORT_INTERVAL: Duration = Duration::from_millis(250);

/// A member whose group has started.
pub(super) struct SimulatedMember {
    pub(super) link: Arc<GroupLink>,
    _head: Option<AbortOnDropHandle<()>>,
}

impl SimulatedMember {
    /// Waits for the other members of a shard's group. Returns `None` at once for a shard without one.
    pub(super) async fn assemble(
        links: &GroupLinks,
        shard: &ShardAssignment,
        notes: &ShardStatusText,
    ) -> Result<Option<Arc<GroupLink>>, ShardError> {
        let Some(group) = &shard.group else { return Ok(None) };
        let offer = MemberOffer { host: Ipv4Addr::LOCALHOST.into(), sequences: 1, sleeper: None };

        let link = links.assemble(shard.fence, group, offer, notes).await?;
        link.record(EngineActivity::default());
        Ok(Some(Arc::new(link)))
    }

    /// Waits until the group of a loaded engine serves. `streams` has a receiver for each request.
    pub(super) async fn serve(link: Arc<GroupLink>, streams: watch::Sender<()>) -> Result<Self, ShardError> {
        let own = Arc::clone(&link);
        let serve = async move {
            loop {
                own.serve(streams.receiver_count() > 0, 0);
                sleep(REPORT_INTERVAL).await;
            }
        };
        let head = (link.index() == 0).then(|| AbortOnDropHandle::new(tokio::spawn(serve)));
        link.wait_until_serving().await?;
        Ok(Self { link, _head: head })
    }
}
