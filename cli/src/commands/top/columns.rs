//! Fits columns to the width of the terminal: selects them, sets their widths and renders rows. Pure.

use ratatui::layout::Alignment;
use ratatui::text::{Line, Span};

use super::palette::TITLE;

/// Cells between two columns.
const GAP: u16 = 1;

/// One column of rows of type `R`.
pub(super) struct Column<R> {
    pub(super) title: &'static str,
    /// Minimum width; the column is hidden if there is less space.
    pub(super) min_width: u16,
    /// Maximum width.
    pub(super) max_width: u16,
    /// Columns with a higher value are hidden first.
    pub(super) priority: u8,
    pub(super) alignment: Alignment,
    /// The content for a row and a width.
    pub(super) cell: fn(&R, usize) -> Span<'static>,
}

/// The visible columns from the left, each with its width. A wider terminal never shows fewer.
pub(super) fn fit<R>(columns: &[Column<R>], width: u16) -> Vec<(&Column<R>, u16)> {
    let mut by_priority: Vec<usize> = (0..columns.len()).collect();
    by_priority.sort_by_key(|index| columns[*index].priority);

    let mut free = width + GAP;
    let mut visible = Vec::new();
    for index in by_priority {
        let needed = columns[index].min_width + GAP;
        // All further columns are hidden too: otherwise a wider terminal could lose a small column.
        let Some(remaining) = free.checked_sub(needed) else { break };
        free = remaining;
        visible.push(index);
    }

    visible.sort_unstable();
    let widened = |index| {
        let Column { min_width, max_width, .. } = &columns[index];
        let extra = (max_width - min_width).min(free);
        free -= extra;
        (&columns[index], min_width + extra)
    };
    visible.into_iter().map(widened).collect()
}

/// The header line.
pub(super) fn header<R>(visible: &[(&Column<R>, u16)]) -> Line<'static> {
    render(visible, |column, _| Span::styled(column.title, TITLE))
}

/// The line of a row.
pub(super) fn row<R>(visible: &[(&Column<R>, u16)], row: &R) -> Line<'static> {
    render(visible, |column, width| (column.cell)(row, width))
}

fn render<R>(
    visible: &[(&Column<R>, u16)],
    cell: impl Fn(&Column<R>, usize) -> Span<'static>,
) -> Line<'static> {
    let mut spans = Vec::with_capacity(2 * visible.len());
    for (column, width) in visible {
        let width = usize::from(*width);
        let Span { content, style } = cell(column, width);
        let text = truncate(&content, width);
        let text = match column.alignment {
            Alignment::Right => format!("{text:>width$}"),
            Alignment::Left | Alignment::Center => format!("{text:width$}"),
        };
        spans.extend([Span::styled(text, style), Span::raw(" ".repeat(usize::from(GAP)))]);
    }

    spans.pop();
    Line::from(spans)
}

/// Truncates text to this many cells, with an ellipsis. Assumes single-width characters.
pub(super) fn truncate(text: &str, width: usize) -> String {
    if text.chars().count() <= width {
        return text.to_owned();
    }
    text.chars().take(width.saturating_sub(1)).chain((width > 0).then_some('…')).collect()
}

/// Wraps text into lines of at most this many cells, between words if possible.
pub(super) fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.chars().count() + 1 + word.chars().count() <= width => {
                line.push(' ');
                line.push_str(word);
            }
            _ => lines.push(truncate(word, width)),
        }
    }

    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    fn column(title: &'static str, min_width: u16, max_width: u16, priority: u8) -> Column<()> {
        let cell = |(): &(), width| Span::raw("x".repeat(width + 5));
        Column { title, min_width, max_width, priority, alignment: Alignment::Left, cell }
    }

    fn columns() -> [Column<()>; 4] {
        [column("a", 5, 9, 0), column("b", 10, 10, 2), column("c", 3, 3, 1), column("d", 2, 30, 3)]
    }

    #[test]
    fn a_wider_terminal_never_shows_fewer_columns_and_no_line_is_too_long() {
        let columns = columns();
        let mut before = 0;
        for width in 0..80 {
            let visible = fit(&columns, width);
            assert!(visible.len() >= before, "at {width}");
            before = visible.len();
            let line = row(&visible, &());
            assert!(line.width() <= usize::from(width), "{} cells at {width}", line.width());
        }

        assert_eq!(before, columns.len());
    }

    #[test]
    fn columns_with_a_high_priority_value_are_hidden_first_and_the_order_stays() {
        let columns = columns();
        let names = |width| fit(&columns, width).iter().map(|(c, _)| c.title).collect::<String>();
        assert_eq!(
            (names(4), names(5), names(9), names(20)),
            ("".into(), "a".into(), "ac".into(), "abc".into())
        );
        assert_eq!(names(23), "abcd");
    }

    #[test]
    fn spare_width_goes_to_columns_below_their_maximum() {
        let columns = columns();
        let widths: Vec<u16> = fit(&columns, 30).iter().map(|(_, width)| *width).collect();
        assert_eq!(widths, [9, 10, 3, 5]);
    }

    #[test]
    fn long_text_is_truncated_or_wrapped() {
        assert_eq!(
            (truncate("simulated", 5), truncate("abc", 3), truncate("abc", 0)),
            ("simu…".into(), "abc".into(), "".into())
        );
        assert_eq!(wrap("a bc def ghij", 5), ["a bc", "def", "ghij"]);
    }
}
