//! Counts the outcomes of a shard's requests, by which the leader judges a canary.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::{Stream, StreamExt};
use helixflow_actors::{RequestCounter, RequestEnd};
use helixflow_proto::error::{EngineFault, Reason};
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::{GenerateResponse, PrefillResponse, ShardEmbedResponse, ShardTranscribeResponse};
use tokio::time::Instant;
use tonic::Status;

use super::answer_tally::AnswerTally;

/// Pause in an answer after which a client that leaves has given up, rather than read enough.
const MIN_SILENCE: Duration = Duration::from_secs(1);

/// A message of a response stream.
pub(super) trait EngineOutput {
    /// Whether the engine has computed it. The first message and heartbeats also come from an engine that hangs.
    fn is_output(&self) -> bool;

    /// Returns the message's event, if it belongs to a generated answer.
    fn event(&self) -> Option<&Event> {
        None
    }
}

impl EngineOutput for GenerateResponse {
    fn is_output(&self) -> bool {
        !matches!(self.event, None | Some(Event::Start(_)))
    }

    fn event(&self) -> Option<&Event> {
        self.event.as_ref()
    }
}

impl EngineOutput for PrefillResponse {
    fn is_output(&self) -> bool {
        !self.ticket.is_empty()
    }
}

impl EngineOutput for ShardEmbedResponse {
    fn is_output(&self) -> bool {
        !self.embeddings.is_empty()
    }
}

impl EngineOutput for ShardTranscribeResponse {
    fn is_output(&self) -> bool {
        self.transcription.is_some()
    }
}

/// A request whose outcome is counted once, at the latest when it is dropped.
pub(super) struct OpenRequest {
    /// `None` once the outcome is known.
    counter: Option<Arc<RequestCounter>>,
    has_output: bool,
    /// Start of the wait for the next output. The time that a client takes to read is no part of it.
    waiting_since: Option<Instant>,
}

impl OpenRequest {
    /// Begins before the engine is called, so that a request which is cancelled meanwhile counts too.
    pub(super) const fn begin(counter: Arc<RequestCounter>) -> Self {
        Self { counter: Some(counter), has_output: false, waiting_since: None }
    }

    /// Counts a request that was refused, or wraps the stream of an accepted one.
    pub(super) fn follow<S>(mut self, started: Result<S, Status>) -> Result<Counted<S>, Status> {
        let stream = started.inspect_err(|error| self.end_with(error))?;
        Ok(Counted { stream, request: self, answer: AnswerTally::default() })
    }

    fn end(&mut self, outcome: Option<RequestEnd>) {
        if let Some((counter, outcome)) = self.counter.take().zip(outcome) {
            counter.record(outcome);
        }
    }

    /// Only faults of the engine are failures: otherwise a client could roll a version back with invalid requests.
    fn end_with(&mut self, error: &Status) {
        // A crash is judged by itself, since one tenant's request may have ended all the others.
        if EngineFault::of(error).is_some_and(|fault| fault != EngineFault::Error) {
            return self.end(None);
        }

        self.end(match Reason::of(error).and_then(|name| name.parse().ok()) {
            Some(Reason::NoReplica | Reason::Internal) => Some(RequestEnd::Failed),
            Some(Reason::DeadlineExceeded) => Some(self.outcome_of_leaving()),
            _ => None,
        });
    }

    fn outcome_of_leaving(&self) -> RequestEnd {
        let is_silent = self.waiting_since.is_some_and(|since| since.elapsed() >= MIN_SILENCE);
        if self.has_output && !is_silent { RequestEnd::Succeeded } else { RequestEnd::Abandoned }
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.end(Some(self.outcome_of_leaving()));
    }
}

/// A response stream that counts its outcome.
pub(super) struct Counted<S> {
    stream: S,
    request: OpenRequest,
    answer: AnswerTally,
}

impl<T: EngineOutput, S: Stream<Item = Result<T, Status>> + Unpin> Stream for Counted<S> {
    type Item = S::Item;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<S::Item>> {
        let Self { stream, request, answer } = &mut *self;
        let polled = stream.poll_next_unpin(cx);
        match &polled {
            Poll::Pending => {
                request.waiting_since.get_or_insert_with(Instant::now);
            }
            Poll::Ready(Some(Ok(message))) if message.is_output() => {
                request.has_output = true;
                let waited = request.waiting_since.take().map(|since| since.elapsed()).unwrap_or_default();
                let counts = message.event().and_then(|event| answer.record(event, waited));
                if let Some((counter, counts)) = request.counter.as_ref().zip(counts) {
                    counter.add(counts);
                }
            }
            Poll::Ready(Some(Ok(_))) => {}
            Poll::Ready(Some(Err(error))) => request.end_with(error),
            Poll::Ready(None) => request.end(Some(RequestEnd::Succeeded)),
        }

        polled
    }
}

#[cfg(test)]
mod tests {
    use futures::stream;
    use helixflow_model::RequestCounts;
    use helixflow_proto::error::status;
    use tokio::time::{sleep, timeout};

    use super::*;

    impl EngineOutput for bool {
        fn is_output(&self) -> bool {
            *self
        }
    }

    #[tokio::test]
    async fn each_request_counts_once_and_only_faults_of_the_engine_are_failures() {
        let counter = Arc::new(RequestCounter::default());
        for end in [
            None,
            Some(Reason::Internal),
            Some(Reason::NoReplica),
            Some(Reason::QueueFull),
            Some(Reason::InvalidParameter),
            Some(Reason::DeadlineExceeded),
        ] {
            let items =
                stream::iter([Ok(false)].into_iter().chain(end.map(|reason| Err(status(reason, "")))));
            OpenRequest::begin(Arc::clone(&counter)).follow(Ok(items)).unwrap().count().await;
        }

        assert!(
            OpenRequest::begin(Arc::clone(&counter)).follow::<()>(Err(status(Reason::Internal, ""))).is_err()
        );
        assert_eq!(
            counter.counts(),
            RequestCounts { succeeded: 1, failed: 3, abandoned: 1, ..Default::default() }
        );
    }

    #[test]
    fn the_requests_that_a_crash_ends_do_not_count_towards_the_error_rate() {
        let counter = Arc::new(RequestCounter::default());

        for fault in [EngineFault::Crash, EngineFault::CrashOfAnother, EngineFault::Error] {
            let error = fault.mark(status(Reason::NoReplica, ""));
            assert!(OpenRequest::begin(Arc::clone(&counter)).follow::<()>(Err(error)).is_err());
        }

        assert_eq!(counter.counts(), RequestCounts { failed: 1, ..Default::default() });
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_leaves_has_given_up_unless_output_was_flowing() {
        let short = MIN_SILENCE / 2;
        let long = MIN_SILENCE * 2;
        for (is_output, waits, reads, expected) in [
            (false, short, true, (0, 1)),
            (true, long, true, (0, 1)),
            (true, short, true, (1, 0)),
            (true, long, false, (1, 0)),
        ] {
            let counter = Arc::new(RequestCounter::default());
            let items = stream::iter([Ok(is_output)]).chain(stream::pending());
            let mut counted = OpenRequest::begin(Arc::clone(&counter)).follow(Ok(items)).unwrap();
            counted.next().await;

            if reads {
                timeout(waits, counted.next()).await.unwrap_err();
            } else {
                sleep(waits).await;
            }

            drop(counted);
            assert_eq!(
                (counter.counts().succeeded, counter.counts().abandoned),
                expected,
                "{is_output} {waits:?}"
            );
        }

        let counter = Arc::new(RequestCounter::default());
        drop(OpenRequest::begin(Arc::clone(&counter)));
        assert_eq!(counter.counts().abandoned, 1);
    }
}
