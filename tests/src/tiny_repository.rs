//! Tiny models with random weights, in the form of repositories on Hugging Face.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

/// Its number of layers, each in a safetensors file of its own.
pub const TINY_LAYERS: usize = 4;
const HIDDEN: usize = 256;
const VOCABULARY: usize = 32;
const HEADS: usize = 4;
const EXPERTS: usize = 4;

/// Returns the files of a Llama model by their paths. Its tokens are the lower-case letters and the space.
#[must_use]
pub fn tiny_repository() -> BTreeMap<String, Vec<u8>> {
    repository(false, VOCABULARY)
}

/// Returns the Llama model with 64 tokens. SGLang pads a vocabulary to that size, and fails with adapters if a GPU gets only padding.
#[must_use]
pub fn tiny_repository_without_padding() -> BTreeMap<String, Vec<u8>> {
    repository(false, 64)
}

/// Returns a Qwen3 model of the same shape, in which each token uses two of four experts.
#[must_use]
pub fn tiny_repository_with_experts() -> BTreeMap<String, Vec<u8>> {
    repository(true, VOCABULARY)
}

/// Returns the files of a LoRA adapter of rank 8 for the first layer of a Llama model, with further keys in its configuration.
#[must_use]
pub fn tiny_adapter(hidden: usize, seed: u32, keys: &Value) -> BTreeMap<String, Vec<u8>> {
    let mut config =
        json!({ "peft_type": "LORA", "r": 8, "lora_alpha": 256, "target_modules": ["q_proj", "o_proj"] });
    keys.as_object().into_iter().flatten().for_each(|(key, value)| config[key] = value.clone());

    let modules = config["target_modules"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let tensors = modules.flat_map(|module| {
        [("A", vec![8, hidden]), ("B", vec![hidden, 8])].map(|(side, shape)| {
            (format!("base_model.model.model.layers.0.self_attn.{module}.lora_{side}.weight"), shape)
        })
    });

    let files = [
        ("adapter_config.json", config.to_string().into_bytes()),
        ("adapter_model.safetensors", safetensors(&tensors.collect::<Vec<_>>(), seed)),
    ];
    files.map(|(path, content)| (path.to_owned(), content)).into()
}

fn repository(has_experts: bool, vocabulary: usize) -> BTreeMap<String, Vec<u8>> {
    let mut config = json!({
        "architectures": ["LlamaForCausalLM"], "model_type": "llama", "num_hidden_layers": TINY_LAYERS, "hidden_size": HIDDEN,
        "intermediate_size": HIDDEN, "num_attention_heads": HEADS, "vocab_size": vocabulary, "max_position_embeddings": 16_384,
        "rms_norm_eps": 1e-5, "tie_word_embeddings": false,
    });

    if has_experts {
        let more = json!({
            "architectures": ["Qwen3MoeForCausalLM"], "model_type": "qwen3_moe", "num_experts": EXPERTS, "num_experts_per_tok": 2,
            "moe_intermediate_size": HIDDEN, "norm_topk_prob": true, "num_key_value_heads": HEADS, "head_dim": HIDDEN / HEADS,
        });
        more.as_object().into_iter().flatten().for_each(|(key, value)| config[key] = value.clone());
    }

    // The output layer is wider than the vocabulary, as Qwen's is.
    let vocab: Map<String, Value> = ('a'..='z')
        .chain(['Ġ'])
        .chain(('A'..).take(vocabulary - VOCABULARY))
        .zip(0..)
        .map(|(c, id)| (c.to_string(), json!(id)))
        .collect();

    let bytes =
        json!({ "type": "ByteLevel", "add_prefix_space": false, "trim_offsets": false, "use_regex": true });
    let tokenizer = json!({
        "added_tokens": [], "pre_tokenizer": bytes, "decoder": bytes, "model": { "type": "BPE", "vocab": vocab, "merges": [] },
    });

    let mut files = BTreeMap::new();
    let mut index = Map::new();
    for part in 0..=TINY_LAYERS {
        let path = format!("model-{part}.safetensors");
        let tensors = tensors(part, has_experts, vocabulary);
        index.extend(tensors.iter().map(|(name, _)| (name.clone(), json!(path))));
        files.insert(path, safetensors(&tensors, part as u32));
    }

    for (path, content) in [
        ("config.json", config),
        ("tokenizer.json", tokenizer),
        ("tokenizer_config.json", json!({ "chat_template": "{{ messages[0].content }}" })),
        ("model.safetensors.index.json", json!({ "weight_map": index })),
    ] {
        files.insert(path.to_owned(), content.to_string().into_bytes());
    }

    files
}

/// Returns the names and shapes of the tensors of a layer; after the last layer, those outside the layers.
fn tensors(layer: usize, has_experts: bool, vocabulary: usize) -> Vec<(String, Vec<usize>)> {
    if layer == TINY_LAYERS {
        let matrices = ["model.embed_tokens", "lm_head"].map(|name| (name, vec![vocabulary, HIDDEN]));
        let all = matrices.into_iter().chain([("model.norm", vec![HIDDEN])]);
        return all.map(|(name, shape)| (format!("{name}.weight"), shape)).collect();
    }

    let attention = ["q", "k", "v", "o"].map(|name| format!("self_attn.{name}_proj"));
    let mut mlps = vec!["mlp".to_owned()];
    let mut others = Vec::new();
    if has_experts {
        mlps = (0..EXPERTS).map(|expert| format!("mlp.experts.{expert}")).collect();
        others.extend(["q", "k"].map(|name| (format!("self_attn.{name}_norm"), vec![HIDDEN / HEADS])));
        others.push(("mlp.gate".to_owned(), vec![EXPERTS, HIDDEN]));
    }

    let mlp = mlps.iter().flat_map(|mlp| ["gate", "up", "down"].map(|name| format!("{mlp}.{name}_proj")));
    let matrices = attention.into_iter().chain(mlp).map(|name| (name, vec![HIDDEN, HIDDEN]));
    let norms = ["input", "post_attention"].map(|name| (format!("{name}_layernorm"), vec![HIDDEN]));
    matrices
        .chain(norms)
        .chain(others)
        .map(|(name, shape)| (format!("model.layers.{layer}.{name}.weight"), shape))
        .collect()
}

fn safetensors(tensors: &[(String, Vec<usize>)], mut random: u32) -> Vec<u8> {
    let mut header = Map::new();
    let mut data = Vec::new();
    for (name, shape) in tensors {
        let start = data.len();
        for _ in 0..shape.iter().product() {
            random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            let value =
                if shape.len() == 1 { 1.0 } else { (f32::from((random >> 24) as u8) - 127.5) / 1024.0 };
            data.extend(((value.to_bits() >> 16) as u16).to_le_bytes());
        }

        header.insert(
            name.clone(),
            json!({ "dtype": "BF16", "shape": shape, "data_offsets": [start, data.len()] }),
        );
    }

    [safetensors_header(&header.into()), data].concat()
}

/// Returns the header of a safetensors file, with its length.
#[must_use]
pub fn safetensors_header(tensors: &Value) -> Vec<u8> {
    let json = tensors.to_string();
    [&(json.len() as u64).to_le_bytes(), json.as_bytes()].concat()
}
