//! Reads engine logs for `helixflow logs`, as `tail` does.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use helixflow_proto::v1::{LogBatch, ReadLogsRequest};

use super::log_names::LogNames;
use crate::attached::config::redaction::Redactor;

/// The most bytes that are read from a log at a time, which also limits its tail.
const MAX_READ_BYTES: u64 = 1 << 20;

/// The position of one reader in the logs of a node.
pub(crate) struct LogReader {
    names: LogNames,
    folder: PathBuf,
    request: ReadLogsRequest,
    offsets: BTreeMap<String, u64>,
}

impl LogReader {
    pub(crate) const fn new(names: LogNames, folder: PathBuf, request: ReadLogsRequest) -> Self {
        Self { names, folder, request, offsets: BTreeMap::new() }
    }

    /// Returns the logs of the requested model, or all logs.
    pub(crate) fn files(&self) -> Vec<String> {
        let model = self.request.model.as_str();
        let logs = self.names.all().into_iter();
        logs.filter(|(_, writer)| model.is_empty() || writer.model.as_str() == model)
            .map(|(file, _)| file)
            .collect()
    }

    /// Returns the tail of a log at the first call, and its new lines afterwards; `None` if there are none.
    pub(crate) fn read(&mut self, file: &str) -> Option<LogBatch> {
        let is_new = !self.offsets.contains_key(file);
        let writer = self.names.all().remove(file)?;
        let lines = if self.request.before_requests {
            Ok(self.tail(&writer.start.text(), 0))
        } else {
            self.read_lines(file, &Redactor::union(&writer.redactors))
        };

        let batch = match lines {
            Ok(lines) if lines.is_empty() => return None,
            Ok(lines) => LogBatch { lines, ..Default::default() },
            Err(_) if !is_new => return None,
            Err(error) => {
                LogBatch { warning: format!("{file} cannot be read: {error}"), ..Default::default() }
            }
        };
        Some(LogBatch { file: file.to_owned(), is_before_requests: self.request.before_requests, ..batch })
    }

    #[expect(clippy::disallowed_methods, reason = "a child process writes its log to the real disk")]
    fn read_lines(&mut self, name: &str, redactor: &Redactor) -> io::Result<Vec<String>> {
        let known = self.offsets.get(name).copied();
        let offset = self.offsets.entry(name.to_owned()).or_default();
        let file = File::open(self.folder.join(name))?;
        let length = file.metadata()?.len();
        let start = match known {
            None => length.saturating_sub(MAX_READ_BYTES),
            // The log has been rotated.
            Some(offset) if offset > length => 0,
            Some(offset) => offset,
        };

        let mut bytes = vec![0; (length - start).min(MAX_READ_BYTES) as usize];
        let count = file.read_at(&mut bytes, start)?;
        bytes.truncate(count);
        if self.request.follow {
            // An unfinished line waits for its end, unless it fills the buffer.
            let whole = bytes.iter().rposition(|byte| matches!(byte, b'\n' | b'\r')).map(|last| last + 1);
            bytes.truncate(whole.unwrap_or(if count as u64 == MAX_READ_BYTES { count } else { 0 }));
        }

        *offset = start + bytes.len() as u64;
        let text = redactor.text(&bytes);
        Ok(if known.is_none() { self.tail(&text, usize::from(start > 0)) } else { lines_of(&text, 0) })
    }

    fn tail(&self, text: &str, skipped: usize) -> Vec<String> {
        let mut lines = lines_of(text, skipped);
        lines.split_off(lines.len().saturating_sub(self.request.tail as usize))
    }
}

/// Progress bars end their lines with a carriage return.
fn lines_of(text: &str, skipped: usize) -> Vec<String> {
    text.split(['\n', '\r']).skip(skipped).filter(|line| !line.is_empty()).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use helixflow_env::Env;
    use helixflow_env::disk::open_for_append;

    use super::*;
    use crate::attached::config::api_key::EngineKey;

    #[test]
    fn a_reader_gets_the_tail_and_then_each_whole_line_once() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let mut log = open_for_append(&folder.path().join("a.log"))?;
        let request = ReadLogsRequest { tail: 2, follow: true, ..Default::default() };
        let names = LogNames::default();
        let _name = names.take(folder.path(), "a", "m".parse().unwrap(), Redactor::fixture("secret"));
        let mut reader = LogReader::new(names, folder.path().to_owned(), request);
        let mut read = || reader.read("a.log").map(|batch| batch.lines.join("|"));

        write!(log, "one\ntwo\r\n50%\rkey=sec")?;
        assert_eq!((read().as_deref(), read()), (Some("two|50%"), None));

        log.write_all(b"ret \xff\n")?;
        assert_eq!(read().as_deref(), Some("key=[redacted] \u{fffd}"));

        log.set_len(0)?;
        writeln!(log, "rotated")?;
        assert_eq!(read().as_deref(), Some("rotated"));

        Ok(())
    }

    #[test]
    fn the_key_of_an_engine_stays_hidden_after_its_restart() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let names = LogNames::default();
        let mut log = open_for_append(&folder.path().join("a.log"))?;
        for key in ["first", "second"] {
            let _name = names.take(folder.path(), "a", "m".parse().unwrap(), Redactor::fixture(key));
            writeln!(log, "key {key}")?;
        }

        let request = ReadLogsRequest { tail: 9, ..Default::default() };
        let mut reader = LogReader::new(names, folder.path().to_owned(), request);
        assert_eq!(reader.read("a.log").unwrap().lines, ["key [redacted]"; 2]);

        Ok(())
    }

    #[test]
    fn the_key_of_an_engine_stays_hidden_after_a_restart_of_the_node() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let names = LogNames::default();
        let env = Env::simulated(1);
        let [earlier, current] = [(); 2].map(|()| EngineKey::generate(env.random.as_ref()));
        let earlier = earlier.as_str();
        let hash = "0f".repeat(32);
        let mut log = open_for_append(&folder.path().join("a.log"))?;
        writeln!(log, "api_key='{earlier}', sha256={hash}, VLLM_API_KEY={earlier}")?;

        let _name = names.take(folder.path(), "a", "m".parse().unwrap(), Redactor::new(Some(&current), []));
        let request = ReadLogsRequest { tail: 9, ..Default::default() };
        let mut reader = LogReader::new(names, folder.path().to_owned(), request);
        assert_eq!(
            reader.read("a.log").unwrap().lines,
            [format!("api_key='[redacted]', sha256={hash}, VLLM_API_KEY=[redacted]")]
        );

        Ok(())
    }

    #[test]
    fn the_start_of_a_log_has_nothing_that_an_engine_wrote_after_its_first_request() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let names = LogNames::default();
        let mut log = open_for_append(&folder.path().join("a.log"))?;
        writeln!(log, "a prompt before the node's restart")?;

        let request = ReadLogsRequest { tail: 9, before_requests: true, ..Default::default() };
        let mut reader = LogReader::new(names.clone(), folder.path().to_owned(), request);
        for (run, expected) in
            [(1, "1 [redacted]"), (2, "1 [redacted]|2 [redacted]"), (3, "2 [redacted]|3 [redacted]")]
        {
            let name = names.take(folder.path(), "a", "m".parse().unwrap(), Redactor::fixture("secret"));
            writeln!(log, "{run} secret")?;
            assert_eq!(reader.read("a.log").unwrap().lines.join("|"), expected);

            name.start.end();
            log.set_len(if run == 2 { 0 } else { log.metadata()?.len() })?;
            writeln!(log, "a prompt")?;
            assert_eq!(reader.read("a.log").unwrap().lines.join("|"), expected);
        }

        Ok(())
    }
}
