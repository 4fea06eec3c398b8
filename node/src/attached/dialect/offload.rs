//! The arguments by which vLLM and SGLang keep their KV caches in host memory and on disk. Pure.

use std::net::SocketAddr;
use std::path::PathBuf;

use helixflow_model::{Bytes, EngineVersion, ReplicaShape};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::transfer::{CONNECTOR_FLAG, PARAMETERS, Transfer};

/// The first release of vLLM that spreads the size of a rank's host tier over the rank's nodes.
const VLLM_SPREADS_HOST_TIER: EngineVersion = EngineVersion([0, 35, 0]);

/// The tiers of one engine.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Offload {
    /// The host memory on this node.
    pub(crate) host: Bytes,
    pub(crate) folder: Option<PathBuf>,
    /// The name of this start, which all members of a group share. vLLM names its shared memory after it.
    pub(crate) engine_id: String,
    pub(crate) pulls: Option<PullEndpoint>,
}

/// The place at which other engines pull from the host tier.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct PullEndpoint {
    /// vLLM adds the number of each data-parallel rank to the port.
    pub(crate) address: SocketAddr,
    pub(crate) interface: String,
}

impl Offload {
    /// Returns the variable that keeps the transport of pulls from listening on every interface.
    pub(crate) fn variable(&self) -> Option<(String, String)> {
        Some(("UCX_NET_DEVICES".to_owned(), self.pulls.as_ref()?.interface.clone()))
    }
}

/// Returns the members of a request whose cached blocks vLLM pulls from another engine. `id` must be new to that engine.
pub(crate) fn pull_members(source: SocketAddr, id: &str) -> Value {
    json!({ PARAMETERS: { "remote_kv_source": { "kv_request_id": id, "remote_host": source.ip(), "remote_port": source.port() } } })
}

/// Returns vLLM's arguments for the tiers and for transfers, which are connectors in one flag.
pub(super) fn vllm_arguments(
    offload: &Offload,
    shape: ReplicaShape,
    transfer: Option<Transfer>,
    version: Option<EngineVersion>,
) -> Vec<String> {
    let bytes = vllm_bytes_per_rank(offload.host, shape, version);

    // An answer is a part of the next turn's prompt.
    let mut tiers = json!({ "cpu_bytes_to_use": bytes, "offload_prompt_only": false });
    let files = offload.folder.iter().map(
        |folder| json!({ "type": "fs", "root_dir": folder.to_string_lossy(), "enable_kv_events": true }),
    );

    let peers = offload
        .pulls
        .iter()
        .map(|own| json!({ "type": "p2p", "host": own.address.ip(), "port": own.address.port() }));
    let secondary: Vec<Value> = files.chain(peers).collect();
    if !secondary.is_empty() {
        tiers["spec_name"] = json!("TieringOffloadingSpec");
        tiers["secondary_tiers"] = secondary.into();
    }

    let mut config = json!({ "kv_connector": "OffloadingConnector", "kv_role": "kv_both", "kv_connector_extra_config": tiers });
    if let Some(mut both) = transfer.map(Transfer::connector) {
        // The first connector with a hit loads it, and a ticket must be used so that its blocks are freed.
        both["kv_connector_extra_config"] = json!({ "connectors": [both, config] });
        both["kv_connector"] = json!("MultiConnector");
        config = both;
    }

    config["engine_id"] = json!(offload.engine_id);
    vec![CONNECTOR_FLAG.to_owned(), config.to_string()]
}

/// Returns the size that makes vLLM take `on_each_node` of each node's memory.
fn vllm_bytes_per_rank(on_each_node: Bytes, shape: ReplicaShape, version: Option<EngineVersion>) -> u64 {
    let ranks_on_a_node = u64::from(shape.data.div_ceil(shape.nodes));
    let nodes_of_a_rank = u64::from(shape.nodes.div_ceil(shape.data));
    let share = on_each_node.0 / ranks_on_a_node;

    // An earlier release maps the whole size on each node. So might an unknown one.
    if version >= Some(VLLM_SPREADS_HOST_TIER) { share.saturating_mul(nodes_of_a_rank) } else { share }
}

/// Returns SGLang's arguments for HiCache and for transfers. The size is in whole gigabytes for each GPU. A decode replica has no prefix cache.
pub(super) fn sglang_arguments(
    offload: &Offload,
    shape: ReplicaShape,
    transfer: Option<Transfer>,
    _: Option<EngineVersion>,
) -> Vec<String> {
    let gigabytes = (offload.host.0 / u64::from(shape.gpus_per_node()) / 1_000_000_000).max(1);
    let own = ["--enable-hierarchical-cache".to_owned(), format!("--hicache-size={gigabytes}")];
    let own = own.into_iter().filter(|_| transfer.is_none_or(|transfer| transfer.is_prefill));
    own.chain(transfer.into_iter().flat_map(Transfer::arguments)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_memory_of_a_node_is_divided_between_its_ranks() {
        let offload =
            Offload { host: Bytes(800_000_000_000), folder: None, engine_id: "a".to_owned(), pulls: None };
        for (nodes, tensor, data, gigabytes) in
            [(1, 8, 1, 800), (1, 2, 4, 200), (2, 16, 1, 800), (2, 1, 16, 100)]
        {
            let shape = ReplicaShape { nodes, tensor, pipeline: 1, data };
            let config = vllm_arguments(&offload, shape, None, None).remove(1);
            assert!(config.contains(&format!("\"cpu_bytes_to_use\":{gigabytes}000000000,")), "{config}");
            assert_eq!(sglang_arguments(&offload, shape, None, None)[1], "--hicache-size=100");
        }
    }

    #[test]
    fn a_rank_of_a_recent_vllm_gets_the_host_memory_of_all_its_nodes() {
        let bytes = |version, nodes, tensor, data| {
            let shape = ReplicaShape { nodes, tensor, pipeline: 1, data };
            vllm_bytes_per_rank(Bytes(800), shape, EngineVersion::reported(version))
        };

        assert_eq!(bytes("0.34.1", 2, 16, 1), 800);
        assert_eq!(bytes("0.35.0", 2, 16, 1), 1600);
        assert_eq!(bytes("0.36.0", 4, 16, 2), 1600);
        assert_eq!(bytes("0.36.0", 2, 8, 2), 800);
        assert_eq!(bytes("0.36.0", 1, 2, 4), 200);
    }
}
