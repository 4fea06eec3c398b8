//! The progress of an engine that is starting: it writes to its log, or its processes read files.

use super::engine_log::EngineLog;
use super::table::loaded_bytes;

/// Fewer bytes between two samples may be the node's own probes.
const MIN_LOADED_BYTES: u64 = 1 << 20;
/// Parts of the lines in which an engine logs those probes.
const PROBE_PATHS: [&str; 2] = [" /v1/", " /completion"];

/// The last sample of an engine.
pub(crate) struct StartProgress {
    guard: Option<i32>,
    log: EngineLog,
    loaded_bytes: u64,
}

impl StartProgress {
    pub(crate) fn new(guard: Option<i32>, log: EngineLog) -> Self {
        Self { guard, log, loaded_bytes: 0 }
    }

    /// Takes a sample, and returns whether the engine has made progress since the last one. Blocks.
    pub(crate) fn sample(&mut self) -> bool {
        let before = std::mem::replace(&mut self.loaded_bytes, self.guard.map_or(0, loaded_bytes));
        let is_own = |line: &str| !PROBE_PATHS.iter().any(|path| line.contains(path));
        let has_logged = self.log.take_new().lines().any(is_own);
        has_logged || before.abs_diff(self.loaded_bytes) >= MIN_LOADED_BYTES
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use helixflow_env::disk::open_for_append;

    use super::*;

    #[test]
    fn new_lines_in_the_log_are_progress_unless_they_are_about_probes() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("engine.log");
        let mut file = open_for_append(&path).unwrap();

        let mut progress = StartProgress::new(None, EngineLog::begin(path, Default::default()));
        let probe = "INFO: \"GET /v1/models HTTP/1.1\" 503\n";
        let samples =
            ["Compiling\n", "", probe, "\rLoading 3/163", "INFO [vllm/v1/engine/core.py:9] Capturing\n"].map(
                |text| {
                    file.write_all(text.as_bytes()).unwrap();
                    progress.sample()
                },
            );
        assert_eq!(samples, [true, false, false, true, true]);
    }

    #[test]
    fn a_process_that_loads_data_makes_progress() {
        let mut progress = StartProgress::new(
            i32::try_from(std::process::id()).ok(),
            EngineLog::begin(Default::default(), Default::default()),
        );
        progress.sample();
        let weights = std::hint::black_box(vec![1_u8; 32 << 20]);
        assert!(progress.sample());

        drop(weights);
    }
}
