//! Tests of the reasons for cache misses.

use std::time::Duration;

use helixflow_model::{CacheLosses, Eviction, ReplicaId, Usage};
use helixflow_policy::routing::{
    MessageHashes, MessageMemory, MissReason, PrefixHashes, PrefixMemory, PromptHistory, SentPrompt,
};

use crate::fleet::{all_ready, replica_of, served, table};
use crate::support::model;

/// Sends a chat to the first replica. Each letter is a message of 1,000 tokens; the first is the tools, and capitals are answers.
fn send(prefixes: &PrefixMemory, gateway: &MessageMemory, chat: &str) -> PromptHistory {
    let mut prompt = PrefixHashes::new(&model("m"), "tenant", None);
    let mut messages = MessageHashes::new(&prompt);
    for letter in chat.bytes() {
        if letter.is_ascii_uppercase() {
            messages.end_turn(&prompt);
        }
        prompt.push(&[letter; 4000]);
        messages.end_message(&prompt, &[letter; 4000]);
    }

    let history = gateway.trace(prefixes, &prompt, &messages, ReplicaId(1).into(), Duration::ZERO);
    prefixes.record(&prompt, ReplicaId(1).into(), 0, Duration::ZERO);
    history
}

fn after_three_turns(chat: &str, is_same_gateway: bool) -> PromptHistory {
    let prefixes = PrefixMemory::default();
    let gateways = <[MessageMemory; 2]>::default();
    for turn in ["tsa", "tsaAb", "tsaAbBc"] {
        send(&prefixes, &gateways[1], turn);
    }
    send(&prefixes, &gateways[usize::from(is_same_gateway)], chat)
}

#[test]
fn the_first_changed_message_is_named_and_another_conversation_is_new() {
    let rewrites = |message| PromptHistory::Rewrites { tokens: 7000, message };
    for (message, chat) in
        (0..).zip(["xsaAbBcCd", "txaAbBcCd", "tsxAbBcCd", "tsaXbBcCd", "tsaAxBcCd", "tsaAbXcCd", "tsaAbBxCd"])
    {
        assert_eq!(after_three_turns(chat, true), rewrites(message));
    }

    assert_eq!(after_three_turns("tsxAbBc", true), PromptHistory::Rewrites { tokens: 5000, message: 2 });
    assert_eq!(after_three_turns("tsaAbBxCd", false), rewrites(5), "another gateway knows only the turns");
    assert_eq!(["tsx", "txa", "tsxXyYz"].map(|chat| after_three_turns(chat, true)), [PromptHistory::None; 3]);

    let prefixes = Default::default();
    let gateway = Default::default();
    assert_eq!(
        ["taAbBc", "taAbBd", "taAxXy"].map(|chat| send(&prefixes, &gateway, chat)),
        [PromptHistory::None; 3],
        "few-shot prompts"
    );
}

#[test]
fn the_state_of_the_replica_explains_the_miss_of_an_unchanged_conversation() {
    let state = served(&["a", "a"]);
    let history = after_three_turns("tsaAbBcCd", false);
    let minutes = Duration::from_mins;
    let reason = |replica, cached, losses| {
        let mut reports = all_ready(&state);
        replica_of(&mut reports, 1).cache.losses = losses;

        let sent = SentPrompt { pool: model("m"), rank: ReplicaId(replica).into(), tokens: 9000, history };
        let miss = sent.explain(
            &Usage { prompt: 18_000, cached, ..Usage::default() },
            true,
            &table(&state, &reports),
            minutes(5),
        )?;
        assert_eq!(miss.new + miss.recomputed + cached, 18_000);

        Some((miss.reason, miss.recomputed))
    };

    let roomy = CacheLosses { age: Some(minutes(60)), has_events: true, ..CacheLosses::default() };
    let full = CacheLosses { eviction: Some(Eviction { idle: minutes(1), remaining: 0 }), ..roomy };
    assert_eq!(reason(1, 12_000, full), Some((MissReason::New, 0)));
    assert_eq!(reason(1, 4000, full), Some((MissReason::Evicted, 10_000)));
    assert_eq!(reason(2, 4000, full), Some((MissReason::Moved(ReplicaId(1).into()), 10_000)));

    assert_eq!(
        reason(1, 0, CacheLosses { age: Some(minutes(2)), ..full }),
        Some((MissReason::Restarted, 14_000))
    );
    assert_eq!(reason(1, 4000, roomy), Some((MissReason::Changed(None), 10_000)));
    assert_eq!(reason(1, 0, CacheLosses::default()), None, "llama.cpp reports no cached tokens");
}
