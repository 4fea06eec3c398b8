//! Counts the outcomes of a shard's requests, from which the leader derives the error rate of a canary.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures::{Stream, StreamExt};
use helixflow_actors::RequestCounter;
use helixflow_proto::error::Reason;
use tonic::Status;

/// A response stream that counts its outcome.
pub(super) struct Counted<S> {
    stream: S,
    /// `None` once the outcome is known.
    counter: Option<Arc<RequestCounter>>,
}

impl<S> Counted<S> {
    /// Counts a request that was refused, or wraps the stream of an accepted one.
    pub(super) fn new(started: Result<S, Status>, counter: Arc<RequestCounter>) -> Result<Self, Status> {
        let stream = started.inspect_err(|error| record_error(&counter, error))?;
        Ok(Self { stream, counter: Some(counter) })
    }
}

/// Only faults of the engine count: otherwise a client could roll a version back with invalid requests.
fn record_error(counter: &RequestCounter, error: &Status) {
    let reason = Reason::of(error).and_then(|name| name.parse().ok());
    if matches!(reason, Some(Reason::NoReplica | Reason::Internal)) {
        counter.record(false);
    }
}

impl<T, S: Stream<Item = Result<T, Status>> + Unpin> Stream for Counted<S> {
    type Item = S::Item;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<S::Item>> {
        let item = ready!(self.stream.poll_next_unpin(cx));
        match (&item, self.counter.take_if(|_| !matches!(item, Some(Ok(_))))) {
            (Some(Err(error)), Some(counter)) => record_error(&counter, error),
            (None, Some(counter)) => counter.record(true),
            _ => {}
        }
        Poll::Ready(item)
    }
}

#[cfg(test)]
mod tests {
    use helixflow_model::RequestCounts;
    use helixflow_proto::error::status;

    use super::*;

    #[tokio::test]
    async fn each_request_counts_once_and_only_faults_of_the_engine_are_failures() {
        let counter = Arc::new(RequestCounter::default());
        for end in [
            None,
            Some(Reason::Internal),
            Some(Reason::NoReplica),
            Some(Reason::QueueFull),
            Some(Reason::InvalidParameter),
        ] {
            let items = [Ok(())].into_iter().chain(end.map(|reason| Err(status(reason, ""))));
            Counted::new(Ok(futures::stream::iter(items)), Arc::clone(&counter)).unwrap().count().await;
        }
        assert!(Counted::<()>::new(Err(status(Reason::Internal, "")), Arc::clone(&counter)).is_err());
        assert_eq!(counter.counts(), RequestCounts { succeeded: 1, failed: 3 });
    }
}
