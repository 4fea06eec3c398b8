//! Batching: items that arrive while a batch is in progress are sent together in the next one. A single item does not
//! wait.

use std::pin::pin;
use std::time::Duration;

use futures::{Stream, StreamExt};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

/// The most items in a batch.
const MAX_ITEMS: usize = 1024;
/// A batch is full once it has this many bytes.
const MAX_BYTES: usize = 1 << 20;
/// The most items that wait for a batch; then `submit` waits too.
const QUEUE: usize = 1024;
/// How long the next batch waits for the answers to the last one: longer than a batch takes within a region, and short
/// compared with the latency to another one. A batch that a lost quorum delays must not keep the next ones from being refused.
const MAX_WAIT: Duration = Duration::from_millis(10);

/// Sends items in batches.
pub(super) struct Batches<I, A>(mpsc::Sender<Waiting<I, A>>);

struct Waiting<I, A> {
    item: I,
    bytes: usize,
    caller: oneshot::Sender<A>,
}

impl<I: Send + 'static, A: Send + 'static> Batches<I, A> {
    /// Batches items on the current runtime until this is dropped. `send` sends a batch, and returns the answers in the
    /// order of the items; items without one get `None`.
    pub(super) fn new<S>(send: impl Fn(Vec<I>) -> S + Send + 'static) -> Self
    where
        S: Stream<Item = A> + Send + 'static,
    {
        let (queue, waiting) = mpsc::channel(QUEUE);
        tokio::spawn(run(waiting, send));
        Self(queue)
    }

    /// Sends an item of `bytes` bytes with the next batch, and waits for its answer.
    pub(super) async fn submit(&self, item: I, bytes: usize) -> Option<A> {
        let (caller, answer) = oneshot::channel();
        self.0.send(Waiting { item, bytes, caller }).await.ok()?;
        answer.await.ok()
    }
}

async fn run<I, A, S>(mut queue: mpsc::Receiver<Waiting<I, A>>, send: impl Fn(Vec<I>) -> S)
where
    A: Send + 'static,
    S: Stream<Item = A> + Send + 'static,
{
    while let Some((items, callers)) = next_batch(&mut queue).await {
        let answers = tokio::spawn(deliver(send(items), callers));
        // The next batch is sent in either case.
        let _ = timeout(MAX_WAIT, answers).await;
    }
}

/// Returns the next batch, or `None` once the queue is closed.
async fn next_batch<I, A>(
    queue: &mut mpsc::Receiver<Waiting<I, A>>,
) -> Option<(Vec<I>, Vec<oneshot::Sender<A>>)> {
    let mut items = Vec::new();
    let mut callers = Vec::new();
    let mut bytes: usize = 0;
    let mut waiting = queue.recv().await;
    while let Some(first) = waiting {
        bytes = bytes.saturating_add(first.bytes);
        items.push(first.item);
        callers.push(first.caller);
        let is_full = items.len() >= MAX_ITEMS || bytes >= MAX_BYTES;
        waiting = if is_full { None } else { queue.try_recv().ok() };
    }

    (!items.is_empty()).then_some((items, callers))
}

async fn deliver<A>(answers: impl Stream<Item = A>, callers: Vec<oneshot::Sender<A>>) {
    let mut answers = pin!(answers);
    for caller in callers {
        let Some(answer) = answers.next().await else { return };
        // The caller may have given up.
        let _ = caller.send(answer);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::future::join_all;
    use futures::{FutureExt, stream};
    use parking_lot::Mutex;
    use tokio::sync::Notify;

    use super::*;

    /// The batches that were sent. Each is answered after a notification.
    #[derive(Default)]
    struct Sent {
        batches: Mutex<Vec<Vec<u64>>>,
        release: Notify,
    }

    fn batches(sent: &Arc<Sent>) -> Batches<u64, u64> {
        let sent = Arc::clone(sent);
        Batches::new(move |items: Vec<u64>| {
            sent.batches.lock().push(items.clone());
            let sent = Arc::clone(&sent);
            async move {
                sent.release.notified().await;
                stream::iter(items.into_iter().map(|item| item * 10))
            }
            .flatten_stream()
        })
    }

    #[tokio::test(start_paused = true)]
    async fn items_submitted_during_a_batch_are_sent_together() {
        let sent = Arc::<Sent>::default();
        let batches = batches(&sent);
        let first = batches.submit(1, 1);
        let rest = async {
            tokio::time::sleep(Duration::from_millis(1)).await;
            join_all((2..=9).map(|item| batches.submit(item, 1))).await
        };

        let releases = async {
            tokio::time::sleep(Duration::from_millis(2)).await;
            assert_eq!(*sent.batches.lock(), [[1]]);
            for _ in 0..2 {
                sent.release.notify_one();
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        let (first, rest, ()) = tokio::join!(first, rest, releases);
        assert_eq!(first, Some(10));
        assert_eq!(rest, (2..=9).map(|item| Some(item * 10)).collect::<Vec<_>>());
        assert_eq!(*sent.batches.lock(), [vec![1], (2..=9).collect()]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_delayed_batch_does_not_delay_the_next() {
        let sent = Arc::<Sent>::default();
        let batches = Arc::new(batches(&sent));
        for item in 1..=2 {
            let batches = Arc::clone(&batches);
            tokio::spawn(async move { batches.submit(item, 1).await });
            tokio::time::sleep(Duration::from_millis(1)).await;
        }

        assert_eq!(sent.batches.lock().len(), 1);
        tokio::time::sleep(MAX_WAIT).await;
        assert_eq!(sent.batches.lock().len(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn the_bytes_of_a_batch_are_bounded() {
        let sent = Arc::<Sent>::default();
        let batches = batches(&sent);
        let items = join_all((0..6).map(|item| batches.submit(item, MAX_BYTES / 2)));

        let releases = async {
            for _ in 0..3 {
                tokio::time::sleep(Duration::from_millis(1)).await;
                sent.release.notify_one();
            }
        };
        assert_eq!(tokio::join!(items, releases).0.len(), 6);
        assert_eq!(*sent.batches.lock(), [[0, 1], [2, 3], [4, 5]]);
    }

    #[tokio::test]
    async fn an_item_without_an_answer_returns_none() {
        let one_answer = |items: Vec<u64>| stream::iter(items.into_iter().take(1));
        let batches = Batches::new(one_answer);
        let answers = join_all((0..3).map(|item| batches.submit(item, 1))).await;
        assert_eq!(answers, [Some(0), None, None]);
    }
}
