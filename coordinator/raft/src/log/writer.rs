//! The log's writer: it takes everything in its queue, makes it durable with one sync, and reports the results in
//! order.
//!
//! A commit mark alone causes no sync: it is written with the next batch, or after a delay. A failed write is never
//! repeated, because the contents of the disk are unknown then: every later write fails too.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::{LogStore, StoreError, Write};
use crate::record::LogIdRecord;

/// The most writes that wait. Beyond it appends wait in openraft, which then accepts no more proposals.
const QUEUE: usize = 4096;
/// The most writes in one batch, so that the first does not wait long for the last.
const MAX_BATCH: usize = 1024;
/// How long a commit mark waits for the next batch. After a restart without a quorum, the state up to the last mark is
/// served.
const COMMITTED_DELAY: Duration = Duration::from_secs(1);

/// Called once its write is durable or has failed.
pub(super) type Callback = Box<dyn FnOnce(io::Result<()>) + Send>;
/// The last entry known to be committed.
type CommitMark = Option<LogIdRecord>;

struct Job {
    write: Write,
    done: Callback,
    /// The commit mark when this was queued: everything that it covers is in the queue before this.
    committed: CommitMark,
}

/// Queues writes. Once all clones are dropped, the writer writes the rest and ends.
#[derive(Clone)]
pub(super) struct Writer {
    queue: mpsc::Sender<Job>,
    committed: Arc<Mutex<CommitMark>>,
}

impl Writer {
    /// Starts the writer on `runtime`, whose thread it blocks while the disk syncs. Returns its task too.
    pub(super) fn start(store: impl LogStore, runtime: &Handle) -> (Self, JoinHandle<()>) {
        let (queue, jobs) = mpsc::channel(QUEUE);
        let committed = Arc::<Mutex<CommitMark>>::default();
        let task = runtime.spawn(run(store, jobs, Arc::clone(&committed)));
        (Self { queue, committed }, task)
    }

    /// Queues a write. `done` is called with its result.
    pub(super) async fn submit(&self, write: Write, done: Callback) -> io::Result<()> {
        let committed = *self.committed.lock();
        self.queue.send(Job { write, done, committed }).await.map_err(|_| stopped())
    }

    /// Queues a write and waits until it is durable.
    pub(super) async fn write(&self, write: Write) -> io::Result<()> {
        let (sender, receiver) = oneshot::channel();
        let done = Box::new(move |result| {
            // The caller may have given up; the write is made all the same.
            let _ = sender.send(result);
        });
        self.submit(write, done).await?;
        receiver.await.map_err(|_| stopped())?
    }

    /// Sets the commit mark, without waking the writer.
    pub(super) fn set_committed(&self, mark: CommitMark) {
        *self.committed.lock() = mark;
    }

    pub(super) fn scrubber(&self) -> Scrubber {
        Scrubber { queue: self.queue.downgrade(), committed: Arc::clone(&self.committed) }
    }
}

/// Queues [`Write::Scrub`], and does not keep the writer from ending.
#[derive(Clone)]
pub(crate) struct Scrubber {
    queue: mpsc::WeakSender<Job>,
    committed: Arc<Mutex<CommitMark>>,
}

impl Scrubber {
    pub(crate) async fn scrub(&self) -> io::Result<()> {
        let queue = self.queue.upgrade().ok_or_else(stopped)?;
        Writer { queue, committed: Arc::clone(&self.committed) }.write(Write::Scrub).await
    }
}

fn stopped() -> io::Error {
    io::Error::other("the log's writer has stopped: the process is ending")
}

async fn run(mut store: impl LogStore, mut jobs: mpsc::Receiver<Job>, newest: Arc<Mutex<CommitMark>>) {
    let mut failed = None;
    let mut written = None;
    let mut is_idle = true;
    loop {
        let mut batch = Vec::new();
        let receive = jobs.recv_many(&mut batch, MAX_BATCH);
        let received = if is_idle { Ok(receive.await) } else { timeout(COMMITTED_DELAY, receive).await };

        // The mark is read before the queue: the entries that it covers are written already, or in this batch.
        let newest = *newest.lock();
        let mark = batch.last().map_or(newest, |job| job.committed);
        is_idle = batch.is_empty();
        if is_idle && !jobs.is_empty() {
            is_idle = false;
            continue;
        }

        let (mut writes, callbacks): (Vec<_>, Vec<_>) =
            batch.into_iter().map(|Job { write, done, .. }| (write, done)).unzip();
        writes.extend((mark != written).then_some(Write::Committed(mark)));

        let result = write_batch(&mut store, writes, &mut failed).await;
        written = mark;
        report(callbacks, result);
        if received == Ok(0) {
            return;
        }
    }
}

async fn write_batch(
    store: &mut impl LogStore,
    writes: Vec<Write>,
    failed: &mut Option<String>,
) -> Result<(), StoreError> {
    if let Some(first) = failed {
        return Err(StoreError::Failed { first: first.clone() });
    }
    if writes.is_empty() {
        return Ok(());
    }

    let result = store.commit(&writes).await;
    if let Err(error) = &result {
        *failed = Some(with_cause(error));
        tracing::error!(error = with_cause(error), "the Raft log failed and accepts no more writes");
    }

    result
}

/// Formats an error with its cause: openraft only passes on a text.
fn with_cause(error: &StoreError) -> String {
    match std::error::Error::source(error) {
        Some(cause) => format!("{error}: {cause}"),
        None => error.to_string(),
    }
}

fn report(callbacks: Vec<Callback>, result: Result<(), StoreError>) {
    let message = result.err().map(|error| with_cause(&error));
    for done in callbacks {
        done(message.clone().map_or(Ok(()), |message| Err(io::Error::other(message))));
    }
}

#[cfg(test)]
mod tests {
    use helixflow_model::CoordinatorId;
    use openraft::vote::RaftLeaderId;

    use super::super::Contents;
    use super::*;
    use crate::types::{LeaderId, LogId, Vote};

    #[derive(Default)]
    struct Recorded {
        batches: Vec<Vec<Write>>,
        fail: bool,
    }

    struct Recorder(Arc<Mutex<Recorded>>);

    impl LogStore for Recorder {
        fn load(&mut self) -> Result<Contents, StoreError> {
            Ok(Contents::default())
        }
        async fn commit(&mut self, batch: &[Write]) -> Result<(), StoreError> {
            let mut recorded = self.0.lock();
            recorded.batches.push(batch.to_vec());
            if recorded.fail { Err(StoreError::Failed { first: "a test".to_owned() }) } else { Ok(()) }
        }
    }

    fn writer() -> (Writer, Arc<Mutex<Recorded>>) {
        let recorded = Arc::<Mutex<Recorded>>::default();
        (Writer::start(Recorder(Arc::clone(&recorded)), &Handle::current()).0, recorded)
    }

    fn mark() -> CommitMark {
        Some(LogId::new(LeaderId::new(1, CoordinatorId(1)), 7).into())
    }

    fn vote() -> Write {
        Write::Vote(Vote::new(1, CoordinatorId(1)).into())
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_mark_is_written_with_the_next_batch_and_causes_no_sync() {
        let (writer, recorded) = writer();
        writer.set_committed(mark());
        tokio::time::sleep(COMMITTED_DELAY * 2).await;
        assert!(recorded.lock().batches.is_empty());
        writer.write(vote()).await.expect("a vote");
        assert!(matches!(recorded.lock().batches[..], [ref batch] if batch.len() == 2));
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_mark_without_a_next_batch_is_written_after_a_delay() {
        let (writer, recorded) = writer();
        writer.write(vote()).await.expect("a vote");
        writer.set_committed(mark());
        tokio::time::sleep(COMMITTED_DELAY * 2).await;
        let committed = |batch: &[Write]| matches!(batch, [Write::Committed(at)] if *at == mark());
        assert!(matches!(&recorded.lock().batches[..], [_, batch] if committed(batch)));
    }

    #[tokio::test]
    async fn nothing_is_written_after_a_failure() {
        let (writer, recorded) = writer();
        recorded.lock().fail = true;
        assert!(writer.write(vote()).await.is_err());
        recorded.lock().fail = false;
        assert!(writer.write(vote()).await.is_err());
        assert_eq!(recorded.lock().batches.len(), 1);
    }
}
