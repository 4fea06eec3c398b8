//! Turns the results into rows, prints them as a table, and checks them against the required values.

use comfy_table::{CellAlignment, Table, presets};
use helixflow_tests::bench::{BenchRow, Better, median};

use super::steps::{Figures, Step};

/// The required values: maximums where lower is better, else minimums. CPU and memory must grow linearly with the number of
/// nodes (R² near 1). The coordinator publishes ten routing tables per second; the count may include one more.
const BARS: [(&str, f64); 6] = [
    ("cpu-total", 1.0),
    ("cpu-linear", 0.95),
    ("memory-linear", 0.95),
    ("pick-p99", 100.0),
    ("storm-lost", 0.0),
    ("table-swaps", 10.5),
];
/// The desired values.
const GOALS: [(&str, f64); 1] = [("pick-p99", 20.0)];

/// Returns every result as a row.
pub(crate) fn rows(figures: &Figures) -> Vec<BenchRow> {
    let Figures { steps, storm, picked } = figures;
    let lower =
        |name: &str, unit, value| BenchRow::new(name.to_owned(), unit, Better::Lower, vec![value], vec![]);
    let mut rows = Vec::new();
    for step in steps {
        let mut row = lower(&format!("cpu-{}", step.nodes), "cores", step.usage.mean);
        row.beside.insert("reports_per_second", vec![step.reports]);
        row.beside.insert("most", vec![step.usage.peak]);
        rows.push(row);
        rows.push(lower(&format!("memory-{}", step.nodes), "MiB", step.resident_kib as f64 / 1024.0));
    }

    rows.extend(steps.last().map(|step| lower("cpu-total", "cores", step.usage.mean)));
    let cpu = Line::through(steps, |step| step.usage.mean);
    rows.push(lower("cpu-node", "µs a report", cpu.slope * 1e6));

    let memory = Line::through(steps, |step| step.resident_kib as f64);
    rows.push(lower("memory-node", "KiB", memory.slope));
    for (name, line) in [("cpu-linear", cpu), ("memory-linear", memory)] {
        rows.push(BenchRow::new(name.to_owned(), "R²", Better::Higher, vec![line.explained], vec![]));
    }

    rows.extend([
        lower("storm-time", "s", storm.usage.took.as_secs_f64()),
        lower("storm-cpu", "cores", storm.usage.mean),
        lower("storm-cpu-peak", "cores", storm.usage.peak),
        lower("storm-lost", "nodes", storm.lost as f64),
        lower("pick-p50", "µs", picked.cpu_p50),
        lower("pick-p99", "µs", picked.cpu_p99),
        lower("pick-wall-p50", "µs", picked.wall_p50),
        lower("pick-wall-p99", "µs", picked.wall_p99),
        lower("pick-error-mean", "of the best", picked.error_mean),
        lower("pick-error-p99", "of the best", picked.error_p99),
        lower("table-swaps", "a second", picked.swaps),
    ]);

    rows
}

/// A linear regression by least squares.
#[derive(Clone, Copy)]
struct Line {
    slope: f64,
    /// The coefficient of determination, R².
    explained: f64,
}

impl Line {
    fn through(steps: &[Step], of: impl Fn(&Step) -> f64) -> Self {
        let count = steps.len().max(1) as f64;
        let mean = |of: &dyn Fn(&Step) -> f64| steps.iter().map(of).sum::<f64>() / count;
        let nodes = |step: &Step| step.nodes as f64;
        let x = mean(&nodes);

        let y = mean(&of);
        let together = mean(&|step| (nodes(step) - x) * (of(step) - y));
        let spread = mean(&|step| (nodes(step) - x).powi(2));
        let rise = mean(&|step| (of(step) - y).powi(2));
        let explained = if rise > 0.0 && spread > 0.0 { together.powi(2) / (spread * rise) } else { 1.0 };
        Self { slope: if spread > 0.0 { together / spread } else { 0.0 }, explained }
    }
}

/// Returns the rows as a table.
pub(crate) fn table(rows: &[BenchRow]) -> Table {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).set_header(["row", "unit", "ours", "bar", "goal"]);

    for row in rows {
        table.add_row([
            row.name.clone(),
            row.unit.to_owned(),
            median(&row.ours).map(|ours| format!("{ours:.3}")).unwrap_or_default(),
            of(&BARS, row),
            of(&GOALS, row),
        ]);
    }

    for column in table.column_iter_mut().skip(2) {
        column.set_cell_alignment(CellAlignment::Right);
    }

    table
}

/// Returns a message for each row that misses its required value.
pub(crate) fn missed(rows: &[BenchRow]) -> Vec<String> {
    let line = |row: &BenchRow| {
        let ours = median(&row.ours)?;
        let (_, bar) = BARS.iter().find(|(name, _)| *name == row.name)?;
        let beyond = match row.better {
            Better::Lower => ours > *bar,
            Better::Higher => ours < *bar,
        };
        beyond.then(|| format!("MISSED: {} is {ours:.3} {}, its bar {bar}", row.name, row.unit))
    };
    rows.iter().filter_map(line).collect()
}

fn of(bounds: &[(&str, f64)], row: &BenchRow) -> String {
    bounds.iter().find(|(name, _)| *name == row.name).map(|(_, bound)| bound.to_string()).unwrap_or_default()
}
