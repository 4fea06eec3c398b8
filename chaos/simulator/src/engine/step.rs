//! One step of a batch: its rows, its duration at the highest clock, and the share of it that waits for memory.

/// The duration of steps at the highest clock, in seconds.
#[derive(Clone, Debug, PartialEq)]
pub struct StepTime {
    /// By the number of generating sequences; the first entry is the cost of a step that only computes prompts.
    /// Extrapolated linearly beyond the last entry.
    pub generating: Vec<f64>,
    /// The part of it that waits for memory: the time to read the weights once.
    pub weights: f64,
    /// Per row of a prompt.
    pub prompt_row: f64,
    /// Per position that a row of a prompt attends to.
    pub prompt_position: f64,
    /// Per position that a generating sequence attends to; all of it waits for memory.
    pub context_position: f64,
}

impl StepTime {
    /// A duration of `base` seconds plus `row` seconds for each of up to `sequences` sequences.
    pub fn linear(base: f64, row: f64, sequences: usize) -> Vec<f64> {
        (0..=sequences).map(|rows| base + row * rows as f64).collect()
    }

    pub(super) fn of_generating(&self, rows: usize) -> f64 {
        let last = self.generating.len().saturating_sub(1);
        let known = self.generating.get(rows.min(last)).copied().unwrap_or_default();
        let slope = match self.generating.as_slice() {
            [.., one, other] if rows > last => other - one,
            _ => 0.0,
        };
        known + slope * rows.saturating_sub(last) as f64
    }

    /// The duration of prompt rows, starting at a position.
    fn of_prompt(&self, from: u32, rows: u32) -> f64 {
        let from = f64::from(from);
        let rows = f64::from(rows);
        rows * (self.prompt_row + self.prompt_position * (from + (rows + 1.0) / 2.0))
    }
}

/// A step in progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct Step {
    /// Remaining time at the highest clock, in seconds.
    pub(super) remaining: f64,
    /// Whether any of it has been computed.
    pub(super) has_started: bool,
    /// Prompt rows in the step.
    pub(super) prompt_rows: u32,
    /// Share of the time in which the compute units wait for memory.
    pub(super) memory_wait: f64,
}

impl Step {
    /// A step of `generating` sequences that attend to `context` positions, and at most `prompt_row_limit` rows of the
    /// prompts. Each prompt is given by its computed and its pending tokens.
    pub(super) fn plan(
        time: &StepTime,
        generating: usize,
        context: u64,
        prompt_row_limit: usize,
        prompts: impl Iterator<Item = (u32, u32)>,
    ) -> Option<Self> {
        let mut rows_left = u32::try_from(prompt_row_limit).unwrap_or(u32::MAX);
        let mut prompt_rows = 0;
        let mut prompt_time = 0.0;
        for (computed, pending) in prompts {
            let rows = pending.min(rows_left);
            if rows == 0 {
                break;
            }

            rows_left -= rows;
            prompt_rows += rows;
            prompt_time += time.of_prompt(computed, rows);
        }

        if generating == 0 && prompt_rows == 0 {
            return None;
        }

        let context_time = time.context_position * context as f64;
        let total = time.of_generating(generating) + context_time + prompt_time;
        let memory_wait = if total > 0.0 { (time.weights + context_time).min(total) / total } else { 0.0 };
        Some(Self { remaining: total, has_started: false, prompt_rows, memory_wait })
    }

    /// The duration of `steps` identical steps, each longer than the previous one by `growth`.
    pub(super) fn time_of(&self, steps: u64, growth: f64) -> f64 {
        let steps = steps as f64;
        steps * self.remaining + growth * steps * (steps - 1.0) / 2.0
    }

    /// The number of identical steps that end within `work` seconds.
    pub(super) fn steps_within(&self, work: f64, growth: f64) -> u64 {
        let half = growth / 2.0;
        let first = self.remaining - half;
        // The larger root of half·n² + first·n = work, in the form that does not cancel for small `half`.
        let root = (first * first + 4.0 * half * work).sqrt();
        let steps = 2.0 * work / (first + root);
        if steps.is_finite() { steps as u64 } else { 0 }
    }
}
