//! A simple forward pass of the supported architectures, the reference for the engine's tests.
//!
//! It recomputes attention over all earlier positions, without packing, SIMD, tiles, cache or threads. There are two
//! kinds of arithmetic:
//! - [`AsEngine`] rounds activations as the engine does and adds in the engine's guaranteed order, so that every logit is
//!   identical to the bit. A tolerance would not work: a sum in another order may differ in its last bit, which sometimes
//!   rounds an activation to the neighbouring integer. After thirty layers, a reference that adds in 32 bits and one that
//!   adds in 64 bits differ as much as either does from unrounded activations.
//! - [`Plain`] does not round activations and adds floats in any order.
//!
//! Files are read by the engine's own reader; other tests compare its decoding of each tensor type with llama.cpp.

pub mod agreement;
mod as_engine;
mod plain;
pub mod rows;
mod shape;
pub mod synthetic;

pub use as_engine::AsEngine;
pub use plain::Plain;

use anyhow::Result;
use helixflow_base::TokenId;
use helixflow_engine::gguf::{GgufFile, TensorType};
use helixflow_gguf_reference::dequantize;

use self::rows::Rows;
use self::shape::Shape;

/// Defines how numbers are rounded and in which order they are added.
pub trait Arithmetic {
    /// Computes `x / sqrt(mean(x²) + epsilon) · weight` for each row.
    fn normalize(&self, rows: &Rows, weight: &[f32], epsilon: f32) -> Rows;

    /// Multiplies each row by a matrix with rows of `columns` weights.
    ///
    /// # Errors
    /// When this arithmetic does not support the tensor type.
    fn multiply(&self, rows: &Rows, kind: TensorType, matrix: &[u8], columns: usize) -> Result<Rows>;

    /// Adds the products to other sums, as a layer does with its residual.
    ///
    /// # Errors
    /// When this arithmetic does not support the tensor type.
    fn add_products(
        &self,
        to: &mut Rows,
        rows: &Rows,
        kind: TensorType,
        matrix: &[u8],
        columns: usize,
    ) -> Result<()> {
        add(to, &self.multiply(rows, kind, matrix, columns)?);
        Ok(())
    }

    /// Rounds keys and values as the KV cache stores them.
    fn round_for_cache(&self, rows: &mut Rows);

    /// Computes the attention of one scaled query head over the positions from `first` on, given their keys and values.
    fn attend(&self, query: &[f32], keys: &[&[f32]], values: &[&[f32]], first: usize) -> Vec<f32>;

    /// Computes `gate / (1 + exp(-gate)) · up`.
    fn gate(&self, gate: f32, up: f32) -> f32;

    /// Computes `gelu(gate) · up`, with the approximation by `tanh`.
    fn gelu_gate(&self, gate: f32, up: f32) -> f32 {
        let inner = (2.0 / std::f32::consts::PI).sqrt() * (gate + 0.044_715 * gate.powi(3));
        0.5 * gate * (1.0 + inner.tanh()) * up
    }
}

/// Returns the next token's logits at each position of `tokens`, `positions × vocabulary`.
///
/// # Errors
/// When the file lacks a tensor or a key of its architecture.
pub fn logits(file: &GgufFile, tokens: &[TokenId], arithmetic: &dyn Arithmetic) -> Result<Rows> {
    Pass { file, shape: Shape::read(file)?, arithmetic }.logits(tokens)
}

struct Pass<'a> {
    file: &'a GgufFile,
    shape: Shape,
    arithmetic: &'a dyn Arithmetic,
}

impl Pass<'_> {
    fn logits(&self, tokens: &[TokenId]) -> Result<Rows> {
        let mut residual = self.embed(tokens)?;
        residual.values_mut().iter_mut().for_each(|x| *x *= self.shape.embedding_scale);
        for layer in 0..self.shape.num_hidden_layers {
            self.attention(layer, &mut residual)?;
            self.feed_forward(layer, &mut residual)?;
        }

        let normal = self.normalize(&residual, "output_norm.weight")?;
        let own_head = self.file.find_tensor("output.weight").is_some();
        let mut logits =
            self.multiply(&normal, if own_head { "output.weight" } else { "token_embd.weight" })?;
        logits.values_mut().iter_mut().for_each(|x| *x /= self.shape.logit_divisor);
        Ok(logits)
    }

    fn embed(&self, tokens: &[TokenId]) -> Result<Rows> {
        let (info, bytes) = self.file.tensor("token_embd.weight")?;
        let row_bytes = bytes.len() / info.rows();
        let mut rows = Rows::zeros(tokens.len(), info.dimensions[0]);
        for (token, row) in tokens.iter().zip(rows.iter_mut()) {
            dequantize(info.kind as u32, &bytes[token.0 as usize * row_bytes..][..row_bytes], row);
        }

        Ok(rows)
    }

    fn attention(&self, layer: usize, residual: &mut Rows) -> Result<()> {
        let name = |tensor: &str| format!("blk.{layer}.{tensor}.weight");
        let normal = self.normalize(residual, &name("attn_norm"))?;
        let [mut queries, mut keys, mut values] = if self.file.find_tensor(&name("attn_qkv")).is_some() {
            let all = self.multiply(&normal, &name("attn_qkv"))?;
            let keys = self.shape.num_key_value_heads * self.shape.head_dim;
            let queries = all.width() - 2 * keys;
            [columns(&all, 0, queries), columns(&all, queries, keys), columns(&all, queries + keys, keys)]
        } else {
            let [queries, keys, values] =
                ["attn_q", "attn_k", "attn_v"].map(|tensor| self.multiply(&normal, &name(tensor)));
            [queries?, keys?, values?]
        };

        for (rows, tensor) in [(&mut queries, "attn_q"), (&mut keys, "attn_k"), (&mut values, "attn_v")] {
            self.add_bias(rows, &format!("blk.{layer}.{tensor}.bias"))?;
            self.normalize_heads(rows, &name(&format!("{tensor}_norm")))?;
        }

        self.shape.rotate(layer, &mut queries, self.shape.query_scale);
        self.shape.rotate(layer, &mut keys, 1.0);
        self.arithmetic.round_for_cache(&mut keys);
        self.arithmetic.round_for_cache(&mut values);

        let attended = self.attend(&queries, &keys, &values, self.shape.window(layer));
        self.add_output(residual, &attended, &name("attn_output"), &name("post_attention_norm"))
    }

    fn is_gemma(&self) -> bool {
        self.shape.architecture == "gemma3"
    }

    /// Adds the bias, if the architecture has one.
    fn add_bias(&self, rows: &mut Rows, tensor: &str) -> Result<()> {
        if self.file.find_tensor(tensor).is_some() {
            let (info, bytes) = self.file.tensor(tensor)?;
            let mut bias = vec![0.0; rows.width()];
            dequantize(info.kind as u32, bytes, &mut bias);
            for row in rows.iter_mut() {
                row.iter_mut().zip(&bias).for_each(|(x, bias)| *x += bias);
            }
        }
        Ok(())
    }

    /// Normalizes each head by itself, if the architecture does that.
    fn normalize_heads(&self, rows: &mut Rows, tensor: &str) -> Result<()> {
        if self.file.find_tensor(tensor).is_some() {
            let heads = Rows::new(self.shape.head_dim, rows.values().to_vec());
            rows.values_mut().copy_from_slice(self.normalize(&heads, tensor)?.values());
        }
        Ok(())
    }

    /// Adds the output of half a layer, normalized if the architecture does that.
    fn add_output(&self, residual: &mut Rows, rows: &Rows, tensor: &str, norm: &str) -> Result<()> {
        if self.file.find_tensor(norm).is_some() {
            add(residual, &self.normalize(&self.multiply(rows, tensor)?, norm)?);
            return Ok(());
        }

        if self.shape.residual_scale != 1.0 {
            let mut output = self.multiply(rows, tensor)?;
            output.values_mut().iter_mut().for_each(|x| *x *= self.shape.residual_scale);
            add(residual, &output);
            return Ok(());
        }

        let (info, bytes) = self.file.tensor(tensor)?;
        self.arithmetic.add_products(residual, rows, info.kind, bytes, info.dimensions[0])
    }

    /// Computes the attention of each position's query heads over the positions up to their own.
    fn attend(&self, queries: &Rows, keys: &Rows, values: &Rows, window: usize) -> Rows {
        let Shape { head_dim, num_attention_heads, num_key_value_heads, .. } = self.shape;
        let mut attended = Rows::zeros(queries.count(), queries.width());
        for (position, out) in attended.iter_mut().enumerate() {
            let visible = (position + 1).saturating_sub(window)..position + 1;
            let head_queries = queries.row(position).chunks_exact(head_dim);
            for (head, (query, out)) in head_queries.zip(out.chunks_exact_mut(head_dim)).enumerate() {
                let kv_head = head / (num_attention_heads / num_key_value_heads) * head_dim;
                let kv_head = kv_head..kv_head + head_dim;
                let keys: Vec<_> = visible.clone().map(|at| &keys.row(at)[kv_head.clone()]).collect();
                let values: Vec<_> = visible.clone().map(|at| &values.row(at)[kv_head.clone()]).collect();
                out.copy_from_slice(&self.arithmetic.attend(query, &keys, &values, visible.start));
            }
        }

        attended
    }

    fn feed_forward(&self, layer: usize, residual: &mut Rows) -> Result<()> {
        let name = |tensor: &str| format!("blk.{layer}.{tensor}.weight");
        let normal = self.normalize(residual, &name("ffn_norm"))?;
        if self.shape.active_experts > 0 {
            return self.experts(layer, &normal, residual);
        }

        let up = self.multiply(&normal, &name("ffn_up"))?;
        let inner = if self.file.find_tensor(&name("ffn_gate")).is_some() {
            self.gate(self.multiply(&normal, &name("ffn_gate"))?, &up)
        } else {
            let half = up.width() / 2;
            self.gate(columns(&up, 0, half), &columns(&up, half, half))
        };
        self.add_output(residual, &inner, &name("ffn_down"), &name("post_ffw_norm"))
    }

    /// Computes every expert for every row, and adds the outputs of the likeliest ones.
    fn experts(&self, layer: usize, normal: &Rows, residual: &mut Rows) -> Result<()> {
        let name = |tensor: &str| format!("blk.{layer}.ffn_{tensor}.weight");
        let router = self.multiply(normal, &name("gate_inp"))?;
        let inner =
            self.gate(self.multiply(normal, &name("gate_exps"))?, &self.multiply(normal, &name("up_exps"))?);

        let (info, downs) = self.file.tensor(&name("down_exps"))?;
        let size = info.dimensions[0];
        for (expert, down) in downs.chunks_exact(downs.len() / router.width()).enumerate() {
            let outputs =
                self.arithmetic.multiply(&columns(&inner, expert * size, size), info.kind, down, size)?;
            for ((row, output), logits) in residual.iter_mut().zip(outputs.iter()).zip(router.iter()) {
                let rank = |logit: f32| logits.iter().filter(|other| **other > logit).count();
                let share =
                    |logit: &f32| if rank(*logit) < self.shape.active_experts { logit.exp() } else { 0.0 };
                let weight = self.shape.residual_scale * share(&logits[expert])
                    / logits.iter().map(share).sum::<f32>();
                row.iter_mut().zip(output).for_each(|(x, output)| *x += weight * output);
            }
        }

        Ok(())
    }

    fn gate(&self, mut inner: Rows, up: &Rows) -> Rows {
        for (gate, up) in inner.values_mut().iter_mut().zip(up.values()) {
            let gated = if self.is_gemma() {
                self.arithmetic.gelu_gate(*gate, *up)
            } else {
                self.arithmetic.gate(*gate, *up)
            };
            *gate = gated;
        }
        inner
    }

    fn normalize(&self, rows: &Rows, tensor: &str) -> Result<Rows> {
        let (info, bytes) = self.file.tensor(tensor)?;
        let mut weight = vec![0.0; rows.width()];
        dequantize(info.kind as u32, bytes, &mut weight);
        Ok(self.arithmetic.normalize(rows, &weight, self.shape.epsilon))
    }

    fn multiply(&self, rows: &Rows, tensor: &str) -> Result<Rows> {
        let (info, bytes) = self.file.tensor(tensor)?;
        self.arithmetic.multiply(rows, info.kind, bytes, info.dimensions[0])
    }
}

fn columns(rows: &Rows, first: usize, count: usize) -> Rows {
    Rows::new(count, rows.iter().flat_map(|row| &row[first..first + count]).copied().collect())
}

fn add(rows: &mut Rows, others: &Rows) {
    for (x, other) in rows.values_mut().iter_mut().zip(others.values()) {
        *x += other;
    }
}
