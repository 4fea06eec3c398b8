//! Stops the engines of a node through their folders, also those that an earlier process of the node has started.
#![expect(
    clippy::disallowed_methods,
    reason = "waits for real processes, also in a command without a runtime"
)]

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use super::folder::{EngineFolder, GuardOrder};

/// The longest wait for engines to exit. One with much GPU memory takes a minute.
const EXIT_TIMEOUT: Duration = Duration::from_secs(100);
const POLL: Duration = Duration::from_millis(20);

/// Returns whether an engine of the node with this data directory runs.
pub(crate) fn has_engines(data_dir: &Path) -> bool {
    EngineFolder::list(data_dir).iter().any(|folder| folder.connect().is_ok())
}

/// Lets the engines end with the node's process, even if that is killed before it has stopped them.
pub(crate) fn tie_engines_to_node(data_dir: &Path) {
    for pipe in EngineFolder::list(data_dir).iter().flat_map(EngineFolder::connect) {
        pipe.send(GuardOrder::OrphanTimeout(Duration::ZERO));
    }
}

/// Stops all engines of a node, and returns their number once they have exited. Blocks.
pub(crate) fn stop_engines(data_dir: &Path) -> io::Result<usize> {
    let folders = EngineFolder::list(data_dir);
    let mut count = 0;

    for folder in &folders {
        folder.remove_record();
        if let Ok(pipe) = folder.connect() {
            pipe.send(GuardOrder::Stop);
            count += 1;
        }
    }

    let began = Instant::now();
    for folder in &folders {
        while folder.connect().is_ok() {
            if began.elapsed() > EXIT_TIMEOUT {
                return Err(io::Error::other(format!("an engine has not exited within {EXIT_TIMEOUT:?}")));
            }
            std::thread::sleep(POLL);
        }

        folder.remove();
    }

    Ok(count)
}
