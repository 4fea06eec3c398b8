//! Renders the scrollable area as lines: critical problems, regions, nodes, GPUs, replicas and the other problems. Pure.

use helixflow_proto::shown::{ShownPower, ShownStatus};
use ratatui::style::Style;
use ratatui::text::{Line, Span};

use super::columns::{Column, fit, header, row, wrap};
use super::palette::{DIM, ERROR, TITLE, WARM};
use super::sections::{cell, gpu_notes, gpus, nodes, regions, replicas};
use super::view::{NodeRow, View};
use crate::output::gpu_cell::CELL_WIDTH;
use crate::output::problems::{Notice, notices};
use crate::output::terminal::escape;

/// Indentation of the notes below a row.
const INDENT: &str = "        ";
/// The GPUs that get a row with details unless all are asked for, and the cells in one line of a node.
const FEW_GPUS: usize = 8;

/// Renders all lines.
pub(super) fn lines(
    status: &ShownStatus,
    view: &View<'_>,
    shows_all_gpus: bool,
    width: u16,
) -> Vec<Line<'static>> {
    let mut lines = Vec::new();
    let labelled = |label: &'static str, texts: &[String]| {
        let text = move |text: &String| wrap(&format!("{label}: {text}"), usize::from(width));
        texts.iter().flat_map(text).collect::<Vec<_>>()
    };

    let (urgent, others): (Vec<Notice>, Vec<Notice>) =
        notices(status).into_iter().partition(|notice| notice.is_urgent);
    lines.extend(notice_lines(urgent, ERROR, width));

    let budgets: Vec<String> = status.power.iter().filter_map(ShownPower::summary).collect();
    lines.extend(labelled("power", &budgets).into_iter().map(Line::from));
    section(&mut lines, &regions(), &view.regions, width, |_| String::new());
    node_section(&mut lines, &view.nodes, width);

    let (shown, hidden) =
        view.gpus.split_at(view.gpus.len().min(if shows_all_gpus { usize::MAX } else { FEW_GPUS }));
    section(&mut lines, &gpus(), shown, width, gpu_notes);
    if !hidden.is_empty() {
        lines.push(Line::styled(format!("{INDENT}{} more GPUs: press g", hidden.len()), DIM));
    }

    section(&mut lines, &replicas(), &view.replicas, width, |row| {
        row.replica.last_error.clone().unwrap_or_else(|| row.replica.detail.clone())
    });

    lines.extend(notice_lines(others, WARM, width));
    lines
}

fn notice_lines(notices: Vec<Notice>, style: Style, width: u16) -> Vec<Line<'static>> {
    let mut lines = Vec::new();
    for Notice { headline, details, .. } in notices {
        let wrapped = |text: &str| wrap(&escape(text), usize::from(width));
        lines.extend(wrapped(&headline).into_iter().map(|line| Line::styled(line, style)));
        lines.extend(details.iter().flat_map(|details| wrapped(details)).map(|line| Line::styled(line, DIM)));
    }

    lines
}

/// Adds an empty line, the header, and a row for each node with a cell for each of its GPUs.
fn node_section(lines: &mut Vec<Line<'static>>, rows: &[NodeRow<'_>], width: u16) {
    let Some(most) = rows.iter().map(|row| row.node.gpus.len()).max() else { return };
    let columns = nodes();
    let cells = most.clamp(2, FEW_GPUS);
    let visible = fit(&columns, width.saturating_sub((cells * CELL_WIDTH) as u16));
    let mut title = header(&visible);
    let indent = " ".repeat(title.width());
    title.push_span(Span::styled("  GPUS °C", TITLE));
    lines.extend([Line::default(), title]);

    for node_row in rows {
        let mut line = row(&visible, node_row);
        for (index, gpu) in node_row.node.gpus.iter().enumerate() {
            if index > 0 && index % cells == 0 {
                lines.push(std::mem::replace(&mut line, Line::raw(indent.clone())));
            }
            line.push_span(cell(node_row.node, gpu));
        }

        lines.push(line);
    }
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
    for node_row in rows {
        lines.push(row(&visible, node_row));
        let width_of_notes = usize::from(width).saturating_sub(INDENT.len()).max(1);
        for line in wrap(&notes(node_row), width_of_notes) {
            lines.push(Line::styled(format!("{INDENT}{line}"), WARM));
        }
    }
}
