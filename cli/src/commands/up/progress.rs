//! The progress of `up`: on a terminal one line per process, elsewhere one line per phase.

use std::cell::RefCell;
use std::time::Duration;

use indicatif::{MultiProgress, ProgressBar, ProgressStyle};

use crate::output::terminal::message;

/// Redraw interval of the spinners.
const TICK: Duration = Duration::from_millis(120);
/// The line of a process.
const PROCESS: &str = "{spinner} {prefix:16} {msg}";
/// The number of ready processes.
const TOTAL: &str = "  {prefix:16} [{bar:30}] {pos}/{len} {msg}";

/// The status of a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Status {
    /// The phase in a word or two. Without a terminal, each new phase is printed.
    pub(crate) phase: String,
    /// Details that may change often; may be empty.
    pub(crate) detail: String,
}

impl Status {
    /// A status without details.
    pub(crate) fn new(phase: &str) -> Self {
        Self { phase: phase.to_owned(), detail: String::new() }
    }
}

/// The progress of all processes, in the order of the layout.
pub(crate) struct StartProgress {
    lines: Vec<ProgressBar>,
    total: ProgressBar,
    current: RefCell<Vec<Status>>,
}

/// The final phase of every process.
pub(crate) const READY: &str = "ready";

impl StartProgress {
    /// Adds a line for each of these processes.
    pub(crate) fn new(names: &[String]) -> Self {
        let all = MultiProgress::new();
        let style =
            ProgressStyle::with_template(PROCESS).unwrap_or_else(|_| ProgressStyle::default_spinner());
        let line = |name: &String| {
            let line = all.add(ProgressBar::new_spinner().with_style(style.clone()));
            line.set_prefix(name.clone());
            line.set_message("starting");
            line.enable_steady_tick(TICK);
            line
        };

        let lines = names.iter().map(line).collect();
        let total = all.add(ProgressBar::new(names.len() as u64));
        total.set_style(ProgressStyle::with_template(TOTAL).unwrap_or_else(|_| ProgressStyle::default_bar()));
        total.set_message(READY);
        Self { lines, total, current: RefCell::new(vec![Status::new("starting"); names.len()]) }
    }

    /// Updates the status of a process.
    pub(crate) fn update(&self, index: usize, status: Status) {
        let mut current = self.current.borrow_mut();
        let Some(line) = self.lines.get(index) else { return };
        let Some(last) = current.get_mut(index) else { return };
        if *last == status {
            return;
        }

        let is_new_phase = last.phase != status.phase;
        *last = status.clone();
        let Status { phase, detail } = status;
        if line.is_hidden() {
            if is_new_phase {
                message(format_args!("{} {phase}", line.prefix()));
            }
            return;
        }

        line.set_message(if detail.is_empty() { phase.clone() } else { format!("{phase}: {detail}") });
        self.total.set_position(current.iter().filter(|status| status.phase == READY).count() as u64);
    }

    /// Stops the spinners and keeps the lines of the processes.
    pub(crate) fn finish(&self) {
        for line in &self.lines {
            line.finish();
        }
        self.total.finish_and_clear();
    }
}
