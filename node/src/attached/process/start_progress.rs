//! The progress of an engine that is starting: it logs something new, its processes read files, or it stores compiled kernels.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::engine_log::EngineLog;
use super::kernel_caches::KernelCaches;
use super::new_lines::SeenLines;
use super::table::loaded_bytes;

/// Fewer bytes between two scans may be the node's own probes.
const MIN_LOADED_BYTES: u64 = 1 << 20;
/// The scans of an engine's processes and kernels within its `start_stall_limit_s`.
const SCANS: u32 = 10;

/// The last new line in the log of a start, with its time.
#[derive(Clone, Default)]
pub(crate) struct LastNewLine(Arc<Mutex<Option<(String, Instant)>>>);

impl LastNewLine {
    /// Describes the line and its age for a status; empty if the engine has logged nothing.
    pub(crate) fn describe(&self) -> String {
        match &*self.0.lock() {
            Some((line, at)) => format!("; last new line, {} s ago: {line}", at.elapsed().as_secs()),
            None => String::new(),
        }
    }
}

/// Where the progress of one engine shows.
pub(super) struct ProgressSources {
    pub(super) guard: Option<i32>,
    pub(super) log: EngineLog,
    pub(super) kernels: KernelCaches,
}

/// The last sample of an engine.
pub(crate) struct StartProgress {
    sources: ProgressSources,
    lines: SeenLines,
    last_line: LastNewLine,
    scan_interval: Duration,
    last_scan: Option<Scan>,
}

/// The signs of progress that are costly to read.
struct Scan {
    at: Instant,
    loaded_bytes: u64,
    kernel_files: usize,
}

impl StartProgress {
    pub(super) fn new(sources: ProgressSources, last_line: LastNewLine, stall_limit: Duration) -> Self {
        let scan_interval = stall_limit / SCANS;
        Self { sources, lines: SeenLines::default(), last_line, scan_interval, last_scan: None }
    }

    /// Takes a sample, and returns whether the engine has made progress since the last one. Blocks.
    pub(crate) fn sample(&mut self) -> bool {
        let has_logged = self.read_log();
        let has_worked = self.scan();

        has_logged || has_worked
    }

    fn read_log(&mut self) -> bool {
        let Some(line) = self.lines.last_new(&self.sources.log.take_new()) else { return false };

        *self.last_line.0.lock() = Some((line, Instant::now()));
        true
    }

    fn scan(&mut self) -> bool {
        if self.last_scan.as_ref().is_some_and(|scan| scan.at.elapsed() < self.scan_interval) {
            return false;
        }

        let loaded_bytes = self.sources.guard.map_or(0, loaded_bytes);
        let kernel_files = self.sources.kernels.count_entries();
        let before = self.last_scan.replace(Scan { at: Instant::now(), loaded_bytes, kernel_files });

        before.is_some_and(|before| {
            before.loaded_bytes.abs_diff(loaded_bytes) >= MIN_LOADED_BYTES
                || kernel_files > before.kernel_files
        })
    }
}

#[cfg(test)]
mod tests {
    use helixflow_env::disk::open_for_append;

    use super::*;

    fn observe(guard: Option<i32>, kernels: KernelCaches) -> StartProgress {
        let log = EngineLog::begin(Default::default(), Default::default());
        let sources = ProgressSources { guard, log, kernels };

        let mut progress = StartProgress::new(sources, LastNewLine::default(), Duration::ZERO);
        assert!(!progress.sample());
        progress
    }

    #[test]
    fn a_new_file_of_a_compiled_kernel_is_progress() {
        let folder = tempfile::tempdir().unwrap();
        let mut progress = observe(None, KernelCaches { folders: vec![folder.path().into()], user: None });

        open_for_append(&folder.path().join("fused_moe.cubin")).unwrap();
        assert!(progress.sample());
        assert!(!progress.sample());
    }

    #[test]
    fn a_process_that_loads_data_makes_progress() {
        let mut progress = observe(i32::try_from(std::process::id()).ok(), KernelCaches::default());

        let weights = std::hint::black_box(vec![1_u8; 32 << 20]);
        assert!(progress.sample());

        drop(weights);
    }
}
