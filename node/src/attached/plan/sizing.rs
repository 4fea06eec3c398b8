//! The memory of a model on each GPU, as vLLM and SGLang allocate it with their flags. Pure.

use helixflow_model::{
    AdapterLayout, Bytes, CacheSplit, GpuScaling, GpuSizing, KvProfile, ModelLayout, ModelSpec, ModelTraits,
    Permille, RecipeSettings, TensorSplit,
};

use crate::attached::config::EngineConfig;
use crate::attached::config::placeholders::SHARE_FRACTION;
use crate::attached::dialect::flags::{EngineFlags, MAX_MODEL_LEN, MEMORY_FRACTION};
use crate::attached::dialect::kind::{EngineReserve, GIB};

/// Flags by which an engine's own command divides a model in ways that placement does not know of.
const OTHER_PARALLELISM: [&str; 6] =
    ["--pipeline-parallel-size", "--data-parallel-size", "-pp", "-dp", "--pp-size", "--dp-size"];

/// Parts of the names of the tensors of which every GPU has a whole copy under tensor parallelism.
const UNDIVIDED_TENSORS: [&str; 10] = [
    // The projections into the latent space of MLA.
    ".q_a_proj.",
    ".kv_a_proj_with_mqa.",
    "attn.wq_a.",
    "attn.wkv.",
    // The parts of sparse attention that select and compress tokens.
    ".indexer.",
    ".compressor.",
    // The routers of experts.
    "mlp.gate.",
    "moe.gate.",
    "ffn.gate.",
    ".router.",
];

/// The corrections of the formula that a model's tensors and its recipe call for.
#[derive(Clone, Copy, Default)]
pub(crate) struct Corrections {
    /// The size in the checkpoint of the tensors that are not divided.
    undivided: Bytes,
    /// The measured reserve on each GPU, which replaces the engine's allowance.
    reserve: Option<Bytes>,
}

impl Corrections {
    /// `sections` are those of the recipe that apply.
    pub(crate) fn new(traits: Option<&ModelTraits>, sections: &[&RecipeSettings]) -> Self {
        let is_undivided = |name: &str| {
            !name.contains("experts.") && UNDIVIDED_TENSORS.iter().any(|part| name.contains(part))
        };
        let tensors = traits.into_iter().flat_map(|traits| &traits.tensor_bytes);
        let undivided = tensors.filter(|(name, _)| is_undivided(name)).map(|(_, bytes)| *bytes);

        let reserve_gib = sections.iter().rev().find_map(|section| section.reserve_gib);
        Self {
            undivided: Bytes(undivided.fold(0, u64::saturating_add)),
            reserve: reserve_gib.map(|gib| Bytes(u64::from(gib) * GIB)),
        }
    }
}

/// Returns the sizing, without the conversations that the coordinator chooses; `None` if the engine's use of memory is unknown.
pub(crate) fn sizing(
    config: &EngineConfig,
    spec: &ModelSpec,
    layout: &ModelLayout,
    corrections: Corrections,
) -> Option<GpuSizing> {
    let flags = config.flags(spec);
    let is_other = OTHER_PARALLELISM.iter().any(|flag| flags.value(&[flag]).is_some_and(|size| size != "1"));
    if config.address.is_some() || is_other {
        return None;
    }

    let has_share = spec.gpus.is_some_and(|gpus| gpus.share() < Permille::WHOLE);
    let stated = flags.value(&MEMORY_FRACTION).map(|value| value.parse().unwrap_or(SHARE_FRACTION));
    let fraction = if has_share { Some(SHARE_FRACTION) } else { stated };

    // With sleep or a KV connector, an engine has a fraction too.
    let version =
        config.version.filter(|_| config.needs_gpu() && !spec.launch.sleep && spec.launch.prefill.is_none());
    let EngineReserve { usable, tiers, by_gpus: allowance } =
        config.kind().reserve?(&flags, fraction, version);
    let weights = LoadedWeights::new(spec, layout, &flags, corrections.undivided);

    let offloaded = flags.number(&["--cpu-offload-gb"]).unwrap_or(0.0) * GIB as f64;
    let context_parallel = flags.number(&["--decode-context-parallel-size", "-dcp"]).unwrap_or(1_u32).max(1);
    let is_fixed = config.profile().gpus.is_none_or(|gpus| gpus.scaling == GpuScaling::Fixed);
    let fixed = is_fixed.then(|| spec.gpus.map_or(config.gpus as u32, |gpus| gpus.count()));
    let is_possible = |split: &&CacheSplit| {
        split.gpus.is_multiple_of(context_parallel) && fixed.is_none_or(|gpus| gpus == split.gpus)
    };

    let split = |split: &CacheSplit| {
        let gpus = u64::from(split.gpus);
        let own_weights = weights.on_each_of(gpus).saturating_sub(offloaded as u64);
        let kv = cache(split, &flags);

        TensorSplit {
            gpus: split.gpus,
            weights: Bytes(own_weights.saturating_add(adapters(config, spec, layout.adapter, gpus))),
            reserve: corrections.reserve.unwrap_or_else(|| Bytes(allowance(gpus))),
            kv: KvProfile { per_token: Bytes(kv.per_token.0.div_ceil(context_parallel.into())), ..kv },
        }
    };

    // The estimate may be too high, and an engine that is given it exits after it has loaded the weights.
    // An engine that has not reported its release is taken for a supported one.
    let is_recent = |since| config.version.is_none_or(|version| version >= since);
    let can_fit_context = config.kind().fits_context_since.is_some_and(is_recent);

    let splits: Vec<TensorSplit> = layout.splits.iter().filter(is_possible).map(split).collect();
    (!splits.is_empty()).then(|| GpuSizing {
        splits,
        usable: Permille::clamped((usable * 1000.0).round() as u32),
        tiers,
        sequences: config.sequences_for(spec),
        fits_context: can_fit_context && flags.value(&[MAX_MODEL_LEN]) == Some("{context}"),
        ..GpuSizing::default()
    })
}

/// Engines compute with 16 bits unless they are told otherwise, also for a checkpoint with 32.
fn has_32_bits(flags: &EngineFlags<'_>) -> bool {
    matches!(flags.value(&["--dtype"]), Some("float32" | "float"))
}

/// The bytes of the weights on the GPUs once they are loaded.
struct LoadedWeights {
    divided: u64,
    undivided: u64,
}

impl LoadedWeights {
    fn new(spec: &ModelSpec, layout: &ModelLayout, flags: &EngineFlags<'_>, undivided: Bytes) -> Self {
        let on_host = spec.recipe.as_ref().map_or(0, |recipe| recipe.host_memory.0);
        let stored = spec.effective_profile().weights.0.saturating_sub(on_host);
        let all = converted(stored, layout, flags);

        // The undivided tensors keep their share of the whole through a conversion.
        let undivided = u128::from(undivided.0.min(stored)) * u128::from(all) / u128::from(stored.max(1));
        let undivided = u64::try_from(undivided).unwrap_or(all);
        Self { divided: all - undivided, undivided }
    }

    fn on_each_of(&self, gpus: u64) -> u64 {
        self.divided / gpus + self.undivided
    }
}

/// Returns the bytes of a checkpoint's weights in the data type that the flags give them.
fn converted(stored: u64, layout: &ModelLayout, flags: &EngineFlags<'_>) -> u64 {
    if layout.value_bytes == 0 {
        return stored;
    }

    let values = stored.div_ceil(layout.value_bytes.into());
    let plain = if has_32_bits(flags) { 32 } else { 16 };
    let quantized = match flags.value(&["--quantization", "-q"]).unwrap_or_default() {
        // Their scales are counted as a further bit.
        method if method.contains("fp4") || method == "bitsandbytes" => 5,
        method if method.contains("fp8") || method.contains("int8") => 8,
        _ => plain,
    };

    let embedding = layout.embedding_values.min(values);
    embedding.saturating_mul(plain).saturating_add((values - embedding).saturating_mul(quantized)) / 8
}

/// Returns the bytes that the engine reserves for the adapters of one batch on each GPU.
fn adapters(config: &EngineConfig, spec: &ModelSpec, layout: AdapterLayout, gpus: u64) -> u64 {
    let Some(limits) = spec.launch.lora else { return 0 };
    let flags = config.flags(spec);
    let copies = if flags.has("--fully-sharded-loras") { 1 } else { gpus };
    let expert_groups = if flags.has("--enable-expert-parallel") {
        gpus
    } else {
        flags.number(&["--ep-size"]).unwrap_or(1).max(1)
    };

    let values = [
        (layout.divided, 1),
        (layout.replicated, copies),
        (layout.replicated_in_experts, copies.div_ceil(expert_groups)),
    ];
    let values = values
        .into_iter()
        .map(|(count, copies)| count.saturating_mul(copies) / gpus)
        .fold(0, u64::saturating_add);

    let places = u64::from(limits.max_per_batch) + u64::from(config.kind().base_takes_adapter_place);
    [places, limits.max_rank.into(), if has_32_bits(&flags) { 4 } else { 2 }]
        .into_iter()
        .fold(values, u64::saturating_mul)
}

/// Formats with fewer than 8 bits count as 8.
fn cache(CacheSplit { kv, kv_8bit, .. }: &CacheSplit, flags: &EngineFlags<'_>) -> KvProfile {
    let widen = |half: Bytes, byte: Bytes| {
        Bytes(half.0.saturating_add(half.0.saturating_sub(byte.0).saturating_mul(2)))
    };
    match flags.value(&["--kv-cache-dtype"]).unwrap_or("auto") {
        "auto" if has_32_bits(flags) => KvProfile {
            per_token: widen(kv.per_token, kv_8bit.per_token),
            per_window_token: widen(kv.per_window_token, kv_8bit.per_window_token),
            ..*kv
        },
        format if format == "auto" || format.ends_with("16") => *kv,
        _ => *kv_8bit,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the sizing of a model with 16 GiB of 16-bit weights, an eighth of them embeddings, and a latent cache.
    fn sized(engine: &str, arguments: &[&str], gpus: &str) -> GpuSizing {
        let mut spec = ModelSpec::fixture("m".parse().unwrap(), Bytes(16 * GIB));
        spec.size = Bytes(16 * GIB);
        spec.gpus = gpus.parse().ok();
        spec.launch.engine_args = arguments.iter().map(ToString::to_string).collect();

        let [kv, kv_8bit] = [1000, 500].map(|bytes| KvProfile::dense(Bytes(bytes)));
        let splits = [1, 2, 4].map(|gpus| CacheSplit { gpus, kv, kv_8bit }).into();
        let layout = ModelLayout { splits, value_bytes: 2, embedding_values: GIB, ..ModelLayout::default() };
        sizing(&EngineConfig::known(engine).unwrap()[0], &spec, &layout, Corrections::default()).unwrap()
    }

    #[test]
    fn flags_change_the_weights_and_the_cache_on_each_gpu() {
        for (arguments, half_gib, token) in [
            (&[][..], 16, 1000),
            (&["--quantization", "fp8"], 9, 1000),
            (&["--kv-cache-dtype=fp8_e4m3"], 16, 500),
            (&["--kv-cache-dtype=fp8", "--kv_cache_dtype", "bfloat16"], 16, 1000),
            (&["--dtype", "float32"], 32, 2000),
            (&["--cpu-offload-gb", "2.5"], 11, 1000),
            (&["--decode-context-parallel-size=2"], 16, 500),
        ] {
            let split = *sized("vllm", arguments, "").split(2).unwrap();
            assert_eq!((split.weights.0, split.kv.per_token.0), (half_gib * GIB / 2, token), "{arguments:?}");
        }

        assert_eq!(sized("vllm", &["--decode-context-parallel-size=2"], "").split(1), None);
        assert_eq!(sized("vllm", &["--max-num-seqs=1024"], "").sequences, 1024);
    }

    #[test]
    fn adapters_take_their_places_on_each_gpu() {
        let layout = AdapterLayout { divided: 4000, replicated: 100, replicated_in_experts: 40 };
        for (engine, flag, places, values) in [
            ("vllm", "--seed=1", 8, 1140),
            ("vllm", "--enable-expert-parallel", 8, 1110),
            ("vllm", "--fully-sharded-loras", 8, 1035),
            ("sglang", "--ep-size=2", 9, 1120),
        ] {
            let mut spec = ModelSpec::fixture("m".parse().unwrap(), Bytes(GIB));
            spec.launch.engine_args = vec![flag.to_owned()];

            let layout = ModelLayout {
                splits: vec![CacheSplit { gpus: 4, ..CacheSplit::default() }],
                adapter: layout,
                ..ModelLayout::default()
            };

            let weights = |spec: &ModelSpec| {
                let config = &EngineConfig::known(engine).unwrap()[0];
                sizing(config, spec, &layout, Corrections::default()).unwrap().splits[0].weights.0
            };
            let plain = weights(&spec);
            spec.launch.lora = Some(helixflow_model::LoraLimits::new(None, None, None));
            assert_eq!(weights(&spec) - plain, places * 16 * values * 2, "{flag}");
        }
    }

    #[test]
    fn each_engine_keeps_its_own_reserve() {
        let percent = |engine, arguments: &[&str], gpus: &str| {
            let sizing = sized(engine, arguments, gpus);
            let share = if gpus.is_empty() { 1000 } else { 250 };
            sizing.budget(&sizing.splits[0], Bytes(80 * GIB), Permille(share)).0 * 100 / (80 * GIB)
        };

        assert_eq!([percent("vllm", &[], ""), percent("sglang", &[], "")], [89, 82]);
        assert_eq!([percent("vllm", &[], "0.25"), percent("sglang", &[], "0.25")], [20, 22]);
        assert_eq!(percent("sglang", &["--mem-fraction-static", "0.9"], ""), 90);
    }
}
