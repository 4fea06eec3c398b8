//! Background work: prepares a shard (hashing, loading weights) without stalling the streams of running shards.

use std::thread::{Builder, scope};

use helixflow_engine::lower_priority;

/// Does long work with the engine's priority. A lower one would pass to the engine's threads and to the process of a GPU, which
/// loading starts. A thread that looks up a host name for a download inherits it too, until the runtime ends that thread.
///
/// Returns `None` if the work panicked, no thread could be started, or the runtime is shutting down.
#[expect(clippy::disallowed_methods, reason = "a simulation has neither weights nor an engine")]
pub(crate) async fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let lowered = move || {
        lower_priority();
        work()
    };

    // A priority cannot be raised again, so the pool's thread only waits. The runtime's shutdown waits for that one.
    let wait = move || {
        scope(|scope| {
            Builder::new().name("background".to_owned()).spawn_scoped(scope, lowered).ok()?.join().ok()
        })
    };
    tokio::task::spawn_blocking(wait).await.ok()?
}

#[cfg(test)]
mod tests {
    use rustix::process::getpriority_process;

    use super::*;

    #[tokio::test]
    async fn only_the_work_has_a_lower_priority() {
        let niceness = || getpriority_process(None).unwrap();
        let before = niceness();
        assert!(run(niceness).await.unwrap() >= 10);
        #[expect(clippy::disallowed_methods, reason = "asks the pool's thread")]
        let after = tokio::task::spawn_blocking(niceness).await.unwrap();
        assert_eq!(after, before);
    }

    #[tokio::test]
    async fn a_panic_ends_only_the_work() {
        assert_eq!(run(|| panic!("planted")).await, None::<()>);
    }
}
