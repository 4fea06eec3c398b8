//! The checker agrees with an exhaustive search, and accepts every history of a real register.

use helixflow_linearizability::{Operation, RegisterAction, check};
use proptest::prelude::*;

use crate::register::{Recorded, steps};
use crate::search::is_linearizable;

/// Maximum operations of a history for the exhaustive search.
const MAX_OPERATIONS: usize = 8;

/// Any operation, over so few times and values that most histories are nearly valid.
fn any_operation() -> impl Strategy<Value = (bool, Option<u64>, u64, Option<u64>)> {
    (any::<bool>(), prop::option::weighted(0.9, 0..4_u64), 0..12_u64, prop::option::weighted(0.85, 0..8_u64))
}

/// Gives every write a distinct value; reads keep their small values.
fn any_history() -> impl Strategy<Value = Vec<Operation<u8, u64>>> {
    prop::collection::vec(any_operation(), 0..MAX_OPERATIONS).prop_map(|drawn| {
        let mut writes = 0;
        drawn
            .into_iter()
            .map(|(is_write, value, invoked, duration)| {
                let action =
                    if is_write { RegisterAction::Write(writes) } else { RegisterAction::Read(value) };
                writes += u64::from(is_write);
                Operation { key: 0, action, invoked, returned: duration.map(|duration| invoked + duration) }
            })
            .collect()
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4_000))]

    #[test]
    fn the_checker_agrees_with_an_exhaustive_search(history in any_history()) {
        prop_assert_eq!(check(&history).is_ok(), is_linearizable(&history), "{:?}", check(&history));
    }

    #[test]
    fn the_checker_agrees_with_the_search_after_one_read_was_changed(
        steps in steps(MAX_OPERATIONS, 3), at in any::<prop::sample::Index>(), value in prop::option::of(1..5_u64),
    ) {
        let mut history = Recorded::default().run(0, &steps).history;
        let reads: Vec<&mut Operation<u8, u64>> =
            history.iter_mut().filter(|operation| matches!(operation.action, RegisterAction::Read(_))).collect();
        if !reads.is_empty() {
            let at = at.index(reads.len());
            reads.into_iter().nth(at).unwrap().action = RegisterAction::Read(value);
        }

        prop_assert_eq!(check(&history).is_ok(), is_linearizable(&history), "{:?}", check(&history));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn every_history_of_a_real_register_is_accepted(steps in steps(300, 40), more in steps(300, 3)) {
        let one = Recorded::default().run(0, &steps).run(0, &more);
        let two = Recorded::default().run(1, &more);
        let history: Vec<_> = one.history.into_iter().chain(two.history).rev().collect();
        prop_assert_eq!(check(&history), Ok(()));
    }
}
