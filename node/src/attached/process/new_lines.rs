//! Tells the new lines in the log of a starting engine from repeated ones.
//!
//! A vLLM whose workers hang writes the same warning every minute, each time with another time stamp. A progress bar writes another count.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::LazyLock;

use regex::Regex;

/// The most lines that are remembered. An engine that writes more different ones is not repeating itself.
const MAX_LINES: usize = 1 << 16;
/// The most characters of a line that are kept for `status`.
const SHOWN_CHARACTERS: usize = 160;
/// The longest unfinished line that is kept until its rest arrives.
const MAX_UNFINISHED_BYTES: usize = 4096;
/// Parts of the lines in which an engine logs the node's own probes.
const PROBE_PATHS: [&str; 2] = [" /v1/", " /completion"];

/// The forms of time stamps. Dates change too rarely to matter.
const TIME_STAMPS: [&str; 4] = [
    // The elapsed and the remaining time of a progress bar.
    r"\[[\d:]+<[\d:?]+",
    r"\d+:\d\d:\d\d([.,]\d+)?",
    // Seconds since 1970.
    r"\b1\d{9}\.\d+",
    // The time since the start of llama.cpp.
    r"^\d+\.\d\d\.\d{3}\.\d{3}",
];
static TIME_STAMP: LazyLock<Option<Regex>> = LazyLock::new(|| Regex::new(&TIME_STAMPS.join("|")).ok());
/// The escape sequences with which engines colour their lines and move the cursor.
static ESCAPE: LazyLock<Option<Regex>> = LazyLock::new(|| Regex::new(r"\x1b\[[\d;?]*[A-Za-z]").ok());

/// The lines that one start has written.
#[derive(Default)]
pub(super) struct SeenLines {
    /// The hashes of the lines without their time stamps.
    hashes: BTreeSet<u64>,
    /// The text after the last line break. llama.cpp shows its progress by adding dots to it.
    unfinished: String,
}

impl SeenLines {
    /// Reads further output, and returns the last line in it that is new.
    pub(super) fn last_new(&mut self, output: &str) -> Option<String> {
        let text = std::mem::take(&mut self.unfinished) + output;
        let mut last_new = None;

        // A progress bar overwrites its line after a carriage return.
        for line in text.split(['\n', '\r']) {
            if line.len() <= MAX_UNFINISHED_BYTES {
                line.clone_into(&mut self.unfinished);
            }

            let line = without(ESCAPE.as_ref(), line);
            if self.is_new(line.trim()) {
                last_new = Some(line);
            }
        }

        let line = last_new?;
        Some(line.trim().chars().filter(|character| !character.is_control()).take(SHOWN_CHARACTERS).collect())
    }

    fn is_new(&mut self, line: &str) -> bool {
        if line.is_empty() || PROBE_PATHS.iter().any(|path| line.contains(path)) {
            return false;
        }

        if self.hashes.len() >= MAX_LINES {
            self.hashes.clear();
        }

        let mut hasher = DefaultHasher::new();
        without(TIME_STAMP.as_ref(), line).hash(&mut hasher);
        self.hashes.insert(hasher.finish())
    }
}

fn without(pattern: Option<&Regex>, line: &str) -> String {
    pattern.map_or_else(|| line.to_owned(), |pattern| pattern.replace_all(line, "").into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_progress(first: &str, second: &str) -> bool {
        let mut seen = SeenLines::default();
        assert!(seen.last_new(first).is_some(), "{first}");

        seen.last_new(second).is_some()
    }

    #[test]
    fn a_line_with_only_another_time_stamp_is_no_progress() {
        for (first, second) in [
            ("INFO 01-05 13:28:25 [shm_broadcast.py:802]", "INFO 01-05 13:29:25 [shm_broadcast.py:802]"),
            ("[2027-01-05 13:28:25 TP0]", "[2027-01-05 14:00:01 TP0]"),
            ("2027-01-05T13:28:25,123Z", "2027-01-05T13:28:26,007Z"),
            ("[W105 13:28:25.123456789 socket.cpp:469]", "[W105 13:28:35.987654321 socket.cpp:469]"),
            ("[1799155705.123456] UCX WARN", "[1799155765.654321] UCX WARN"),
            ("0.01.234.567 I", "12.59.000.001 I"),
            ("0/163 [00:12<?, ?it/s]", "0/163 [1:00:12<?, ?it/s]"),
        ] {
            let [first, second] = [first, second].map(|prefix| format!("{prefix} no block in 60 seconds\n"));
            assert!(!is_progress(&first, &second), "{second}");
        }
    }

    #[test]
    fn a_counter_that_advances_is_progress() {
        for (first, second) in [
            ("\rLoading shards: 3/163 [00:12<10:40]", "\rLoading shards: 4/163 [00:16<10:36]"),
            ("INFO 01-05 13:28:25 read 1700000000 bytes\n", "INFO 01-05 13:28:26 read 1800000000 bytes\n"),
            ("INFO [vllm/v1/engine/core.py:9] size 8\n", "INFO [vllm/v1/engine/core.py:9] size 16\n"),
            (".", "."),
        ] {
            assert!(is_progress(first, second), "{second}");
        }
    }

    #[test]
    fn workers_that_take_turns_and_the_probes_of_the_node_are_no_progress() {
        assert!(!is_progress("rank 0 waits\nrank 1 waits\n", "rank 0 waits\n"));
        assert!(!is_progress("started\n", "INFO: 127.0.0.1:40123 - \"GET /v1/models HTTP/1.1\" 503\n"));
        assert!(!is_progress("unfinished", ""));
    }

    #[test]
    fn the_last_new_line_is_shown_without_control_characters() {
        let mut seen = SeenLines::default();
        let line = seen.last_new("waiting\n\x1b[1;36m(Worker)\x1b[0m Compiling\x07\nwaiting\n");

        assert_eq!(line.as_deref(), Some("(Worker) Compiling"));
    }
}
