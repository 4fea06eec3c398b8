//! Draws a frame: cluster summary, errors, the scrolled part and the keys.

use helixflow_proto::shown::ShownStatus;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout};
use ratatui::style::Color;
use ratatui::text::{Line, Span};
use ratatui::widgets::Paragraph;
use tokio::time::Instant;

use super::app::App;
use super::columns::{truncate, wrap};
use super::document;
use super::palette::{ERROR, PLAIN, TITLE};
use super::sections::short_duration;
use super::view::{Load, Sort, is_live};

/// Maximum lines of an error; a longer one would hide the last status.
const MAX_ERROR_LINES: usize = 3;

/// Draws the state at `now`.
pub(super) fn draw(frame: &mut Frame<'_>, app: &mut App, is_coloured: bool, now: Instant) {
    let summary = summary(app, frame.area().width, now);
    let head_height = u16::try_from(summary.len()).unwrap_or(u16::MAX);
    let parts = [Constraint::Length(head_height), Constraint::Min(0), Constraint::Length(1)];
    let [head, body, foot] = Layout::vertical(parts).areas(frame.area());
    frame.render_widget(Paragraph::new(summary), head);

    let mut lines = document::lines(app.status(), &app.view(now), app.shows_all_gpus(), body.width);
    let all = lines.len();
    let visible = app.visible_lines(lines.len(), usize::from(body.height));
    let position = if visible.len() < all {
        format!("  {}–{} of {all}", visible.start + 1, visible.end)
    } else {
        String::new()
    };

    lines.truncate(visible.end);
    frame.render_widget(Paragraph::new(lines.split_off(visible.start)), body);
    frame.render_widget(keys(app.sort(), position), foot);

    if !is_coloured {
        frame.buffer_mut().content.iter_mut().for_each(|cell| cell.fg = Color::Reset);
    }
}

/// The cluster summary, then the error or an empty line.
fn summary(app: &App, width: u16, now: Instant) -> Vec<Line<'static>> {
    let status = app.status();
    let width = usize::from(width);
    let mut lines = vec![
        Line::styled(truncate(&leader(status), width), TITLE),
        Line::from(truncate(&totals(status), width)),
    ];

    let outage = app.outage(now).map_or_else(Vec::new, |(error, since)| {
        let since = short_duration(since);
        let age = short_duration(app.status_age(now));
        wrap(&format!("NO ANSWER for {since}, showing the status of {age} ago: {error}"), width)
    });
    lines.extend(outage.into_iter().take(MAX_ERROR_LINES).map(|line| Line::styled(line, ERROR)));
    lines.push(Line::default());
    lines
}

/// The leader, and the coordinator that answered with its last contact with a majority.
fn leader(status: &ShownStatus) -> String {
    let region = |id: u64| status.coordinators.iter().find(|c| c.id == id).map_or("?", |c| c.region.as_str());
    let leads = status.leader.map_or_else(
        || "no known leader".to_owned(),
        |id| format!("leader coordinator-{id} ({}) term {}", region(id), status.term),
    );

    let quorum = status.quorum_age_ms.map_or_else(
        || "no contact with a majority".to_owned(),
        |age| format!("majority {} ago", short_duration(std::time::Duration::from_millis(age))),
    );
    format!("{leads}   from coordinator-{}, {quorum}", status.coordinator)
}

/// Totals of nodes, GPUs and requests.
fn totals(status: &ShownStatus) -> String {
    let live = status.nodes.iter().filter(|node| is_live(node)).count();
    let gpus = || status.nodes.iter().flat_map(|node| &node.gpus);
    let hot = gpus().filter(|gpu| matches!(gpu.band, "hot" | "critical")).count();
    let Load { active, queued, tokens_per_second } = Load::of_nodes(&status.nodes);
    format!(
        "nodes {live}/{} live   GPUs {}, {hot} hot   {active} active   {queued} queued   {tokens_per_second:.1} tokens/s   cluster {}",
        status.nodes.len(),
        gpus().count(),
        status.cluster,
    )
}

/// The key help, with the current sort order highlighted.
fn keys(sort: Sort, position: String) -> Line<'static> {
    let mut spans = vec![Span::raw("q quit  ↑↓ PgUp PgDn scroll  g GPUs  sort")];
    for (key, by) in [("h heat", Sort::Heat), ("l load", Sort::Load), ("n name", Sort::Name)] {
        let (text, style) =
            if by == sort { (format!(" [{key}]"), TITLE) } else { (format!(" {key}"), PLAIN) };
        spans.push(Span::styled(text, style));
    }

    spans.push(Span::raw(position));
    Line::from(spans)
}

#[cfg(test)]
mod tests;
