//! Standard output: text and tables. A command ends quietly when its output is closed.

use std::fmt;
use std::io::{self, IsTerminal, Write};

use comfy_table::{ContentArrangement, Table, TableComponent, presets};
pub(crate) use helixflow_coordinator::agent_settings::shell_word;
use rustix::termios::tcgetwinsize;

/// The parts of the line under a table's header.
const HEADER_LINE: [TableComponent; 4] = [
    TableComponent::LeftHeaderIntersection,
    TableComponent::HeaderLines,
    TableComponent::MiddleHeaderIntersections,
    TableComponent::RightHeaderIntersection,
];

/// Standard output was closed, as by `| head`.
#[derive(Debug)]
pub(crate) struct OutputClosed;

impl fmt::Display for OutputClosed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("standard output was closed")
    }
}

impl std::error::Error for OutputClosed {}

/// Prints text and flushes it.
pub(crate) fn write(text: impl fmt::Display) -> anyhow::Result<()> {
    let mut out = io::stdout().lock();
    match write!(out, "{text}").and_then(|()| out.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Err(OutputClosed.into()),
        Err(error) => Err(anyhow::Error::new(error).context("writing to standard output")),
        Ok(()) => Ok(()),
    }
}

/// Prints text and a line break.
pub(crate) fn line(text: impl fmt::Display) -> anyhow::Result<()> {
    write(format_args!("{text}\n"))
}

/// Prints a message on standard error. Unlike `eprintln!`, it does not panic when that is closed or its disk is full.
pub(crate) fn message(text: impl fmt::Display) {
    let _ = writeln!(io::stderr(), "{text}");
}

/// Prints a part of a message on standard error, without ending its line.
pub(crate) fn message_part(text: impl fmt::Display) {
    let _ = write!(io::stderr(), "{text}");
}

/// Asks the user to type a word, and returns whether they did.
pub(crate) fn confirm(word: &str) -> anyhow::Result<bool> {
    anyhow::ensure!(io::stdin().is_terminal(), "standard input is not a terminal: confirm with --yes");
    write!(io::stderr(), "\nType {word} to continue: ")?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(answer.trim() == word)
}

/// A time in milliseconds since 1970, as people read it.
pub(crate) fn date(unix_ms: u64) -> String {
    let time = i64::try_from(unix_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    time.map_or_else(|| "always".to_owned(), |time| time.strftime("%Y-%m-%d %H:%M UTC").to_string())
}

/// An empty table with these columns, wrapped to the width of the terminal. Without a terminal each row is one line.
pub(crate) fn table(columns: &[&str]) -> Table {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).set_header(columns);

    for part in HEADER_LINE {
        table.set_style(part, '─');
    }
    if let Some(width) = width() {
        table.set_content_arrangement(ContentArrangement::Dynamic).set_width(width);
    }

    table
}

/// The width of the terminal; `None` when standard output is not a terminal.
fn width() -> Option<u16> {
    tcgetwinsize(io::stdout()).ok().map(|size| size.ws_col).filter(|columns| *columns > 0)
}

/// Spells out the characters of untrusted text that would control a terminal or turn the direction of text.
pub(crate) fn escape(text: &str) -> String {
    let is_control =
        |c: char| c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    text.chars().map(|c| if is_control(c) { c.escape_default().to_string() } else { c.to_string() }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_with_spaces_or_quotes_is_one_word_to_the_shell() {
        assert_eq!(shell_word("/opt/helixflow"), "/opt/helixflow");
        assert_eq!(shell_word("/my models/it's"), r#""/my models/it's""#);
        assert_eq!(shell_word("--name=$HOME"), "--name='$HOME'");
        assert_eq!(shell_word(""), "''");
    }
}
