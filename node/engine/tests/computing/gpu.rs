//! Tests that GPU results are bit-identical to the CPU's: on the emulated device, or on the GPU that
//! `HELIXFLOW_TEST_DEVICE` names (`cuda` or `hip`).

use helixflow_base::{LayerRange, Sampling, TokenId};
use helixflow_engine::compute::gpu::GpuModel;
use helixflow_engine::compute::{
    Batch, BatchRow, Compute, ComputeError, Input, Limits, LocalLayers, Output, OutputLayer, PageId,
    Pipeline, TokenDraw,
};
use helixflow_engine::gguf::{GgufFile, TensorType};
use helixflow_engine::sampling::{RandomKey, Sampler, SamplingContext};
use helixflow_gpu::{ComputeApi, DriverDevice, Emulation};

use crate::run::{bits, in_chunks, in_mixed_batches, last_of_prompt, load, options, row, step, tokens};
use crate::synthetic::{Numbers, SyntheticModel};

const ONE_LAYER: LayerRange = LayerRange { first: 0, end: 1 };

/// The GPU, or emulated devices of both vendors.
fn devices(seed: u64) -> Vec<ComputeApi> {
    let emulated = |is_amd| ComputeApi::Emulated(Emulation { is_amd, seed, omitted_barrier: None });
    std::env::var("HELIXFLOW_TEST_DEVICE")
        .map_or([false, true].map(emulated).into(), |name| vec![name.parse().unwrap()])
}

fn load_range(
    api: ComputeApi,
    file: &GgufFile,
    layers: LayerRange,
    output: OutputLayer,
    limits: Limits,
) -> GpuModel {
    GpuModel::load(Box::new(DriverDevice::open(api).unwrap()), file, layers, output, limits, &mut |_, _| {})
        .unwrap()
}

fn on(api: ComputeApi, file: &GgufFile) -> [GpuModel; 1] {
    [load_range(api, file, ONE_LAYER, OutputLayer::WithLastLayer, options().limits())]
}

/// Its values are padded, and the query heads of a KV head fill no whole number of blocks.
fn small() -> SyntheticModel {
    let usual = SyntheticModel::of(TensorType::Q4_1);
    SyntheticModel {
        num_hidden_layers: 1,
        hidden_size: 64,
        intermediate_size: 96,
        num_attention_heads: 12,
        num_key_value_heads: 2,
        head_dim: 24,
        ..usual
    }
}

/// Returns the logits of a sequence in batches that need each kernel for matrices.
fn in_batches(model: &mut [impl Compute]) -> Vec<u32> {
    let rows: Vec<_> =
        tokens(95).into_iter().enumerate().map(|(position, token)| row(0, position, token)).collect();
    [0..67, 67..68, 68..95].into_iter().flat_map(|batch| bits(&step(model, &rows[batch]))).collect()
}

#[test]
fn every_tensor_type_gives_the_bits_of_the_cpu() {
    let of = |kind| SyntheticModel {
        num_hidden_layers: 1,
        intermediate_size: 1280,
        num_attention_heads: 4,
        num_key_value_heads: 1,
        head_dim: 64,
        ..SyntheticModel::of(kind)
    };

    // Several chains in a norm, and more in a matrix than a block has warps.
    let wide = SyntheticModel {
        hidden_size: 4128,
        num_attention_heads: 4,
        num_key_value_heads: 1,
        head_dim: 8,
        vocab_size: 200,
        intermediate_size: 32,
        ..small()
    };

    let large_heads =
        SyntheticModel { num_attention_heads: 1, num_key_value_heads: 1, head_dim: 256, ..small() };
    for (seed, model) in (0..).zip(GpuModel::TENSOR_TYPES.map(of).into_iter().chain([wide, large_heads])) {
        let file = model.file();
        let expected = in_batches(&mut [load(&file, ONE_LAYER, &options())]);
        assert!(expected.iter().all(|logit| f32::from_bits(*logit).is_finite()));
        for api in devices(seed) {
            assert!(in_batches(&mut on(api, &file)) == expected, "{model:?} differs on {api:?}");
        }
    }
}

#[test]
#[ignore = "the engine's full suites: make verify-engine-suites"]
fn attention_gives_them_over_several_chains_through_windows_and_in_any_batch() {
    for (seed, window) in (0..).zip([None, Some(270), Some(20)]) {
        let file = SyntheticModel { window, frequency_factors: true, ..small() }.file();
        let tokens = tokens(310);
        let expected = bits(&in_chunks(&mut [load(&file, ONE_LAYER, &options())], &tokens, 100));
        for api in devices(seed) {
            let model = &mut on(api, &file);
            let vocab_size = small().vocab_size;
            assert!(bits(&in_chunks(model, &tokens, 127)) == expected, "{window:?} on {api:?}");
            assert!(expected.ends_with(&bits(&last_of_prompt(model, &tokens, 103))), "{window:?} on {api:?}");

            // With room for so few rows, attention is computed in parts.
            let limits = Limits { max_batched_tokens: 8, ..options().limits() };
            let model = &mut [load_range(api, &file, ONE_LAYER, OutputLayer::WithLastLayer, limits)];
            assert!(expected.starts_with(&bits(&in_mixed_batches(model, &tokens[..24], vocab_size))));
        }
    }
}

#[test]
#[ignore = "the engine's full suites: make verify-engine-suites"]
fn more_sizes_of_batches_than_graphs_are_kept_give_them() {
    let file =
        SyntheticModel { num_attention_heads: 4, num_key_value_heads: 1, head_dim: 8, ..small() }.file();
    let tokens = tokens(300);
    let cpu = &mut [load(&file, ONE_LAYER, &options())];
    let gpu = &mut on(devices(1)[0], &file);
    assert_eq!(last_of_prompt(cpu, &tokens, 100), last_of_prompt(gpu, &tokens, 100));

    let counts = [0, 1, 2, 3, 5, 9, 17, 33];
    for (end, distance) in [(70, 1), (70, 2), (300, 1), (300, 2), (70, 1)] {
        for (count, with_logits) in counts
            .into_iter()
            .flat_map(|all| counts.map(|some| (all, some)))
            .filter(|(all, some)| some <= all)
        {
            let positions = (end - count * distance..end).step_by(distance).enumerate();
            let rows: Vec<_> = positions
                .map(|(index, at)| BatchRow { logits: index < with_logits, ..row(0, at, tokens[at]) })
                .collect();
            assert_eq!(bits(&step(gpu, &rows)), bits(&step(cpu, &rows)));
        }
    }
}

/// Activations of every size, among them those that vanish or overflow.
#[test]
fn any_activations_give_them() {
    let file = SyntheticModel { num_hidden_layers: 3, ..small() }.file();
    let numbers = &mut Numbers(1);
    let sizes = (-150..130).step_by(3).map(|exponent| 2_f64.powi(exponent) as f32).chain([f32::NAN]);
    let hidden: Vec<f32> = sizes.flat_map(|size| [size; 64]).map(|size| size * numbers.float()).collect();
    let rows = Vec::from_iter((0..hidden.len() / 64).map(|position| row(0, position, 0)));
    let middle = LayerRange { first: 1, end: 2 };

    let compute = |model: &mut dyn Compute| {
        let batch = Batch { rows: &rows, tables: &[&[PageId(3), PageId(1)]] };
        let mut output = Output::default();
        model.forward(&batch, Input::Hidden(&hidden), &mut output).map(|()| bits(&output.hidden))
    };

    let expected = compute(&mut load(&file, middle, &options())).unwrap();
    assert!(
        expected.iter().filter(|value| f32::from_bits(**value).is_finite()).count() > expected.len() * 9 / 10
    );

    for api in devices(1) {
        assert!(
            compute(&mut load_range(api, &file, middle, OutputLayer::Elsewhere, options().limits())).unwrap()
                == expected
        );
    }
}

#[test]
fn layers_on_several_devices_give_them() {
    let file = SyntheticModel { num_hidden_layers: 3, ..small() }.file();
    let rows = [row(0, 0, 5), BatchRow { logits: false, ..row(0, 1, 6) }, row(0, 2, 7)];
    let expected = step(&mut [load(&file, LayerRange { first: 0, end: 3 }, &options())], &rows);
    let range = |first| -> Box<dyn LocalLayers> {
        let output = if first == 0 { OutputLayer::Here } else { OutputLayer::Elsewhere };
        Box::new(load_range(
            devices(1)[0],
            &file,
            LayerRange { first, end: first + 1 },
            output,
            options().limits(),
        ))
    };

    let mut model = Pipeline::join((0..3).map(range).collect()).unwrap();
    let mut output = Output::default();
    model.forward(&Batch { rows: &rows, tables: &[&[PageId(0)]] }, Input::Tokens, &mut output).unwrap();
    model.logits(&output.hidden.clone(), &mut output).unwrap();
    assert_eq!(bits(&output.logits), bits(&expected));

    let outside =
        model.forward(&Batch { rows: &rows, tables: &[&[PageId(1000)]] }, Input::Tokens, &mut output);
    assert!(matches!(outside, Err(ComputeError::InvalidRow { .. })));
}

/// Returns whether the device gives the sampler's tokens, and the CPU's logits for every fifth row.
fn chooses_as_the_cpu(api: ComputeApi, model: &SyntheticModel, count: usize) -> bool {
    let file = model.file();
    let mut output = Output::default();
    let rows: Vec<_> =
        tokens(count).into_iter().enumerate().map(|(position, token)| row(0, position, token)).collect();
    let mut draws = Vec::new();
    let mut tokens = Vec::<Option<TokenId>>::new();
    let mut logits = Vec::new();

    for (index, row) in
        step(&mut [load(&file, ONE_LAYER, &options())], &rows).chunks(model.vocab_size).enumerate()
    {
        let temperature = [1.0, 0.3, 0.0, 1e-3][index % 4];
        let min_p = [0.0, 0.2, 0.0][index % 3];
        let sampling = &Sampling { temperature, min_p, ..Sampling::default() };
        let random_key = RandomKey { seed: 1, choice: 0, index: index as u32 };
        let context = SamplingContext {
            sampling,
            earlier: &Default::default(),
            masked: &[],
            allowed: None,
            random_key,
        };

        let is_chosen = index % 5 < 4;
        draws.push(is_chosen.then_some(TokenDraw { uniform: random_key.uniform(), temperature, min_p }));
        tokens.push(is_chosen.then(|| Sampler::default().sample(row, &context).unwrap().token));
        logits.extend(row.iter().filter(|_| !is_chosen));
    }

    let [mut model] = on(api, &file);
    model.begin(&Batch { rows: &rows, tables: &[&[PageId(0), PageId(1)]] }, &draws, &mut output).unwrap();
    model.finish(&mut output).unwrap();
    output.tokens == tokens && bits(&output.logits) == bits(&logits)
}

#[test]
#[ignore = "the engine's full suites: make verify-engine-suites"]
fn the_gpu_chooses_the_tokens_of_the_sampler() {
    for api in devices(1) {
        assert!(chooses_as_the_cpu(api, &SyntheticModel { vocab_size: 70_003, ..small() }, 64), "{api:?}");
    }
}

#[test]
#[ignore = "the engine's full suites: make verify-engine-suites"]
fn each_omitted_barrier_changes_the_results() {
    let model = SyntheticModel { intermediate_size: 6176, vocab_size: 20_000, ..small() };
    assert_eq!(Emulation::barriers(), 9);

    for is_amd in [false, true] {
        for omitted_barrier in (0..Emulation::barriers()).map(Some).chain([None]) {
            let is_exact = |seed| {
                chooses_as_the_cpu(
                    ComputeApi::Emulated(Emulation { is_amd, seed, omitted_barrier }),
                    &model,
                    5,
                )
            };
            assert_eq!((0..4).all(is_exact), omitted_barrier.is_none(), "{omitted_barrier:?}, AMD: {is_amd}");
        }
    }
}

#[test]
fn a_model_without_kernels_is_refused_by_name() {
    let refusal = |model: SyntheticModel| GpuModel::check(&model.file()).err().map(|error| error.to_string());
    for kind in TensorType::ALL {
        let named = refusal(SyntheticModel::of(kind)).map(|error| error.contains(&kind.to_string()));
        assert_eq!(named, (!GpuModel::TENSOR_TYPES.contains(&kind)).then_some(true), "{kind}");
    }

    let error = refusal(SyntheticModel::with_experts(TensorType::Q8_0)).unwrap();
    assert!(error.contains("the experts of granitemoe"), "{error}");
}
