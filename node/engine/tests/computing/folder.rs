//! Small models as transformers publishes them, each with the GGUF file that llama.cpp's converter would make of it.

use std::collections::BTreeMap;

use half::{bf16, f16};
use helixflow_base::Quantization;
use helixflow_engine::gguf::{GgufFile, TensorType};
use helixflow_engine::safetensors::{SafetensorsError, SafetensorsFile, SafetensorsModel};
use helixflow_gguf_reference::GgufWriter;
use serde_json::{Value, json};

use crate::synthetic::Numbers;

pub(crate) const HIDDEN: usize = 256;
/// Not a multiple of 256, so the down projection cannot be Q4_K.
pub(crate) const INNER: usize = 96;
pub(crate) const EXPERTS: usize = 5;
const HEADS: usize = 4;
const KV_HEADS: usize = 2;
pub(crate) const HEAD_DIM: usize = 16;
const VOCABULARY: usize = 203;
const CONTEXT: usize = 128;

/// A tensor with its names in both formats.
#[derive(Clone)]
pub(crate) struct Weight {
    pub(crate) name: String,
    pub(crate) gguf_name: String,
    pub(crate) shape: Vec<usize>,
    pub(crate) values: Vec<f32>,
}

/// The files of a model.
#[derive(Clone)]
pub(crate) struct Folder {
    pub(crate) architecture: &'static str,
    pub(crate) layers: u32,
    pub(crate) dtype: &'static str,
    pub(crate) json: BTreeMap<&'static str, Value>,
    pub(crate) weights: Vec<Weight>,
}

impl Folder {
    fn new(architecture: &'static str, layers: u32) -> Self {
        let config = json!({
            "model_type": architecture, "num_hidden_layers": layers, "hidden_size": HIDDEN, "intermediate_size": INNER,
            "num_attention_heads": HEADS, "max_position_embeddings": CONTEXT,
        });
        Self {
            architecture,
            layers,
            dtype: "BF16",
            json: [("config.json", config)].into(),
            weights: Vec::new(),
        }
    }

    /// Returns a model that generates, given GGUF's name of its architecture. Only that of Gemma 3 is tied.
    pub(crate) fn decoder(architecture: &'static str) -> Self {
        let is_gemma = architecture == "gemma3";
        let mut folder = Self::new(architecture, if is_gemma || architecture == "smollm3" { 6 } else { 2 })
            .with(&json!({ "num_key_value_heads": KV_HEADS, "head_dim": HEAD_DIM }));
        folder.add("model.embed_tokens", "token_embd", &[VOCABULARY, HIDDEN], false);

        for layer in 0..folder.layers {
            folder.decoder_layer(layer);
        }

        folder.add("model.norm", "output_norm", &[HIDDEN], false);
        if is_gemma {
            return folder.with(&json!({ "model_type": "gemma3_text", "query_pre_attn_scalar": HEAD_DIM, "sliding_window": 8 }));
        }

        folder.add("lm_head", "output", &[VOCABULARY, HIDDEN], false);
        folder
    }

    fn decoder_layer(&mut self, layer: u32) {
        let architecture = self.architecture;
        let queries = HEADS * HEAD_DIM;
        let keys = KV_HEADS * HEAD_DIM;

        let mut add = |name: &str, gguf: &str, shape: &[usize], has_bias| {
            self.add(
                &format!("model.layers.{layer}.{name}"),
                &format!("blk.{layer}.{gguf}"),
                shape,
                has_bias,
            );
        };
        add("input_layernorm", "attn_norm", &[HIDDEN], false);

        for (letter, rows) in [("q", queries), ("k", keys), ("v", keys)] {
            add(
                &format!("self_attn.{letter}_proj"),
                &format!("attn_{letter}"),
                &[rows, HIDDEN],
                architecture == "qwen2",
            );
        }

        add("self_attn.o_proj", "attn_output", &[HIDDEN, queries], false);
        let mut mlps = vec!["mlp".to_owned()];
        if architecture.ends_with("moe") {
            add("mlp.gate", "ffn_gate_inp", &[EXPERTS, HIDDEN], false);
            mlps = (0..EXPERTS).map(|expert| format!("mlp.experts.{expert}")).collect();
        }

        for mlp in mlps {
            add(&format!("{mlp}.gate_proj"), "ffn_gate", &[INNER, HIDDEN], false);
            add(&format!("{mlp}.up_proj"), "ffn_up", &[INNER, HIDDEN], false);
            add(&format!("{mlp}.down_proj"), "ffn_down", &[HIDDEN, INNER], false);
        }

        if ["qwen3", "qwen3moe", "gemma3"].contains(&architecture) {
            add("self_attn.q_norm", "attn_q_norm", &[HEAD_DIM], false);
            add("self_attn.k_norm", "attn_k_norm", &[HEAD_DIM], false);
        }

        if architecture == "gemma3" {
            add("post_attention_layernorm", "post_attention_norm", &[HIDDEN], false);
            add("pre_feedforward_layernorm", "ffn_norm", &[HIDDEN], false);
            add("post_feedforward_layernorm", "post_ffw_norm", &[HIDDEN], false);
        } else {
            add("post_attention_layernorm", "ffn_norm", &[HIDDEN], false);
        }
    }

    /// Returns a BERT with a pooler, which only cross-encoders use.
    pub(crate) fn bert() -> Self {
        let mut folder = Self::new("bert", 1);
        folder.add("embeddings.word_embeddings", "token_embd", &[VOCABULARY, HIDDEN], false);
        folder.add("embeddings.position_embeddings", "position_embd", &[CONTEXT, HIDDEN], false);
        folder.add("embeddings.token_type_embeddings", "token_types", &[2, HIDDEN], false);
        folder.add("embeddings.LayerNorm", "token_embd_norm", &[HIDDEN], true);

        for (name, gguf, shape) in [
            ("attention.self.query", "attn_q", &[HIDDEN, HIDDEN][..]),
            ("attention.self.key", "attn_k", &[HIDDEN, HIDDEN]),
            ("attention.self.value", "attn_v", &[HIDDEN, HIDDEN]),
            ("attention.output.dense", "attn_output", &[HIDDEN, HIDDEN]),
            ("attention.output.LayerNorm", "attn_output_norm", &[HIDDEN]),
            ("intermediate.dense", "ffn_up", &[INNER, HIDDEN]),
            ("output.dense", "ffn_down", &[HIDDEN, INNER]),
            ("output.LayerNorm", "layer_output_norm", &[HIDDEN]),
        ] {
            folder.add(&format!("encoder.layer.0.{name}"), &format!("blk.0.{gguf}"), shape, true);
        }

        folder.add("pooler.dense", "", &[HIDDEN, HIDDEN], true);
        folder
    }

    /// Adds a module with random weights that all three types hold exactly. GGUF has none whose name there is empty.
    pub(crate) fn add(&mut self, name: &str, gguf: &str, shape: &[usize], has_bias: bool) {
        let is_norm = shape.len() == 1 && self.architecture != "gemma3";
        let bias = has_bias.then_some(("bias", &shape[..1], 0.0));
        for (part, shape, middle) in [("weight", shape, f32::from(is_norm))].into_iter().chain(bias) {
            let mut numbers = Numbers(self.weights.len() as u64);
            let mut value = || bf16::from_f32(middle + (numbers.float() * 500.0).round() / 4096.0).to_f32();
            let values = (0..shape.iter().product()).map(|_| value()).collect();
            let name = format!("{name}.{part}");
            let gguf_name = format!("{gguf}.{part}");
            self.weights.push(Weight { name, gguf_name, shape: shape.to_vec(), values });
        }
    }

    /// Sets keys of `config.json`.
    pub(crate) fn with(mut self, keys: &Value) -> Self {
        let config = self.json.get_mut("config.json").unwrap().as_object_mut().unwrap();
        config.extend(keys.as_object().unwrap().clone());
        self
    }

    pub(crate) fn renamed(mut self, rename: impl Fn(&str) -> String) -> Self {
        self.weights.iter_mut().for_each(|weight| weight.name = rename(&weight.name));
        self
    }

    /// Concatenates the modules of each layer that have one of these names in GGUF. `stacked` divides the rows among so many experts.
    pub(crate) fn joined(mut self, parts: &[&str], name: &str, gguf: &str, stacked: Option<usize>) -> Self {
        for layer in 0..self.layers {
            let is_part = |weight: &mut Weight| {
                parts.iter().any(|part| weight.gguf_name == format!("blk.{layer}.{part}.weight"))
            };
            let parts: Vec<Weight> = self.weights.extract_if(.., is_part).collect();
            let rows = parts.iter().map(|part| part.shape[0]).sum::<usize>() / stacked.unwrap_or(1);
            self.weights.push(Weight {
                name: format!("model.layers.{layer}.{name}.weight"),
                gguf_name: format!("blk.{layer}.{gguf}.weight"),
                shape: stacked.into_iter().chain([rows, parts[0].shape[1]]).collect(),
                values: parts.into_iter().flat_map(|part| part.values).collect(),
            });
        }

        self
    }

    pub(crate) fn weight(&mut self, name: &str) -> &mut Vec<f32> {
        &mut self.weights.iter_mut().find(|weight| weight.name == name).unwrap().values
    }

    /// Returns the content of so many safetensors files, by their names.
    pub(crate) fn shards(&self, count: usize) -> BTreeMap<String, Vec<u8>> {
        let shard = |weights: &[Weight]| {
            let mut header = json!({ "__metadata__": { "format": "pt" } });
            let mut data = Vec::new();
            for Weight { name, shape, values, .. } in weights {
                let start = data.len();
                data.extend(encode(self.dtype, values));
                header[name] =
                    json!({ "dtype": self.dtype, "shape": shape, "data_offsets": [start, data.len()] });
            }

            [with_prefix(&header.to_string()), data].concat()
        };
        let shards = self.weights.chunks(self.weights.len().div_ceil(count)).map(shard);
        shards.enumerate().map(|(index, shard)| (format!("model-{index}.safetensors"), shard)).collect()
    }

    pub(crate) fn model(
        &self,
        files: Vec<SafetensorsFile>,
        quantization: Quantization,
    ) -> Result<SafetensorsModel, SafetensorsError> {
        let small =
            self.json.iter().map(|(name, value)| ((*name).to_owned(), value.to_string().into_bytes()));
        SafetensorsModel::new(&small.collect(), files, quantization)
    }

    /// Opens the model in so many files. They are deleted at once, which their maps outlive.
    pub(crate) fn open(&self, shards: usize, quantization: Quantization) -> SafetensorsModel {
        let open = |(name, content): (&String, &Vec<u8>)| {
            SafetensorsFile::open(name, temporary(content).path()).unwrap()
        };
        self.model(self.shards(shards).iter().map(open).collect(), quantization).unwrap()
    }

    /// Opens the model without any tensor data.
    pub(crate) fn headers(&self, quantization: Quantization) -> Result<SafetensorsModel, SafetensorsError> {
        self.model(headers(&self.shards(1)), quantization)
    }

    /// Returns the model in F32 as GGUF, with further metadata or tensors.
    pub(crate) fn gguf(&self, more: impl FnOnce(&mut GgufWriter) -> &mut GgufWriter) -> GgufFile {
        let mut writer = GgufWriter::new();
        let key = |name: &str| format!("{}.{name}", self.architecture);
        writer.string("general.architecture", self.architecture).u32(&key("block_count"), self.layers);
        writer
            .f32(&key("attention.layer_norm_rms_epsilon"), 1e-6)
            .f32(&key("attention.layer_norm_epsilon"), 1e-12);

        for (name, size) in [
            ("embedding_length", HIDDEN),
            ("feed_forward_length", INNER),
            ("context_length", CONTEXT),
            ("attention.head_count", HEADS),
            ("attention.head_count_kv", KV_HEADS),
            ("attention.key_length", HEAD_DIM),
        ] {
            writer.u32(&key(name), size as u32);
        }

        for weight in self.weights.iter().filter(|weight| !weight.gguf_name.starts_with('.')) {
            let dimensions: Vec<usize> = weight.shape.iter().rev().copied().collect();
            writer.tensor(
                &weight.gguf_name,
                TensorType::F32 as u32,
                &dimensions,
                &encode("F32", &self.converted(weight)),
            );
        }

        GgufFile::from_bytes(more(&mut writer).to_bytes()).unwrap()
    }

    /// The converter interleaves the halves of some families' query and key heads, and adds 1 to Gemma's norms.
    fn converted(&self, Weight { name, values, .. }: &Weight) -> Vec<f32> {
        match self.architecture {
            "gemma3" if name.ends_with("norm.weight") => values.iter().map(|value| value + 1.0).collect(),
            "llama" | "granite" | "granitemoe" | "smollm3"
                if name.contains("q_proj") || name.contains("k_proj") =>
            {
                let halves = values.chunks(HEAD_DIM * HIDDEN).map(|head| head.split_at(head.len() / 2));
                let pairs =
                    halves.flat_map(|(first, second)| first.chunks(HIDDEN).zip(second.chunks(HIDDEN)));
                pairs.flat_map(|(first, second)| [first, second].concat()).collect()
            }
            _ => values.clone(),
        }
    }
}

pub(crate) fn encode(dtype: &str, values: &[f32]) -> Vec<u8> {
    match dtype {
        "BF16" => values.iter().flat_map(|value| bf16::from_f32(*value).to_le_bytes()).collect(),
        "F32" => values.iter().flat_map(|value| value.to_le_bytes()).collect(),
        _ => values.iter().flat_map(|value| f16::from_f32(*value).to_le_bytes()).collect(),
    }
}

/// Returns a header with its length.
pub(crate) fn with_prefix(json: &str) -> Vec<u8> {
    [&(json.len() as u64).to_le_bytes(), json.as_bytes()].concat()
}

pub(crate) fn headers(shards: &BTreeMap<String, Vec<u8>>) -> Vec<SafetensorsFile> {
    shards
        .iter()
        .map(|(name, content)| SafetensorsFile::from_header(name, content, content.len() as u64).unwrap())
        .collect()
}

pub(crate) fn temporary(content: &[u8]) -> tempfile::NamedTempFile {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    std::io::Write::write_all(&mut file, content).unwrap();
    file
}
