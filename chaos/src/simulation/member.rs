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
    /// Waits for the other members, and loads with them. `streams` has a receiver for each request. Returns `None` at once for another shard.
    pub(super) async fn start(
        links: &GroupLinks,
        shard: &ShardAssignment,
        load_time: Duration,
        streams: watch::Sender<()>,
        notes: &ShardStatusText,
    ) -> Result<Option<Self>, ShardError> {
        let Some(group) = &shard.group else { return Ok(None) };
        let link = Arc::new(
            links
                .assemble(
                    shard.fence,
                    group,
                    MemberOffer { host: Ipv4Addr::LOCALHOST.into(), sequences: 1, sleeper: None },
                    notes,
                )
                .await?,
        );
        link.record(EngineActivity::default());
        sleep(load_time).await;

        let own = Arc::clone(&link);
        let serve = async move {
            loop {
                own.serve(streams.receiver_count() > 0, 0);
                sleep(REPORT_INTERVAL).await;
            }
        };
        let head = (group.rank == 0).then(|| AbortOnDropHandle::new(tokio::spawn(serve)));
        link.wait_until_serving().await?;
        Ok(Some(Self { link, _head: head }))
    }
}
