//! Tests of shapes: the ways in which files state layers, context and task, and files that describe no language model.

use helixflow_engine::gguf::GgufFile;
use helixflow_gguf_reference::GgufWriter;
use serde_json::{Value, json};

use super::*;

/// Bytes of a token in one layer of [`with`]: keys and values of 2 heads of 16.
const LAYER: u64 = 2 * 2 * 16 * 2;

fn folder(files: &[(&str, &str)]) -> Result<ModelShape, ShapeError> {
    ModelShape::from_folder(
        &files.iter().map(|(path, text)| ((*path).to_owned(), text.as_bytes().to_vec())).collect(),
    )
}

fn read(config: &Value) -> ModelShape {
    folder(&[("config.json", &config.to_string())]).expect("a shape")
}

/// Returns a small configuration with some other keys.
fn with(changes: &Value) -> Value {
    let mut config = json!({
        "num_hidden_layers": 4, "max_position_embeddings": 512, "hidden_size": 64, "num_attention_heads": 4,
        "num_key_value_heads": 2,
    });
    config.as_object_mut().expect("an object").extend(changes.as_object().expect("an object").clone());
    config
}

fn sizes(shape: &ModelShape) -> [u64; 4] {
    let KvProfile { per_token, per_window_token, window, per_sequence } = shape.kv;
    [per_token.0, per_window_token.0, window.into(), per_sequence.0]
}

#[test]
fn four_keys_are_enough() {
    let shape = read(
        &json!({"num_hidden_layers": 1, "max_position_embeddings": 512, "hidden_size": 32, "num_attention_heads": 1}),
    );

    let architecture = "other".to_owned();
    let kv = KvProfile::dense(Bytes(128));
    assert_eq!(
        shape,
        ModelShape {
            architecture,
            layers: 1,
            context: 512,
            task: ModelTask::Generate,
            kv,
            layout: shape.layout.clone(),
            notes: Vec::new()
        }
    );
}

#[test]
fn the_language_model_is_found_under_any_of_its_names() {
    let text = with(&json!({"architectures": ["NewForCausalLM"]}));
    for config in [
        json!({"text_config": text, "vision_config": {"num_hidden_layers": 9, "patch_size": 14}}),
        json!({"architectures": ["InternVLChatModel"], "llm_config": text, "text_config": null}),
        json!({"thinker_config": {"text_config": text}}),
        json!({"a_new_name": text}),
        json!({"n_layer": 4, "n_positions": 512.0, "n_embd": 64, "n_head": 4, "n_head_kv": 2, "head_dim": null}),
    ] {
        let shape = read(&config);
        assert_eq!((shape.layers, shape.context, shape.task), (4, 512, ModelTask::Generate), "{config}");
        assert_eq!(sizes(&shape), [4 * LAYER, 0, 0, 0], "{config}");
    }
}

#[test]
fn mistrals_own_configuration_is_read() {
    let params =
        r#"{"dim": 64, "n_layers": 4, "n_heads": 4, "n_kv_heads": 2, "sliding_window": [null, 8, 8, 8]}"#;
    let shape = folder(&[("params.json", params)]).expect("a shape");
    assert_eq!((shape.architecture.as_str(), shape.context), ("mistral", 128_000));
    assert_eq!(sizes(&shape), [LAYER, 3 * LAYER, 8, 0]);
}

#[test]
fn pythons_json_is_read_and_strings_are_left_alone() {
    let config = "\u{feff}".to_owned()
        + r#"{"a": "\"\\", "limit": [NaN, -Infinity, Infinity], "model_type": "NaN",
            "n_layer": 1, "n_positions": 8, "n_embd": 4, "n_head": 1}"#;
    assert_eq!(folder(&[("config.json", &config)]).expect("a shape").architecture, "NaN");
}

#[test]
fn the_context_is_the_one_that_vllm_derives() {
    for (changes, context) in [
        (json!({"seq_length": 256}), 256),
        (json!({"model_max_length": 4096}), 4096),
        (json!({"rope_scaling": {"type": "dynamic", "factor": 2}}), 1024),
        (json!({"rope_parameters": {"full_attention": {"rope_type": "linear", "factor": 4.0}}}), 2048),
        (json!({"rope_scaling": {"rope_type": "yarn", "factor": 4.0}}), 512),
        (json!({"model_type": "gemma3_text", "rope_scaling": {"rope_type": "linear", "factor": 8.0}}), 512),
        (json!({"model_type": "xlm-roberta", "max_position_embeddings": 514, "pad_token_id": 1}), 512),
    ] {
        assert_eq!(read(&with(&changes)).context, context, "{changes}");
    }
}

#[test]
fn what_is_assumed_is_noted_once() {
    for changes in [
        json!({"max_position_embeddings": null}),
        json!({"sliding_window": 8}),
        json!({"layer_types": ["novel_attention"]}),
    ] {
        let shape = read(&with(&changes));
        assert_eq!((shape.notes.len(), sizes(&shape)), (1, [4 * LAYER, 0, 0, 0]), "{changes}");
    }
}

#[test]
fn only_layers_with_a_window_stop_growing() {
    for (changes, windowed) in [
        (
            json!({"layer_types": ["sliding_attention", "full_attention", "chunked_attention", "sliding_attention"]}),
            3,
        ),
        (json!({"sliding_window_pattern": 2}), 2),
        (json!({"sliding_window_pattern": "LLLG"}), 3),
        (json!({"hybrid_layer_pattern": [0, 1, 1, 0]}), 2),
        (json!({"use_sliding_window": true, "max_window_layers": 3}), 1),
        (json!({"use_sliding_window": false, "max_window_layers": 3}), 0),
        (json!({"model_type": "mistral"}), 4),
        (json!({"sliding_window": null, "attention_chunk_size": 8, "no_rope_layers": [1, 1, 1, 0]}), 3),
        (json!({"sliding_window": null, "layer_types": ["sliding_attention"]}), 0),
    ] {
        let mut config = with(&changes);
        config.as_object_mut().expect("an object").entry("sliding_window").or_insert(8.into());
        let shape = read(&config);
        assert_eq!(shape.kv.sequence(100).0, ((4 - windowed) * 100 + windowed * 8) * LAYER, "{changes}");
        assert!(shape.notes.is_empty(), "{changes}");
    }
}

#[test]
fn layers_can_differ_in_their_heads() {
    let alternating = |mut changes: Value| {
        changes["sliding_window"] = 8.into();
        changes["sliding_window_pattern"] = 2.into();
        changes
    };

    for (changes, full, windowed) in [
        (alternating(json!({"global_head_dim": 64, "num_global_key_value_heads": 1})), 4 * LAYER, 2 * LAYER),
        (alternating(json!({"per_layer_config": {"01": {"head_dim": 32}}})), 3 * LAYER, 2 * LAYER),
        (alternating(json!({"num_kv_shared_layers": 2})), LAYER, LAYER),
        (alternating(json!({"swa_num_key_value_heads": 4})), 2 * LAYER, 4 * LAYER),
        (json!({"v_head_dim": 48}), 8 * LAYER, 0),
        (json!({"multi_query": true}), 2 * LAYER, 0),
        (
            json!({"block_configs": [{"attention": {"no_op": true}}, {"attention": {"n_heads_in_group": 4}}]}),
            LAYER,
            0,
        ),
        (json!({"kv_lora_rank": 512, "qk_rope_head_dim": 64, "index_head_dim": 128}), 4 * (1152 + 132), 0),
    ] {
        assert_eq!(sizes(&read(&with(&changes)))[..2], [full, windowed], "{changes}");
    }
}

#[test]
fn recurrent_layers_have_a_state_instead_of_a_cache() {
    let mamba = (128 * 3 + 128 * 16) * 2;
    let delta = json!({"kda_layers": [1, 2, 3], "head_dim": 8, "num_heads": 2});
    for (changes, attending, state) in [
        (json!({"attn_layer_period": 4, "attn_layer_offset": 2, "mamba_d_state": 16}), 1, 3 * mamba),
        (
            json!({"hybrid_override_pattern": "M*-E", "num_hidden_layers": null, "ssm_state_size": 16}),
            1,
            mamba,
        ),
        (json!({"mamba_d_state": 16}), 4, 4 * mamba),
        (json!({"state_size": 16, "num_attention_heads": null}), 0, 4 * mamba),
        (json!({"full_attn_idxs": [1, 3], "conv_L_cache": 3}), 2, 2 * 64 * 2 * 2),
        (json!({"linear_attn_config": delta}), 1, 3 * (48 * 3 * 2 + 2 * 8 * 8 * 4)),
    ] {
        assert_eq!(sizes(&read(&with(&changes))), [attending * LAYER, 0, 0, state], "{changes}");
    }
}

#[test]
fn kv_heads_are_divided_until_each_gpu_has_one_and_a_latent_cache_never_is() {
    let per_gpu = |changes: Value| {
        let splits = read(&with(&changes)).layout.expect("a layout").splits;
        splits
            .iter()
            .map(|split| (split.gpus, split.kv.per_token.0, split.kv_8bit.per_token.0))
            .collect::<Vec<_>>()
    };
    assert_eq!(per_gpu(json!({})), [(1, 4 * LAYER, 2 * LAYER), (2, 2 * LAYER, LAYER), (4, 2 * LAYER, LAYER)]);

    let latent = json!({"kv_lora_rank": 512, "qk_rope_head_dim": 64});
    assert_eq!(per_gpu(latent), [1, 2, 4].map(|gpus| (gpus, 4 * 1152, 4 * 576)));

    let sparse = json!({"kv_lora_rank": 512, "qk_rope_head_dim": 64, "index_head_dim": 128});
    assert_eq!(per_gpu(sparse)[2], (4, 4 * (1152 + 132), 4 * (656 + 132)));
}

#[test]
fn only_sizes_that_divide_the_heads_and_the_blocks_of_a_dense_model_are_possible() {
    let fp8 = json!({"weight_block_size": [128, 128]});
    for (changes, expected) in [
        (
            json!({"num_attention_heads": 28, "num_key_value_heads": 4, "intermediate_size": 18_944}),
            &[1, 2, 4][..],
        ),
        (json!({"num_attention_heads": 24, "num_key_value_heads": 8}), &[1, 2, 4, 8, 24]),
        (json!({"intermediate_size": 768, "quantization_config": fp8}), &[1, 2]),
        (json!({"intermediate_size": 768, "quantization_config": fp8, "num_experts": 8}), &[1, 2, 4]),
        (json!({"linear_num_key_heads": 2}), &[1, 2]),
    ] {
        let splits = read(&with(&changes)).layout.expect("a layout").splits;
        assert_eq!(splits.iter().map(|split| split.gpus).collect::<Vec<_>>(), expected, "{changes}");
    }
}

#[test]
fn the_task_follows_from_the_class_and_the_modules() {
    let pooling = r#"[{"type": "sentence_transformers.models.Pooling"}]"#;
    for (class, model_type, modules, expected) in [
        ("BertModel", "bert", pooling, (ModelTask::Embed, 256, false)),
        ("BertForMaskedLM", "bert", "[]", (ModelTask::Embed, 256, false)),
        ("BertForSequenceClassification", "bert", "[]", (ModelTask::Rerank, 384, false)),
        ("Qwen3ForCausalLM", "qwen3", pooling, (ModelTask::Embed, 256, true)),
        ("Qwen3Model", "qwen3", "[]", (ModelTask::Embed, 256, true)),
        ("Qwen3ForSequenceClassification", "qwen3", "[]", (ModelTask::Rerank, 512, true)),
        ("GPT2LMHeadModel", "gpt2", "[]", (ModelTask::Generate, 512, true)),
    ] {
        let shape = folder(&[
            ("config.json", &with(&json!({"architectures": [class], "model_type": model_type})).to_string()),
            ("modules.json", modules),
            ("sentence_bert_config.json", r#"{"max_seq_length": 256}"#),
            ("tokenizer_config.json", r#"{"model_max_length": 384}"#),
        ]);
        let shape = shape.expect("a shape");
        assert_eq!((shape.task, shape.context, shape.kv != KvProfile::default()), expected, "{class}");
    }
}

#[test]
fn what_is_not_a_language_model_is_refused_with_the_reason() {
    for (path, text, reason) in [
        ("README.md", "", "neither config.json"),
        ("adapter_config.json", "", "adapter"),
        ("model_index.json", "", "diffusion"),
        ("config.json", "<html>", "not valid JSON"),
        ("config.json", "[]", "`num_hidden_layers`"),
        ("config.json", r#"{"num_hidden_layers": -1}"#, "`num_hidden_layers`"),
        ("config.json", r#"{"num_hidden_layers": 4000000000}"#, "at most 1024"),
        (
            "config.json",
            r#"{"num_hidden_layers": 2, "hidden_size": 8, "n_head": 0}"#,
            "`num_attention_heads`",
        ),
        ("config.json", r#"{"num_hidden_layers": 2, "patch_size": 16}"#, "vision"),
        ("config.json", r#"{"num_mel_bins": 80, "is_encoder_decoder": true}"#, "audio"),
        ("config.json", r#"{"text_config": {"model_type": "clip_text_model"}}"#, "CLIP"),
        ("config.json", r#"{"num_layers": 6, "is_encoder_decoder": true}"#, "encoder-decoder"),
    ] {
        let message = folder(&[(path, text)]).expect_err("a refusal").to_string();
        assert!(message.contains(reason), "{text}: {message}");
    }
}

#[test]
fn no_value_of_a_key_causes_a_panic() {
    let keys = "max_position_embeddings hidden_size num_attention_heads num_key_value_heads head_dim kv_lora_rank \
        sliding_window sliding_window_pattern layer_types hybrid_override_pattern block_configs attn_layer_period \
        full_attention_interval num_kv_shared_layers compress_ratios compress_rates index_head_dim index_kpool \
        mamba_d_state conv_kernel per_layer_config rope_scaling pad_token_id architectures model_type text_config";
    let keys: Vec<&str> = keys.split_whitespace().collect();

    let values = json!([0, -1, 0.5, u64::MAX, 1e300, "", "é", [], [0], [u64::MAX], [[]], {}, true]);
    for value in values.as_array().expect("a list") {
        for (first, second) in keys.iter().flat_map(|first| keys.iter().map(move |second| (*first, *second)))
        {
            let config =
                with(&json!({"num_hidden_layers": 2, "sliding_window": 8, first: u64::MAX, second: value}));
            if let Ok(shape) = folder(&[("config.json", &config.to_string())]) {
                assert!(shape.context > 0 && ArchitectureName::new(shape.architecture).is_ok(), "{config}");
            }
        }
    }
}

/// Reads a file with these keys, each a number, a list of numbers or a boolean.
fn gguf(architecture: &str, keys: &Value) -> Result<ModelShape, ShapeError> {
    let mut writer = GgufWriter::new();
    writer.string("general.architecture", architecture);
    for (key, value) in keys.as_object().expect("an object") {
        let key = format!("{architecture}.{key}");
        match value {
            Value::Bool(flag) => writer.boolean(&key, *flag),
            Value::Array(_) => writer
                .signed_integers(&key, &serde_json::from_value::<Vec<i32>>(value.clone()).expect("numbers")),
            _ => writer.u32(&key, serde_json::from_value(value.clone()).expect("a number")),
        };
    }

    ModelShape::from_gguf(GgufFile::from_bytes(writer.to_bytes()).expect("a file").metadata())
}

fn gguf_sizes(architecture: &str, keys: &Value) -> [u64; 4] {
    sizes(&gguf(architecture, keys).expect("a shape"))
}

#[test]
fn gguf_windows_come_from_the_file_or_the_architecture() {
    let gpt_oss = json!({
        "block_count": 24, "context_length": 131_072, "attention.head_count": 64, "attention.head_count_kv": 8,
        "attention.key_length": 64, "attention.value_length": 64, "attention.sliding_window": 128,
    });
    assert_eq!(gguf_sizes("gpt-oss", &gpt_oss), [12 * 2048, 12 * 2048, 128 + 512, 0]);
    let unknown = gguf("tomorrow", &gpt_oss).expect("a shape");
    assert_eq!((sizes(&unknown), unknown.notes.len()), ([24 * 2048, 0, 0, 0], 1));

    let mut gemma = json!({
        "block_count": 60, "context_length": 262_144, "attention.head_count": 32,
        "attention.head_count_kv": ([16, 16, 16, 16, 16, 4].repeat(10)), "attention.sliding_window": 1024,
        "attention.sliding_window_pattern": ([1, 1, 1, 1, 1, 0].repeat(10)), "attention.key_length": 512,
        "attention.value_length": 512, "attention.key_length_swa": 256, "attention.value_length_swa": 256,
    });
    assert_eq!(gguf_sizes("gemma4", &gemma), [10 * 8192, 50 * 16_384, 1024 + 512, 0]);
    gemma["attention.shared_kv_layers"] = 30.into();
    assert_eq!(gguf_sizes("gemma4", &gemma)[..2], [5 * 8192, 25 * 16_384]);
}

#[test]
fn gguf_latent_attention_caches_only_keys() {
    let mut keys = json!({
        "block_count": 62, "nextn_predict_layers": 1, "context_length": 163_840, "attention.head_count": 128,
        "attention.head_count_kv": 1, "attention.key_length": 576, "attention.value_length": 512,
        "attention.key_length_mla": 192, "attention.kv_lora_rank": 512,
    });
    assert_eq!(gguf_sizes("deepseek2", &keys), [61 * 1152, 0, 0, 0]);
    keys["attention.indexer.key_length"] = 128.into();
    assert_eq!(gguf_sizes("glm-dsa", &keys)[0], 61 * (1152 + 256));

    let compressed = json!({
        "block_count": 3, "context_length": 4096, "attention.head_count": 64, "attention.head_count_kv": 1,
        "attention.key_length": 512, "attention.indexer.key_length": 128, "attention.sliding_window": 128,
        "attention.compress_ratios": [0, 4, 128],
    });
    assert_eq!(gguf_sizes("deepseek4", &compressed)[..2], [(1024 + 256) / 4 + 1024 / 128, 3 * 1024]);
}

#[test]
fn gguf_recurrent_layers_have_a_state() {
    let qwen = json!({
        "block_count": 64, "context_length": 262_144, "attention.head_count": 24, "attention.head_count_kv": 4,
        "attention.key_length": 256, "attention.value_length": 256, "full_attention_interval": 4, "ssm.conv_kernel": 4,
        "ssm.state_size": 128, "ssm.group_count": 16, "ssm.inner_size": 6144, "feed_forward_length": 17_408,
    });
    assert_eq!(gguf_sizes("qwen35", &qwen), [16 * 4096, 0, 0, 48 * (3 * 10_240 + 6144 * 128) * 4]);

    let nemotron = json!({
        "block_count": 5, "context_length": 262_144, "attention.head_count": 32, "attention.head_count_kv": [0, 0, 0, 2, 0],
        "feed_forward_length": [0, 1856, 0, 0, 1856], "attention.key_length": 128, "attention.value_length": 128,
        "ssm.conv_kernel": 4, "ssm.state_size": 128, "ssm.group_count": 8, "ssm.inner_size": 4096,
    });
    assert_eq!(gguf_sizes("nemotron_h_moe", &nemotron), [1024, 0, 0, 2 * (3 * 6144 + 4096 * 128) * 4]);
}

#[test]
fn the_task_of_a_gguf_file_follows_from_its_pooling() {
    let mut keys =
        json!({"block_count": 2, "context_length": 512, "embedding_length": 64, "attention.head_count": 4});
    let mut task = |key: &str, value: Value| {
        keys[key] = value;
        let shape = gguf("any", &keys).expect("a shape");
        (shape.task, shape.kv.per_token.0)
    };

    assert_eq!(task("pooling_type", 0.into()), (ModelTask::Generate, 512));
    assert_eq!(task("pooling_type", 3.into()), (ModelTask::Embed, 512));
    assert_eq!(task("attention.causal", false.into()), (ModelTask::Embed, 0));
    assert_eq!(task("pooling_type", 4.into()), (ModelTask::Rerank, 0));
}

#[test]
fn a_gguf_file_without_a_language_model_is_refused() {
    for (architecture, keys, reason) in [
        ("clip", json!({}), "mmproj"),
        ("flux", json!({}), "`flux.block_count`"),
        ("llama", json!({"block_count": u32::MAX}), "at most 1024"),
        ("llama", json!({"block_count": 1, "context_length": 8, "attention.head_count": 0}), "head_count"),
    ] {
        let message = gguf(architecture, &keys).expect_err("a refusal").to_string();
        assert!(message.contains(reason), "{message}");
    }
}

#[test]
fn layers_that_read_the_compressed_cache_of_another_have_none() {
    let config = serde_json::json!({
        "num_hidden_layers": 5, "num_attention_heads": 64, "head_dim": 512, "qk_rope_head_dim": 64, "index_head_dim": 128,
        "max_position_embeddings": 4096, "sliding_window": 128, "compress_ratios": [0, 2, 2, 1, 1], "kv_source_layer_ids": [1, 3],
    });
    let kv = ModelShape::from_folder(&[("config.json".to_owned(), config.to_string().into_bytes())].into())
        .unwrap()
        .kv;

    // An entry has 584 bytes, and the key of the indexer 132.
    assert_eq!((kv.per_token.0, kv.per_window_token.0), (716 / 2 + 716, 5 * 584));
}
