//! Renders the scrollable area as lines: problems, regions, GPUs, replicas and warnings. Pure.

use helixflow_proto::shown::ShownStatus;
use ratatui::text::Line;

use super::columns::{Column, fit, header, row, wrap};
use super::palette::{ERROR, WARM};
use super::sections::{gpu_notes, gpus, regions, replicas};
use super::view::View;

/// Indentation of the notes below a row.
const INDENT: &str = "        ";

/// Renders all lines.
pub(super) fn lines(status: &ShownStatus, view: &View<'_>, width: u16) -> Vec<Line<'static>> {
    let mut lines = Vec::new();
    let labelled = |label: &'static str, texts: &[String]| {
        let text = move |text: &String| wrap(&format!("{label}: {text}"), usize::from(width));
        texts.iter().flat_map(text).collect::<Vec<_>>()
    };
    for problem in
        [labelled("violation", &status.violations), labelled("not placed", &status.shortfalls)].concat()
    {
        lines.push(Line::styled(problem, ERROR));
    }
    section(&mut lines, &regions(), &view.regions, width, |_| String::new());
    section(&mut lines, &gpus(), &view.gpus, width, gpu_notes);
    section(&mut lines, &replicas(), &view.replicas, width, |row| row.replica.detail.clone());
    for warning in labelled("warning", &status.warnings) {
        lines.push(Line::styled(warning, WARM));
    }
    lines
}

/// Adds an empty line, the header, and each row with its notes.
fn section<R>(
    lines: &mut Vec<Line<'static>>,
    columns: &[Column<R>],
    rows: &[R],
    width: u16,
    notes: impl Fn(&R) -> String,
) {
    if rows.is_empty() {
        return;
    }
    if !lines.is_empty() {
        lines.push(Line::default());
    }
    let visible = fit(columns, width);
    lines.push(header(&visible));
    for one in rows {
        lines.push(row(&visible, one));
        let width_of_notes = usize::from(width).saturating_sub(INDENT.len()).max(1);
        for line in wrap(&notes(one), width_of_notes) {
            lines.push(Line::styled(format!("{INDENT}{line}"), WARM));
        }
    }
}
