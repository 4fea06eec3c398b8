//! The memory of a model on each GPU, as vLLM and SGLang allocate it with their flags. Pure.

use helixflow_model::{
    Bytes, CacheSplit, EngineVersion, GpuScaling, GpuSizing, KvProfile, ModelLayout, ModelSpec, Permille,
    ReserveTier, TensorSplit,
};

use super::config::EngineConfig;
use super::dialect::Dialect;
use super::flags::{self, EngineFlags, MAX_MODEL_LEN, MEMORY_FRACTION};
use super::placeholders::SHARE_FRACTION;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
/// vLLM's default fraction of a GPU's memory. Releases that measure the free memory instead use more.
pub(super) const VLLM_FRACTION: f64 = 0.92;
/// An allowance for vLLM's activations and CUDA graphs, which it measures at its start. NCCL takes as much again on several GPUs.
const VLLM_RESERVE: u64 = 2 * GIB;
/// vLLM's default tokens of a batch, for GPUs from a number of GiB on.
const VLLM_BATCHES: [(u64, u32); 2] = [(0, 2048), (70, 8192)];
/// The first vLLM that takes all free memory by default, apart from the peak that it has measured and a margin.
const VLLM_MEASURES: EngineVersion = EngineVersion([0, 34, 0]);
/// An allowance for that margin and for the CUDA context in MiB, for the same GPUs. The margin is 1 GiB, or three quarters of the peak.
const VLLM_MARGINS: [u64; 2] = [1536, 4096];
/// SGLang's reserve in MiB for GPUs from a number of GiB on. It follows from the default sizes of prefill chunks and CUDA graphs.
const SGLANG_TIERS: [(u64, u64); 4] = [(0, 4112), (20, 7488), (60, 14_336), (160, 26_624)];
/// SGLang's further reserve for each GPU of a replica.
const SGLANG_RESERVE: u64 = 128 * MIB;
/// Flags by which an engine's own command divides a model in ways that placement does not know of.
const OTHER_PARALLELISM: [&str; 6] =
    ["--pipeline-parallel-size", "--data-parallel-size", "-pp", "-dp", "--pp-size", "--dp-size"];

/// The memory that an engine keeps from weights and KV cache.
struct EngineReserve {
    usable: f64,
    tiers: Vec<ReserveTier>,
    /// The bytes on each GPU, by the number of GPUs.
    by_gpus: fn(u64) -> u64,
}

impl EngineReserve {
    fn of(config: &EngineConfig, spec: &ModelSpec, flags: &EngineFlags<'_>) -> Self {
        let has_share = spec.gpus.is_some_and(|gpus| gpus.share() < Permille::WHOLE);
        let stated = flags.value(&MEMORY_FRACTION).map(|value| value.parse().unwrap_or(SHARE_FRACTION));
        let fraction = if has_share { Some(SHARE_FRACTION) } else { stated };
        let tier = |from: u64| ReserveTier { from: Bytes(from * GIB), ..ReserveTier::default() };
        match (config.is_sglang(), fraction) {
            (true, Some(usable)) => Self { usable, tiers: Vec::new(), by_gpus: |_| 0 },
            (true, None) => {
                let tiers =
                    SGLANG_TIERS.map(|(from, mib)| ReserveTier { reserve: Bytes(mib * MIB), ..tier(from) });
                Self { usable: 1.0, tiers: tiers.into(), by_gpus: |gpus| gpus * SGLANG_RESERVE }
            }
            (false, _) => {
                let batch = |default| flags.number::<u32>(&["--max-num-batched-tokens"]).unwrap_or(default);
                // Asynchronous scheduling has two batches in flight.
                let measures = measures_memory(config, spec, flags);
                let tiers =
                    VLLM_BATCHES.into_iter().zip(VLLM_MARGINS).map(|((from, tokens), margin)| ReserveTier {
                        in_flight_tokens: batch(tokens).saturating_mul(2),
                        reserve: Bytes(if measures { margin * MIB } else { 0 }),
                        ..tier(from)
                    });
                Self {
                    usable: fraction.unwrap_or(if measures { 1.0 } else { VLLM_FRACTION }),
                    tiers: tiers.collect(),
                    by_gpus: |gpus| gpus.min(2) * VLLM_RESERVE,
                }
            }
        }
    }
}

/// Returns whether vLLM sizes its cache by the free memory. Sleep, a share and some KV connectors give it a fraction instead.
fn measures_memory(config: &EngineConfig, spec: &ModelSpec, flags: &EngineFlags<'_>) -> bool {
    let has_fraction = flags.value(&MEMORY_FRACTION).is_some()
        || spec.gpus.is_some_and(|gpus| gpus.share() < Permille::WHOLE);
    config.dialect == Dialect::Vllm
        && config.version >= Some(VLLM_MEASURES)
        && config.needs_gpu()
        && !(has_fraction || spec.launch.sleep || spec.launch.prefill.is_some())
}

/// Returns the sizing, without the conversations that the coordinator chooses; `None` if the engine's use of memory is unknown.
pub(super) fn sizing(config: &EngineConfig, spec: &ModelSpec, layout: &ModelLayout) -> Option<GpuSizing> {
    let flags = EngineFlags::of(config, spec);
    let is_other = OTHER_PARALLELISM.iter().any(|flag| flags.value(&[flag]).is_some_and(|size| size != "1"));
    if config.dialect == Dialect::LlamaServer || config.address.is_some() || is_other {
        return None;
    }
    let EngineReserve { usable, tiers, by_gpus: reserve } = EngineReserve::of(config, spec, &flags);
    let (weights, offloaded) =
        (weights(spec, layout, &flags), flags.number(&["--cpu-offload-gb"]).unwrap_or(0.0) * GIB as f64);
    let context_parallel = flags.number(&["--decode-context-parallel-size", "-dcp"]).unwrap_or(1_u32).max(1);
    let is_fixed = config.profile().gpus.is_none_or(|gpus| gpus.scaling == GpuScaling::Fixed);
    let fixed = is_fixed.then(|| spec.gpus.map_or(config.gpus as u32, |gpus| gpus.count()));
    let is_possible = |split: &&CacheSplit| {
        split.gpus.is_multiple_of(context_parallel) && fixed.is_none_or(|gpus| gpus == split.gpus)
    };
    let split = |split: &CacheSplit| {
        let kv = cache(split, &flags);
        TensorSplit {
            gpus: split.gpus,
            weights: Bytes((weights / u64::from(split.gpus)).saturating_sub(offloaded as u64)),
            reserve: Bytes(reserve(split.gpus.into())),
            kv: KvProfile { per_token: Bytes(kv.per_token.0.div_ceil(context_parallel.into())), ..kv },
        }
    };
    let splits: Vec<TensorSplit> = layout.splits.iter().filter(is_possible).map(split).collect();
    (!splits.is_empty()).then(|| GpuSizing {
        splits,
        usable: Permille::clamped((usable * 1000.0).round() as u32),
        tiers,
        sequences: flags::sequences(config, spec),
        fits_context: measures_memory(config, spec, &flags)
            && flags.value(&[MAX_MODEL_LEN]) == Some("{context}"),
        ..GpuSizing::default()
    })
}

/// Engines compute with 16 bits unless they are told otherwise, also for a checkpoint with 32.
fn has_32_bits(flags: &EngineFlags<'_>) -> bool {
    matches!(flags.value(&["--dtype"]), Some("float32" | "float"))
}

/// Returns the bytes of the weights on the GPUs once they are loaded.
fn weights(spec: &ModelSpec, layout: &ModelLayout, flags: &EngineFlags<'_>) -> u64 {
    let on_host = spec.recipe.as_ref().map_or(0, |recipe| recipe.host_memory.0);
    let stored = spec.effective_profile().weights.0.saturating_sub(on_host);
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
        (spec.size, spec.gpus) = (Bytes(16 * GIB), gpus.parse().ok());
        spec.launch.engine_args = arguments.iter().map(ToString::to_string).collect();
        let [kv, kv_8bit] = [1000, 500].map(|bytes| KvProfile::dense(Bytes(bytes)));
        let splits = [1, 2, 4].map(|gpus| CacheSplit { gpus, kv, kv_8bit }).into();
        let layout = ModelLayout { splits, value_bytes: 2, embedding_values: GIB };
        sizing(&EngineConfig::known(engine).unwrap()[0], &spec, &layout).unwrap()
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
    fn each_engine_keeps_its_own_reserve() {
        let percent = |engine, arguments: &[&str], gpus: &str| {
            let (sizing, share) = (sized(engine, arguments, gpus), if gpus.is_empty() { 1000 } else { 250 });
            sizing.budget(&sizing.splits[0], Bytes(80 * GIB), Permille(share)).0 * 100 / (80 * GIB)
        };
        assert_eq!([percent("vllm", &[], ""), percent("sglang", &[], "")], [89, 82]);
        assert_eq!([percent("vllm", &[], "0.25"), percent("sglang", &[], "0.25")], [20, 22]);
        assert_eq!(percent("sglang", &["--mem-fraction-static", "0.9"], ""), 90);
    }
}
