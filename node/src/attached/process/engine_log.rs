//! Finds the cause of an engine's exit in its log.
//!
//! The last lines seldom have it: a worker logs the cause, and then the front process ends with a long traceback of its own.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::PathBuf;

use crate::attached::config::redaction::Redactor;
use crate::attached::error::EngineExit;

/// How much of the log's end is searched: the tracebacks of dozens of workers.
const SEARCHED_BYTES: u64 = 1 << 20;
/// How many of the last lines are shown if the log has no error.
const LAST_LINES: usize = 3;
/// The most characters of the log in a status.
const SHOWN_CHARACTERS: usize = 500;
const READ_LOG: &str = "an admin can read it with `helixflow logs`";

/// The beginnings of errors that are not Python exceptions: pydantic's details, those of llama.cpp, Docker's, and the guard's.
const ERROR_STARTS: [&str; 5] = [
    "Value error, ",
    "Error response from daemon: ",
    "error loading model: ",
    "failed to allocate ",
    "helixflow: starting ",
];
/// Parts of lines whose error is harmless, or only follows from another one.
const NOT_CAUSES: [&str; 8] = [
    "WARNING",
    "root cause",
    "EngineDeadError",
    "BrokenPipeError",
    "EOFError",
    "CancelledError",
    "Connection closed by peer",
    "died unexpectedly",
];
/// Phrases of errors, in lower case, with the next step for each kind. The first match counts.
const ADVICE: [(&[&str], &str); 7] = [
    (
        &["could not select device driver", "unresolvable cdi devices"],
        "install the NVIDIA Container Toolkit; `helixflow check` tests it",
    ),
    (
        &["custom code", "trust_remote_code", "trust-remote-code"],
        "the model runs its own Python code; if you trust it, add the model with --trust-remote-code and its commit",
    ),
    (&["max seq len", "max_model_len", "context_length"], "add the model with a shorter --context"),
    (&["free memory on device"], "stop the other processes on the GPU"),
    (
        &[
            "out of memory",
            "failed to allocate",
            "unable to allocate",
            "not enough memory",
            "no available memory",
        ],
        "add the model with a shorter --context, or raise `gpus` in the engine's configuration",
    ),
    (
        &["unknown model architecture", "are not supported for now", "does not recognize this architecture"],
        "update the engine",
    ),
    (&["permission denied"], "let the node's engine_user read the engine's program and the model's files"),
];

/// The part of a log that one run of an engine writes.
#[derive(Clone)]
pub(crate) struct EngineLog {
    path: PathBuf,
    /// Where the output of this run begins.
    start: u64,
    redactor: Redactor,
}

impl EngineLog {
    /// Begins a run at the present end of the file.
    pub(crate) fn begin(path: PathBuf, redactor: Redactor) -> Self {
        let start = path.metadata().map_or(0, |metadata| metadata.len());
        Self { path, start, redactor }
    }

    /// Keeps the file within its limit.
    pub(crate) fn rotate(&mut self) {
        // A log that cannot be shortened now is tried again.
        let _ = helixflow_env::disk::rotate_log(&self.path);
        if self.path.metadata().is_ok_and(|metadata| metadata.len() < self.start) {
            self.start = 0;
        }
    }

    /// Returns the output since the last call, or its end if it is long.
    pub(crate) fn take_new(&mut self) -> String {
        let length = self.path.metadata().map_or(0, |metadata| metadata.len());
        let output = self.read().unwrap_or_default();
        self.start = length;
        output
    }

    /// Returns the last error of this run with the next step, or else its last lines. Once the engine has had a request, both may quote
    /// it, so only the type of the error is returned: read-only keys and other tenants see this text.
    pub(in crate::attached) fn explain(&self, has_served: bool) -> EngineExit {
        let output = self.read().unwrap_or_default();
        let error = output.lines().rev().find_map(error_of);
        let fitting_context = error.and_then(context_limit).filter(|_| !has_served);

        EngineExit {
            description: self.describe(&output, error, fitting_context, has_served),
            is_context_too_long: fitting_context.is_some(),
        }
    }

    fn describe(
        &self,
        output: &str,
        error: Option<&str>,
        fitting_context: Option<u32>,
        has_served: bool,
    ) -> String {
        let path = self.path.display();
        let error = match error {
            Some(error) => error,
            None if has_served => return format!("its log {path} has no error; {READ_LOG}"),
            None => return format!("its log {path} ends with: {}", last_lines(output)),
        };

        let lower = error.to_lowercase();
        let advice = ADVICE.iter().find(|(phrases, _)| phrases.iter().any(|phrase| lower.contains(phrase)));
        let advice = match fitting_context {
            Some(tokens) => format!(
                "a context of {tokens} tokens fits: set `context` to at most that, or remove the key; "
            ),
            None => advice.map(|(_, advice)| format!("{advice}; ")).unwrap_or_default(),
        };
        if has_served {
            let kind = error.split_once(": ").map(|(kind, _)| kind).filter(|kind| !kind.contains(' '));
            let kind: String = kind.unwrap_or("unknown").chars().take(SHOWN_CHARACTERS).collect();
            return format!("{advice}the last error in its log {path} has the type {kind}; {READ_LOG}");
        }

        let error: String = error.chars().take(SHOWN_CHARACTERS).collect();
        format!("{advice}the last error in its log {path} is: {error}")
    }

    /// Returns the output of this run, or its end if it is long.
    #[expect(clippy::disallowed_methods, reason = "a child process writes its log to the real disk")]
    pub(super) fn read(&self) -> io::Result<String> {
        let mut file = File::open(&self.path)?;
        let length = file.metadata()?.len();

        // The file is shorter once it has been rotated.
        let start = if length < self.start { 0 } else { self.start };
        let first = start.max(length.saturating_sub(SEARCHED_BYTES));
        file.seek(SeekFrom::Start(first))?;

        let mut bytes = Vec::new();
        file.take(SEARCHED_BYTES).read_to_end(&mut bytes)?;

        // The first word may be the rest of a secret.
        let cut = bytes.iter().position(u8::is_ascii_whitespace).filter(|_| first > start);
        Ok(self.redactor.text(&bytes[cut.unwrap_or(0)..]))
    }
}

/// Returns the number of sequences that vLLM has room for, if it has ended because a hybrid model's state cache is too small.
pub(crate) fn sequence_limit(explanation: &str) -> Option<u32> {
    let (_, rest) = explanation.split_once("lower max_num_seqs to at most ")?;
    rest.split(' ').next()?.parse().ok().filter(|limit| *limit > 0)
}

/// Returns the longest context that vLLM has room for, if it has ended because the one that it was given does not fit.
fn context_limit(explanation: &str) -> Option<u32> {
    let (_, rest) = explanation.split_once("the estimated maximum model length is ")?;
    rest.split(|character: char| !character.is_ascii_digit()).next()?.parse().ok()
}

/// Returns the error in a line, without the prefix of the logger.
fn error_of(line: &str) -> Option<&str> {
    let line = line.trim();
    if NOT_CAUSES.iter().any(|part| line.contains(part)) {
        return None;
    }

    let exception = || {
        let end = line.find("Error: ").or_else(|| line.find("Exception: "))?;
        Some(line[..end].rfind(' ').map_or(0, |space| space + 1))
    };
    let start = exception().or_else(|| ERROR_STARTS.iter().find_map(|start| line.find(start)))?;
    line.get(start..)
}

fn last_lines(output: &str) -> String {
    let lines: Vec<&str> = output.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    let last = lines.get(lines.len().saturating_sub(LAST_LINES)..).unwrap_or_default().join(" | ");
    last.chars().skip(last.chars().count().saturating_sub(SHOWN_CHARACTERS)).collect()
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use helixflow_env::disk::open_for_append;

    use super::*;

    /// Explains a run that follows one with another error.
    fn explain(output: &str) -> String {
        explain_run(output, false)
    }

    fn explain_run(output: &str, has_served: bool) -> String {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("engine.log");
        let mut file = open_for_append(&path).expect("a log");
        writeln!(file, "KeyError: 'of an earlier run'").expect("room");
        let log = EngineLog::begin(path, Redactor::fixture("the-engines-key"));
        writeln!(file, "{output}").expect("room");
        log.explain(has_served).description
    }

    fn after_vllm(cause: &str) -> String {
        let frames = "(APIServer pid=1)   File \"vllm/v1/engine/utils.py\", line 1, in wait\n".repeat(500);
        explain(&format!(
            "(EngineCore pid=2) ERROR 01-02 03:04:05 [core.py:1510] {cause}\n\
             (APIServer pid=1) WARNING 01-02 03:04:06 [a.py:1] ImportError: an optional package\n\
             {frames}RuntimeError: Engine core initialization failed. See root cause above."
        ))
    }

    #[test]
    fn the_cause_is_found_far_above_the_error_of_the_front_process() {
        for (cause, advice) in [
            (
                "ValueError: To serve at least one request with the model's max seq len (8192)",
                "add the model with",
            ),
            ("ValueError: Free memory on device cuda:0 (1/80 GiB) on startup is less", "stop the other"),
            (
                "torch.OutOfMemoryError: CUDA out of memory.",
                "add the model with a shorter --context, or raise",
            ),
            ("Value error, The repository /m contains custom code which must be executed", "the model runs"),
            ("error loading model: unknown model architecture: 'new'", "update the engine"),
            ("helixflow: starting /opt/vllm: Permission denied (os error 13)", "let the node's engine_user"),
            ("OSError: [Errno 98] Address already in use", "the last error"),
        ] {
            let explanation = after_vllm(cause);
            assert!(explanation.starts_with(advice), "{explanation}");
            assert!(explanation.ends_with(&format!(" is: {cause}")), "{explanation}");
        }
    }

    #[test]
    fn a_context_that_does_not_fit_is_answered_with_the_one_that_does() {
        let explanation = after_vllm(
            "ValueError: the max seq len (200000) is too long; the estimated maximum model length is 80000. Try",
        );

        assert!(explanation.starts_with("a context of 80000 tokens fits"), "{explanation}");
    }

    #[test]
    fn the_log_of_an_engine_that_has_served_is_not_quoted() {
        for (output, expected) in [
            ("Received request: prompt 'Jane Roe'", "has no error"),
            ("ValueError: bad pattern: Jane Roe", "has the type ValueError;"),
            ("Value error, Jane Roe: is no role", "has the type unknown;"),
            ("torch.OutOfMemoryError: CUDA out of memory for Jane Roe", "shorter --context"),
        ] {
            let explanation = explain_run(output, true);
            assert!(explanation.contains(expected) && !explanation.contains("Jane"), "{explanation}");
        }
    }

    #[test]
    fn no_part_of_a_secret_is_quoted_wherever_the_output_is_cut() {
        for padding in SHOWN_CHARACTERS - 30..SHOWN_CHARACTERS {
            let text = "x".repeat(padding);
            for output in [format!("ValueError: {text}the-engines-key"), format!("the-engines-key{text}")] {
                let explanation = explain(&output);
                assert!(!explanation.contains("the-") && !explanation.contains("-key"), "{explanation}");
            }
        }
    }

    #[test]
    fn a_run_without_an_error_is_explained_by_its_last_lines() {
        let explanation = explain("a\nb\n\nc\nd");
        assert!(explanation.ends_with("ends with: b | c | d"), "{explanation}");
        assert!(explain(&"é".repeat(1 << 20)).chars().count() < 2 * SHOWN_CHARACTERS);
    }

    #[test]
    fn the_sequences_that_a_state_cache_holds_are_read() {
        let limit = |count: u32| {
            sequence_limit(&after_vllm(&format!(
                "ValueError: max_num_seqs (256) exceeds available Mamba cache blocks ({count}). Please lower \
                 max_num_seqs to at most {count} or increase gpu_memory_utilization."
            )))
        };
        assert_eq!([limit(37), limit(0)], [Some(37), None]);
    }
}
