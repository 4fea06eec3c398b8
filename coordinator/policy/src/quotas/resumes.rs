//! Decides which resumed streams are exempt from quotas.
//!
//! A stream whose coordinator is lost still counts there for some seconds, and a running request is never cut off. So a resume
//! must not need a new admission. But a client can replay its tags, so the exemption is limited.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

/// The age up to which a stream is exempt: the longest deadline of a call.
const MAX_AGE: Duration = Duration::from_secs(60 * 60);
/// The number of remembered streams, in a few megabytes.
const MAX_STREAMS: usize = 65_536;

/// The streams that one coordinator has resumed without an admission.
#[derive(Debug, Default)]
pub struct ExemptResumes {
    streams: BTreeSet<u128>,
    /// The same streams, the oldest first.
    order: VecDeque<u128>,
}

impl ExemptResumes {
    /// Returns whether a stream of this age is exempt, which it is once.
    pub fn take(&mut self, stream: u128, age: Duration) -> bool {
        if age > MAX_AGE || !self.streams.insert(stream) {
            return false;
        }

        self.order.push_back(stream);
        if self.order.len() > MAX_STREAMS
            && let Some(oldest) = self.order.pop_front()
        {
            self.streams.remove(&oldest);
        }

        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recent_stream_is_exempt_once_and_the_memory_is_bounded() {
        let mut resumes = ExemptResumes::default();
        assert!(!resumes.take(0, MAX_AGE + Duration::from_secs(1)));
        assert!(resumes.take(0, MAX_AGE) && !resumes.take(0, Duration::ZERO));
        assert!((1..=MAX_STREAMS as u128).all(|stream| resumes.take(stream, Duration::ZERO)));
        assert_eq!((resumes.streams.len(), resumes.order.len()), (MAX_STREAMS, MAX_STREAMS));
    }
}
