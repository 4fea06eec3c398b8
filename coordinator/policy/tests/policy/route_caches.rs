//! Tests of routing by prefix caches: conversations stay, new ones go where there is room, and reports correct the gateway's memory.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use helixflow_model::{
    CacheLosses, CacheTier, DataRank, DataRankReport, Eviction, LoadReport, NodeId, ReplicaId, TierReport,
    UsedPrefix,
};
use helixflow_policy::routing::{
    ExpectedHit, InFlight, KnownPrefix, PickContext, PrefixHashes, PrefixMemory, TimedReport, pick,
};
use helixflow_policy::state::ClusterState;

use crate::fleet::{all_ready, load_of, numbers, replica_of, served, table};
use crate::support::{model, region};

const NOW: Duration = Duration::from_secs(1000);

/// A system prompt of 10,000 tokens, and turns of 2,000 that the letter fills.
pub(crate) fn chat(letter: &str, turns: usize, affinity_key: Option<&str>) -> PrefixHashes {
    let mut prompt = PrefixHashes::new(&model("m"), "tenant", affinity_key);
    prompt.push(&[b'-'; 40_000]);
    for turn in 0..turns {
        if turn > 0 {
            prompt.end_turn();
        }
        prompt.push(letter.repeat(8000).as_bytes());
    }

    prompt
}

/// Three replicas in the gateway's region, and one in another.
struct Gateway {
    state: ClusterState,
    reports: BTreeMap<NodeId, TimedReport>,
    memory: PrefixMemory,
    at_second: InFlight,
}

impl Gateway {
    /// One that has sent this prompt to a replica a minute ago.
    fn after(prompt: &PrefixHashes, replica: u64) -> Self {
        let state = served(&["a", "a", "a", "b"]);
        let memory = PrefixMemory::default();
        memory.record(prompt, ReplicaId(replica).into(), 0, NOW - Duration::from_secs(60));
        Self { reports: all_ready(&state), state, memory, at_second: InFlight::default() }
    }

    fn picks(&self, prompt: &PrefixHashes) -> Vec<(u64, ExpectedHit)> {
        let table = table(&self.state, &self.reports);
        let here = region("a");
        let own = |DataRank { replica, .. }| {
            if replica == ReplicaId(2) { self.at_second } else { InFlight::default() }
        };

        let picked = |random| {
            let prefix = KnownPrefix::new(&self.memory, prompt, NOW);
            let context =
                PickContext { adapter: None, region: &here, permitted: None, exclude: &[], prefix, random };
            let picked = pick(&table, &model("m"), None, &context, own).unwrap();
            (picked.candidate.node.0, picked.hit)
        };
        numbers().take(100).map(picked).collect()
    }

    fn nodes(&self, prompt: &PrefixHashes) -> BTreeSet<u64> {
        self.picks(prompt).into_iter().map(|(node, _)| node).collect()
    }
}

#[test]
fn a_long_conversation_stays_unless_the_wait_costs_more_than_its_cache() {
    let mut gateway = Gateway::after(&chat("a", 50, None), 2);
    let next = chat("a", 51, None);
    let hit =
        ExpectedHit { cached: 110_000, prompt: 112_000, continues_conversation: true, ..Default::default() };
    assert_eq!(gateway.picks(&next)[0], (2, hit));

    replica_of(&mut gateway.reports, 2).cache.working_set = 900_000;
    load_of(&mut gateway.reports, 2).active = 30;
    gateway.at_second =
        InFlight { requests: 1, awaiting_first_token: 1, prompt_tokens: 30_000, is_silent: false };
    assert_eq!(gateway.nodes(&next), [2].into());

    gateway.at_second.prompt_tokens = 3_000_000;
    assert_eq!(gateway.nodes(&next), [1, 3].into());
    assert!(!Gateway::after(&chat("a", 50, None), 4).nodes(&next).contains(&4), "the own region comes first");
}

#[test]
fn a_cached_turn_does_not_leave_a_backlog_that_it_passes() {
    let mut gateway = Gateway::after(&chat("a", 50, None), 2);
    replica_of(&mut gateway.reports, 2).cache.serves_cached_first = true;
    gateway.at_second =
        InFlight { requests: 1, awaiting_first_token: 1, prompt_tokens: 3_000_000, is_silent: false };

    assert_eq!(gateway.nodes(&chat("a", 51, None)), [2].into());
    assert_eq!(gateway.nodes(&chat("new", 51, None)), [1, 3].into());
}

#[test]
fn an_overloaded_replica_gives_conversations_to_an_empty_one_but_not_to_a_full_one() {
    let mut gateway = Gateway::after(&chat("a", 50, None), 2);
    let next = chat("a", 51, None);
    *load_of(&mut gateway.reports, 2) =
        LoadReport { active: 8, queued: 8, sequences: 8, ..LoadReport::default() };
    (1..=4).for_each(|node| replica_of(&mut gateway.reports, node).cache.working_set = 2_000_000);
    assert_eq!(gateway.nodes(&next), [2].into());

    replica_of(&mut gateway.reports, 3).cache.working_set = 0;
    assert!(gateway.picks(&next).iter().filter(|(node, _)| *node == 3).count() > 80);
}

#[test]
fn a_conversation_waits_behind_a_few_long_prompts_if_the_other_caches_are_as_full() {
    let mut gateway = Gateway::after(&chat("a", 50, None), 2);
    let next = chat("a", 51, None);
    (1..=4).for_each(|node| replica_of(&mut gateway.reports, node).cache.working_set = 1_000_000);

    *load_of(&mut gateway.reports, 2) =
        LoadReport { active: 6, queued: 2, sequences: 64, ..LoadReport::default() };
    gateway.at_second =
        InFlight { requests: 8, awaiting_first_token: 4, prompt_tokens: 400_000, is_silent: false };
    assert_eq!(gateway.nodes(&next), [2].into());
    assert_eq!(gateway.nodes(&chat("new", 51, None)), [1, 3].into());

    replica_of(&mut gateway.reports, 3).cache.working_set = 0;
    assert!(gateway.nodes(&next).contains(&3), "an empty replica relieves it");
}

#[test]
fn a_new_conversation_goes_where_there_is_room_and_otherwise_to_its_system_prompt() {
    let mut gateway = Gateway::after(&chat("a", 5, None), 2);
    let new = chat("b", 1, None);
    gateway.memory.record(&chat("a", 6, None), ReplicaId(2).into(), 20_000, NOW);
    (1..=4).for_each(|node| replica_of(&mut gateway.reports, node).cache.working_set = 100_000);
    assert_eq!(
        gateway.picks(&new)[0],
        (2, ExpectedHit { cached: 8192, prompt: 12_000, ..Default::default() })
    );

    replica_of(&mut gateway.reports, 2).cache.working_set = 200_000;
    assert_eq!(gateway.nodes(&new), [1, 3].into());

    for (node, pages) in [(1, 100), (2, 400), (3, 100)] {
        let load = load_of(&mut gateway.reports, node);
        load.kv_pages_total = pages;
        load.kv_pages_free = pages;
    }

    assert_eq!(gateway.nodes(&new), [2].into(), "its cache is larger");
}

#[test]
fn a_gateway_learns_of_evictions_and_restarts() {
    let cached = |age, eviction: Option<(u64, u32)>| {
        let mut gateway = Gateway::after(&chat("a", 50, None), 2);
        let eviction =
            eviction.map(|(idle, remaining)| Eviction { idle: Duration::from_secs(idle), remaining });
        let losses = CacheLosses {
            age: Some(Duration::from_secs(age)),
            has_events: true,
            eviction,
            ..Default::default()
        };
        replica_of(&mut gateway.reports, 2).cache.losses = losses;
        gateway.picks(&chat("a", 51, None)).iter().map(|(_, hit)| hit.cached).max()
    };

    assert_eq!([cached(900, None), cached(900, Some((90, 0)))], [Some(110_000); 2]);
    assert_eq!(cached(900, Some((60, 70_000))), Some(70_000), "its end is gone");
    assert_eq!([cached(900, Some((30, 70_000))), cached(10, None)], [Some(0); 2]);
}

#[test]
fn a_conversation_returns_to_a_tier_unless_loading_takes_longer_than_computing_elsewhere() {
    let picked = |host_idle, load_permille| {
        let mut gateway = Gateway::after(&chat("a", 50, None), 2);
        let [eviction, of_host] =
            [5, host_idle].map(|idle| Some(Eviction { idle: Duration::from_secs(idle), remaining: 0 }));
        let disk = Some(TierReport { age: NOW, eviction: None, load_permille });
        let host = Some(TierReport { age: NOW, eviction: of_host, load_permille: 50 });
        replica_of(&mut gateway.reports, 2).cache.losses =
            CacheLosses { eviction, host, disk, ..Default::default() };

        let picks = gateway.picks(&chat("a", 51, None)).into_iter();
        picks.map(|(node, hit)| (node == 2).then_some((hit.tier, hit.loading))).collect::<BTreeSet<_>>()
    };

    assert_eq!(picked(90, 3000), [Some((CacheTier::Host, 5500))].into());
    assert_eq!(picked(30, 400), [Some((CacheTier::Disk, 44_000))].into());
    assert_eq!(picked(30, 3000), [None].into());
}

#[test]
fn a_gateway_learns_where_another_has_sent_a_conversation() {
    let mut gateway = Gateway::after(&chat("other", 5, None), 1);
    let used = chat("a", 1, None)
        .prefixes()
        .map(|prefix| UsedPrefix { hash: prefix.hash, idle: Duration::ZERO })
        .collect();
    replica_of(&mut gateway.reports, 3).cache.recent = used;
    gateway.memory.learn(&gateway.reports[&NodeId(3)].report, NOW);
    assert_eq!(gateway.nodes(&chat("a", 2, None)), [3].into());
}

#[test]
fn an_affinity_key_breaks_ties_but_outweighs_neither_a_cache_nor_a_long_queue() {
    let mut earlier = PrefixHashes::new(&model("m"), "tenant", Some("id"));
    earlier.push(b"another beginning");
    let mut gateway = Gateway::after(&earlier, 2);
    let prompt = chat("a", 2, Some("id"));
    assert_eq!(gateway.nodes(&prompt), [2].into());
    assert_eq!(gateway.nodes(&chat("a", 2, Some("other"))), [1, 2, 3].into());

    load_of(&mut gateway.reports, 2).queued = 50;
    assert_eq!(gateway.nodes(&prompt), [1, 3].into());

    load_of(&mut gateway.reports, 2).queued = 0;
    gateway.memory.record(&chat("a", 1, None), ReplicaId(3).into(), 0, NOW);
    assert_eq!(gateway.nodes(&prompt), [3].into());
}

#[test]
fn each_data_parallel_rank_has_its_own_cache_and_its_own_queue() {
    let state = served(&["a"]);
    let memory = PrefixMemory::default();
    let here = region("a");
    let mut reports = all_ready(&state);
    let mut ranks = vec![DataRankReport::default(); 3];
    ranks[0].load.queued = 50;

    ranks[2].cache.recent = chat("a", 50, None)
        .prefixes()
        .map(|prefix| UsedPrefix { hash: prefix.hash, idle: Duration::ZERO })
        .collect();
    replica_of(&mut reports, 1).data_ranks = ranks;
    memory.learn(&reports[&NodeId(1)].report, NOW);

    let table = table(&state, &reports);
    let picked = |prefix| {
        let one = |random| {
            let context = PickContext { prefix, ..PickContext::new(&here, random) };
            pick(&table, &model("m"), None, &context, |_| InFlight::default())
                .unwrap()
                .candidate
                .rank
                .index
                .unwrap()
        };
        numbers().take(100).map(one).collect::<BTreeSet<_>>()
    };

    let next = chat("a", 51, None);
    assert_eq!(picked(KnownPrefix::new(&memory, &next, NOW)), [2].into());
    assert_eq!(picked(KnownPrefix::default()), [1, 2].into());
}
