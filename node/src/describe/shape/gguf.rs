//! The shape of a GGUF model of any architecture, with the cache that llama-server allocates for it: 16 bits for keys and
//! values, and 32 bits for recurrent states.

use std::num::Saturating;

use helixflow_engine::gguf::Metadata;
use helixflow_model::{KvProfile, ModelTask};

use super::{
    CacheSize, FLOAT, HALF, ModelShape, ShapeError, Size, checked_layers, ends_period, tokens, valid_name,
};

/// The architectures whose files do not say which layers use the window: all but the last of every so many.
const WINDOW_PERIODS: [(&str, u64); 8] = [
    ("cohere2", 4),
    ("exaone4", 4),
    ("gemma2", 2),
    ("gemma3", 6),
    ("gemma3n", 5),
    ("gpt-oss", 2),
    ("llama4", 4),
    ("olmo2", 4),
];
/// The chunk of Llama 4, which its files do not state.
const LLAMA_4_CHUNK: u64 = 8192;
/// llama-server's default `--ubatch-size`. The cache of a window has room for one such batch.
const MICRO_BATCH: u64 = 512;
/// The `pooling_type` of a reranker. 0 is none, and the others give embeddings.
const RANK_POOLING: u64 = 4;

impl ModelShape {
    /// Reads the shape of a GGUF model. For a split model, pass the metadata of its first file.
    pub(crate) fn from_gguf(metadata: Metadata<'_>) -> Result<Self, ShapeError> {
        let architecture = metadata
            .string("general.architecture")
            .map_err(|_| missing("general.architecture".to_owned()))?;

        if metadata.string("general.type").is_ok_and(|kind| kind == "adapter") {
            return Err(ShapeError::Adapter);
        }
        if architecture == "clip" {
            return Err(ShapeError::Unsupported("the multimodal projector (mmproj) of a model"));
        }

        let keys = Keys { metadata, architecture };
        let layers = checked_layers(keys.required("block_count")?.0)?;
        let context = tokens(keys.required("context_length")?.0);
        let is_encoder = metadata.boolean(&keys.name("attention.causal")).is_ok_and(|is_causal| !is_causal);
        let task = match keys.size("pooling_type") {
            Some(Saturating(RANK_POOLING)) => ModelTask::Rerank,
            None if metadata.contains(&keys.name("classifier.output_labels")) => ModelTask::Rerank,
            None if !is_encoder => ModelTask::Generate,
            _ => ModelTask::Embed,
        };

        let mut notes = Vec::new();
        let kv = if is_encoder {
            KvProfile::default()
        } else {
            Decoder::read(keys).profile(layers, &mut notes)?
        };
        Ok(Self { architecture: valid_name(architecture), layers, context, task, kv, layout: None, notes })
    }
}

/// The keys that start with the name of the architecture.
#[derive(Clone, Copy)]
struct Keys<'a> {
    metadata: Metadata<'a>,
    architecture: &'a str,
}

impl Keys<'_> {
    fn name(&self, key: &str) -> String {
        format!("{}.{key}", self.architecture)
    }

    /// Returns a positive integer.
    fn size(&self, key: &str) -> Option<Size> {
        self.metadata.unsigned(&self.name(key)).ok().filter(|size| *size > 0).map(Saturating)
    }

    fn required(&self, key: &str) -> Result<Size, ShapeError> {
        self.size(key).ok_or_else(|| missing(self.name(key)))
    }

    /// Returns one value for all layers, one for each, or none.
    fn per_layer(&self, key: &str) -> Vec<u64> {
        self.metadata.integers(&self.name(key)).unwrap_or_default()
    }

    /// Returns the bytes of one recurrent layer's state, as llama.cpp's `n_embd_r` and `n_embd_s` count it.
    fn state_bytes(&self, heads: Size) -> Size {
        let size = |key| self.size(key).unwrap_or_default();
        let one = Saturating(1);
        let two = Saturating(2);

        let width = size("embedding_length");
        let history = size("ssm.conv_kernel") - one;
        let values = if let Some(head) = self.size("wkv.head_size") {
            width * (self.size("token_shift_count").unwrap_or(two) + head)
        } else if let Some(kernel) = self.size("shortconv.l_cache") {
            width * (kernel - one)
        } else if let Some(head) = self.size("kda.head_dim") {
            heads * head * (Saturating(3) * history + head)
        } else {
            let inner = size("ssm.inner_size");
            let state = size("ssm.state_size");
            history * (inner + two * size("ssm.group_count") * state) + inner * state
        };
        values * FLOAT
    }
}

/// The values of a decoder that can differ between its layers.
struct Decoder<'a> {
    keys: Keys<'a>,
    heads: Vec<u64>,
    kv_heads: Vec<u64>,
    /// The period of the layers with full attention, or a flag for each layer with a window.
    window_pattern: Vec<u64>,
    compress_ratios: Vec<u64>,
}

impl<'a> Decoder<'a> {
    fn read(keys: Keys<'a>) -> Self {
        let mut window_pattern = keys.per_layer("attention.sliding_window_pattern");
        if window_pattern.is_empty() {
            window_pattern
                .extend(WINDOW_PERIODS.iter().find(|row| row.0 == keys.architecture).map(|row| row.1));
        }

        Self {
            keys,
            heads: keys.per_layer("attention.head_count"),
            kv_heads: keys.per_layer("attention.head_count_kv"),
            window_pattern,
            compress_ratios: keys.per_layer("attention.compress_ratios"),
        }
    }

    fn profile(&self, layers: u32, notes: &mut Vec<String>) -> Result<KvProfile, ShapeError> {
        let size = |key| self.keys.size(key).unwrap_or_default();
        // The last layers may be for speculative decoding, or read the cache of earlier ones.
        let without_cache = (size("nextn_predict_layers") + size("attention.shared_kv_layers")).0;
        let layers =
            u64::from(layers).checked_sub(without_cache).filter(|own| *own > 0).unwrap_or(layers.into())
                as usize;

        let window = self.window();
        let indexer = size("attention.indexer.key_length") * HALF;
        let mut cache = CacheSize { per_sequence: self.states(layers), ..CacheSize::default() };
        for layer in (0..layers).filter(|layer| self.kv_heads(*layer).0 > 0) {
            if let Some(ratio) = self.compress_ratios.get(layer)
                && let Some(_) = window
            {
                // DeepSeek V4: keys double as values, and only the layers of ratio 4 have an indexer.
                let entry = self.keys.required("attention.key_length")? * HALF;
                let compressed = if *ratio == 4 { entry + indexer } else { entry };
                cache.per_window_token += entry;
                cache.per_token += compressed.0.checked_div(*ratio).unwrap_or(0);
            } else if window.is_some() && self.is_windowed(layer) {
                cache.per_window_token += self.token_bytes(layer, "_swa")?;
            } else {
                cache.per_token += self.token_bytes(layer, "")? + indexer;
            }
        }

        if (cache.per_token + cache.per_window_token + cache.per_sequence).0 == 0 {
            return Err(missing(self.keys.name("attention.head_count")));
        }
        if window.is_some() && cache.per_window_token.0 == 0 {
            notes.push("the file does not say which layers use its sliding window, so the KV cache is estimated as for full attention".to_owned());
        }

        Ok(cache.into_profile(window.unwrap_or_default() + Saturating(MICRO_BATCH)))
    }

    fn window(&self) -> Option<Size> {
        const KEY: &str = "attention.sliding_window";
        let is_chunked =
            self.keys.architecture == "llama4" && !self.keys.metadata.contains(&self.keys.name(KEY));
        if is_chunked { Some(Saturating(LLAMA_4_CHUNK)) } else { self.keys.size(KEY) }
    }

    fn is_windowed(&self, layer: usize) -> bool {
        match self.window_pattern.as_slice() {
            [period] => !ends_period(layer, *period),
            flags => flags.get(layer).is_some_and(|flag| *flag != 0),
        }
    }

    /// Returns the number of KV heads of a layer: 0 if it has no attention.
    fn kv_heads(&self, layer: usize) -> Size {
        let is_linear =
            self.keys.size("full_attention_interval").is_some_and(|period| !ends_period(layer, period.0));
        let heads = of_layer(&self.kv_heads, layer).or_else(|| of_layer(&self.heads, layer));
        heads.filter(|_| !is_linear).unwrap_or_default()
    }

    /// Returns the bytes of the keys and values of one token. Keys with the suffix take precedence.
    fn token_bytes(&self, layer: usize, suffix: &str) -> Result<Size, ShapeError> {
        let length = |key: &str| {
            let stated = self.keys.size(&format!("{key}{suffix}")).or_else(|| self.keys.size(key));
            let heads = of_layer(&self.heads, layer).filter(|heads| heads.0 > 0);
            let derived = || Some(self.keys.size("embedding_length")? / heads?);
            stated.or_else(derived).ok_or_else(|| missing(self.keys.name(key)))
        };

        // With MLA the key is the latent vector, from which the value is computed.
        let is_mla = self.keys.size("attention.key_length_mla").is_some();
        let value = if is_mla { Size::default() } else { length("attention.value_length")? };
        Ok(self.kv_heads(layer) * (length("attention.key_length")? + value) * HALF)
    }

    /// Returns the bytes of the states of all recurrent layers.
    fn states(&self, layers: usize) -> Size {
        // If some layers have no feed-forward network, as in Nemotron, those with one have nothing else.
        let widths = self.keys.per_layer("feed_forward_length");
        let has_single_blocks = widths.contains(&0);
        let is_feed_forward =
            |layer| has_single_blocks && of_layer(&widths, layer).is_some_and(|width| width.0 > 0);
        let recurrent =
            (0..layers).filter(|layer| self.kv_heads(*layer).0 == 0 && !is_feed_forward(*layer)).count();

        // If every layer has attention, any state is beside it, as in Falcon-H1.
        let recurrent = if recurrent == 0 { layers } else { recurrent };
        let heads = Saturating(self.heads.iter().copied().max().unwrap_or(0));
        Saturating(recurrent as u64) * self.keys.state_bytes(heads)
    }
}

fn of_layer(values: &[u64], layer: usize) -> Option<Size> {
    values.get(layer).or(values.last()).copied().map(Saturating)
}

fn missing(key: String) -> ShapeError {
    ShapeError::MissingKey { file: "the GGUF file", key }
}
