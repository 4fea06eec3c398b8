//! The panic hook of a simulation. Tokio and the actors' supervisors catch the panics of their tasks, so only the hook sees
//! all panics.

use std::cell::Cell;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Once;

thread_local! {
    /// The first panic of the simulation in this thread.
    static FIRST: Cell<Option<String>> = const { Cell::new(None) };
}

/// Returns the result of the work unless it panics itself, and the first panic in this thread meanwhile.
pub(super) fn catch<T>(work: impl FnOnce() -> T) -> (Option<T>, Option<String>) {
    static HOOK: Once = Once::new();

    HOOK.call_once(|| {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            // A thread that is ending runs no simulation.
            let _ =
                FIRST.try_with(|first| first.set(first.take().or(Some(info.to_string().replace('\n', " ")))));
            print(info);
        }));
    });

    FIRST.set(None);
    (panic::catch_unwind(AssertUnwindSafe(work)).ok(), FIRST.take())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_panic_of_a_task_is_noticed_although_the_work_goes_on() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let (done, panic) = catch(|| runtime.block_on(runtime.spawn(async { panic!("planted") })).is_err());
        assert!(done == Some(true) && panic.is_some_and(|text| text.contains("planted")));
        assert_eq!(catch(|| 1), (Some(1), None));
    }
}
