//! The names of engine logs: one file for each engine process that runs, and no more files than processes ran at once.

use std::collections::BTreeMap;
use std::sync::Arc;

use helixflow_model::ModelId;
use parking_lot::Mutex;

use crate::attached::config::redaction::Redactor;

/// The logs that engines have written since the node started.
#[derive(Clone, Default)]
pub(crate) struct LogNames(Arc<Mutex<BTreeMap<String, LogWriter>>>);

/// The last process that wrote a log.
#[derive(Clone)]
pub(crate) struct LogWriter {
    pub(crate) model: ModelId,
    pub(crate) redactor: Redactor,
    is_running: bool,
}

/// The name of one process's log. Dropping it frees the name.
pub(crate) struct LogName {
    names: LogNames,
    pub(crate) file: String,
}

impl LogNames {
    /// Returns the first free name of `STEM.log`, `STEM.2.log` and so on.
    pub(crate) fn take(&self, stem: &str, model: ModelId, redactor: Redactor) -> LogName {
        let (mut known, mut file, mut number) = (self.0.lock(), format!("{stem}.log"), 1);
        while known.get(&file).is_some_and(|writer| writer.is_running) {
            number += 1;
            file = format!("{stem}.{number}.log");
        }
        known.insert(file.clone(), LogWriter { model, redactor, is_running: true });
        LogName { names: self.clone(), file }
    }

    pub(crate) fn all(&self) -> BTreeMap<String, LogWriter> {
        self.0.lock().clone()
    }
}

impl Drop for LogName {
    fn drop(&mut self) {
        self.names.0.lock().entry(self.file.clone()).and_modify(|writer| writer.is_running = false);
    }
}
