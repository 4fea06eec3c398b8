//! The properties of a model's files that decide whether an attached engine can load it, and who parses its answers.

use std::collections::BTreeMap;

/// The traits of a model in safetensors files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ModelTraits {
    /// The `architectures` of the model's configuration, such as `LlamaForCausalLM`.
    pub classes: Vec<String>,
    /// The classes that the configuration and the tokenizer take from the repository's code, by their names in `auto_map`.
    pub auto_map: BTreeMap<String, String>,
    /// Whether the model has a `tokenizer.json`, which needs no code.
    pub has_tokenizer_file: bool,
    /// Whether a node can render the model's chats.
    pub node_renders: bool,
    /// Whether a node can separate the model's reasoning from its answers.
    pub node_parses_reasoning: bool,
    /// Whether a node can parse the model's tool calls.
    pub node_parses_calls: bool,
    /// Whether the model takes images.
    pub takes_images: bool,
    /// Whether the model describes the format of its answers, so that an engine needs no parser for the family.
    pub has_response_template: bool,
    /// The bytes of the model's largest kinds of tensors, by their names with `N` in place of each index.
    pub tensor_bytes: BTreeMap<String, u64>,
    /// The pooling modes that the model asks for, by their names in sentence-transformers, such as `mean`. Empty if it names none.
    pub pooling: Vec<String>,
    /// The further modules of sentence-transformers that change the model's embeddings, such as `Dense`.
    pub embedding_modules: Vec<String>,
}
