//! Agents whose conversations go on during a run, and the checks of their handovers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use helixflow_client::{Client, ClientError, ClientOptions};
use helixflow_model::{Fence, Region};
use helixflow_proto::v1::{ChatMessage, ChatRequest, RestrictTenantRequest, Sampling};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::machine::World;
use crate::ChaosError;
use crate::experiment::Member;

/// The `drain_timeout_s` of the nodes. A handover gets half of it.
pub(super) const DRAIN_TIMEOUT: Duration = Duration::from_secs(40);
const TENANT: &str = "agents";
const KEY: &str = "the-secret-key-of-the-simulated-agents";
const AGENTS: usize = 3;
const TURNS: usize = 20;
const PAUSE: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// The turns, warm-ups and handover waits that the simulated nodes have recorded.
#[derive(Debug, Default)]
pub(super) struct HandoverLog {
    /// The regions that got a turn or a warm-up.
    pub(super) regions: BTreeSet<Region>,
    pub(super) warm_ups: usize,
    /// The turns that a gateway expected in no cache.
    pub(super) cold_turns: usize,
    /// The longest time for which each replica has waited for a handover.
    pub(super) waits: BTreeMap<Fence, Duration>,
    /// Whether warm-ups never end, as on an engine that is too slow for them.
    pub(super) is_stuck: bool,
}

impl HandoverLog {
    pub(super) fn record_wait(&mut self, fence: Fence, began: Instant) {
        let longest = self.waits.entry(fence).or_default();
        *longest = began.elapsed().max(*longest);
    }

    /// Describes a stop that was delayed beyond its deadline.
    pub(super) fn late_stop(&self) -> Option<String> {
        let (fence, wait) = self.waits.iter().find(|(_, wait)| **wait > DRAIN_TIMEOUT / 2)?;
        Some(format!("{} waited {wait:.1?} for its handover", fence.replica))
    }

    /// Describes a conversation that has left its tenant's regions.
    pub(super) fn escape(&self, permitted: &[Region]) -> Option<String> {
        let outside =
            self.regions.iter().find(|region| !permitted.is_empty() && !permitted.contains(region))?;
        Some(format!("a conversation was sent to {outside}"))
    }
}

/// Starts the agents of a tenant that is restricted to some regions, unless there are none. They end with the returned set.
pub(super) async fn start_agents(
    world: &Arc<World>,
    members: &[Member],
    regions: &[Region],
) -> Result<JoinSet<()>, ChaosError> {
    let regions: Vec<String> = regions.iter().map(ToString::to_string).collect();
    let is_permitted = |member: &&Member| regions.is_empty() || regions.contains(&member.region);
    let gateways = members.iter().filter(|member| member.raft.is_some()).filter(is_permitted);
    let endpoints: Vec<String> = gateways.map(|member| member.grpc.clone()).collect();
    let mut session = world.operator.open_session().await?;
    session.put_tenant(TENANT, TENANT, None).await?;

    let restriction = RestrictTenantRequest { tenant: TENANT.to_owned(), regions, ..Default::default() };
    world.operator.restrict_tenant(restriction).await?;
    session.put_key(TENANT, TENANT, KEY, None).await?;

    let client = Client::new(&world.env, &endpoints, ClientOptions { timeout: Some(REQUEST_TIMEOUT) })?;
    let client = client.with_key(KEY).map_err(|error| ChaosError::Experiment(error.to_string()))?;
    Ok((0..AGENTS).map(|agent| converse(client.clone(), agent)).collect())
}

async fn converse(client: Client, agent: usize) {
    let message = |role: &str, content: String| ChatMessage { role: role.to_owned(), content };
    for conversation in 0_u64.. {
        let mut messages = vec![message("user", format!("{agent} {conversation} ").repeat(400))];
        for turn in 0..TURNS {
            sleep(PAUSE).await;
            // The experiment's own clients check the availability.
            if ask(&client, messages.clone()).await.is_ok() {
                messages
                    .extend([message("assistant", turn.to_string()), message("user", "Go on.".to_owned())]);
            }
        }
    }
}

async fn ask(client: &Client, messages: Vec<ChatMessage>) -> Result<(), ClientError> {
    let sampling = Some(Sampling { max_tokens: Some(2), ..Sampling::default() });
    let request = ChatRequest { model: "simulated".to_owned(), messages, sampling, ..ChatRequest::default() };
    let mut stream = client.chat(request).await?;
    while stream.next().await?.is_some() {}
    Ok(())
}
