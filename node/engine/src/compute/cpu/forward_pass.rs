//! The per-thread state of a forward pass: the data that threads share, each thread's buffers, and the preparation of
//! activation rows for a matrix multiplication. `layers` and `attention` build on it.

use parking_lot::RwLock;

use super::Hyperparameters;
use super::barrier::TeamFailed;
use super::cache::Cache;
use super::split_attention::SplitBuffers;
use super::strips::{Strips, write};
use super::team::TeamMember;
use crate::compute::LayerCounter;
use crate::compute::step::Step;
use crate::compute::weights::Weights;
use crate::kernels::{Activations, Kernels, LANES, Needs, RmsNorm};

/// With fewer rows, every thread prepares all rows itself. Measured on two threads.
const DIVIDE_FROM: usize = 4;

/// The loaded layers, and the data that their threads share.
pub(super) struct Layers {
    pub(super) hyper: Hyperparameters,
    pub(super) kernels: Kernels,
    pub(super) weights: Weights,
    pub(super) cache: Cache,
    pub(super) step: RwLock<Step>,
    pub(super) computed: LayerCounter,
    /// The residual stream: input and output of each layer.
    pub(super) residual: Strips,
    /// Queries, keys and values next to each other, each padded to whole groups.
    pub(super) qkv: Strips,
    /// The output of attention or of the feed-forward layer, where it is normalized before it is added.
    pub(super) output: Strips,
    /// The output of attention, by query head.
    pub(super) attended: Strips,
    /// The logits of the experts.
    pub(super) router: Strips,
    /// The hidden activations of the feed-forward layer. With experts, a row for each choice of one.
    pub(super) inner: Strips,
    pub(super) logits: Strips,
    /// The rows prepared by each thread, where the rows are divided.
    pub(super) prepared: Vec<RwLock<Activations>>,
    pub(super) split: Vec<SplitBuffers>,
}

impl Layers {
    pub(super) fn new(
        hyper: Hyperparameters,
        kernels: Kernels,
        weights: Weights,
        cache: Cache,
        threads: usize,
    ) -> Self {
        let qkv_groups = hyper.query_size().div_ceil(LANES) + 2 * hyper.key_size().div_ceil(LANES);
        Self {
            residual: Strips::new(hyper.hidden_size / LANES, LANES, threads),
            qkv: Strips::new(qkv_groups, LANES, threads),
            output: Strips::new(hyper.hidden_size / LANES, LANES, threads),
            attended: Strips::new(hyper.num_attention_heads, hyper.head_dim, threads),
            router: Strips::new(
                hyper.experts.map_or(0, |experts| experts.count.div_ceil(LANES)),
                LANES,
                threads,
            ),
            inner: Strips::new(hyper.intermediate_size / LANES, LANES, threads),
            logits: Strips::new(hyper.vocab_size.div_ceil(LANES), LANES, threads),
            prepared: (0..threads).map(|_| RwLock::default()).collect(),
            split: (0..threads).map(|_| SplitBuffers::default()).collect(),
            step: RwLock::default(),
            computed: LayerCounter::default(),
            hyper,
            kernels,
            weights,
            cache,
        }
    }
}

impl Layers {
    /// Returns the rows that continue after the last loaded layer. After the model's last layer, the others are not needed.
    pub(super) fn remaining_rows<'a>(&self, step: &'a Step) -> &'a [usize] {
        if self.weights.has_last_layer { &step.logit_rows } else { &step.all_rows }
    }

    /// Returns whether the step ends with logits.
    pub(super) fn computes_logits(&self, step: &Step) -> bool {
        self.weights.head.is_some() && (self.weights.has_last_layer || step.is_output_only)
    }
}

/// The buffers of one thread. They grow to the size of the largest step.
#[derive(Default)]
pub(super) struct ThreadBuffers {
    /// All prepared rows, where they are not divided.
    pub(super) activations: Activations,
    /// One row of the source.
    pub(super) row: Vec<f32>,
    pub(super) normalized: Vec<f32>,
    /// The products of an up matrix, or of an expert's down matrix.
    pub(super) products: Vec<f32>,
    pub(super) attention: AttentionBuffers,
}

/// The buffers of one thread for attention.
#[derive(Default)]
pub(super) struct AttentionBuffers {
    /// The cosines and sines of all rows, for each attention of the model.
    pub(super) rotations: Vec<Vec<[f32; 2]>>,
    /// One head.
    pub(super) normalized: Vec<f32>,
    /// The query heads that share one KV head, of the rows that attend together.
    pub(super) queries: Vec<f32>,
    pub(super) key: Vec<f32>,
    pub(super) value: Vec<f32>,
    pub(super) scratch: Vec<f32>,
    /// The scores of each of the thread's pieces of a long context.
    pub(super) piece_scores: Vec<Vec<f32>>,
    /// The output of the heads in `queries`.
    pub(super) out: Vec<f32>,
    /// The output of all of the thread's heads, for the rows that attend together.
    pub(super) rows: Vec<f32>,
}

/// The forward pass of one step on one thread.
pub(super) struct ForwardPass<'a> {
    pub(super) layers: &'a Layers,
    pub(super) member: TeamMember<'a>,
    pub(super) step: &'a Step,
    pub(super) local: &'a mut ThreadBuffers,
}

impl ForwardPass<'_> {
    /// Returns whether `rows` rows are divided among the threads.
    pub(super) fn is_divided(&self, rows: usize) -> bool {
        self.member.threads > 1 && rows >= DIVIDE_FROM
    }

    /// Prepares the first `rows` rows of `source` for a multiplication: this thread's rows if they are divided, or all.
    pub(super) fn prepare(
        &mut self,
        source: &Strips,
        rows: usize,
        norm: Option<&[f32]>,
        needs: Needs,
    ) -> Result<(), TeamFailed> {
        if !self.is_divided(rows) {
            let mut activations = std::mem::take(&mut self.local.activations);
            let outcome = self.prepare_into(&mut activations, source, 0..rows, norm, needs);
            self.local.activations = activations;
            return outcome;
        }

        let mut activations = write(&self.layers.prepared[self.member.thread])?;
        let own = (self.member.thread..rows).step_by(self.member.threads);
        self.prepare_into(&mut activations, source, own, norm, needs)?;
        drop(activations);
        self.member.synchronize()
    }

    fn prepare_into(
        &mut self,
        activations: &mut Activations,
        source: &Strips,
        rows: impl ExactSizeIterator<Item = usize>,
        norm: Option<&[f32]>,
        needs: Needs,
    ) -> Result<(), TeamFailed> {
        let kernels = self.layers.kernels;
        let width = source.width();
        activations.reset(rows.len(), width, needs);

        let ThreadBuffers { row: values, normalized, .. } = &mut *self.local;
        values.resize(width, 0.0);
        normalized.resize(width, 0.0);
        for (index, row) in rows.enumerate() {
            source.gather(row, 0, values)?;
            let Some(weight) = norm else {
                kernels.run(activations.prepare(index, values));
                continue;
            };

            kernels.run(RmsNorm { x: values, weight, epsilon: self.layers.hyper.epsilon, out: normalized });
            kernels.run(activations.prepare(index, normalized));
        }

        Ok(())
    }
}
