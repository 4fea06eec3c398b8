//! Prints records as a table, JSON or CSV. Names in records are untrusted, so they are escaped against terminal and CSV
//! formula injection.

use std::collections::VecDeque;

use csv::{QuoteStyle, Terminator, WriterBuilder};
use serde_json::Value;

use crate::output::terminal;

/// A table has the last rows only.
const TABLE_ROWS: usize = 200;
/// Without it, Excel takes a file for the local code page.
const BYTE_ORDER_MARK: &str = "\u{feff}";

/// How to print.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct Format {
    /// Print JSON; its keys are stable
    #[arg(long)]
    json: bool,
    /// Print CSV; text that a spreadsheet would treat as a formula is prefixed with an apostrophe
    #[arg(long, conflicts_with = "json")]
    csv: bool,
}

impl Format {
    pub(super) const JSON: Self = Self { json: true, csv: false };

    pub(super) const fn is_table(self) -> bool {
        !self.json && !self.csv
    }
}

/// Prints rows as they come, except in a table.
pub(super) struct Export {
    format: Format,
    columns: Vec<&'static str>,
    count: usize,
    table: VecDeque<Vec<Value>>,
}

impl Export {
    pub(super) fn begin(format: Format, columns: Vec<&'static str>) -> anyhow::Result<Self> {
        if format.csv {
            terminal::write(format_args!("{BYTE_ORDER_MARK}{}\r\n", columns.join(",")))?;
        } else if format.json {
            terminal::write("[")?;
        }
        Ok(Self { format, columns, count: 0, table: VecDeque::new() })
    }

    pub(super) fn add(&mut self, rows: Vec<Vec<Value>>) -> anyhow::Result<()> {
        let before = self.count;
        self.count += rows.len();
        if self.format.csv {
            return terminal::write(to_csv(&rows)?);
        }

        if self.format.json {
            let line = |(number, row): (usize, &Vec<Value>)| {
                let members =
                    self.columns.iter().zip(row).map(|(column, value)| format!("\"{column}\":{value}"));
                format!(
                    "{}\n{{{}}}",
                    if number == 0 { "" } else { "," },
                    members.collect::<Vec<_>>().join(",")
                )
            };
            return terminal::write((before..).zip(&rows).map(line).collect::<String>());
        }

        self.table.extend(rows);
        self.table.drain(..self.table.len().saturating_sub(TABLE_ROWS));
        Ok(())
    }

    pub(super) fn end(self) -> anyhow::Result<()> {
        if !self.format.is_table() {
            return terminal::write(if self.format.json { "\n]\n" } else { "" });
        }

        let headings: Vec<String> = self.columns.iter().map(|column| column.replace('_', " ")).collect();
        let mut table = terminal::table(&headings.iter().map(String::as_str).collect::<Vec<_>>());
        table.add_rows(self.table.iter().map(|row| row.iter().map(to_cell)));
        terminal::line(table)?;

        if self.count > TABLE_ROWS {
            terminal::message(format_args!(
                "these are the last {TABLE_ROWS} of {} rows: --csv and --json have all",
                self.count
            ));
        }

        Ok(())
    }
}

fn to_text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(values) => values.iter().map(to_text).collect::<Vec<_>>().join(" "),
        other => other.to_string(),
    }
}

fn to_cell(value: &Value) -> String {
    if let Some(number) = value.as_f64().filter(|_| value.is_f64()) {
        return format!("{number:.1}");
    }
    terminal::escape(&to_text(value))
}

fn to_csv(rows: &[Vec<Value>]) -> anyhow::Result<String> {
    let mut csv = WriterBuilder::new()
        .quote_style(QuoteStyle::Necessary)
        .terminator(Terminator::CRLF)
        .from_writer(Vec::new());

    for row in rows {
        csv.write_record(
            row.iter()
                .map(|value| if value.is_number() { value.to_string() } else { as_text(&to_text(value)) }),
        )?;
    }

    Ok(String::from_utf8(csv.into_inner()?)?)
}

/// Puts an apostrophe before what could begin a formula. A spreadsheet that expects other separators begins a cell after each of them too.
fn as_text(text: &str) -> String {
    let mut safe = String::new();
    let mut may_begin_cell = true;
    for c in text.chars() {
        if may_begin_cell && "=+-@＝＋－＠".contains(c) {
            safe.push('\'');
        }
        safe.push(c);
        may_begin_cell =
            matches!(c, ';' | ',') || c.is_control() || (may_begin_cell && (c.is_whitespace() || c == '"'));
    }

    safe
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn no_cell_is_a_formula_whichever_separator_a_spreadsheet_expects(names in prop::collection::vec("[-=+@a1 ,;\"\t\r\n＝]{0,8}", 3)) {
            let csv = to_csv(&[names.iter().map(|name| name.as_str().into()).collect()]).unwrap();
            for separator in *b",;\t" {
                let mut reader = csv::ReaderBuilder::new().has_headers(false).flexible(true).delimiter(separator).from_reader(csv.as_bytes());
                let cells: Vec<String> = reader.records().flat_map(|row| row.unwrap().iter().map(str::to_owned).collect::<Vec<_>>()).collect();
                prop_assert!(cells.iter().all(|cell| !cell.trim_start().starts_with(['=', '+', '-', '@', '＝'])), "{:?}", cells);
                if separator == b',' {
                    prop_assert_eq!(&cells.iter().map(|cell| cell.replace('\'', "")).collect::<Vec<_>>(), &names);
                }
            }
        }
    }

    #[test]
    fn a_table_shows_control_characters_instead_of_obeying_them() {
        assert_eq!(to_cell(&"Zoë\n\u{1b}[2J\u{202e}".into()), "Zoë\\n\\u{1b}[2J\\u{202e}");
    }
}
