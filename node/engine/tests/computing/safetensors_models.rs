//! Tests of models in safetensors: they compute what their GGUF files do, however they are stored, split or quantized.

use std::f64::consts::TAU;

use helixflow_base::{LayerRange, ModelTask, Quantization, TokenId};
use helixflow_engine::KernelSet;
use helixflow_engine::compute::cpu::{CpuModel, Encoder};
use helixflow_engine::compute::{Hyperparameters, LocalLayers, Output, OutputLayer};
use helixflow_engine::gguf::TensorType;
use helixflow_engine::tensors::TensorSource;
use helixflow_gguf_reference::dequantize;
use serde_json::{Value, json};

use crate::encoder::text;
use crate::folder::{Folder, HEAD_DIM, HIDDEN, encode, headers, temporary};
use crate::golden::hash;
use crate::run::{bits, in_chunks, load, options, output_of_step, row, tokens};

const UP: &str = "model.layers.1.mlp.up_proj.weight";
const UP_IN_ENGINE: &str = "blk.1.ffn_up.weight";

pub(crate) fn logits(source: &dyn TensorSource) -> Vec<u32> {
    let layers = CpuModel::check(source).unwrap().all_layers();
    bits(&in_chunks(&mut [load(source, layers, &options())], &tokens(20), 20))
}

pub(crate) fn unquantized(folder: &Folder) -> Vec<u32> {
    logits(&folder.open(1, Quantization::None))
}

fn encoded(source: &dyn TensorSource, text: &[TokenId]) -> Vec<f32> {
    Encoder::load(source, 1, KernelSet::best(), &mut |_, _| {}).unwrap().embed(&[text]).unwrap().concat()
}

fn with_pooling(mut folder: Folder, pooling: Value) -> Folder {
    let module =
        |path, class| json!({ "path": path, "type": format!("sentence_transformers.models.{class}") });
    folder.json.insert("modules.json", json!([module("", "Transformer"), module("1_Pooling", "Pooling")]));
    folder.json.insert("1_Pooling/config.json", pooling);
    folder
}

#[test]
fn each_architecture_gives_the_logits_of_its_gguf_file_in_each_type_and_in_shards() {
    for architecture in ["llama", "qwen2", "qwen3"] {
        let folder = Folder::decoder(architecture);
        let expected = logits(&folder.gguf(|writer| writer));
        for (dtype, shards) in [("BF16", 1), ("F16", 3), ("F32", 2)] {
            let model = Folder { dtype, ..folder.clone() }.open(shards, Quantization::None);
            assert!(logits(&model) == expected, "{architecture} {dtype}");
        }
    }
}

#[test]
fn gemma_gives_the_logits_of_its_gguf_file_in_each_published_form() {
    let folder = Folder::decoder("gemma3");
    let expected = logits(&folder.gguf(|writer| {
        writer.u32("gemma3.attention.sliding_window", 8).f32("gemma3.rope.freq_base", 1e6);
        writer.string("gemma3.rope.scaling.type", "linear").f32("gemma3.rope.scaling.factor", 8.0)
    }));

    let linear = json!({ "rope_type": "linear", "factor": 8.0 });
    let old = folder.clone().with(&json!({ "rope_scaling": linear }));
    assert!(unquantized(&old) == expected);

    let mut layer_types = ["sliding_attention"; 6];
    layer_types[5] = "full_attention";
    let parameters = json!({ "full_attention": linear, "sliding_attention": { "rope_theta": 10_000 } });
    assert!(
        unquantized(&folder.with(&json!({ "rope_parameters": parameters, "layer_types": layer_types })))
            == expected
    );

    for prefix in ["language_model.model.", "model.language_model."] {
        let mut multimodal = old.clone().renamed(|name| name.replace("model.", prefix));
        multimodal.add("vision_tower.vision_model.post_layernorm", "", &[8], true);
        let config = json!({ "model_type": "gemma3", "text_config": old.json["config.json"] });
        multimodal.json.insert("config.json", config);
        assert!(unquantized(&multimodal) == expected, "{prefix}");
    }
}

#[test]
fn llama_3_scaling_gives_the_logits_of_the_factors_in_a_gguf_file() {
    let factor = |pair: usize| match TAU * 500_f64.powf(2.0 * pair as f64 / HEAD_DIM as f64) {
        ..16.0 => 1.0,
        64.0.. => 8.0,
        wavelength => {
            let smooth = (64.0 / wavelength - 1.0) / 3.0;
            (1.0 / ((1.0 - smooth) / 8.0 + smooth)) as f32
        }
    };

    let factors = encode("F32", &Vec::from_iter((0..HEAD_DIM / 2).map(factor)));
    let folder = Folder::decoder("llama");
    let expected = logits(&folder.gguf(|writer| {
        writer.f32("llama.rope.freq_base", 500.0).tensor(
            "rope_freqs.weight",
            TensorType::F32 as u32,
            &[HEAD_DIM / 2],
            &factors,
        )
    }));

    let mut rope = json!({
        "rope_type": "llama3", "factor": 8, "low_freq_factor": 1, "high_freq_factor": 4, "original_max_position_embeddings": 64,
    });
    assert!(
        unquantized(&folder.clone().with(&json!({ "rope_theta": 500, "rope_scaling": rope }))) == expected
    );

    rope["rope_theta"] = 500.into();
    assert!(unquantized(&folder.with(&json!({ "rope_parameters": rope }))) == expected);
}

#[test]
fn a_sliding_window_applies_where_transformers_applies_it() {
    for (architecture, switch) in [
        ("llama", json!({ "model_type": "mistral" })),
        ("qwen2", json!({ "use_sliding_window": true, "max_window_layers": 0 })),
    ] {
        let folder = Folder::decoder(architecture).with(&json!({ "sliding_window": 4 }));
        assert!(unquantized(&folder) == logits(&folder.gguf(|writer| writer)));
        let windowed =
            folder.gguf(|writer| writer.u32(&format!("{architecture}.attention.sliding_window"), 4));
        assert!(unquantized(&folder.with(&switch)) == logits(&windowed), "{architecture}");
    }
}

#[test]
fn a_tied_model_uses_its_embedding_as_output_layer() {
    let tied = Folder::decoder("qwen3").with(&json!({ "tie_word_embeddings": true }));
    let mut without = tied.clone();
    without.weights.pop();
    assert!(unquantized(&tied) == logits(&without.gguf(|writer| writer)));

    let error =
        without.with(&json!({ "tie_word_embeddings": false })).headers(Quantization::None).unwrap_err();
    assert!(error.to_string().contains("lm_head.weight"), "{error}");
}

#[test]
fn shards_that_have_only_their_byte_ranges_give_the_logits_of_the_whole_model() {
    let folder = Folder::decoder("qwen2");
    let shards = folder.shards(3);
    let mut fetched = 0;
    let mut stages = [(0, OutputLayer::Here), (1, OutputLayer::Elsewhere)].map(|(first, output)| {
        let layers = LayerRange { first, end: first + 1 };
        let mut files = headers(&shards);
        let ranges = folder.model(headers(&shards), Quantization::Q8_0).unwrap().byte_ranges(layers);
        assert!(ranges.len() <= 3, "{ranges:?}");

        for (name, range) in ranges {
            let chunk = temporary(&shards[&name][range.start as usize..range.end as usize]);
            fetched += range.end - range.start;
            files
                .iter_mut()
                .find(|file| file.name() == name)
                .unwrap()
                .add_chunk(range, chunk.path())
                .unwrap();
        }

        let model = folder.model(files, Quantization::Q8_0).unwrap();
        let all = CpuModel::load(&model, LayerRange { first: 0, end: 2 }, &options(), &mut |_, _| {});
        assert!(all.err().unwrap().to_string().contains("has not been fetched"));

        CpuModel::load_with(&model, layers, output, &options(), &mut |_, _| {}).unwrap()
    });

    assert_eq!(fetched, folder.weights.iter().map(|weight| 2 * weight.values.len() as u64).sum::<u64>());

    let rows: Vec<_> =
        tokens(20).into_iter().enumerate().map(|(position, token)| row(0, position, token)).collect();
    let hidden = output_of_step(&mut stages, &rows).hidden;
    let mut output = Output::default();
    stages[0].logits(&hidden, &mut output).unwrap();
    assert!(bits(&output.logits) == logits(&folder.open(1, Quantization::Q8_0)));
}

#[test]
fn quantized_weights_are_close_to_the_stored_ones_and_have_the_golden_bits() {
    // If a hash must change, increase `ARITHMETIC_REVISION`.
    let expected = [(TensorType::Q8_0, 0xae68_d312_fa10_9998), (TensorType::Q4K, 0xa7a2_3670_7cca_b7ca)];
    let mut folder = Folder::decoder("llama");
    let weights = folder.weight("model.embed_tokens.weight");
    weights[..256].fill(0.0);
    weights[256..512].fill(-0.125);
    weights[512..768].iter_mut().for_each(|weight| *weight = weight.abs());

    let weights = weights.clone();
    let found = [(Quantization::Q8_0, 0.004), (Quantization::Q4K, 0.065)].map(|(quantization, limit)| {
        let model = folder.open(1, quantization);
        let kind = model.loaded_type("token_embd.weight").unwrap();
        let bytes = model.read("token_embd.weight", kind).unwrap();
        let mut values = vec![0.0; weights.len()];
        dequantize(kind as u32, &bytes, &mut values);

        let error: f32 = values.iter().zip(&weights).map(|(value, weight)| (value - weight).powi(2)).sum();
        let error = (error / weights.iter().map(|weight| weight * weight).sum::<f32>()).sqrt();
        assert!(error < limit, "{kind}: {error}");

        (kind, hash(&Vec::from_iter(bytes.iter().map(|byte| u32::from(*byte)))))
    });
    assert_eq!(found, expected, "{found:#018x?}");
}

#[test]
fn types_and_memory_follow_from_the_headers() {
    let folder = Folder::decoder("llama");
    let model = folder.headers(Quantization::Q4K).unwrap();
    let kinds = [UP_IN_ENGINE, "blk.1.ffn_down.weight", "output.weight"]
        .map(|name| model.describe(name).unwrap().kind);
    assert_eq!(kinds, [TensorType::Q4K, TensorType::Q8_0, TensorType::Q8_0]);

    let encoder = Folder { dtype: "F32", ..Folder::bert() }.headers(Quantization::default()).unwrap();
    let kinds = ["token_embd.weight", "position_embd.weight", "blk.0.attn_q.weight"]
        .map(|name| encoder.describe(name).unwrap().kind);
    assert_eq!(kinds, [TensorType::Q8_0, TensorType::F32, TensorType::F16]);
    assert_eq!(model.outside_layers_bytes().0, 203 * (144 + 8 * 34) + 4 * 256);

    for quantization in Quantization::ALL {
        let model = folder.headers(quantization).unwrap();
        let mut packed = 0;
        let layers = CpuModel::check(&model).unwrap().all_layers();
        CpuModel::load(&folder.open(1, quantization), layers, &options(), &mut |_, total| packed = total)
            .unwrap();
        assert!(model.weight_bytes().0.abs_diff(packed) < packed / 50, "{quantization:?}");
    }
}

#[test]
fn bf16_weights_outside_the_range_of_f16_become_f32() {
    for (factor, kind) in [(1.0, TensorType::F16), (1e6, TensorType::F32), (1e-6, TensorType::F32)] {
        let mut folder = Folder::decoder("llama");
        folder.weight(UP).iter_mut().for_each(|weight| *weight *= factor);
        assert_eq!(folder.open(1, Quantization::None).loaded_type(UP_IN_ENGINE).unwrap(), kind);
    }
}

#[test]
fn a_weight_that_is_not_finite_is_refused_by_name() {
    let mut folder = Folder::decoder("llama");
    for (dtype, value) in [("BF16", f32::NAN), ("F16", f32::INFINITY), ("F32", f32::NEG_INFINITY)] {
        folder.dtype = dtype;
        folder.weight(UP)[1000] = value;

        for quantization in Quantization::ALL {
            let model = folder.open(1, quantization);
            let layers = Hyperparameters::read(&model).unwrap().all_layers();
            let error = CpuModel::load(&model, layers, &options(), &mut |_, _| {}).err().unwrap().to_string();
            assert!(error.contains(UP) && error.contains("not finite"), "{error}");
        }
    }
}

#[test]
fn what_the_engine_does_not_compute_is_refused_with_the_cause() {
    let llama = Folder::decoder("llama");
    let bert = Folder::bert();
    let mut dense = bert.clone();
    dense
        .json
        .insert("modules.json", json!([{ "path": "2_Dense", "type": "sentence_transformers.models.Dense" }]));

    let mut short = llama.clone();
    short.weights.retain(|weight| weight.name != UP);
    let changed = |folder: &Folder, keys| folder.clone().with(&keys);
    for (folder, cause) in [
        (changed(&llama, json!({ "model_type": "mixtral" })), "mixtral"),
        (changed(&llama, json!({ "quantization_config": { "quant_method": "fp8" } })), "quantization_config"),
        (changed(&llama, json!({ "rope_scaling": { "type": "yarn", "factor": 4 } })), "yarn"),
        (changed(&llama, json!({ "partial_rotary_factor": 0.5 })), "partial_rotary_factor"),
        (changed(&llama, json!({ "hidden_act": "relu" })), "relu"),
        (changed(&llama, json!({ "architectures": ["LlamaForSequenceClassification"] })), "Classification"),
        (changed(&llama, json!({ "intermediate_size": 128 })), "model.layers.0.mlp.gate_proj.weight"),
        (changed(&Folder::decoder("qwen2"), json!({ "model_type": "llama" })), "k_proj.bias"),
        (with_pooling(llama.clone(), json!({})), "sentence-transformers"),
        (Folder { dtype: "I16", ..llama }, "I16"),
        (short, "layers.1.mlp.up_proj.weight"),
        (changed(&bert, json!({ "position_embedding_type": "alibi" })), "alibi"),
        (changed(&bert, json!({ "architectures": ["BertForSequenceClassification"] })), "one label"),
        (with_pooling(bert, json!({ "pooling_mode": "weightedmean" })), "weightedmean"),
        (dense, "Dense"),
    ] {
        let error =
            folder.headers(Quantization::Q8_0).map_err(Into::into).and_then(|model| CpuModel::check(&model));
        let error = error.expect_err(cause).to_string();
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn bert_gives_the_embeddings_of_its_gguf_file_with_the_pooling_of_sentence_transformers() {
    let folder = Folder::bert();
    let text = text(30, 0);
    let old_name = |name: &str| {
        format!("bert.{name}").replace("Norm.weight", "Norm.gamma").replace("Norm.bias", "Norm.beta")
    };
    for (published, pooling) in [
        (folder.clone().renamed(old_name), 1),
        (
            with_pooling(
                folder.clone(),
                json!({ "pooling_mode_cls_token": true, "pooling_mode_mean_tokens": false }),
            ),
            2,
        ),
        (with_pooling(folder.clone(), json!({ "pooling_mode": "lasttoken" })), 3),
    ] {
        let expected = encoded(&folder.gguf(|writer| writer.u32("bert.pooling_type", pooling)), &text);
        assert_eq!(encoded(&published.open(1, Quantization::None), &text), expected);
        let quantized = encoded(&published.open(1, Quantization::default()), &text);
        assert!(quantized.iter().zip(expected).map(|(left, right)| left * right).sum::<f32>() > 0.9999);
    }

    let mut limited = folder;
    limited.json.insert("sentence_bert_config.json", json!({ "max_seq_length": 100 }));
    let parameters = Encoder::check(&limited.headers(Quantization::Q8_0).unwrap()).unwrap();
    assert_eq!((parameters.task, parameters.context), (ModelTask::Embed, 100));
}

#[test]
fn a_cross_encoder_gives_the_logit_of_a_pair_whose_second_text_has_its_own_type() {
    let mut folder = Folder::bert();
    // With this norm, the first row can be restored from an embedding: its length is the root of its size.
    folder.weight("encoder.layer.0.output.LayerNorm.weight").fill(1.0);
    folder.weight("encoder.layer.0.output.LayerNorm.bias").fill(0.0);
    let mut plain = with_pooling(Folder { dtype: "F32", ..folder.clone() }, json!({ "pooling_mode": "cls" }));
    let types = plain.weight("embeddings.token_type_embeddings.weight").clone();
    for (index, value) in
        plain.weight("embeddings.position_embeddings.weight").iter_mut().enumerate().skip(4 * HIDDEN)
    {
        *value += types[HIDDEN + index % HIDDEN] - types[index % HIDDEN];
    }
    let pair = [1, 10, 11, 2, 12, 13, 14, 2].map(TokenId);
    let first: Vec<f32> =
        encoded(&plain.open(1, Quantization::None), &pair).iter().map(|value| value * 16.0).collect();

    folder.add("classifier", "", &[1, HIDDEN], true);
    let mut linear = |name: &str, input: &[f32]| -> Vec<f32> {
        let bias = folder.weight(&format!("{name}.bias")).clone();
        let rows = folder.weight(&format!("{name}.weight")).chunks(HIDDEN).zip(bias);
        rows.map(|(row, bias)| {
            bias + row.iter().zip(input).map(|(weight, value)| weight * value).sum::<f32>()
        })
        .collect()
    };
    let pooled: Vec<f32> = linear("pooler.dense", &first).into_iter().map(f32::tanh).collect();
    let expected = linear("classifier", &pooled)[0];
    let folder = folder
        .with(&json!({ "architectures": ["BertForSequenceClassification"], "id2label": { "0": "LABEL_0" } }));
    let model = folder.open(1, Quantization::None);
    assert_eq!(Encoder::check(&model).unwrap().task, ModelTask::Rerank);
    let [logit] = encoded(&model, &pair)[..] else { panic!("not one element") };
    assert!((logit - expected).abs() < 1e-3, "{logit} is not {expected}");
}
