//! Measures how long a synced write to the data directory takes. An idle cluster writes nothing to its log, so the log's own writes
//! would show a slow disk only when they are needed, and would never show that it has recovered.

use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use helixflow_env::Disk;
use parking_lot::Mutex;
use tokio::runtime::Handle as Runtime;
use tokio::time::{Instant, sleep};

const FILE: &str = "write-probe";
const INTERVAL: Duration = Duration::from_secs(10);
/// The number of writes of which the fastest counts. Any disk has a slow one now and then.
const WRITES: usize = 3;

/// The latest test writes. Clones share them.
#[derive(Clone, Default)]
pub(super) struct WriteProbe(Arc<Mutex<Writes>>);

#[derive(Default)]
struct Writes {
    times: VecDeque<Duration>,
    error: Option<String>,
    running_since: Option<Instant>,
}

impl WriteProbe {
    /// Returns the time of the fastest of the last writes, or of one that has hung for as long as they all should have taken.
    pub(super) fn time(&self) -> Option<Duration> {
        let writes = self.0.lock();
        let running_for = writes.running_since.map(|since| since.elapsed());
        let hung_for = running_for.filter(|time| *time >= INTERVAL * WRITES as u32);
        let fastest = writes.times.iter().min().copied().filter(|_| writes.times.len() == WRITES);
        hung_for.or(fastest)
    }

    /// Returns why the last write has failed.
    pub(super) fn error(&self) -> Option<String> {
        self.0.lock().error.clone()
    }

    /// Writes for as long as it is polled. Each write blocks a thread of `runtime`.
    pub(super) async fn run(self, disk: Arc<dyn Disk>, data_dir: PathBuf, runtime: Runtime) {
        loop {
            sleep(INTERVAL).await;

            let began = Instant::now();
            self.0.lock().running_since = Some(began);
            let Ok(result) = runtime.spawn(write(Arc::clone(&disk), data_dir.join(FILE))).await else {
                return;
            };

            let mut writes = self.0.lock();
            writes.running_since = None;
            writes.error = result.err().map(|error| error.to_string());
            writes.times.push_back(began.elapsed());
            if writes.times.len() > WRITES {
                writes.times.pop_front();
            }
        }
    }
}

/// Overwrites a block in place and syncs it, as the Raft log does.
async fn write(disk: Arc<dyn Disk>, path: PathBuf) -> io::Result<()> {
    let mut file = disk.open(&path)?;
    file.write_at(0, &[0; 512])?;
    file.sync().await
}
