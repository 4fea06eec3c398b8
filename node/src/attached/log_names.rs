//! The names of engine logs: one file for each engine process that runs, and no more files than processes ran at once.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;

/// The names that are in use.
#[derive(Clone, Default)]
pub(super) struct LogNames(Arc<Mutex<BTreeSet<String>>>);

/// The name of one process's log. Dropping it frees the name.
pub(super) struct LogName {
    names: LogNames,
    pub(super) file: String,
}

impl LogNames {
    /// Returns the first free name of `STEM.log`, `STEM.2.log` and so on.
    pub(super) fn take(&self, stem: &str) -> LogName {
        let (mut used, mut file, mut number) = (self.0.lock(), format!("{stem}.log"), 1);
        while !used.insert(file.clone()) {
            number += 1;
            file = format!("{stem}.{number}.log");
        }
        LogName { names: self.clone(), file }
    }
}

impl Drop for LogName {
    fn drop(&mut self) {
        self.names.0.lock().remove(&self.file);
    }
}
