//! The attention of a layer: stores keys and values in the KV cache and computes the attention of each row.
//!
//! Each thread stores the keys and values of its KV heads, and all synchronize. Then the work is divided by query heads
//! if there are few rows, and by rows otherwise. `split_attention` divides a long context.

use std::ops::Range;

use super::barrier::TeamFailed;
use super::forward_pass::{AttentionBuffers, ForwardPass, Layers};
use super::strips::write;
use crate::compute::step::Step;
use crate::compute::weights::LayerWeights;
use crate::kernels::{ATTENDING_ROWS, Attend, LANES, Needs, RmsNorm, Rotate, Stage};

impl ForwardPass<'_> {
    /// Computes the rotations of every row, once for all layers, and resizes the buffers.
    pub(super) fn compute_rotations(&mut self) {
        let hyper = &self.layers.hyper;
        let buffers = &mut self.local.attention;
        buffers.rotations.resize(hyper.attention.len(), Vec::new());

        for (attention, rotations) in hyper.attention.iter().zip(&mut buffers.rotations) {
            let pairs = attention.rotation.pairs();
            rotations.resize(self.step.rows.len() * pairs, [0.0; 2]);
            for (row, rotations) in self.step.rows.iter().zip(rotations.chunks_exact_mut(pairs.max(1))) {
                attention.rotation.rotations(row.position, rotations);
            }
        }

        buffers.key.resize(hyper.head_dim, 0.0);
        buffers.value.resize(hyper.head_dim, 0.0);
    }

    /// Stores all rows in the cache, computes attention for the rows in `kept` and prepares them for the output
    /// projection.
    pub(super) fn attend(&mut self, layer: usize, kept: &[usize], needs: Needs) -> Result<(), TeamFailed> {
        for head in self.member.share(self.layers.hyper.num_key_value_heads) {
            self.store(layer, head)?;
        }

        self.member.synchronize()?;
        if self.is_divided(kept.len()) {
            return self.attend_own_rows(layer, kept, needs);
        }

        let layers = self.layers;
        let heads = self.member.share(layers.hyper.num_attention_heads);
        let mut own = layers.attended.own(self.member.thread, kept.len())?;
        if kept.iter().any(|&row| self.is_split(layer, row)) {
            for (index, &row) in kept.iter().enumerate() {
                self.attend_split(layer, row, own.row(index))?;
            }
        } else {
            self.attend_rows(layer, &heads, kept, &mut |index, attended| {
                own.row(index).copy_from_slice(attended);
            })?;
        }

        drop(own);
        self.member.synchronize()?;
        self.prepare(&layers.attended, kept.len(), None, needs)
    }

    /// Computes attention for this thread's rows and all heads.
    fn attend_own_rows(&mut self, layer: usize, kept: &[usize], needs: Needs) -> Result<(), TeamFailed> {
        let layers = self.layers;
        let own: Vec<usize> =
            kept.iter().copied().skip(self.member.thread).step_by(self.member.threads).collect();
        let mut activations = write(&layers.prepared[self.member.thread])?;
        activations.reset(own.len(), layers.hyper.query_size(), needs);
        self.attend_rows(layer, &(0..layers.hyper.num_attention_heads), &own, &mut |index, attended| {
            layers.kernels.run(activations.prepare(index, attended));
        })?;

        drop(activations);
        self.member.synchronize()
    }

    /// Computes attention for some query heads of these rows, and passes on the result of each row with its index in `rows`.
    fn attend_rows(
        &mut self,
        layer: usize,
        heads: &Range<usize>,
        rows: &[usize],
        put: &mut dyn FnMut(usize, &[f32]),
    ) -> Result<(), TeamFailed> {
        let hyper = &self.layers.hyper;
        let step = self.step;
        let shared = hyper.num_attention_heads / hyper.num_key_value_heads;
        let width = heads.len() * hyper.head_dim;
        let mut attended = std::mem::take(&mut self.local.attention.rows);
        attended.resize(ATTENDING_ROWS * width, 0.0);

        let sequences = rows.chunk_by(|previous, next| step.rows[*previous].table == step.rows[*next].table);
        let mut done = 0;
        for block in sequences.flat_map(|rows| rows.chunks(ATTENDING_ROWS)).filter(|_| width > 0) {
            let mut first = heads.start;
            while first < heads.end {
                let end = heads.end.min((first / shared + 1) * shared);
                self.attend_heads(layer, &(first..end), block)?;

                let outputs = self.local.attention.out.chunks_exact((end - first) * hyper.head_dim);
                for (row, out) in attended.chunks_exact_mut(width).zip(outputs) {
                    row[(first - heads.start) * hyper.head_dim..][..out.len()].copy_from_slice(out);
                }

                first = end;
            }

            (done..)
                .zip(attended.chunks_exact(width).take(block.len()))
                .for_each(|(index, row)| put(index, row));
            done += block.len();
        }

        self.local.attention.rows = attended;
        Ok(())
    }

    /// Rotates the keys of all rows for one head and stores them with their values.
    fn store(&mut self, layer: usize, head: usize) -> Result<(), TeamFailed> {
        let layers = self.layers;
        let hyper = &layers.hyper;
        let keys = hyper.query_size().next_multiple_of(LANES);
        let values = keys + hyper.key_size().next_multiple_of(LANES);
        let weights = &layers.weights.layers[layer];
        let pairs = hyper.attention[weights.attention].rotation.pairs();

        let mut cache = layers.cache.write(layer, head)?;
        let AttentionBuffers { rotations, key, value, normalized, .. } = &mut self.local.attention;
        for (index, row) in self.step.rows.iter().enumerate() {
            gather(layers, weights, index, keys + head * hyper.head_dim, key)?;
            gather(layers, weights, index, values + head * hyper.head_dim, value)?;
            normalize_heads(layers, weights.head_norms.as_ref().map(|[_, keys]| keys), key, normalized);

            let rotations = row_rotations(&rotations[weights.attention], index, pairs);
            layers.kernels.run(Rotate { head: key, rotations, scale: 1.0 });

            let table = self.step.table(row);
            layers.kernels.run(cache.store(hyper.head_shape(), table, row.position as usize, key, value));
        }

        Ok(())
    }

    /// Returns the positions that a row attends to.
    pub(super) fn positions(&self, layer: usize, row: usize) -> Range<usize> {
        let attention = self.layers.weights.layers[layer].attention;
        Step::positions(&self.step.rows[row], self.layers.hyper.attention[attention].window)
    }

    /// Writes some rotated query heads of these rows to the thread's buffer.
    pub(super) fn prepare_queries(
        &mut self,
        layer: usize,
        heads: &Range<usize>,
        rows: &[usize],
    ) -> Result<(), TeamFailed> {
        let layers = self.layers;
        let hyper = &layers.hyper;
        let weights = &layers.weights.layers[layer];
        let pairs = hyper.attention[weights.attention].rotation.pairs();

        let AttentionBuffers { rotations, queries, normalized, .. } = &mut self.local.attention;
        let width = heads.len() * hyper.head_dim;
        queries.resize(rows.len() * width, 0.0);
        for (&row, queries) in rows.iter().zip(queries.chunks_exact_mut(width)) {
            gather(layers, weights, row, heads.start * hyper.head_dim, queries)?;
            normalize_heads(
                layers,
                weights.head_norms.as_ref().map(|[queries, _]| queries),
                queries,
                normalized,
            );

            let rotations = row_rotations(&rotations[weights.attention], row, pairs);
            for head in queries.chunks_exact_mut(hyper.head_dim) {
                layers.kernels.run(Rotate { head, rotations, scale: hyper.query_scale });
            }
        }

        Ok(())
    }

    /// Computes attention for query heads that share a KV head, for rows of one sequence.
    fn attend_heads(&mut self, layer: usize, heads: &Range<usize>, rows: &[usize]) -> Result<(), TeamFailed> {
        let layers = self.layers;
        let hyper = &self.layers.hyper;
        self.prepare_queries(layer, heads, rows)?;

        let mut positions: [Range<usize>; ATTENDING_ROWS] = Default::default();
        positions.iter_mut().zip(rows).for_each(|(positions, &row)| *positions = self.positions(layer, row));

        let AttentionBuffers { queries, scratch, out, .. } = &mut self.local.attention;
        out.resize(queries.len(), 0.0);
        let cache =
            layers.cache.read(layer, heads.start * hyper.num_key_value_heads / hyper.num_attention_heads)?;
        layers.kernels.run(Attend {
            shape: hyper.head_shape(),
            cache: &cache,
            table: self.step.table(&self.step.rows[rows[0]]),
            positions: &positions[..rows.len()],
            queries,
            stage: Stage::Whole,
            scratch,
            out,
        });

        Ok(())
    }
}

/// Copies columns of a row's queries, keys and values, and adds their bias.
fn gather(
    layers: &Layers,
    weights: &LayerWeights,
    row: usize,
    start: usize,
    out: &mut [f32],
) -> Result<(), TeamFailed> {
    layers.qkv.gather(row, start, out)?;
    if let Some(bias) = &weights.bias {
        for (value, bias) in out.iter_mut().zip(&bias[start..]) {
            *value += bias;
        }
    }

    Ok(())
}

/// Normalizes each head in place, if the architecture does that.
fn normalize_heads(layers: &Layers, norm: Option<&Vec<f32>>, heads: &mut [f32], normalized: &mut Vec<f32>) {
    let Some(weight) = norm else { return };
    normalized.resize(weight.len(), 0.0);
    for head in heads.chunks_exact_mut(weight.len()) {
        layers.kernels.run(RmsNorm { x: head, weight, epsilon: layers.hyper.epsilon, out: normalized });
        head.copy_from_slice(normalized);
    }
}

fn row_rotations(rotations: &[[f32; 2]], row: usize, pairs: usize) -> &[[f32; 2]] {
    &rotations[row * pairs..(row + 1) * pairs]
}
