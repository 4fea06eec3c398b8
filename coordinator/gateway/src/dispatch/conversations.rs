//! The last requests of recent conversations, from which a handover warms up their next replicas. They stay in memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use helixflow_model::{CoordinatorId, DataRank, TenantId};
use helixflow_policy::routing::Candidate;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::client_request::ClientRequest;
use crate::request::memory::NodeMessage;

/// The default of a coordinator's `handover_timeout_s`.
pub const DEFAULT_HANDOVER_TIMEOUT_S: u32 = 300;
/// The memory of all conversations: about three hundred of 200,000 tokens.
const MAX_BYTES: usize = 256 << 20;
const MAX_CONVERSATIONS: usize = 2048;

/// The conversations of one gateway.
pub struct RecentConversations {
    pub(crate) coordinator: CoordinatorId,
    /// The time limit of a handover; zero if they are off.
    pub(crate) timeout: Duration,
    kept: Mutex<Kept>,
    pub(crate) arrived: Notify,
}

#[derive(Default)]
struct Kept {
    /// By the hash of the last prompt.
    by_prompt: BTreeMap<u64, Arc<Conversation>>,
    by_tenant: BTreeMap<TenantId, TenantShare>,
    turns: u64,
}

/// The part of the two bounds that one tenant takes.
#[derive(Clone, Copy, Default)]
struct TenantShare {
    conversations: usize,
    bytes: usize,
}

/// A conversation at its last turn.
#[derive(Clone)]
pub(crate) struct Conversation {
    /// The same for all its turns.
    pub(crate) id: u64,
    pub(crate) request: Arc<ClientRequest>,
    /// The replica that has it in its cache.
    pub(crate) home: DataRank,
    /// How long it had been idle when it was handed over to that replica.
    pub(crate) earlier_idle: Duration,
    /// Cancelled when it is forgotten, which ends its warm-up.
    pub(crate) forgotten: CancellationToken,
    hash: u64,
    /// Rises with each turn of any conversation.
    turn: u64,
    bytes: usize,
}

impl Kept {
    fn insert(&mut self, conversation: Conversation) {
        let share = self.by_tenant.entry(conversation.request.context.tenant.clone()).or_default();
        share.conversations += 1;
        share.bytes += conversation.bytes;

        self.by_prompt.insert(conversation.hash, Arc::new(conversation));
    }

    fn remove(&mut self, hash: u64) -> Option<Arc<Conversation>> {
        let removed = self.by_prompt.remove(&hash)?;
        let tenant = &removed.request.context.tenant;

        match self.by_tenant.get_mut(tenant) {
            Some(share) if share.conversations > 1 => {
                share.conversations -= 1;
                share.bytes -= removed.bytes;
            }
            _ => drop(self.by_tenant.remove(tenant)),
        }

        Some(removed)
    }

    /// Removes a conversation if a bound is exceeded. The tenant that takes the most of that bound loses it.
    fn evict(&mut self) -> Option<Arc<Conversation>> {
        let bytes: usize = self.by_tenant.values().map(|share| share.bytes).sum();

        let victim = if bytes > MAX_BYTES {
            self.of_largest_tenant(|share| share.bytes)?.min_by_key(|conversation| conversation.turn)
        } else if self.by_prompt.len() > MAX_CONVERSATIONS {
            // Agents send small chats beside their long ones, and those cost the least to compute again.
            let size_class = |conversation: &Conversation| conversation.bytes.ilog2();
            self.of_largest_tenant(|share| share.conversations)?
                .min_by_key(|conversation| (size_class(conversation), conversation.turn))
        } else {
            None
        };

        self.remove(victim?.hash)
    }

    /// Returns the conversations of the tenant with the largest share by some measure.
    fn of_largest_tenant(
        &self,
        measure: fn(&TenantShare) -> usize,
    ) -> Option<impl Iterator<Item = &Arc<Conversation>>> {
        let (tenant, _) = self.by_tenant.iter().max_by_key(|(_, share)| measure(share))?;
        Some(
            self.by_prompt
                .values()
                .filter(move |conversation| conversation.request.context.tenant == *tenant),
        )
    }

    /// Removes a conversation, unless it has had another turn.
    fn take(&mut self, conversation: &Conversation) -> Option<Arc<Conversation>> {
        self.by_prompt.get(&conversation.hash).filter(|kept| kept.turn == conversation.turn)?;
        self.remove(conversation.hash)
    }
}

impl RecentConversations {
    /// A timeout of zero turns handovers off, and no conversation is kept.
    pub fn new(coordinator: CoordinatorId, timeout: Duration) -> Arc<Self> {
        Arc::new(Self { coordinator, timeout, kept: Mutex::default(), arrived: Notify::new() })
    }

    /// Returns the number of a tenant's conversations, and forgets them if `erases`.
    pub fn find_tenant(&self, tenant: &TenantId, erases: bool) -> u64 {
        let mut own = self.all();
        own.retain(|kept| kept.request.context.tenant == *tenant);
        own.iter().filter(|_| erases).for_each(|kept| self.forget(kept));
        own.len() as u64
    }

    /// Whether a request is kept if this replica takes it. A node cannot warm up a chat with images, which the engine renders.
    pub(crate) fn would_keep(&self, request: &ClientRequest, candidate: &Candidate) -> bool {
        !self.timeout.is_zero()
            && candidate.can_hand_over()
            && request.cache.prefix.conversation().is_some()
            && !request.has_images()
    }

    /// Keeps a request in place of the earlier turn of its conversation.
    pub(crate) fn keep(&self, request: &Arc<ClientRequest>, home: DataRank) {
        let prefix = &request.cache.prefix;
        let message = &request.message;
        let Some(hash) = prefix.turn_hashes().next() else { return };

        let bytes = size_of::<ClientRequest>() + prost::Message::encoded_len(message) + message.list_bytes();
        let mut kept = self.kept.lock();
        let earlier = prefix.turn_hashes().find_map(|hash| kept.remove(hash));
        kept.turns += 1;

        let turn = kept.turns;
        let (id, forgotten) = earlier.as_ref().map_or_else(
            || (turn, CancellationToken::new()),
            |previous| (previous.id, previous.forgotten.clone()),
        );

        let request = Arc::clone(request);
        let earlier_idle = Duration::ZERO;
        kept.insert(Conversation { id, request, home, earlier_idle, forgotten, hash, turn, bytes });
        let evicted: Vec<_> = std::iter::from_fn(|| kept.evict()).collect();

        // Freeing a long chat takes a moment, so that happens without the lock.
        drop(kept);
        evicted.into_iter().for_each(|kept| kept.forgotten.cancel());
        self.arrived.notify_one();
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.kept.lock().by_prompt.is_empty()
    }

    pub(crate) fn all(&self) -> Vec<Arc<Conversation>> {
        self.kept.lock().by_prompt.values().cloned().collect()
    }

    /// Forgets a conversation, unless it has had another turn.
    pub(crate) fn forget(&self, conversation: &Conversation) {
        let removed = self.kept.lock().take(conversation);
        removed.into_iter().for_each(|kept| kept.forgotten.cancel());
    }

    /// Records that a conversation is cached on another replica, unless it has had another turn.
    pub(crate) fn rehome(&self, conversation: &Conversation, home: DataRank, earlier_idle: Duration) {
        let mut kept = self.kept.lock();
        if kept.take(conversation).is_some() {
            kept.insert(Conversation { home, earlier_idle, ..conversation.clone() });
        }
    }
}

#[cfg(test)]
mod tests {
    use helixflow_model::ReplicaId;
    use helixflow_proto::v1::shard_generate_request::Prompt;

    use super::*;

    fn keep(store: &RecentConversations, tenant: &str, turns: &[&str], bytes: usize) {
        let mut request = ClientRequest::fixture(tenant);
        for turn in turns {
            request.cache.prefix.end_turn();
            request.cache.prefix.push(turn.repeat(1024).as_bytes());
        }

        request.message.prompt = Some(Prompt::Text("\0".repeat(bytes)));
        store.keep(&Arc::new(request), ReplicaId(1).into());
    }

    #[test]
    fn a_turn_replaces_the_last_one_and_an_erasure_ends_the_warm_up() {
        let store = RecentConversations::new(CoordinatorId(1), Duration::MAX);
        keep(&store, "acme", &["a"], 0);

        let first = store.all().remove(0);
        keep(&store, "acme", &["a", "b"], 0);
        store.rehome(&first, ReplicaId(2).into(), Duration::ZERO);
        store.forget(&first);

        assert_eq!(
            Vec::from_iter(store.all().iter().map(|kept| (kept.id, kept.home.replica.0))),
            [(first.id, 1)]
        );
        assert_eq!(store.find_tenant(&"globex".parse().unwrap(), true), 0);
        assert!(!first.forgotten.is_cancelled());
        assert_eq!([true, false].map(|erases| store.find_tenant(&"acme".parse().unwrap(), erases)), [1, 0]);
        assert!(first.forgotten.is_cancelled() && store.kept.lock().by_tenant.is_empty());
    }

    #[test]
    fn the_tenant_with_the_most_loses_its_oldest_conversations() {
        let store = RecentConversations::new(CoordinatorId(1), Duration::MAX);
        keep(&store, "small", &["small"], 0);
        (0..5).for_each(|number| keep(&store, "large", &[&number.to_string()], MAX_BYTES / 4));

        let mut ids: Vec<u64> = store.all().iter().map(|kept| kept.id).collect();
        ids.sort_unstable();
        assert_eq!(ids, [1, 4, 5, 6]);

        (0..MAX_CONVERSATIONS).for_each(|number| keep(&store, "many", &[&format!("{number},")], 0));
        assert_eq!(store.all().len(), MAX_CONVERSATIONS);
    }

    /// Returns how many of a team's three long conversations outlast more small chats than a gateway keeps.
    fn long_conversations_after_small_chats_of(tenant: &str) -> usize {
        let store = RecentConversations::new(CoordinatorId(1), Duration::MAX);
        (0..3).for_each(|number| keep(&store, "team", &[&format!("long {number}")], MAX_BYTES / 8));
        (0..MAX_CONVERSATIONS).for_each(|number| keep(&store, tenant, &[&format!("{number},")], 0));

        store.all().iter().filter(|conversation| conversation.bytes > MAX_BYTES / 8).count()
    }

    #[test]
    fn small_chats_do_not_displace_the_conversations_of_another_tenant() {
        assert_eq!(long_conversations_after_small_chats_of("bot"), 3);
    }

    #[test]
    fn small_chats_do_not_displace_the_long_conversations_of_their_own_tenant() {
        assert_eq!(long_conversations_after_small_chats_of("team"), 3);
    }
}
