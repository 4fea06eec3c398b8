//! The placeholders in an engine's command. Pure.

use helixflow_model::{ModelId, Permille};
use helixflow_proto::v1::Rendezvous;

/// The KV cache in tokens that placement counts for a replica, unless the context is longer.
const MIN_SHARED_KV_TOKENS: u64 = 16_384;
/// The fraction of its share of a GPU that an engine may fill. The rest is for the driver's context and for activations.
pub(crate) const SHARE_FRACTION: f64 = 0.9;
/// All placeholders, for error messages.
pub(crate) const NAMES: &str = "{model}, {name}, {port}, {context}, {sequences}, {kv_tokens}, {shared_kv_tokens}, {threads}, {gpus}, \
    {memory_fraction}, {api_key}, {pipeline_parallel_size}, {data_parallel_size}, {nodes}, {node_rank}, {head_host}, {head_port}, \
    {head_address}, {rpc_port} and {kv_events_port}";

/// The values of the placeholders in a command.
#[derive(Default)]
pub(crate) struct Placeholders {
    /// The model's GGUF file or folder.
    pub(crate) model: String,
    /// The model's name at the engine.
    pub(crate) name: String,
    pub(crate) api_key: String,
    pub(crate) port: u16,
    pub(crate) events_port: Option<u16>,
    pub(crate) context: u32,
    pub(crate) sequences: u32,
    pub(crate) threads: usize,
    /// The tensor-parallel size.
    pub(crate) gpus: usize,
    /// The replica's share of its GPU; `None` for whole GPUs.
    pub(crate) share: Option<Permille>,
    /// The free part of the GPU's memory, for an engine whose fraction refers to that.
    pub(crate) free: Option<Permille>,
    /// The pipeline-parallel and the data-parallel size.
    pub(crate) pipeline: u32,
    pub(crate) data: u32,
    /// The members of the group, and the index of this one.
    pub(crate) nodes: u32,
    pub(crate) member: u32,
    pub(crate) rendezvous: Rendezvous,
}

/// Returns the name under which an engine that the node starts serves a model. SGLang reserves `:` for LoRA adapters, and an
/// argument that begins with `-` would be an option.
pub(crate) fn served_name(id: &ModelId) -> String {
    let name = id.as_str().replace(':', "-");
    if name.starts_with('-') { format!("model{name}") } else { name }
}

impl Placeholders {
    fn kv_tokens(&self) -> u64 {
        u64::from(self.context) * u64::from(self.sequences)
    }

    fn parallel_value(&self, name: &str) -> Option<String> {
        let Rendezvous { host, port, rpc_port, .. } = &self.rendezvous;
        Some(match name {
            "pipeline_parallel_size" => self.pipeline.to_string(),
            "data_parallel_size" => self.data.to_string(),
            "nodes" => self.nodes.to_string(),
            "node_rank" => self.member.to_string(),
            "head_host" => host.clone(),
            "head_port" => port.to_string(),
            "head_address" if host.contains(':') => format!("[{host}]:{port}"),
            "head_address" => format!("{host}:{port}"),
            "rpc_port" => rpc_port.to_string(),
            _ => return None,
        })
    }

    /// Replaces each placeholder in an argument, or returns the name of one that does not exist. Other braces stay, as in JSON.
    pub(crate) fn fill(&self, argument: &str) -> Result<String, String> {
        let mut filled = String::with_capacity(argument.len());
        let mut rest = argument;
        while let Some(start) = rest.find('{') {
            let (before, after) = rest.split_at(start);
            filled.push_str(before);

            let name = after[1..].split_once('}').map(|(name, _)| name);
            let name = name.filter(|name| {
                !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_')
            });
            let Some(name) = name else {
                filled.push('{');
                rest = &after[1..];
                continue;
            };

            match name {
                "model" => filled.push_str(&self.model),
                "name" => filled.push_str(&self.name),
                "api_key" => filled.push_str(&self.api_key),
                "port" => filled.push_str(&self.port.to_string()),
                "kv_events_port" => filled.push_str(&self.events_port.unwrap_or(0).to_string()),
                "context" => filled.push_str(&self.context.to_string()),
                "sequences" => filled.push_str(&self.sequences.to_string()),
                "kv_tokens" => filled.push_str(&self.kv_tokens().to_string()),
                "shared_kv_tokens" => {
                    let tokens = self.kv_tokens().min(MIN_SHARED_KV_TOKENS.max(self.context.into()));
                    filled.push_str(&tokens.to_string());
                }
                "threads" => filled.push_str(&self.threads.to_string()),
                "gpus" | "boards" => filled.push_str(&self.gpus.to_string()),
                "memory_fraction" => {
                    let [share, free] = [self.share, self.free]
                        .map(|part| f64::from(part.unwrap_or(Permille::WHOLE).0.max(1)));
                    let fraction = (share / free).min(1.0) * SHARE_FRACTION;
                    filled.push_str(&((fraction * 1e4).round() / 1e4).to_string());
                }
                other => filled.push_str(&self.parallel_value(other).ok_or(other)?),
            }

            rest = &after[name.len() + 2..];
        }

        Ok(filled + rest)
    }
}
