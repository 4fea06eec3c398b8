//! The names of engine logs: one file for each engine process that runs, and no more files than processes ran at once.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use helixflow_env::disk::rotate_log;
use helixflow_model::ModelId;
use parking_lot::Mutex;

use super::engine_log::EngineLog;
use crate::attached::config::redaction::Redactor;

/// The runs in one log whose secrets stay hidden. Each run has a new API key, which is worthless after the run.
const MAX_REDACTED_RUNS: usize = 64;

/// The logs that engines have written since the node started.
#[derive(Clone, Default)]
pub(crate) struct LogNames(Arc<Mutex<BTreeMap<String, LogWriter>>>);

/// The last process that wrote a log.
#[derive(Clone)]
pub(crate) struct LogWriter {
    pub(crate) model: ModelId,
    /// One for each run, the latest first.
    pub(crate) redactors: Vec<Redactor>,
    pub(super) start: Arc<StartLog>,
    is_running: bool,
}

/// The part of a log that precedes the engine's first request, and so quotes no prompt.
pub(super) struct StartLog {
    /// The start log of the previous run, which may have failed.
    earlier: String,
    run: EngineLog,
    /// The complete text is kept in memory, since the file is rotated.
    complete: OnceLock<String>,
}

impl StartLog {
    /// Ends the start log. Call this before the engine gets a request.
    pub(super) fn end(&self) {
        self.complete.get_or_init(|| self.run.read().unwrap_or_default());
    }

    /// Returns the log of the whole run, which begins with the start.
    pub(super) fn whole_run(&self) -> EngineLog {
        self.run.clone()
    }

    pub(super) fn has_ended(&self) -> bool {
        self.complete.get().is_some()
    }

    fn own(&self) -> String {
        // The first request may arrive during this read.
        let so_far = if self.has_ended() { String::new() } else { self.run.read().unwrap_or_default() };
        self.complete.get().cloned().unwrap_or(so_far)
    }

    pub(super) fn text(&self) -> String {
        format!("{}\n{}", self.earlier, self.own())
    }
}

/// The name of one process's log. Dropping it frees the name.
pub(crate) struct LogName {
    names: LogNames,
    pub(crate) file: String,
    pub(super) start: Arc<StartLog>,
}

impl LogNames {
    /// Returns the first free name of `STEM.log`, `STEM.2.log` and so on.
    pub(crate) fn take(&self, folder: &Path, stem: &str, model: ModelId, redactor: Redactor) -> LogName {
        let mut known = self.0.lock();
        let mut file = format!("{stem}.log");
        let mut number = 1;
        while known.get(&file).is_some_and(|writer| writer.is_running) {
            number += 1;
            file = format!("{stem}.{number}.log");
        }

        // A log that cannot be shortened now is tried again.
        let _ = rotate_log(&folder.join(&file));
        self.begin_run(&mut known, folder, file, model, redactor)
    }

    /// Returns the name of a log that an engine of an earlier process is writing.
    pub(crate) fn resume(&self, folder: &Path, file: String, model: ModelId, redactor: Redactor) -> LogName {
        self.begin_run(&mut self.0.lock(), folder, file, model, redactor)
    }

    fn begin_run(
        &self,
        known: &mut BTreeMap<String, LogWriter>,
        folder: &Path,
        file: String,
        model: ModelId,
        redactor: Redactor,
    ) -> LogName {
        let start = Arc::new(StartLog {
            earlier: known.get(&file).map(|writer| writer.start.own()).unwrap_or_default(),
            run: EngineLog::begin(folder.join(&file), redactor.clone()),
            complete: OnceLock::new(),
        });

        let earlier = known.remove(&file).into_iter().flat_map(|writer| writer.redactors);
        let redactors = [redactor].into_iter().chain(earlier).take(MAX_REDACTED_RUNS).collect();
        known.insert(
            file.clone(),
            LogWriter { model, redactors, start: Arc::clone(&start), is_running: true },
        );
        LogName { names: self.clone(), file, start }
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
