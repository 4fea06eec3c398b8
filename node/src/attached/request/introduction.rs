//! Remembers the sources of pulls to which an engine is connected. `transfer::connect` makes those connections.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::Instant;

/// A source is introduced again after this long without a pull, since another engine may have its address by then.
const MEMORY: Duration = Duration::from_secs(300);

/// The sources that the ranks of an engine have recently been introduced to.
#[derive(Default)]
pub(crate) struct Introductions {
    /// By the address of the rank, and that of the source.
    recent: Mutex<BTreeMap<(SocketAddr, SocketAddr), Introduction>>,
}

struct Introduction {
    done: Arc<OnceCell<()>>,
    last_pull: Instant,
}

impl Introductions {
    /// Returns the cell that is filled once the two engines know each other.
    pub(super) fn between(&self, own: SocketAddr, source: SocketAddr, now: Instant) -> Arc<OnceCell<()>> {
        let mut recent = self.recent.lock();
        recent.retain(|_, introduction| now.duration_since(introduction.last_pull) < MEMORY);

        let new = || Introduction { done: Arc::default(), last_pull: now };
        let introduction = recent.entry((own, source)).or_insert_with(new);
        introduction.last_pull = now;
        Arc::clone(&introduction.done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_is_introduced_once_to_each_rank_and_again_after_a_long_pause() {
        let [rank, other_rank, source] = [1, 2, 3].map(|port| SocketAddr::from(([10, 0, 0, 1], port)));
        let introductions = Introductions::default();
        let start = Instant::now();
        let is_known = |own, after: Duration| introductions.between(own, source, start + after).initialized();

        introductions.between(rank, source, start).set(()).unwrap();
        assert!(!is_known(other_rank, Duration::ZERO));
        assert!(is_known(rank, MEMORY / 2));
        assert!(is_known(rank, MEMORY), "each pull renews it");
        assert!(!is_known(rank, MEMORY * 2));
    }
}
