//! The forward pass of an embedding model. Each thread computes some rows of a step through all layers.
//!
//! ```text
//! embed      token + position + type, normalized → hidden
//! project    hidden · q, k, v → qkv
//!            all threads wait; each stores the keys and values of some heads, of all rows; all wait again
//! attend     qkv and the stored keys and values of the text → attended
//! add        attended · output, added to hidden and normalized
//! add        gelu(hidden · up) · down, likewise
//! ```
//!
//! So threads wait for each other twice a layer. Only attention reads other rows than the thread's own.

use std::ops::Range;

use helixflow_base::{ModelTask, TokenId};
use parking_lot::RwLock;

use super::weights::{EncoderLayer, EncoderWeights, Linear, Norm};
use super::{EncoderParameters, STEP_ROWS, STEP_TEXTS};
use crate::compute::cpu::barrier::TeamFailed;
use crate::compute::cpu::strips::{read, write};
use crate::compute::cpu::team::{Program, TeamMember, share};
use crate::compute::weights::needs;
use crate::compute::{LayerCounter, LoadError, PAGE_POSITIONS, PageId};
use crate::kernels::{
    ActivationRow, Activations, Attend, Gelu, Kernels, LayerNorm, MatMul, Stage, StoreHead, Write,
};
use crate::memory::Region;

/// Queries, keys and values of a row stand next to each other.
const PARTS: usize = 3;

/// One token of a step.
#[derive(Clone, Copy)]
pub(super) struct EncoderRow {
    token: TokenId,
    position: usize,
    /// Whether it belongs to the second text of a pair.
    is_second: bool,
    /// Index of its text.
    text: usize,
}

/// The texts of a step.
#[derive(Default)]
pub(super) struct EncoderStep {
    pub(super) rows: Vec<EncoderRow>,
    /// The rows of each text.
    pub(super) texts: Vec<Range<usize>>,
    /// The pages of each text, for its keys and values.
    pages: Vec<Range<usize>>,
}

impl EncoderStep {
    pub(super) fn fill(&mut self, texts: &[&[TokenId]], task: ModelTask) {
        self.rows.clear();
        self.texts.clear();
        self.pages.clear();

        let mut page = 0;
        for (text, tokens) in texts.iter().enumerate() {
            let start = self.rows.len();

            // Both texts of a pair end with the separator.
            let separator = tokens.last().filter(|_| task == ModelTask::Rerank);
            let first_end = tokens.iter().position(|token| Some(token) == separator);
            self.rows.extend(tokens.iter().enumerate().map(|(position, &token)| EncoderRow {
                token,
                position,
                is_second: first_end.is_some_and(|end| position > end),
                text,
            }));

            self.texts.push(start..self.rows.len());
            let end = page + tokens.len().div_ceil(PAGE_POSITIONS);
            self.pages.push(page..end);
            page = end;
        }
    }
}

/// The weights, and the data that the threads share.
pub(super) struct EncoderLayers {
    parameters: EncoderParameters,
    kernels: Kernels,
    pub(super) weights: EncoderWeights,
    pub(super) step: RwLock<EncoderStep>,
    pub(super) computed: LayerCounter,
    /// The activations of each thread's rows.
    pub(super) hidden: Vec<RwLock<Vec<f32>>>,
    /// The queries, keys and values of each thread's rows.
    qkv: Vec<RwLock<Vec<f32>>>,
    /// The keys and values of each head.
    heads: Vec<RwLock<Region<u16>>>,
    /// The numbers of all pages: those of a text follow each other.
    pages: Vec<PageId>,
}

impl EncoderLayers {
    pub(super) fn new(
        parameters: EncoderParameters,
        kernels: Kernels,
        weights: EncoderWeights,
        threads: usize,
    ) -> Result<Self, LoadError> {
        let pages = EncoderParameters::pages(parameters.context);
        let length = parameters.head_shape().page_len().saturating_mul(pages);
        let region = |_| Region::zeroed(length).map(RwLock::new);
        let heads = (0..parameters.num_attention_heads).map(region).collect::<Result<_, _>>();
        let heads = heads
            .map_err(|source| LoadError::Resources { resource: "memory for keys and values", source })?;

        let buffers = || (0..threads).map(|_| RwLock::default()).collect();
        let pages = (0..u32::try_from(pages).unwrap_or(u32::MAX)).map(PageId).collect();
        let hidden = buffers();
        let qkv = buffers();
        let step = RwLock::default();
        let computed = LayerCounter::default();
        Ok(Self { parameters, kernels, weights, step, computed, hidden, qkv, heads, pages })
    }
}

impl EncoderParameters {
    /// Returns how many pages the texts of any step have at most.
    fn pages(context: usize) -> usize {
        context.max(STEP_ROWS).div_ceil(PAGE_POSITIONS) + STEP_TEXTS
    }

    /// Returns the memory in bytes for keys and values, which all steps share.
    pub fn working_memory(&self) -> usize {
        let page = self.head_shape().page_len().saturating_mul(size_of::<u16>());
        page.saturating_mul(self.num_attention_heads).saturating_mul(Self::pages(self.context))
    }
}

/// The buffers of one thread.
#[derive(Default)]
pub(super) struct EncoderBuffers {
    activations: Activations,
    inner: Vec<f32>,
    attended: Vec<f32>,
    queries: Vec<f32>,
    out: Vec<f32>,
    scratch: Vec<f32>,
    part: Vec<f32>,
}

impl Program for EncoderLayers {
    type Local = EncoderBuffers;

    fn run(&self, member: TeamMember<'_>, local: &mut EncoderBuffers) -> Result<(), TeamFailed> {
        let step = read(&self.step)?;
        let own = member.share(step.rows.len());
        let mut hidden = write(&self.hidden[member.thread])?;
        EncoderPass { layers: self, member, step: &step, own, local }.run(&mut hidden)
    }
}

/// The forward pass of one step on one thread.
struct EncoderPass<'a> {
    layers: &'a EncoderLayers,
    member: TeamMember<'a>,
    step: &'a EncoderStep,
    /// The rows of this thread.
    own: Range<usize>,
    local: &'a mut EncoderBuffers,
}

impl EncoderPass<'_> {
    fn run(mut self, hidden: &mut Vec<f32>) -> Result<(), TeamFailed> {
        let layers = self.layers;
        self.embed(hidden);
        for layer in &layers.weights.layers {
            self.project_qkv(layer, hidden)?;
            self.member.synchronize()?;

            for head in self.member.share(layers.parameters.num_attention_heads) {
                self.store(head)?;
            }

            self.member.synchronize()?;
            self.attend()?;

            let attended = std::mem::take(&mut self.local.attended);
            self.add(&attended, &layer.attention_output, &layer.attention_norm, hidden);
            self.local.attended = attended;
            self.feed_forward(layer, hidden);

            if self.member.thread == 0 {
                layers.computed.increment();
            }
        }

        Ok(())
    }

    /// Writes the vectors of the tokens, their positions and their type.
    fn embed(&mut self, hidden: &mut Vec<f32>) {
        let EncoderLayers { weights, parameters, .. } = self.layers;
        let hidden_size = parameters.hidden_size;
        hidden.resize(self.own.len() * hidden_size, 0.0);
        self.local.part.resize(hidden_size, 0.0);

        for (row, out) in self.step.rows[self.own.clone()].iter().zip(hidden.chunks_exact_mut(hidden_size)) {
            weights.tokens.row_part(&weights.memory, row.token.0 as usize, 0..hidden_size, out);
            let token_type = usize::from(row.is_second).min(weights.token_types.rows - 1);
            for (matrix, index) in [(&weights.token_types, token_type), (&weights.positions, row.position)] {
                matrix.row_part(&weights.memory, index, 0..hidden_size, &mut self.local.part);
                out.iter_mut().zip(&self.local.part).for_each(|(value, part)| *value += part);
            }
        }

        self.normalize(&weights.norm, hidden);
    }

    fn normalize(&self, norm: &Norm, hidden: &mut [f32]) {
        let EncoderParameters { hidden_size, epsilon, .. } = self.layers.parameters;
        for x in hidden.chunks_exact_mut(hidden_size) {
            self.layers.kernels.run(LayerNorm { x, weight: &norm.weight, bias: &norm.bias, epsilon });
        }
    }

    fn project_qkv(&mut self, layer: &EncoderLayer, hidden: &[f32]) -> Result<(), TeamFailed> {
        let hidden_size = self.layers.parameters.hidden_size;
        let mut qkv = write(&self.layers.qkv[self.member.thread])?;
        qkv.resize(self.own.len() * PARTS * hidden_size, 0.0);
        self.prepare(hidden, hidden_size, layer.qkv.iter());

        for (part, linear) in layer.qkv.iter().enumerate() {
            for row in qkv.chunks_exact_mut(PARTS * hidden_size) {
                row[part * hidden_size..(part + 1) * hidden_size].copy_from_slice(&linear.bias);
            }
            self.multiply(linear, qkv.get_mut(part * hidden_size..).unwrap_or_default(), PARTS * hidden_size);
        }

        Ok(())
    }

    /// Stores the keys and values of all rows for one head.
    fn store(&self, head: usize) -> Result<(), TeamFailed> {
        let EncoderLayers { parameters, kernels, .. } = self.layers;
        let hidden_size = parameters.hidden_size;
        let shape = parameters.head_shape();
        let mut pages = write(&self.layers.heads[head])?;
        for thread in 0..self.member.threads {
            let rows = share(self.step.rows.len(), thread, self.member.threads);
            let qkv = read(&self.layers.qkv[thread])?;
            for (row, qkv) in self.step.rows[rows].iter().zip(qkv.chunks_exact(PARTS * hidden_size)) {
                let page = self.step.pages[row.text].start + row.position / PAGE_POSITIONS;
                let page = &mut pages[page * shape.page_len()..(page + 1) * shape.page_len()];
                let part = |part: usize| &qkv[part * hidden_size + head * shape.size..][..shape.size];
                let slot = row.position % PAGE_POSITIONS;
                kernels.run(StoreHead { shape, page, slot, key: part(1), value: part(2) });
            }
        }

        Ok(())
    }

    /// Computes the attention of this thread's rows. Those of one text share every load of its keys and values.
    fn attend(&mut self) -> Result<(), TeamFailed> {
        let hidden_size = self.layers.parameters.hidden_size;
        let qkv = read(&self.layers.qkv[self.member.thread])?;
        self.local.attended.resize(self.own.len() * hidden_size, 0.0);
        for (text, pages) in self.step.texts.iter().zip(&self.step.pages) {
            let rows = text.start.max(self.own.start)..text.end.min(self.own.end);
            if rows.is_empty() {
                continue;
            }

            let rows = rows.start - self.own.start..rows.end - self.own.start;
            for head in 0..self.layers.parameters.num_attention_heads {
                self.attend_head(head, rows.clone(), text.len(), pages.clone(), &qkv)?;
            }
        }

        Ok(())
    }

    /// Computes one head for some rows of a text of this length.
    fn attend_head(
        &mut self,
        head: usize,
        rows: Range<usize>,
        length: usize,
        pages: Range<usize>,
        qkv: &[f32],
    ) -> Result<(), TeamFailed> {
        let EncoderLayers { parameters, kernels, .. } = self.layers;
        let hidden_size = parameters.hidden_size;
        let shape = parameters.head_shape();
        let columns = head * shape.size..(head + 1) * shape.size;
        let scale = 1.0 / (shape.size as f32).sqrt();
        let EncoderBuffers { queries, out, scratch, attended, .. } = &mut *self.local;
        queries.clear();

        for row in rows.clone() {
            let query = &qkv[row * PARTS * hidden_size..][columns.clone()];
            queries.extend(query.iter().map(|value| value * scale));
        }

        out.resize(queries.len(), 0.0);
        let cache = read(&self.layers.heads[head])?;
        let table = &self.layers.pages[pages];
        let all = 0..length;

        // All rows attend to the same positions, so they count as the heads of one.
        let positions = std::slice::from_ref(&all);
        kernels.run(Attend {
            shape,
            cache: &cache,
            table,
            positions,
            stage: Stage::Whole,
            queries,
            scratch,
            out,
        });

        for (row, out) in rows.zip(out.chunks_exact(shape.size)) {
            attended[row * hidden_size..][columns.clone()].copy_from_slice(out);
        }

        Ok(())
    }

    fn feed_forward(&mut self, layer: &EncoderLayer, hidden: &mut [f32]) {
        let EncoderParameters { hidden_size, intermediate_size, .. } = self.layers.parameters;
        let mut inner = std::mem::take(&mut self.local.inner);
        inner.resize(self.own.len() * intermediate_size, 0.0);
        for row in inner.chunks_exact_mut(intermediate_size) {
            row.copy_from_slice(&layer.up.bias);
        }

        self.prepare(hidden, hidden_size, [&layer.up]);
        self.multiply(&layer.up, &mut inner, intermediate_size);
        self.layers.kernels.run(Gelu(&mut inner));
        self.add(&inner, &layer.down, &layer.output_norm, hidden);
        self.local.inner = inner;
    }

    /// Adds the products of `inputs` to the activations, and normalizes these.
    fn add(&mut self, inputs: &[f32], linear: &Linear, norm: &Norm, hidden: &mut [f32]) {
        let hidden_size = self.layers.parameters.hidden_size;
        for row in hidden.chunks_exact_mut(hidden_size) {
            row.iter_mut().zip(&linear.bias).for_each(|(value, bias)| *value += bias);
        }

        self.prepare(inputs, linear.matrix.columns, [linear]);
        self.multiply(linear, hidden, hidden_size);
        self.normalize(norm, hidden);
    }

    /// Prepares rows for their multiplication by these matrices.
    fn prepare<'l>(&mut self, rows: &[f32], width: usize, matrices: impl IntoIterator<Item = &'l Linear>) {
        let activations = &mut self.local.activations;
        let needs = needs(matrices.into_iter().map(|linear| &linear.matrix));
        activations.reset(self.own.len(), width, needs);
        for (index, row) in rows.chunks_exact(width).enumerate() {
            self.layers.kernels.run(activations.prepare(index, row));
        }
    }

    /// Adds the products of the prepared rows to `out`, whose rows are `stride` apart.
    fn multiply(&self, linear: &Linear, out: &mut [f32], stride: usize) {
        let activations = &self.local.activations;
        let rows: Vec<ActivationRow<'_>> = (0..self.own.len()).map(|row| activations.row(row)).collect();
        let matrix = &linear.matrix;
        self.layers.kernels.run(MatMul {
            matrix,
            weights: &self.layers.weights.memory,
            groups: 0..matrix.groups(),
            rows: &rows,
            out,
            stride,
            write: Write::Add,
        });
    }
}
