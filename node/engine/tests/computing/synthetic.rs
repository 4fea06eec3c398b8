//! Small synthetic models with reproducible random weights.

use helixflow_engine::gguf::{GgufFile, TensorType};
use helixflow_gguf_reference::GgufWriter;

/// A random number generator (SplitMix64).
pub(crate) struct Numbers(pub(crate) u64);

impl Numbers {
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Returns a float from -1 to 1.
    pub(crate) fn float(&mut self) -> f32 {
        (self.next() >> 40) as f32 / (1 << 23) as f32 - 1.0
    }
}

/// The parameters of a synthetic model.
#[derive(Clone, Debug)]
pub(crate) struct SyntheticModel {
    pub(crate) kind: TensorType,
    pub(crate) seed: u64,
    pub(crate) num_hidden_layers: usize,
    pub(crate) hidden_size: usize,
    pub(crate) intermediate_size: usize,
    pub(crate) num_attention_heads: usize,
    pub(crate) num_key_value_heads: usize,
    pub(crate) head_dim: usize,
    pub(crate) vocab_size: usize,
    pub(crate) context: u32,
    /// Whether the model has a separate output matrix.
    pub(crate) untied: bool,
    pub(crate) window: Option<u32>,
    pub(crate) linear_scaling: Option<f32>,
    /// Whether the model has a tensor of frequency factors, as in Llama 3.
    pub(crate) frequency_factors: bool,
    /// With experts, of which a token uses three, its architecture is `granitemoe` instead of `llama`.
    pub(crate) experts: Option<usize>,
}

impl SyntheticModel {
    /// Three layers of width 256 with matrices of one type. Neither the vocabulary nor the keys fill whole groups
    /// of sixteen rows.
    pub(crate) fn of(kind: TensorType) -> Self {
        Self {
            kind,
            seed: 7,
            num_hidden_layers: 3,
            hidden_size: 256,
            intermediate_size: 512,
            num_attention_heads: 32,
            num_key_value_heads: 4,
            head_dim: 8,
            vocab_size: 203,
            context: 512,
            untied: false,
            window: None,
            linear_scaling: None,
            frequency_factors: false,
            experts: None,
        }
    }

    /// The same with more experts than one group of the router's rows.
    pub(crate) fn with_experts(kind: TensorType) -> Self {
        Self { experts: Some(18), intermediate_size: kind.block_elements().max(32), ..Self::of(kind) }
    }

    pub(crate) fn file(&self) -> GgufFile {
        GgufFile::from_bytes(self.bytes()).unwrap()
    }

    pub(crate) fn bytes(&self) -> Vec<u8> {
        self.writer().to_bytes()
    }

    pub(crate) fn writer(&self) -> GgufWriter {
        let mut writer = GgufWriter::new();
        self.metadata(&mut writer);

        let numbers = &mut Numbers(self.seed);
        let queries = self.num_attention_heads * self.head_dim;
        let keys = self.num_key_value_heads * self.head_dim;
        self.matrix(&mut writer, numbers, "token_embd", self.vocab_size, self.hidden_size);

        for layer in 0..self.num_hidden_layers {
            let name = |tensor: &str| format!("blk.{layer}.{tensor}");
            self.vector(&mut writer, numbers, &name("attn_norm"));
            self.matrix(&mut writer, numbers, &name("attn_q"), queries, self.hidden_size);
            self.matrix(&mut writer, numbers, &name("attn_k"), keys, self.hidden_size);
            self.matrix(&mut writer, numbers, &name("attn_v"), keys, self.hidden_size);
            self.matrix(&mut writer, numbers, &name("attn_output"), self.hidden_size, queries);
            self.vector(&mut writer, numbers, &name("ffn_norm"));
            self.feed_forward(&mut writer, numbers, layer);
        }

        self.vector(&mut writer, numbers, "output_norm");
        if self.untied {
            self.matrix(&mut writer, numbers, "output", self.vocab_size, self.hidden_size);
        }

        if self.frequency_factors {
            let factors: Vec<u8> =
                (0..self.head_dim / 2).flat_map(|pair| (1.0 + pair as f32).to_le_bytes()).collect();
            writer.tensor("rope_freqs.weight", TensorType::F32 as u32, &[self.head_dim / 2], &factors);
        }

        writer
    }

    fn feed_forward(&self, writer: &mut GgufWriter, numbers: &mut Numbers, layer: usize) {
        let hidden = self.hidden_size;
        let inner = self.intermediate_size;
        let suffix = self.experts.map_or("", |_| "_exps");
        for (name, dimensions) in
            [("gate", [hidden, inner]), ("up", [hidden, inner]), ("down", [inner, hidden])]
        {
            let dimensions = Vec::from_iter(dimensions.into_iter().chain(self.experts));
            let raw = matrix(self.kind, numbers, dimensions.iter().product());
            writer.tensor(
                &format!("blk.{layer}.ffn_{name}{suffix}.weight"),
                self.kind as u32,
                &dimensions,
                &raw,
            );
        }

        if let Some(experts) = self.experts {
            let router = Self { kind: TensorType::F32, ..*self };
            router.matrix(writer, numbers, &format!("blk.{layer}.ffn_gate_inp"), experts, hidden);
        }
    }

    fn metadata(&self, writer: &mut GgufWriter) {
        let architecture = self.experts.map_or("llama", |_| "granitemoe");
        let key = |name: &str| format!("{architecture}.{name}");
        writer.string("general.architecture", architecture);

        for (name, size) in [
            ("block_count", self.num_hidden_layers),
            ("embedding_length", self.hidden_size),
            ("feed_forward_length", self.intermediate_size),
            ("attention.head_count", self.num_attention_heads),
            ("attention.head_count_kv", self.num_key_value_heads),
            ("attention.key_length", self.head_dim),
            ("attention.value_length", self.head_dim),
            ("rope.dimension_count", self.head_dim),
        ] {
            writer.u32(&key(name), u32::try_from(size).unwrap());
        }

        writer
            .u32(&key("context_length"), self.context)
            .f32(&key("attention.layer_norm_rms_epsilon"), 1e-5)
            .f32(&key("rope.freq_base"), 10_000.0);

        if let Some(window) = self.window {
            writer.u32(&key("attention.sliding_window"), window);
        }

        if let Some(factor) = self.linear_scaling {
            writer.string(&key("rope.scaling.type"), "linear").f32(&key("rope.scaling.factor"), factor);
        }

        if let Some(experts) = self.experts {
            writer.u32(&key("expert_count"), experts as u32).u32(&key("expert_used_count"), 3);
            for name in ["embedding_scale", "attention.scale", "residual_scale", "logit_scale"] {
                writer.f32(&key(name), 0.3);
            }
        }
    }

    fn vector(&self, writer: &mut GgufWriter, numbers: &mut Numbers, name: &str) {
        let values = (0..self.hidden_size).flat_map(|_| (1.0 + 0.25 * numbers.float()).to_le_bytes());
        let values: Vec<u8> = values.collect();
        writer.tensor(&format!("{name}.weight"), TensorType::F32 as u32, &[self.hidden_size], &values);
    }

    fn matrix(
        &self,
        writer: &mut GgufWriter,
        numbers: &mut Numbers,
        name: &str,
        rows: usize,
        columns: usize,
    ) {
        let raw = matrix(self.kind, numbers, rows * columns);
        writer.tensor(&format!("{name}.weight"), self.kind as u32, &[columns, rows], &raw);
    }
}

/// Returns random weights of about ±0.1.
pub(crate) fn matrix(kind: TensorType, numbers: &mut Numbers, elements: usize) -> Vec<u8> {
    let half = |value: f32| half::f16::from_f32(value).to_le_bytes();
    if kind == TensorType::F32 {
        return (0..elements).flat_map(|_| (0.1 * numbers.float()).to_le_bytes()).collect();
    }
    if kind == TensorType::F16 {
        return (0..elements).flat_map(|_| half(0.1 * numbers.float())).collect();
    }

    let blocks = elements / kind.block_elements();
    let mut raw: Vec<u8> = (0..blocks * kind.block_bytes()).map(|_| numbers.next() as u8).collect();
    for block in raw.chunks_exact_mut(kind.block_bytes()) {
        // Scales differ from block to block by up to a quarter.
        let vary = 1.0 + 0.25 * numbers.float();
        let (scale, minimum) = match kind {
            TensorType::Q4_0 => (0.0125, None),
            TensorType::Q4_1 => (0.0125, Some(-0.1)),
            TensorType::Q5_0 => (0.006, None),
            TensorType::Q5_1 => (0.006, Some(-0.1)),
            TensorType::Q8_0 => (0.0008, None),
            TensorType::Iq4Nl => (0.0009, None),
            TensorType::Q2K => (0.007, Some(0.0105)),
            TensorType::Q3K => (0.0014, None),
            TensorType::Q4K => (0.0004, Some(0.003)),
            TensorType::Q5K => (0.0002, Some(0.003)),
            _ => (0.000_03, None),
        };

        let offset = kind.half_offsets()[0];
        block[offset..offset + 2].copy_from_slice(&half(scale * vary));
        if let Some(minimum) = minimum {
            block[offset + 2..offset + 4].copy_from_slice(&half(minimum * vary));
        }
    }

    raw
}
