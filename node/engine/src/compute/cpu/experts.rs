//! The feed-forward half of a layer with a mixture of experts.
//!
//! The choices of all rows are sorted by expert, so that each chosen expert's weights are read once, and no others. The threads divide
//! each expert by columns, as they do a dense layer. A row's result does not depend on the batch: equal logits choose the lower
//! expert, and outputs are added to the residual stream in the order of the experts.

use std::ops::Range;

use super::barrier::TeamFailed;
use super::forward_pass::ForwardPass;
use crate::compute::weights::{ExpertWeights, Mlp, needs};
use crate::kernels::{LANES, MatMul, Write};

/// One expert that a row uses.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Choice {
    expert: usize,
    row: usize,
    weight: f32,
}

impl ForwardPass<'_> {
    /// Adds the outputs of each row's experts to the residual stream.
    pub(super) fn mix_experts(
        &mut self,
        weights: &ExpertWeights,
        norm: &[f32],
        rows: usize,
    ) -> Result<(), TeamFailed> {
        let layers = self.layers;
        let ExpertWeights { router, experts, .. } = weights;
        let first_matrices = experts.iter().flat_map(|mlp| [&mlp.gate, &mlp.up]).chain([router]);
        self.prepare(&layers.residual, rows, Some(norm), needs(first_matrices))?;
        self.project(std::slice::from_ref(router), rows, &layers.router, Write::Store)?;
        self.member.synchronize()?;

        let choices = self.route(weights, rows)?;
        self.with_prepared(rows, &layers.inner, choices.len(), |inputs, inner, up| {
            let inputs: Vec<_> = choices.iter().map(|choice| inputs[choice.row]).collect();
            for (mlp, places) in by_expert(experts, &choices) {
                layers.gate_and_up(mlp, &inputs[places.clone()], inner, places.start, up);
            }
        })?;

        self.prepare(&layers.inner, choices.len(), None, needs(experts.iter().map(|mlp| &mlp.down)))?;
        self.with_prepared(choices.len(), &layers.residual, rows, |inputs, residual, out| {
            let columns = residual.columns();
            for (mlp, places) in by_expert(experts, &choices).filter(|_| !columns.is_empty()) {
                out.resize(out.len().max(places.len() * columns.len()), 0.0);
                layers.kernels.run(MatMul {
                    matrix: &mlp.down,
                    weights: &layers.weights.memory,
                    groups: columns.start / LANES..columns.end / LANES,
                    rows: &inputs[places.clone()],
                    out,
                    stride: columns.len(),
                    write: Write::Store,
                });

                for (choice, out) in choices[places].iter().zip(out.chunks_exact(columns.len())) {
                    let values = residual.row(choice.row).iter_mut();
                    values.zip(out).for_each(|(value, out)| *value += choice.weight * out);
                }
            }
        })
    }

    /// Returns the choices of all rows, by expert. Each thread computes them itself, which costs less than synchronization.
    fn route(&self, weights: &ExpertWeights, rows: usize) -> Result<Vec<Choice>, TeamFailed> {
        let mut logits = vec![0.0; weights.experts.len()];
        let mut choices = Vec::new();
        for row in 0..rows {
            self.layers.router.gather(row, 0, &mut logits)?;
            choices.extend(choose(&logits, weights.active, row));
        }

        choices.sort_unstable_by_key(|choice| (choice.expert, choice.row));
        Ok(choices)
    }
}

/// Returns the experts with the largest logits, weighted by the softmax of those.
fn choose(logits: &[f32], active: usize, row: usize) -> Vec<Choice> {
    let larger_first = |a: &usize, b: &usize| logits[*b].total_cmp(&logits[*a]).then(a.cmp(b));
    let mut experts: Vec<usize> = (0..logits.len()).collect();
    experts.select_nth_unstable_by(active - 1, larger_first);
    experts.truncate(active);
    experts.sort_unstable_by(larger_first);

    let weight = |expert: usize| libm::expf(logits[expert] - logits[experts[0]]);
    let total: f32 = experts.iter().copied().map(weight).sum();
    experts.iter().map(|&expert| Choice { expert, row, weight: weight(expert) / total }).collect()
}

/// Returns each chosen expert, with the places of its choices.
fn by_expert<'a>(experts: &'a [Mlp], choices: &'a [Choice]) -> impl Iterator<Item = (&'a Mlp, Range<usize>)> {
    choices.chunk_by(|previous, next| previous.expert == next.expert).scan(0, move |end, run| {
        *end += run.len();
        Some((&experts[run[0].expert], *end - run.len()..*end))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_logits_are_chosen_and_a_tie_goes_to_the_lower_expert() {
        let chosen = choose(&[0.0, 1.0, 1.0 + 3.0_f32.ln(), 1.0, -5.0], 2, 7);
        assert_eq!(Vec::from_iter(chosen.iter().map(|choice| (choice.expert, choice.row))), [(2, 7), (1, 7)]);
        assert!(
            (chosen[0].weight - 0.75).abs() < 1e-6 && (chosen[1].weight - 0.25).abs() < 1e-6,
            "{chosen:?}"
        );
    }
}
