//! SGLang, and its OpenAI-compatible server, which names the alternatives of a token by their text.

use helixflow_model::{
    Bytes, Capabilities, Conflict, Feature, LoraLimits, ModelSpec, ModelTraits, Priority, ReserveTier,
    WeightFormat,
};
use serde_json::{Value, json};

use super::kind::{AdminKeySettings, EngineKind, EngineReserve, GIB, MIB, Pooler};
use super::transfer::TransferProtocol;
use super::{ChoiceRequest, EngineApi, EngineInfo, EngineLoad, mean, offload, openai, vllm};

/// The reserve in MiB for GPUs from a number of GiB on. It follows from the default sizes of prefill chunks and CUDA graphs.
const TIERS: [(u64, u64); 4] = [(0, 4112), (20, 7488), (60, 14_336), (160, 26_624)];
/// The further reserve for each GPU of a replica.
const RESERVE: u64 = 128 * MIB;

const UNTESTED_TRANSFER: &str =
    "SGLang transfers KV caches only between GPUs, where this combination has not been tested";

pub(super) const KIND: EngineKind = EngineKind {
    package: Some("sglang"),
    capabilities: Capabilities::except(&[
        Conflict(Feature::DiskTier, Feature::DiskTier, "nodes manage only the files of vLLM"),
        Conflict(
            Feature::Data,
            Feature::Nodes,
            "SGLang keeps the ranks of plain data parallelism on one node",
        ),
        Conflict(
            Feature::Adapters,
            Feature::Data,
            "SGLang loads adapters at run time only without plain data parallelism",
        ),
        Conflict(Feature::Sleep, Feature::Prefill, UNTESTED_TRANSFER),
        Conflict(Feature::Adapters, Feature::Prefill, UNTESTED_TRANSFER),
        Conflict(Feature::Prefill, Feature::Nodes, UNTESTED_TRANSFER),
        Conflict(Feature::Prefill, Feature::Pipeline, UNTESTED_TRANSFER),
        Conflict(Feature::Prefill, Feature::Data, UNTESTED_TRANSFER),
    ]),
    format: WeightFormat::Safetensors,
    reserve: Some(|_, fraction, _| reserve(fraction)),
    counts_free_memory: true,
    arguments: |spec, _| adapter_arguments(spec),
    head_arguments: |_| &[],
    // By default, SGLang applies the temperature to the log-probabilities that it returns.
    variables: |_, _| vec![("SGLANG_RETURN_ORIGINAL_LOGPROB", "1".to_owned())],
    pooler: |traits, _| Some(pooler(traits)),
    admin_key: Some(AdminKeySettings { flag: "--admin-api-key", variable: "SGLANG_ADMIN_API_KEY" }),
    sleep_routes: ["/release_memory_occupation", "/resume_memory_occupation"],
    adapter_routes: ["/load_lora_adapter", "/unload_lora_adapter"],
    base_takes_adapter_place: true,
    adapter_model: |base, adapter| format!("{base}:{adapter}"),
    transfer: TransferProtocol::Bootstrap,
    offload_arguments: offload::sglang_arguments,
    offloads_to_shared_memory: false,
    pulls_since: None,
    fits_context_since: None,
};

fn reserve(fraction: Option<f64>) -> EngineReserve {
    let tier =
        |(from, mib)| ReserveTier { from: Bytes(from * GIB), reserve: Bytes(mib * MIB), in_flight_tokens: 0 };
    match fraction {
        Some(usable) => EngineReserve { usable, tiers: Vec::new(), by_gpus: |_| 0 },
        None => EngineReserve { usable: 1.0, tiers: TIERS.map(tier).into(), by_gpus: |gpus| gpus * RESERVE },
    }
}

fn adapter_arguments(spec: &ModelSpec) -> Vec<String> {
    let Some(LoraLimits { max_rank, max_per_batch, .. }) = spec.launch.lora else { return Vec::new() };
    let places = max_per_batch + u32::from(KIND.base_takes_adapter_place);
    let arguments = format!(
        "--enable-lora --max-lora-rank={max_rank} --max-device-loras={places} --lora-target-modules=all"
    );
    arguments.split(' ').map(str::to_owned).collect()
}

/// SGLang ignores a model's pooling file. Each class has one fixed mode.
fn pooler(traits: &ModelTraits) -> Pooler {
    match traits.classes.first().map_or("", String::as_str) {
        "BertModel" | "Contriever" | "XLMRobertaModel" | "Lfm2BidirectionalModel" => {
            Pooler { modes: &["cls"], modules: &[] }
        }
        "Gemma3TextModel" => Pooler { modes: &["mean"], modules: &["Dense"] },
        "EmbeddingGemma2Model" | "Ministral3Model" => Pooler { modes: &["mean"], modules: &[] },
        _ => Pooler { modes: &["lasttoken"], modules: &[] },
    }
}

pub(super) const API: EngineApi = EngineApi {
    info_path: "/server_info",
    read_info,
    read_load,
    returns_chat_token_ids: false,
    hides_forbidden_tools: true,
    tokenize_path: None,
    truncates_pairs: false,
    parser_arguments: |parsers| parsers.flags(),
    body,
    ..vllm::API
};

fn read_info(info: &Value) -> EngineInfo {
    // SGLang also starts with a KV cache that is smaller than the context. It accepts a request with `ignore_eos` that would fill the
    // cache, and never schedules it: it rounds the prompt up to whole pages, and wants another page and two tokens to stay free.
    let margin = info["page_size"].as_u64().unwrap_or(1).saturating_add(1).saturating_mul(2);
    let room = info["max_total_num_tokens"].as_u64().map(|tokens| tokens.saturating_sub(margin));
    EngineInfo {
        version: info["version"].as_str().map(str::to_owned),
        max_sequence: info["max_req_len"].as_u64().into_iter().chain(room).min(),
        max_prompt: info["max_req_input_len"].as_u64(),
        hangs_when_full: room.is_some() && room < info["max_req_len"].as_u64(),
        takes_images: None,
    }
}

/// Each tensor-parallel rank may repeat the same figures. With priority scheduling, the totals have an empty `priority`.
fn read_load(metrics: &str) -> EngineLoad {
    let is_total = |line: &&str| !line.contains("priority=\"") || line.contains("priority=\"\"");
    let metrics = &metrics.lines().filter(is_total).collect::<Vec<_>>().join("\n");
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

#[cfg(test)]
mod tests {
    use helixflow_model::ModelTask;

    use super::*;

    #[test]
    fn the_load_is_the_total_of_all_priorities() {
        let series = [("", 7), ("0", 6), ("1", 1), ("-1", 0)].map(|(priority, count)| {
            format!("sglang:num_running_reqs{{priority=\"{priority}\",tp_rank=\"0\"}} {count}\n")
        });
        assert_eq!(read_load(&series.concat()).running, Some(7.0));
    }

    #[test]
    fn the_context_ends_with_the_longest_prompt_and_before_the_end_of_the_kv_cache() {
        for (cache, page, expected) in
            [(8192_u64, 1, [2043, 2042]), (600, 1, [595, 594]), (2048, 64, [1918, 1918])]
        {
            let longest = cache.min(2048);
            let info = read_info(&json!({
                "max_req_len": longest, "max_req_input_len": longest - 6, "max_total_num_tokens": cache, "page_size": page,
            }));
            assert_eq!(
                [ModelTask::Generate, ModelTask::Embed].map(|task| info.context(task, 2048)),
                expected
            );
        }
    }
}
