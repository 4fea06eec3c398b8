//! vLLM, and its OpenAI-compatible server.

use std::time::Duration;

use helixflow_model::{
    Bytes, Capabilities, Conflict, EngineVersion, Feature, LoraLimits, MAX_STOP_STRINGS, ModelSpec,
    ModelTraits, Priority, ReserveTier, WeightFormat,
};
use serde_json::{Value, json};

use super::flags::{EngineFlags, MEMORY_FRACTION};
use super::kind::{EngineKind, EngineReserve, GIB, MIB, Pooler};
use super::transfer::TransferProtocol;
use super::{
    ChoiceRequest, EngineApi, EngineInfo, EngineLoad, Parsers, mean, offload, openai, series, total,
};

/// The parser that reads a model's `response_template`.
const TEMPLATE_PARSER: &str = "hf";
/// The default fraction of a GPU's memory. Releases that measure the free memory instead use more.
const FRACTION: f64 = 0.92;
/// An allowance for activations and CUDA graphs, which vLLM measures at its start. NCCL takes as much again on several GPUs.
const RESERVE: u64 = 2 * GIB;
/// The first release that takes all free memory by default, apart from the peak that it has measured and a margin.
const MEASURES: EngineVersion = EngineVersion([0, 34, 0]);
/// For GPUs from a number of GiB on: the default tokens of a batch, and an allowance in MiB for that margin and for the CUDA context. The
/// margin is 1 GiB, or three quarters of the peak, which grows with the batch.
const TIERS: [(u64, u32, u64); 3] = [(0, 2048, 1536), (70, 8192, 4096), (160, 16_384, 7680)];

const UNEVEN_STAGES: &str =
    "each stage of vLLM sizes the host tier by its own layers, and unequal stages copy blocks out of bounds";

/// An unnamed engine, which is treated like vLLM but is neither asked nor given a memory limit.
pub(super) const ASSUMED: EngineKind =
    EngineKind { package: None, arguments: |spec, _| adapter_arguments(spec), pooler: |_, _| None, ..KIND };

pub(super) const KIND: EngineKind = EngineKind {
    package: Some("vllm"),
    capabilities: Capabilities::except(&[
        Conflict(
            Feature::Prefill,
            Feature::Pipeline,
            "vLLM's NIXL connector pulls a KV cache only between engines with one stage",
        ),
        Conflict(Feature::DiskTier, Feature::Nodes, "vLLM writes only the head's part of each block to disk"),
        Conflict(Feature::DiskTier, Feature::Pipeline, UNEVEN_STAGES),
        Conflict(Feature::HostTier, Feature::Pipeline, UNEVEN_STAGES),
    ]),
    format: WeightFormat::Safetensors,
    reserve: Some(reserve),
    counts_free_memory: false,
    arguments,
    head_arguments,
    variables,
    pooler,
    admin_key: None,
    sleep_routes: ["/sleep?level=1", "/wake_up"],
    adapter_routes: ["/v1/load_lora_adapter", "/v1/unload_lora_adapter"],
    base_takes_adapter_place: false,
    adapter_model: |_, adapter| adapter.to_owned(),
    transfer: TransferProtocol::Nixl,
    offload_arguments: offload::vllm_arguments,
    offloads_to_shared_memory: true,
    pulls_since: Some(EngineVersion([0, 32, 0])),
    fits_context_since: Some(EngineVersion([0, 28, 0])),
};

fn reserve(flags: &EngineFlags<'_>, fraction: Option<f64>, version: Option<EngineVersion>) -> EngineReserve {
    let is_measured = fraction.is_none() && version >= Some(MEASURES);
    let tier = |(from, batch, margin): (u64, u32, u64)| ReserveTier {
        from: Bytes(from * GIB),
        reserve: Bytes(if is_measured { margin * MIB } else { 0 }),
        // Asynchronous scheduling has two batches in flight.
        in_flight_tokens: flags.number(&["--max-num-batched-tokens"]).unwrap_or(batch).saturating_mul(2),
    };

    let usable = fraction.unwrap_or(if is_measured { 1.0 } else { FRACTION });
    EngineReserve { usable, tiers: TIERS.map(tier).into(), by_gpus: |gpus| gpus.min(2) * RESERVE }
}

/// A vLLM that can sleep gets a memory limit. Without one it would need all free memory again when it wakes beside other sleepers.
fn arguments(spec: &ModelSpec, flags: &EngineFlags<'_>) -> Vec<String> {
    let needs_limit = spec.launch.sleep && flags.value(&MEMORY_FRACTION).is_none();
    needs_limit
        .then(|| format!("--gpu-memory-utilization={FRACTION}"))
        .into_iter()
        .chain(adapter_arguments(spec))
        .collect()
}

/// By default, vLLM starts an API server for each data-parallel rank, but only a single one can load adapters.
fn head_arguments(spec: &ModelSpec) -> &'static [&'static str] {
    if spec.launch.lora.is_some() && spec.shape().data > 1 { &["--api-server-count=1"] } else { &[] }
}

fn adapter_arguments(spec: &ModelSpec) -> Vec<String> {
    let Some(LoraLimits { max_rank, max_per_batch, max_loaded }) = spec.launch.lora else {
        return Vec::new();
    };

    let arguments = format!(
        "--enable-lora --max-lora-rank={max_rank} --max-loras={max_per_batch} --max-cpu-loras={max_loaded}"
    );
    arguments.split(' ').map(str::to_owned).collect()
}

fn variables(spec: &ModelSpec, start_limit: Duration) -> Vec<(&'static str, String)> {
    let variables = [
        // Without these two, vLLM lacks the routes for sleep and for adapters.
        (spec.launch.sleep, "VLLM_SERVER_DEV_MODE", 1),
        (spec.launch.lora.is_some(), "VLLM_ALLOW_RUNTIME_LORA_UPDATING", 1),
        // By default, the API servers wait only ten minutes for their data-parallel ranks.
        (spec.shape().data > 1, "VLLM_ENGINE_READY_TIMEOUT_S", start_limit.as_secs()),
        // By default, vLLM refuses a chat with more than four stop strings.
        (true, "VLLM_MAX_STOP_STRINGS", MAX_STOP_STRINGS as u64),
    ];

    variables
        .into_iter()
        .filter(|(applies, ..)| *applies)
        .map(|(_, name, value)| (name, value.to_string()))
        .collect()
}

/// vLLM obeys a model's pooling file if it knows the mode. Without that file it takes the first token of an encoder.
fn pooler(traits: &ModelTraits, flags: &EngineFlags<'_>) -> Option<Pooler> {
    let modes: &[&str] = if traits.pooling.is_empty() { &["cls"] } else { &["cls", "mean", "lasttoken"] };
    (!flags.has("--pooler-config")).then_some(Pooler { modes, modules: &["Dense"] })
}

pub(super) const API: EngineApi = EngineApi {
    info_path: "/version",
    read_info,
    read_load,
    unsupported: |_| None,
    takes_end_tokens: true,
    takes_cache_salt: true,
    penalizes_prompt: false,
    returns_chat_token_ids: true,
    hides_forbidden_tools: false,
    tokenize_path: Some("/tokenize"),
    truncates_pairs: true,
    parser_arguments,
    path: openai::PATH,
    body,
    read_event: openai::read_event,
};

fn read_info(info: &Value) -> EngineInfo {
    EngineInfo { version: info["version"].as_str().map(str::to_owned), ..EngineInfo::default() }
}

fn read_load(metrics: &str) -> EngineLoad {
    let sizes = series(metrics, "vllm:cache_config_info").filter_map(|(labels, _)| cache_tokens(labels));
    EngineLoad {
        kv_usage: mean(metrics, "vllm:kv_cache_usage_perc"),
        kv_tokens: sizes.reduce(|sum, tokens| sum + tokens),
        running: total(metrics, "vllm:num_requests_running"),
        waiting: total(metrics, "vllm:num_requests_waiting"),
    }
}

fn parser_arguments(mut parsers: Parsers<'_>) -> Vec<String> {
    if parsers.has_response_template && parsers.tool_calls.or(parsers.reasoning).is_none() {
        parsers.tool_calls = Some(TEMPLATE_PARSER);
        parsers.reasoning = Some(TEMPLATE_PARSER);
    }
    let auto_choice = parsers.tool_calls.map(|_| "--enable-auto-tool-choice".to_owned());
    parsers.flags().into_iter().chain(auto_choice).collect()
}

fn body(request: &ChoiceRequest<'_>) -> Value {
    let mut body = openai::body(request);
    if request.sampling.logprobs.is_some() {
        body["return_tokens_as_token_ids"] = json!(true);
    }

    // With token ids, vLLM 0.36 leaves out the log-probabilities of the prompt.
    if request.echo {
        body["return_token_ids"] = json!(false);
    }

    if !request.allowed.is_empty() {
        body["allowed_token_ids"] = request.allowed.iter().map(|token| token.0).collect();
    }

    match request.priority {
        Priority::High => body["priority"] = json!(-1),
        Priority::Normal => {}
        Priority::Low => body["priority"] = json!(1),
    }

    body
}

/// Reads the size of the KV cache from the labels that describe it. Older releases state only its blocks.
fn cache_tokens(labels: &str) -> Option<f64> {
    let number = |name: &str| {
        let value =
            labels.split(['{', ',', '}']).find_map(|label| label.strip_prefix(name)?.strip_prefix('='))?;
        value.trim_matches('"').parse::<f64>().ok()
    };
    number("kv_cache_size_tokens").or_else(|| Some(number("num_gpu_blocks")? * number("block_size")?))
}
