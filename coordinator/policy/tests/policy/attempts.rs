//! The retry budget of a request, the suspects of crashes, and their blocks in the state.

use helixflow_model::{ReplicaId, TenantId, UnixMillis};
use helixflow_policy::attempts::{
    AttemptBudget, AttemptFailure, BLOCK_TIME_MS, ConversationHash, Incident, MAX_FAILURES, RequestIdentity,
    Suspects,
};
use helixflow_policy::state::{BlockedRequest, Command, ModelKey};
use proptest::prelude::*;

use crate::serving_fleet::Fleet;
use crate::support::{apply, model, round_trip, tenant};

const ON_ENGINES: [AttemptFailure; 4] =
    [AttemptFailure::Failure, AttemptFailure::Crash, AttemptFailure::Stall, AttemptFailure::CrashOnProbation];

proptest! {
    #[test]
    fn no_order_of_failures_and_tokens_gives_a_request_more_engines(
        steps in prop::collection::vec((0..6_usize, any::<bool>()), 40..80),
    ) {
        let mut budget = AttemptBudget::default();
        let mut engines = 0;
        for (kind, has_token) in steps {
            if budget.is_spent() {
                break;
            }

            if has_token {
                budget.record_progress();
            }

            engines += u32::from(kind < 4);
            budget.charge(*ON_ENGINES.iter().chain(&[AttemptFailure::Loss, AttemptFailure::Disconnection]).nth(kind).unwrap());
        }

        prop_assert!(budget.is_spent() && engines <= MAX_FAILURES);
    }
}

/// A chat whose text is its own hash.
struct Chat(TenantId, &'static str);

impl RequestIdentity for Chat {
    fn tenant(&self) -> &TenantId {
        &self.0
    }

    fn hash(&self) -> &str {
        self.1
    }

    fn conversation(&self) -> Option<ConversationHash> {
        Some(ConversationHash { bytes: self.1.len() as u64, hash: self.1.to_owned() })
    }

    fn continues(&self, conversation: &ConversationHash) -> bool {
        self.1.starts_with(&conversation.hash)
    }
}

#[test]
fn a_later_turn_is_a_suspect_until_it_succeeds_unless_a_warm_up_has_crashed() {
    let first = Chat(tenant("a"), "read it");
    let next = Chat(tenant("a"), "read it, continue");

    for is_warm_up in [false, true] {
        let mut suspects = Suspects::default();
        let incident = Incident { replica: ReplicaId(1), failure: AttemptFailure::Crash, is_warm_up };
        suspects.record(&first, incident, UnixMillis(0));
        assert!(suspects.contains(&next));
        assert!(!suspects.contains(&Chat(tenant("a"), "read")));

        suspects.acquit(&next);
        assert_eq!(suspects.contains(&first), is_warm_up);
    }
}

#[test]
fn only_crashes_that_point_at_a_request_block_it() {
    let request = Chat(tenant("a"), "h");
    for (attempt_failure, pause, needed) in [
        (AttemptFailure::CrashOnProbation, 0, Some(1)),
        (AttemptFailure::Stall, 5000, Some(2)),
        (AttemptFailure::Crash, 5000, Some(4)),
        // Copies of a request that were on the same engine.
        (AttemptFailure::Crash, 10, None),
        (AttemptFailure::Failure, 5000, None),
        (AttemptFailure::Disconnection, 5000, None),
        (AttemptFailure::Loss, 5000, None),
    ] {
        let mut suspects = Suspects::default();
        let incident = Incident { replica: ReplicaId(1), failure: attempt_failure, is_warm_up: false };
        let blocked = (1..20).find(|count| {
            let now = count * pause;
            suspects.record(&request, incident, UnixMillis(now)) == Some(UnixMillis(now + BLOCK_TIME_MS))
        });
        assert_eq!(blocked, needed, "{attempt_failure:?}");
        assert!(!suspects.contains(&Chat(tenant("b"), "h")));

        suspects.expire(UnixMillis(7 * BLOCK_TIME_MS));
        assert!(!suspects.contains(&request));
    }
}

#[test]
fn blocks_are_bounded_for_each_tenant_and_go_with_their_time_their_tenant_or_an_admins_word() {
    let Fleet { mut state, .. } = Fleet::new(&[]);
    for (name, number) in [("a", 1)].into_iter().chain((2..200).map(|number| ("b", number))) {
        let model = ModelKey { id: model("m"), version: "1".to_owned() };
        let request = BlockedRequest {
            tenant: tenant(name),
            hash: number.to_string(),
            model,
            until: UnixMillis(number),
            conversation: Chat(tenant(name), "h").conversation(),
        };
        apply(&mut state, Command::BlockRequest { request: Some(Box::new(request)), now: UnixMillis(0) });
    }

    assert!(state.blocked_requests().count() == 1 + 64 && round_trip(&state) == state);
    assert_eq!(state.without_tenant(&tenant("b")).blocked_requests().count(), 1);

    apply(&mut state, Command::LiftBlocks { hashes: ["150".to_owned()].into() });
    assert_eq!(state.blocked_requests().count(), 64);

    apply(&mut state, Command::BlockRequest { request: None, now: UnixMillis(198) });
    assert_eq!(state.blocked_requests().count(), 1);
}
