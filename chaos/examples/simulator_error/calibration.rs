//! Fits the step times of the simulated engine to measured steps by least squares.
//!
//! The time of a step is modelled as a sum: by the number of generating sequences (linear between some batch sizes), by
//! the prompt rows, and by the positions that both attend to.

use helixflow_simulator::StepTime;

use crate::real::MeasuredStep;

/// Batch sizes between which the time is interpolated.
const KNOTS: [usize; 6] = [0, 1, 2, 4, 8, 16];
/// The fitted times: one per knot, then prompt rows, their positions, and the positions of generating sequences.
const UNKNOWNS: usize = KNOTS.len() + 3;
/// Steps whose error exceeds this multiple of the median error were disturbed and are excluded.
const OUTLIER_FACTOR: f64 = 4.0;
/// Rounds of exclusion.
const ROUNDS: usize = 4;
/// Added to the diagonal, so that times without any data become 0.
const REGULARIZATION: f64 = 1e-9;

type Row = [f64; UNKNOWNS];

/// Fits the step times; `None` when the steps do not determine them.
pub(crate) fn fit(steps: &[MeasuredStep], sequences: usize) -> Option<StepTime> {
    let mut included: Vec<&MeasuredStep> = steps.iter().collect();
    let mut times = solve(&included)?;
    for _ in 0..ROUNDS {
        let error = |step: &MeasuredStep| (step.seconds - expected(&times, step)).abs();
        let mut all: Vec<f64> = included.iter().map(|step| error(step)).collect();
        all.sort_by(f64::total_cmp);
        let median = *all.get(all.len() / 2)?;
        included = steps.iter().filter(|step| error(step) <= OUTLIER_FACTOR * median).collect();
        times = solve(&included)?;
    }

    let [.., prompt_row, prompt_position, context_position] = times;
    let generating = (0..=sequences).map(|rows| {
        let knot_weights = knot_weights(rows);
        knot_weights.iter().zip(&times).map(|(weight, time)| weight * time).sum::<f64>().max(0.0)
    });
    Some(StepTime {
        generating: generating.collect(),
        weights: 0.0,
        prompt_row: prompt_row.max(0.0),
        prompt_position: prompt_position.max(0.0),
        context_position: context_position.max(0.0),
    })
}

/// The weight of each knot for a batch of this size.
fn knot_weights(rows: usize) -> [f64; KNOTS.len()] {
    let mut knot_weights = [0.0; KNOTS.len()];
    let above = KNOTS.partition_point(|knot| *knot < rows);
    if let Some(before) = above.checked_sub(1)
        && let Some(knot) = KNOTS.get(above)
    {
        let share = (rows - KNOTS[before]) as f64 / (knot - KNOTS[before]) as f64;
        knot_weights[before] = 1.0 - share;
        knot_weights[above] = share;
    } else {
        knot_weights[above.min(KNOTS.len() - 1)] = 1.0;
    }

    knot_weights
}

fn row(step: &MeasuredStep) -> Row {
    let mut row = [0.0; UNKNOWNS];
    row[..KNOTS.len()].copy_from_slice(&knot_weights(step.generating));
    row[KNOTS.len()..].copy_from_slice(&[step.prompt_rows, step.prompt_positions, step.context]);
    row
}

fn expected(times: &Row, step: &MeasuredStep) -> f64 {
    row(step).iter().zip(times).map(|(share, time)| share * time).sum()
}

/// Solves the normal equations by Gauss-Jordan elimination.
fn solve(steps: &[&MeasuredStep]) -> Option<Row> {
    let mut sums = [[0.0; UNKNOWNS + 1]; UNKNOWNS];
    for step in steps {
        let row = row(step);
        for (at, entry) in row.iter().enumerate() {
            row.iter().zip(&mut sums[at]).for_each(|(other, sum)| *sum += entry * other);
            sums[at][UNKNOWNS] += entry * step.seconds;
        }
    }

    (0..UNKNOWNS).for_each(|at| sums[at][at] += REGULARIZATION * (1.0 + sums[at][at]));
    for at in 0..UNKNOWNS {
        let pivot = (at..UNKNOWNS).max_by(|a, b| sums[*a][at].abs().total_cmp(&sums[*b][at].abs()))?;
        sums.swap(at, pivot);

        let head = sums[at];
        for (_, line) in sums.iter_mut().enumerate().filter(|(line, _)| *line != at) {
            let factor = line[at] / head[at];
            line.iter_mut().zip(&head).for_each(|(value, head)| *value -= factor * head);
        }
    }

    let solved = std::array::from_fn(|at| sums[at][UNKNOWNS] / sums[at][at]);
    solved.iter().all(|time: &f64| time.is_finite()).then_some(solved)
}
