//! Repositories in the shapes in which 15 popular model families are published, for a stand-in hub.
//!
//! The dimensions are those of the published models. The vocabularies and templates are small stand-ins, and the sizes of the
//! weights are approximate. Each KV size is written out from the architecture, so it shares no code with the product's estimate.

mod coding;
mod dense;
mod hybrid;
mod latent;
mod published;
mod tokenizer_files;
mod windowed;

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

pub use self::coding::coding_models;
pub use self::published::{PublishedRun, published_runs};
use self::tokenizer_files::{END_ID, START_ID};

/// Bytes of a megabyte, the unit in which the sizes of weights are given here.
const MB: u64 = 1_000_000;
/// A chat template that every tokenizer here can encode.
const TEMPLATE: &str = "{% for message in messages %}{{ message.role }}: {{ message.content }}{{ eos_token }}{% endfor %}\
    {% if add_generation_prompt %}assistant: {% endif %}";

/// A repository of a model family.
#[derive(Clone, Debug)]
pub struct Family {
    /// The family. One that is published in several shapes has a repository for each.
    pub name: &'static str,
    /// `OWNER/NAME` on Hugging Face.
    pub repo: &'static str,
    /// Whether its files can be read only with a token.
    pub is_gated: bool,
    /// The content of each file that has no weights, by path.
    pub small_files: BTreeMap<String, Vec<u8>>,
    /// The path and the size of each file with weights, including copies in other formats.
    pub weight_files: Vec<(String, u64)>,
    /// The size of the one set of weights that vLLM loads.
    pub weight_bytes: u64,
    /// The number of layers.
    pub layers: u32,
    /// The longest context in tokens.
    pub context: u32,
    /// The KV cache of one sequence of that length in vLLM, without the padding of pages.
    pub kv_bytes: u64,
}

/// Returns the repositories of all families.
#[must_use]
pub fn families() -> Vec<Family> {
    [dense::families(), windowed::families(), latent::families(), hybrid::families()].concat()
}

impl Family {
    fn new(name: &'static str, repo: &'static str, config: &Value) -> Self {
        let family = Self {
            name,
            repo,
            is_gated: false,
            small_files: BTreeMap::new(),
            weight_files: Vec::new(),
            weight_bytes: 0,
            layers: 0,
            context: 0,
            kv_bytes: 0,
        };

        let sampling = json!({"bos_token_id": START_ID, "eos_token_id": [END_ID], "do_sample": true, "temperature": 0.6, "top_p": 0.95});
        family
            .json("config.json", config)
            .json("generation_config.json", &sampling)
            .file("README.md", format!("# {repo}\n"))
            .file(".gitattributes", "*.safetensors filter=lfs diff=lfs merge=lfs -text\n")
    }

    fn gated(self) -> Self {
        Self { is_gated: true, ..self }
    }

    /// Sets what the product must find.
    fn expecting(self, layers: u32, context: u32, kv_bytes: u64) -> Self {
        Self { layers, context, kv_bytes, ..self }
    }

    fn file(mut self, path: &str, content: impl Into<Vec<u8>>) -> Self {
        self.small_files.insert(path.to_owned(), content.into());
        self
    }

    fn json(self, path: &str, content: &Value) -> Self {
        self.file(path, format!("{content:#}\n"))
    }

    /// Adds the chat template as a file of its own, as transformers 5 saves it.
    fn template_file(self) -> Self {
        self.file("chat_template.jinja", TEMPLATE)
    }

    /// Adds the chat template to `tokenizer_config.json`, as transformers 4 saved it.
    fn template_in_config(self) -> Self {
        const FILE: &str = "tokenizer_config.json";
        let config = self.small_files.get(FILE).and_then(|bytes| serde_json::from_slice(bytes).ok());
        let mut config: Value = config.unwrap_or_default();
        config["chat_template"] = TEMPLATE.into();
        self.json(FILE, &config)
    }

    /// Adds the weights in shards with the usual names.
    fn shards(self, count: u64, bytes: u64) -> Self {
        self.named_shards(count, bytes, |number| format!("model-{number:05}-of-{count:05}.safetensors"))
    }

    /// Adds the weights in shards, which are numbered from 1, and their index.
    fn named_shards(mut self, count: u64, bytes: u64, name: impl Fn(u64) -> String) -> Self {
        let tensor =
            |number| (format!("model.layers.{}.mlp.down_proj.weight", number - 1), name(number).into());
        let weight_map: Map<String, Value> = (1..=count).map(tensor).collect();
        self.weight_files.extend((1..=count).map(|number| (name(number), bytes / count)));
        self.weight_bytes = bytes / count * count;
        let index = json!({"metadata": {"total_size": self.weight_bytes}, "weight_map": weight_map});
        self.json("model.safetensors.index.json", &index)
    }

    /// Adds a second copy of the weights.
    fn copy(mut self, path: &str) -> Self {
        self.weight_files.push((path.to_owned(), self.weight_bytes));
        self
    }
}

/// Returns `layer_types` in which the last of every `period` layers has full attention.
fn interleaved(other: &'static str, period: usize, layers: usize) -> Vec<&'static str> {
    (1..=layers).map(|number| if number.is_multiple_of(period) { "full_attention" } else { other }).collect()
}
