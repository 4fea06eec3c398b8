//! Determinism tests: results are bit-identical for any chunk size, batch, number of threads, kernel set and layer split.

use helixflow_base::LayerRange;
use helixflow_engine::KernelSet;
use helixflow_engine::compute::cpu::CpuOptions;
use helixflow_engine::gguf::TensorType;

use crate::run::{bits, in_chunks, in_mixed_batches, last_of_prompt, load, options, tokens};
use crate::synthetic::SyntheticModel;

/// Longer than a page, and not a multiple of any block size.
const LENGTH: usize = 75;

/// Returns the layer ranges that start at `starts`.
fn ranges(starts: &[u32], layers: u32) -> Vec<LayerRange> {
    let ends = starts.iter().skip(1).copied().chain([layers]);
    starts.iter().zip(ends).map(|(&first, end)| LayerRange { first, end }).collect()
}

/// Computes the model in many configurations and checks that all results have the same bits.
fn assert_same_bits_for_all_configurations(model_spec: &SyntheticModel) {
    let file = model_spec.file();
    let tokens = tokens(LENGTH);
    let layers = model_spec.num_hidden_layers as u32;
    let stages = |kernels, threads, starts: &[u32]| -> Vec<_> {
        let options = CpuOptions { kernels, threads, ..options() };
        ranges(starts, layers).into_iter().map(|range| load(&file, range, &options)).collect()
    };
    let expected = bits(&in_chunks(&mut stages(KernelSet::Scalar, 1, &[0]), &tokens, LENGTH));
    assert_eq!(expected.len(), LENGTH * model_spec.vocab_size);

    for kernels in KernelSet::available() {
        // The scalar kernels are slow: they are tested with few combinations only.
        let scalar = kernels == KernelSet::Scalar;
        let teams = [(3, &[0, 1][..]), (1, &[0]), (2, &[0]), (2, &[0, 1, 2])];
        for (threads, starts) in teams.into_iter().take(if scalar { 1 } else { teams.len() }) {
            let mut stages = stages(kernels, threads, starts);
            let configuration =
                format!("{:?} {kernels} threads {threads} stages {starts:?}", model_spec.kind);
            for chunk in [16, 1, 3, LENGTH].into_iter().take(if scalar { 1 } else { 4 }) {
                let got = in_chunks(&mut stages, &tokens, chunk);
                assert!(bits(&got) == expected, "{configuration} in chunks of {chunk} gives other bits");
            }

            let got = last_of_prompt(&mut stages, &tokens, 16);
            let last = &expected[expected.len() - model_spec.vocab_size..];
            assert!(bits(&got) == last, "{configuration} as a prompt gives other bits");

            let got = in_mixed_batches(&mut stages, &tokens, model_spec.vocab_size);
            assert!(bits(&got) == expected, "{configuration} in mixed batches gives other bits");
        }
    }
}

#[test]
#[ignore = "the engine's full suites: make verify-engine-suites"]
fn a_long_context_gives_one_result_however_threads_divide_it() {
    for (num_key_value_heads, window) in [(1, None), (4, None), (4, Some(300))] {
        let small =
            SyntheticModel { num_hidden_layers: 2, context: 1024, ..SyntheticModel::of(TensorType::Q8_0) };
        let file = SyntheticModel { num_key_value_heads, window, ..small }.file();
        let logits = |threads, chunk| {
            let model = load(&file, LayerRange { first: 0, end: 2 }, &CpuOptions { threads, ..options() });
            bits(&in_chunks(&mut [model], &tokens(800), chunk))
        };

        let expected = logits(1, 128);
        for (threads, chunk) in [(2, 1), (3, 3)] {
            assert!(logits(threads, chunk) == expected, "{num_key_value_heads} KV heads, {threads} threads");
        }
    }
}

#[test]
fn q4_k_models_give_one_result() {
    assert_same_bits_for_all_configurations(&SyntheticModel::of(TensorType::Q4K));
}

macro_rules! further_types {
    ($($name:ident: $kind:ident;)*) => {
        $(#[test]
        #[ignore = "the engine's full suites: make verify-engine-suites"]
        fn $name() {
            assert_same_bits_for_all_configurations(&SyntheticModel::of(TensorType::$kind));
        })*
    };
}

further_types! {
    f32_models_give_one_result: F32;
    f16_models_give_one_result: F16;
    q4_0_models_give_one_result: Q4_0;
    q4_1_models_give_one_result: Q4_1;
    q5_0_models_give_one_result: Q5_0;
    q5_1_models_give_one_result: Q5_1;
    q8_0_models_give_one_result: Q8_0;
    q2_k_models_give_one_result: Q2K;
    q3_k_models_give_one_result: Q3K;
    q5_k_models_give_one_result: Q5K;
    q6_k_models_give_one_result: Q6K;
    iq4_nl_models_give_one_result: Iq4Nl;
    iq4_xs_models_give_one_result: Iq4Xs;
}

#[test]
#[ignore = "the engine's full suites: make verify-engine-suites"]
fn a_model_with_experts_gives_one_result() {
    for kind in [TensorType::Q8_0, TensorType::Q4K] {
        assert_same_bits_for_all_configurations(&SyntheticModel::with_experts(kind));
    }
}

#[test]
fn a_model_of_odd_dimensions_with_a_window_gives_one_result() {
    assert_same_bits_for_all_configurations(&SyntheticModel {
        hidden_size: 96,
        intermediate_size: 160,
        num_attention_heads: 12,
        num_key_value_heads: 1,
        head_dim: 24,
        window: Some(40),
        linear_scaling: Some(2.0),
        untied: true,
        ..SyntheticModel::of(TensorType::Q4_0)
    });
}

#[test]
#[ignore = "the engine's full suites: make verify-engine-suites"]
fn a_model_with_a_key_head_for_each_query_head_gives_one_result() {
    assert_same_bits_for_all_configurations(&SyntheticModel {
        hidden_size: 64,
        num_attention_heads: 4,
        num_key_value_heads: 4,
        head_dim: 72,
        frequency_factors: true,
        ..SyntheticModel::of(TensorType::Q8_0)
    });
}
