//! Tests of which idle conversations a gateway keeps for a handover, and of the order of their warm-ups.

use std::time::Duration;

use helixflow_model::{CacheLosses, Eviction, ModelId, NodeId, ReplicaId, TenantId, TierReport};
use helixflow_policy::routing::{PausedConversation, sort_for_warm_ups};

use crate::fleet::{all_ready, replica_of, served, table};
use crate::support::{model, tenant};

fn paused<'a>(tenant: &'a TenantId, model: &'a ModelId, idle: Duration) -> PausedConversation<'a> {
    PausedConversation {
        tenant,
        model,
        home: ReplicaId(1).into(),
        tokens: 90_000,
        idle,
        idle_at_home: idle,
        awaits_person: false,
    }
}

fn evicted_after(minutes: u64) -> Option<Eviction> {
    Some(Eviction { idle: Duration::from_mins(minutes), remaining: 0 })
}

/// Returns whether a conversation is kept whose replica has these losses, or else is silent.
fn is_kept(idle_minutes: u64, losses: Option<CacheLosses>) -> bool {
    let state = served(&["a", "a"]);
    let mut reports = all_ready(&state);
    match losses {
        Some(losses) => replica_of(&mut reports, 1).cache.losses = losses,
        None => drop(reports.remove(&NodeId(1))),
    }

    paused(&tenant("team"), &model("m"), Duration::from_mins(idle_minutes))
        .is_worth_keeping(&state, &table(&state, &reports))
}

#[test]
fn a_conversation_is_kept_while_any_tier_holds_it() {
    let host = TierReport { age: Duration::MAX, eviction: evicted_after(90), load_permille: 100 };
    let losses = CacheLosses {
        has_events: true,
        eviction: evicted_after(2),
        host: Some(host),
        ..CacheLosses::default()
    };

    assert!(is_kept(60, Some(losses)), "the host tier has it after lunch");
    assert!(!is_kept(120, Some(losses)), "every tier has evicted it");
    assert!(!is_kept(60, Some(CacheLosses { host: None, ..losses })), "the GPUs have evicted it");
}

#[test]
fn a_recent_conversation_is_kept_although_it_was_evicted() {
    let losses = CacheLosses { has_events: true, eviction: evicted_after(2), ..CacheLosses::default() };

    assert!(is_kept(4, Some(losses)));
}

#[test]
fn a_conversation_is_kept_while_its_replica_is_silent() {
    assert!(is_kept(60, None));
}

#[test]
fn a_conversation_of_a_replica_that_is_gone_is_forgotten() {
    let state = served(&["a"]);
    let team = tenant("team");
    let model = model("m");
    let conversation =
        PausedConversation { home: ReplicaId(99).into(), ..paused(&team, &model, Duration::from_hours(1)) };

    assert!(!conversation.is_worth_keeping(&state, &table(&state, &all_ready(&state))));
}

#[test]
fn no_conversation_is_kept_for_more_than_a_day() {
    assert!(is_kept(23 * 60, Some(CacheLosses::default())));
    assert!(!is_kept(24 * 60, Some(CacheLosses::default())));
}

fn order<'a>(conversations: &[(&'a str, PausedConversation<'a>)]) -> Vec<&'a str> {
    let sorted = sort_for_warm_ups(conversations.to_vec(), |(_, conversation)| *conversation);
    sorted.into_iter().map(|(name, _)| name).collect()
}

#[test]
fn an_agent_in_a_tool_call_moves_before_a_finished_answer() {
    let team = tenant("team");
    let model = model("m");
    let in_tool = |seconds| paused(&team, &model, Duration::from_secs(seconds));
    let finished = PausedConversation { awaits_person: true, ..in_tool(5) };

    let conversations =
        [("abandoned", in_tool(3600)), ("finished", finished), ("running tests", in_tool(40))];
    assert_eq!(order(&conversations), ["running tests", "finished", "abandoned"]);
}

#[test]
fn the_chats_of_one_tenant_do_not_all_move_before_those_of_another() {
    let bot = tenant("bot");
    let team = tenant("team");
    let model = model("m");
    let chat = ("bot", paused(&bot, &model, Duration::from_secs(1)));
    let conversation = ("team", paused(&team, &model, Duration::from_secs(50)));

    assert_eq!(order(&[chat, chat, chat, conversation]), ["bot", "team", "bot", "bot"]);
}
