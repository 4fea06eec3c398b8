//! The decoder's forward pass on the CPU: every thread runs it through all loaded layers for the tokens of a step.
//!
//! ```text
//! enter      tokens or activations → residual                                          by columns
//! normalize  residual → activations                                                    by rows
//! project    activations · q, k, v → qkv                                               by columns
//! attend     qkv → cache; cache → activations                                          see `attention`
//!            in the model's last layer, only rows with logits continue from here
//! project    activations · output, added to the residual                               by columns
//! normalize, gate and up → inner; inner → activations; down, added to the residual     likewise
//!            or the same for each expert                                               see `experts`
//! head       normalize, project → logits                                               by columns
//! ```
//!
//! The right column says how the work is divided among the threads. Few rows are prepared by every thread itself, which
//! costs less than synchronization. The division and the number of threads do not change the result of a row.

use parking_lot::RwLockReadGuard;

use super::barrier::TeamFailed;
use super::forward_pass::{ForwardPass, Layers, ThreadBuffers};
use super::strips::{OwnStrip, Strips, read};
use super::team::{Program, TeamMember};
use crate::compute::hyperparameters::Activation;
use crate::compute::weights::{FeedForward, Head, LayerWeights, Mlp, needs};
use crate::kernels::{
    ActivationRow, Activations, GeluMultiply, LANES, MatMul, PackedMatrix, RmsNorm, SiluMultiply, Write,
};

/// The gate and up matrices are computed alternately in blocks of this many groups, so that the results stay in cache.
/// Smaller blocks would gather the same activations more often.
const GATE_GROUPS: usize = 64;

impl Program for Layers {
    type Local = ThreadBuffers;

    fn run(&self, member: TeamMember<'_>, local: &mut ThreadBuffers) -> Result<(), TeamFailed> {
        let step = read(&self.step)?;
        ForwardPass { layers: self, member, step: &step, local }.run()
    }
}

impl ForwardPass<'_> {
    fn run(mut self) -> Result<(), TeamFailed> {
        let layers = self.layers;
        let mut rows = if self.step.is_output_only {
            self.read_hidden(self.step.logit_rows.len())?;
            self.member.synchronize()?;
            self.step.logit_rows.len()
        } else {
            self.read_input()?;
            self.compute_rotations();
            self.member.synchronize()?;
            self.step.rows.len()
        };

        let remaining = if self.step.is_output_only { &[][..] } else { &layers.weights.layers };
        for (index, weights) in remaining.iter().enumerate() {
            let is_last = index + 1 == layers.weights.layers.len();
            let kept = if is_last { layers.remaining_rows(self.step) } else { &self.step.all_rows };
            self.attention_half(index, weights, rows, kept)?;
            rows = kept.len();
            self.feed_forward_half(weights, rows)?;

            if self.member.thread == 0 {
                layers.computed.increment();
            }
        }

        match &layers.weights.head {
            Some(head) if layers.computes_logits(self.step) => self.head(head, rows),
            _ => Ok(()),
        }
    }

    /// Writes the input to this thread's columns of the residual stream.
    fn read_input(&mut self) -> Result<(), TeamFailed> {
        let layers = self.layers;
        let rows = &self.step.rows;
        let Some(embedding) = &layers.weights.embedding else { return self.read_hidden(rows.len()) };

        let mut own = layers.residual.own(self.member.thread, rows.len())?;
        let columns = own.columns();
        for (index, row) in rows.iter().enumerate() {
            let out = own.row(index);
            embedding.row_part(&layers.weights.memory, row.token.0 as usize, columns.clone(), out);
            out.iter_mut().for_each(|value| *value *= layers.hyper.embedding_scale);
        }

        Ok(())
    }

    /// Copies this thread's columns of `rows` input rows.
    fn read_hidden(&mut self, rows: usize) -> Result<(), TeamFailed> {
        let mut own = self.layers.residual.own(self.member.thread, rows)?;
        let columns = own.columns();
        for (index, hidden) in self.step.hidden.chunks_exact(self.layers.hyper.hidden_size).enumerate() {
            own.row(index).copy_from_slice(&hidden[columns.clone()]);
        }
        Ok(())
    }

    /// Computes attention for `rows` rows. Only the rows in `kept` continue; they are moved to the front.
    fn attention_half(
        &mut self,
        index: usize,
        weights: &LayerWeights,
        rows: usize,
        kept: &[usize],
    ) -> Result<(), TeamFailed> {
        let layers = self.layers;
        self.prepare(&layers.residual, rows, Some(&weights.attention_norm), needs(&weights.qkv))?;
        self.project(&weights.qkv, rows, &layers.qkv, Write::Store)?;
        self.member.synchronize()?;
        layers.residual.own(self.member.thread, rows)?.keep(kept);
        self.attend(index, kept, needs([&weights.attention_output]))?;

        let norm = weights.output_norms.as_ref().map(|[attention, _]| attention.as_slice());
        self.add_output(&weights.attention_output, kept.len(), norm)?;
        self.member.synchronize()
    }

    fn feed_forward_half(&mut self, weights: &LayerWeights, rows: usize) -> Result<(), TeamFailed> {
        let layers = self.layers;
        let mlp = match &weights.feed_forward {
            FeedForward::Dense(mlp) => mlp,
            FeedForward::Experts(experts) => {
                return self.mix_experts(experts, &weights.feed_forward_norm, rows);
            }
        };

        self.prepare(&layers.residual, rows, Some(&weights.feed_forward_norm), needs([&mlp.gate, &mlp.up]))?;
        self.with_prepared(rows, &layers.inner, rows, |inputs, inner, up| {
            layers.gate_and_up(mlp, inputs, inner, 0, up);
        })?;
        self.prepare(&layers.inner, rows, None, needs([&mlp.down]))?;

        let norm = weights.output_norms.as_ref().map(|[_, feed_forward]| feed_forward.as_slice());
        self.add_output(&mlp.down, rows, norm)?;
        self.member.synchronize()
    }

    /// Does work with the prepared rows, this thread's strip of `target` and a buffer. Then waits for the other threads.
    pub(super) fn with_prepared(
        &mut self,
        rows: usize,
        target: &Strips,
        target_rows: usize,
        work: impl FnOnce(&[ActivationRow<'_>], &mut OwnStrip<'_>, &mut Vec<f32>),
    ) -> Result<(), TeamFailed> {
        let mut products = std::mem::take(&mut self.local.products);
        let guards = self.divided_rows(rows)?;
        work(
            &self.activation_rows(rows, &guards),
            &mut target.own(self.member.thread, target_rows)?,
            &mut products,
        );

        drop(guards);
        self.local.products = products;
        self.member.synchronize()
    }

    /// Adds the projection of the prepared rows to the residual stream, normalized if the architecture does that.
    fn add_output(
        &mut self,
        matrix: &PackedMatrix,
        rows: usize,
        norm: Option<&[f32]>,
    ) -> Result<(), TeamFailed> {
        let layers = self.layers;
        let matrix = std::slice::from_ref(matrix);
        let Some(weight) = norm else {
            return self.project(matrix, rows, &layers.residual, Write::Add);
        };

        self.project(matrix, rows, &layers.output, Write::Store)?;
        self.member.synchronize()?;

        let ThreadBuffers { row: values, normalized, .. } = &mut *self.local;
        values.resize(weight.len(), 0.0);
        normalized.resize(weight.len(), 0.0);

        let mut own = layers.residual.own(self.member.thread, rows)?;
        let columns = own.columns();
        for row in 0..rows {
            layers.output.gather(row, 0, values)?;
            let epsilon = layers.hyper.epsilon;
            layers.kernels.run(RmsNorm { x: values, weight, epsilon, out: normalized });
            for (value, output) in own.row(row).iter_mut().zip(&normalized[columns.clone()]) {
                *value += output;
            }
        }

        Ok(())
    }

    fn head(&mut self, head: &Head, rows: usize) -> Result<(), TeamFailed> {
        let layers = self.layers;
        self.prepare(&layers.residual, rows, Some(&head.norm), needs([&head.matrix]))?;
        self.project(std::slice::from_ref(&head.matrix), rows, &layers.logits, Write::Store)
    }

    /// Multiplies the prepared rows by the concatenated matrices and writes this thread's columns of `target`.
    pub(super) fn project(
        &self,
        matrices: &[PackedMatrix],
        rows: usize,
        target: &Strips,
        write: Write,
    ) -> Result<(), TeamFailed> {
        let guards = self.divided_rows(rows)?;
        let rows = self.activation_rows(rows, &guards);
        let mut own = target.own(self.member.thread, rows.len())?;
        let columns = own.columns();
        let groups = columns.start / LANES..columns.end / LANES;
        let mut first = 0;
        for matrix in matrices {
            let end = first + matrix.groups();
            let overlap = groups.start.max(first)..groups.end.min(end);
            if !overlap.is_empty() {
                self.layers.kernels.run(MatMul {
                    matrix,
                    weights: &self.layers.weights.memory,
                    groups: overlap.start - first..overlap.end - first,
                    rows: &rows,
                    out: &mut own.values()[(overlap.start - groups.start) * LANES..],
                    stride: columns.len(),
                    write,
                });
            }

            first = end;
        }

        Ok(())
    }

    /// Returns the rows prepared by all threads; empty if every thread has prepared all rows itself.
    fn divided_rows(&self, rows: usize) -> Result<Vec<RwLockReadGuard<'_, Activations>>, TeamFailed> {
        if self.is_divided(rows) { self.layers.prepared.iter().map(read).collect() } else { Ok(Vec::new()) }
    }

    fn activation_rows<'x>(
        &'x self,
        rows: usize,
        prepared: &'x [RwLockReadGuard<'_, Activations>],
    ) -> Vec<ActivationRow<'x>> {
        let threads = prepared.len();
        let row = |row| match threads {
            0 => self.local.activations.row(row),
            _ => prepared[row % threads].row(row / threads),
        };
        (0..rows).map(row).collect()
    }
}

impl Layers {
    /// Computes a thread's columns of `activation(gate) · up`, into the rows of `inner` from `first_row` on.
    pub(super) fn gate_and_up(
        &self,
        mlp: &Mlp,
        rows: &[ActivationRow<'_>],
        inner: &mut OwnStrip<'_>,
        first_row: usize,
        up: &mut Vec<f32>,
    ) {
        let columns = inner.columns();
        let weights = &self.weights.memory;
        for start in columns.clone().step_by(GATE_GROUPS * LANES).filter(|_| !rows.is_empty()) {
            let end = columns.end.min(start + GATE_GROUPS * LANES);
            let offset = start - columns.start;
            let multiply = |matrix, out: &mut [f32], stride| {
                let groups = start / LANES..end / LANES;
                self.kernels.run(MatMul { matrix, weights, groups, rows, out, stride, write: Write::Store });
            };

            up.resize(up.len().max(rows.len() * (end - start)), 0.0);
            multiply(&mlp.gate, &mut inner.values()[first_row * columns.len() + offset..], columns.len());
            multiply(&mlp.up, up, end - start);

            for (row, up) in up.chunks_exact(end - start).enumerate().take(rows.len()) {
                let gate = &mut inner.row(first_row + row)[offset..offset + up.len()];
                match self.hyper.family.activation {
                    Activation::Silu => self.kernels.run(SiluMultiply { gate, up }),
                    Activation::Gelu => self.kernels.run(GeluMultiply { gate, up }),
                }
            }
        }
    }
}
