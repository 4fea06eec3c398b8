//! SGLang, and its OpenAI-compatible server, which names the alternatives of a token by their text.

use helixflow_model::{
    Bytes, Capabilities, Capability, LoraLimits, ModelSpec, Priority, ReserveTier, WeightFormat,
};
use serde_json::{Value, json};

use super::kind::{EngineKind, EngineReserve, GIB, MIB};
use super::transfer::TransferProtocol;
use super::{ChoiceRequest, EngineApi, EngineInfo, EngineLoad, mean, openai, vllm};

/// The reserve in MiB for GPUs from a number of GiB on. It follows from the default sizes of prefill chunks and CUDA graphs.
const TIERS: [(u64, u64); 4] = [(0, 4112), (20, 7488), (60, 14_336), (160, 26_624)];
/// The further reserve for each GPU of a replica.
const RESERVE: u64 = 128 * MIB;

pub(super) const KIND: EngineKind = EngineKind {
    package: Some("sglang"),
    capabilities: Capabilities(&[Capability::Sleep, Capability::Adapters, Capability::Prefill]),
    format: WeightFormat::Safetensors,
    reserve: Some(|_, fraction, _| reserve(fraction)),
    counts_free_memory: true,
    arguments: |spec, _| adapter_arguments(spec),
    variables: |_, _| Vec::new(),
    sleep_routes: ["/release_memory_occupation", "/resume_memory_occupation"],
    adapter_routes: ["/load_lora_adapter", "/unload_lora_adapter"],
    adapter_model: |base, adapter| format!("{base}:{adapter}"),
    transfer: TransferProtocol::Bootstrap,
};

fn reserve(fraction: Option<f64>) -> EngineReserve {
    let tier =
        |(from, mib)| ReserveTier { from: Bytes(from * GIB), reserve: Bytes(mib * MIB), in_flight_tokens: 0 };
    match fraction {
        Some(usable) => EngineReserve { usable, tiers: Vec::new(), by_gpus: |_| 0, is_measured: false },
        None => EngineReserve {
            usable: 1.0,
            tiers: TIERS.map(tier).into(),
            by_gpus: |gpus| gpus * RESERVE,
            is_measured: false,
        },
    }
}

fn adapter_arguments(spec: &ModelSpec) -> Vec<String> {
    let Some(LoraLimits { max_rank, max_per_batch, .. }) = spec.launch.lora else { return Vec::new() };
    // Requests for the base take a place too.
    let places = max_per_batch + 1;
    let arguments = format!(
        "--enable-lora --max-lora-rank={max_rank} --max-loras-per-batch={places} --lora-target-modules=all"
    );
    arguments.split(' ').map(str::to_owned).collect()
}

pub(super) const API: EngineApi = EngineApi {
    info_path: "/server_info",
    read_info,
    read_load,
    returns_chat_token_ids: false,
    tokenize_path: None,
    truncates_pairs: false,
    parser_arguments: |parsers| parsers.flags(),
    body,
    ..vllm::API
};

fn read_info(info: &Value) -> EngineInfo {
    // SGLang starts with a KV cache that is smaller than the context, and refuses requests that might outgrow it.
    EngineInfo {
        version: info["version"].as_str().map(str::to_owned),
        max_sequence: info["max_req_len"].as_u64(),
        takes_images: None,
    }
}

/// Each tensor-parallel rank may repeat the same figures.
fn read_load(metrics: &str) -> EngineLoad {
    EngineLoad {
        kv_usage: mean(metrics, "sglang:token_usage"),
        kv_tokens: mean(metrics, "sglang:max_total_num_tokens"),
        running: mean(metrics, "sglang:num_running_reqs"),
        waiting: mean(metrics, "sglang:num_queue_reqs"),
    }
}

fn body(request: &ChoiceRequest<'_>) -> Value {
    let mut body = openai::body(request);
    // Without an alternative, the prompt would get no log-probabilities.
    if request.echo && request.sampling.logprobs == Some(0) {
        body["logprobs"] = json!(1);
    }
    match request.priority {
        Priority::High => body["priority"] = json!(1),
        Priority::Normal => {}
        Priority::Low => body["priority"] = json!(-1),
    }
    body
}
