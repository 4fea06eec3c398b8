//! The state of `top`: the last status, the current error, the scroll position and the sort order. Time is passed in.

use std::ops::ControlFlow;
use std::time::Duration;

use helixflow_proto::shown::ShownStatus;
use tokio::time::Instant;

use super::history::History;
use super::keys::{Action, Scroll};
use super::view::{Sort, View};

/// The state of the view.
pub(super) struct App {
    status: ShownStatus,
    /// When the status was received.
    received: Instant,
    /// The error since then, if any.
    outage: Option<Outage>,
    history: History,
    sort: Sort,
    shows_all_gpus: bool,
    /// The first visible line of the scrolled part.
    offset: usize,
    /// Height of the page and number of lines in the last frame.
    page: usize,
    lines: usize,
}

/// Why there is no newer status.
struct Outage {
    error: String,
    since: Instant,
}

impl App {
    /// Starts with a first status.
    pub(super) fn new(status: ShownStatus, now: Instant) -> Self {
        let mut history = History::default();
        history.add(&status);
        let sort = Sort::default();
        Self {
            status,
            received: now,
            outage: None,
            history,
            sort,
            shows_all_gpus: false,
            offset: 0,
            page: 0,
            lines: 0,
        }
    }

    /// Replaces the status.
    pub(super) fn update_status(&mut self, status: ShownStatus, now: Instant) {
        self.history.add(&status);
        self.status = status;
        self.received = now;
        self.outage = None;
    }

    /// Records a failed request. The last status stays and ages.
    pub(super) fn update_failed(&mut self, error: String, now: Instant) {
        let since = self.outage.take().map_or(now, |outage| outage.since);
        self.outage = Some(Outage { error, since });
    }

    /// Applies a key's action; breaks to quit.
    pub(super) fn apply(&mut self, action: Action) -> ControlFlow<()> {
        match action {
            Action::Quit => return ControlFlow::Break(()),
            Action::SortBy(sort) => self.sort = sort,
            Action::ToggleGpus => self.shows_all_gpus = !self.shows_all_gpus,
            Action::Scroll(scroll) => self.scroll(scroll),
            // Every action is followed by a new frame.
            Action::Redraw => {}
        }
        ControlFlow::Continue(())
    }

    fn scroll(&mut self, scroll: Scroll) {
        // One line of the previous page stays visible.
        let page = self.page.saturating_sub(1).max(1);
        self.offset = match scroll {
            Scroll::LineUp => self.offset.saturating_sub(1),
            Scroll::LineDown => self.offset + 1,
            Scroll::PageUp => self.offset.saturating_sub(page),
            Scroll::PageDown => self.offset + page,
            Scroll::Top => 0,
            Scroll::Bottom => usize::MAX,
        }
        .min(self.last_offset());
    }

    fn last_offset(&self) -> usize {
        self.lines.saturating_sub(self.page)
    }

    /// Returns the visible range of `lines` on a page of this height. Scrolling beyond the end is corrected.
    pub(super) fn visible_lines(&mut self, lines: usize, page: usize) -> std::ops::Range<usize> {
        self.lines = lines;
        self.page = page;
        self.offset = self.offset.min(self.last_offset());
        self.offset..lines.min(self.offset + page)
    }

    pub(super) const fn status(&self) -> &ShownStatus {
        &self.status
    }

    pub(super) const fn sort(&self) -> Sort {
        self.sort
    }

    pub(super) const fn shows_all_gpus(&self) -> bool {
        self.shows_all_gpus
    }

    /// The rows at `now`.
    pub(super) fn view(&self, now: Instant) -> View<'_> {
        View::of(&self.status, &self.history, self.sort, self.status_age(now))
    }

    /// Age of the status.
    pub(super) fn status_age(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.received)
    }

    /// The current error, and how long updates have been failing.
    pub(super) fn outage(&self, now: Instant) -> Option<(&str, Duration)> {
        let outage = self.outage.as_ref()?;
        Some((&outage.error, now.saturating_duration_since(outage.since)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::status::samples;

    fn app(now: Instant) -> App {
        App::new(samples::fleet().into(), now)
    }

    #[test]
    fn scrolling_stays_within_the_lines() {
        let mut app = app(Instant::now());
        assert_eq!(app.visible_lines(50, 20), 0..20);

        for (scroll, first) in [
            (Scroll::LineUp, 0),
            (Scroll::LineDown, 1),
            (Scroll::PageDown, 20),
            (Scroll::PageDown, 30),
            (Scroll::LineDown, 30),
            (Scroll::PageUp, 11),
            (Scroll::Bottom, 30),
            (Scroll::Top, 0),
        ] {
            assert!(app.apply(Action::Scroll(scroll)).is_continue());
            assert_eq!(app.visible_lines(50, 20).start, first, "{scroll:?}");
        }
    }

    #[test]
    fn fewer_lines_correct_the_scroll_position() {
        let mut app = app(Instant::now());
        app.visible_lines(50, 20);
        assert!(app.apply(Action::Scroll(Scroll::Bottom)).is_continue());
        assert_eq!(app.visible_lines(25, 20), 5..25);
        assert_eq!(app.visible_lines(10, 20), 0..10);
    }

    #[test]
    fn an_outage_lasts_from_the_first_failure_to_the_next_status() {
        let start = Instant::now();
        let mut app = app(start);
        app.update_failed("first".to_owned(), start + Duration::from_secs(2));
        app.update_failed("second".to_owned(), start + Duration::from_secs(5));

        let now = start + Duration::from_secs(6);
        assert_eq!(app.outage(now), Some(("second", Duration::from_secs(4))));
        assert_eq!(app.status_age(now), Duration::from_secs(6));

        app.update_status(samples::fleet().into(), now);
        assert_eq!((app.outage(now), app.status_age(now)), (None, Duration::ZERO));
    }
}
