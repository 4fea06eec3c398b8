//! The retry budget of a request, the suspects of crashes, and their blocks in the state.

use helixflow_model::{ReplicaId, UnixMillis};
use helixflow_policy::attempts::{
    AttemptBudget, AttemptFailure, BLOCK_TIME_MS, Incident, MAX_FAILURES, Suspects,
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

#[test]
fn only_crashes_that_point_at_a_request_block_it() {
    let own = tenant("a");
    let other = tenant("b");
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
        let incident = Incident { tenant: &own, hash: "h", replica: ReplicaId(1), version: "1" };
        let blocked = (1..20)
            .find(|count| suspects.record(incident, attempt_failure, UnixMillis(count * pause)).is_some());
        assert_eq!(blocked, needed, "{attempt_failure:?}");

        let now = UnixMillis(20 * pause);
        assert_eq!(suspects.find(&other, "h", now), None);

        suspects.acquit(&own, "h", now);
        assert_eq!(suspects.find(&own, "h", now), needed.map(|_| ["1".to_owned()].into()));
        assert_eq!(suspects.find(&own, "h", UnixMillis(now.0 + BLOCK_TIME_MS)), needed.map(|_| [].into()));

        suspects.expire(UnixMillis(7 * BLOCK_TIME_MS));
        assert!(!suspects.has_tenant(&own));
    }
}

#[test]
fn blocks_are_bounded_for_each_tenant_and_go_with_their_time_or_their_tenant() {
    let Fleet { mut state, .. } = Fleet::new(&[]);
    for (name, number) in [("a", 1)].into_iter().chain((2..200).map(|number| ("b", number))) {
        let model = ModelKey { id: model("m"), version: "1".to_owned() };
        let request = BlockedRequest {
            tenant: tenant(name),
            hash: number.to_string(),
            model,
            until: UnixMillis(number),
        };
        apply(&mut state, Command::BlockRequest { request: Some(Box::new(request)), now: UnixMillis(0) });
    }

    assert!(state.blocked_requests().count() == 1 + 64 && round_trip(&state) == state);
    assert_eq!(state.without_tenant(&tenant("b")).blocked_requests().count(), 1);

    apply(&mut state, Command::BlockRequest { request: None, now: UnixMillis(198) });
    assert_eq!(state.blocked_requests().count(), 1);
}
