//! Compares the features of the `llama` architecture with a simple implementation in 64-bit floats.

use helixflow_engine::compute::Hyperparameters;
use helixflow_engine::gguf::{GgufFile, TensorType};
use helixflow_gguf_reference::dequantize;

use crate::run::{in_chunks, load, options, tokens};
use crate::synthetic::SyntheticModel;

/// The reference: a simple transformer in 64-bit floats that computes the logits of one sequence.
struct ReferenceModel<'a> {
    file: &'a GgufFile,
    model_spec: &'a SyntheticModel,
}

impl ReferenceModel<'_> {
    fn tensor(&self, name: &str) -> Vec<f64> {
        let (info, bytes) = self.file.tensor(&format!("{name}.weight")).unwrap();
        let mut values = vec![0.0; info.rows() * info.dimensions[0]];
        dequantize(info.kind as u32, bytes, &mut values);
        values.into_iter().map(f64::from).collect()
    }

    fn norm(&self, x: &[f64], name: &str) -> Vec<f64> {
        let mean = x.iter().map(|value| value * value).sum::<f64>() / x.len() as f64;
        let scale = 1.0 / (mean + 1e-5).sqrt();
        x.iter().zip(self.tensor(name)).map(|(value, weight)| value * scale * weight).collect()
    }

    fn rotate(&self, head: &mut [f64], position: usize) {
        let pairs = head.len() / 2;
        for (pair, values) in head.chunks_exact_mut(2).enumerate() {
            let factor = if self.model_spec.frequency_factors { 1.0 + pair as f64 } else { 1.0 };
            let scaling = f64::from(self.model_spec.linear_scaling.unwrap_or(1.0));
            let frequency = 10_000_f64.powf(-(pair as f64) / pairs as f64) / factor / scaling;
            let (sine, cosine) = (position as f64 * frequency).sin_cos();
            (values[0], values[1]) =
                (values[0] * cosine - values[1] * sine, values[0] * sine + values[1] * cosine);
        }
    }

    fn attention(&self, queries: &[Vec<f64>], keys: &[Vec<f64>], values: &[Vec<f64>]) -> Vec<Vec<f64>> {
        let size = self.model_spec.head_dim;
        let shared = self.model_spec.num_attention_heads / self.model_spec.num_key_value_heads;
        let row = |(position, query): (usize, &Vec<f64>)| -> Vec<f64> {
            let first =
                self.model_spec.window.map_or(0, |window| (position + 1).saturating_sub(window as usize));
            let head = |head: usize| {
                let kv = head / shared * size..(head / shared + 1) * size;
                let query = &query[head * size..(head + 1) * size];
                let score = |key: &Vec<f64>| dot(query, &key[kv.clone()]) / (size as f64).sqrt();
                let weights: Vec<f64> = keys[first..=position].iter().map(|key| score(key).exp()).collect();
                let sum: f64 = weights.iter().sum();
                let values = &values[first..=position];
                kv.map(move |at| {
                    weights.iter().zip(values).map(|(weight, value)| weight * value[at]).sum::<f64>() / sum
                })
                .collect::<Vec<_>>()
            };
            (0..self.model_spec.num_attention_heads).flat_map(head).collect()
        };
        queries.iter().enumerate().map(row).collect()
    }

    fn layer(&self, rows: &mut [Vec<f64>], layer: usize) {
        let name = |tensor: &str| format!("blk.{layer}.{tensor}");
        let normed: Vec<_> = rows.iter().map(|row| self.norm(row, &name("attn_norm"))).collect();
        let [mut queries, mut keys, values] = ["attn_q", "attn_k", "attn_v"].map(|tensor| {
            let matrix = self.tensor(&name(tensor));
            normed.iter().map(|row| multiply(&matrix, row)).collect::<Vec<_>>()
        });

        for rows in [&mut queries, &mut keys] {
            for (position, row) in rows.iter_mut().enumerate() {
                row.chunks_exact_mut(self.model_spec.head_dim).for_each(|head| self.rotate(head, position));
            }
        }

        let attended = self.attention(&queries, &keys, &values);
        let output = self.tensor(&name("attn_output"));
        let [gate, up, down] = ["ffn_gate", "ffn_up", "ffn_down"].map(|tensor| self.tensor(&name(tensor)));
        for (row, attended) in rows.iter_mut().zip(attended) {
            add(row, &multiply(&output, &attended));
            let normed = self.norm(row, &name("ffn_norm"));
            let gated = multiply(&gate, &normed).into_iter().map(|value| value / (1.0 + (-value).exp()));
            let inner: Vec<f64> = gated.zip(multiply(&up, &normed)).map(|(gate, up)| gate * up).collect();
            add(row, &multiply(&down, &inner));
        }
    }

    fn logits(&self, tokens: &[u32]) -> Vec<f64> {
        let embedding = self.tensor("token_embd");
        let hidden_size = self.model_spec.hidden_size;
        let mut rows: Vec<Vec<f64>> = tokens
            .iter()
            .map(|&token| embedding[token as usize * hidden_size..][..hidden_size].to_vec())
            .collect();

        for layer in 0..self.model_spec.num_hidden_layers {
            self.layer(&mut rows, layer);
        }

        let head = if self.model_spec.untied { self.tensor("output") } else { embedding };
        rows.iter().flat_map(|row| multiply(&head, &self.norm(row, "output_norm"))).collect()
    }
}

fn dot(a: &[f64], b: &[f64]) -> f64 {
    a.iter().zip(b).map(|(a, b)| a * b).sum()
}

fn multiply(matrix: &[f64], row: &[f64]) -> Vec<f64> {
    matrix.chunks_exact(row.len()).map(|weights| dot(weights, row)).collect()
}

fn add(row: &mut [f64], other: &[f64]) {
    row.iter_mut().zip(other).for_each(|(value, other)| *value += other);
}

/// Returns the root mean square of the difference to the reference, relative to that of the logits.
fn distance(model_spec: &SyntheticModel, against: &SyntheticModel) -> f64 {
    let tokens = tokens(70);
    let file = model_spec.file();
    let layers = Hyperparameters::read(&file).unwrap().all_layers();
    let got = in_chunks(&mut [load(&file, layers, &options())], &tokens, 70);
    let reference = ReferenceModel { file: &against.file(), model_spec: against }.logits(&tokens);
    let square = |values: &mut dyn Iterator<Item = f64>| values.map(|value| value * value).sum::<f64>();
    let difference =
        square(&mut got.iter().zip(&reference).map(|(got, reference)| f64::from(*got) - reference));
    (difference / square(&mut reference.iter().copied())).sqrt()
}

/// A model with all features, in a type with float activations: only the 16-bit keys and values cause differences.
fn model_with_all_features() -> SyntheticModel {
    SyntheticModel {
        hidden_size: 64,
        num_attention_heads: 6,
        num_key_value_heads: 2,
        head_dim: 32,
        intermediate_size: 96,
        window: Some(20),
        linear_scaling: Some(1.5),
        frequency_factors: true,
        untied: true,
        ..SyntheticModel::of(TensorType::F32)
    }
}

#[test]
fn float_types_only_differ_from_the_reference_by_16_bit_keys_and_values() {
    for kind in [TensorType::F32, TensorType::F16] {
        let model_spec = SyntheticModel { kind, ..model_with_all_features() };
        let distance = distance(&model_spec, &model_spec);
        assert!(distance < 1e-3, "{kind}: {distance:e}");
    }
}

#[test]
#[ignore = "the engine's full suites: make verify-engine-suites"]
fn quantized_types_only_differ_from_the_reference_by_8_bit_activations() {
    for kind in TensorType::ALL.into_iter().filter(|kind| kind.block_elements() > 1) {
        let model_spec = SyntheticModel::of(kind);
        let distance = distance(&model_spec, &model_spec);
        assert!(distance < 0.03, "{kind}: {distance:e}");
    }
}

#[test]
fn each_feature_affects_the_logits() {
    let with = model_with_all_features();
    for without in [
        SyntheticModel { window: None, ..with.clone() },
        SyntheticModel { linear_scaling: None, ..with.clone() },
        SyntheticModel { frequency_factors: false, ..with.clone() },
        SyntheticModel { untied: false, ..with.clone() },
    ] {
        let distance = distance(&with, &without);
        assert!(distance > 0.02, "{distance:e} between {with:?} and {without:?}");
    }
}
