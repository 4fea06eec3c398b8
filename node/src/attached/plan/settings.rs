//! The settings of a node that shape the start of one engine. Pure.
//!
//! A restart may take half an hour, so a setting counts only if this engine would get it: a change of `embedding_arguments` does not concern
//! a model that generates. The records of running engines keep the hashes, so the hashed text of a key must not change between releases.

use std::collections::BTreeMap;

use helixflow_control::DesiredShard;
use helixflow_model::{EngineVersion, ModelTask, Permille};
use serde_json::json;
use sha2::{Digest, Sha256};

use super::placeholders;
use crate::attached::config::EngineConfig;
use crate::attached::config::placeholders::Placeholders;
use crate::config::NodeConfig;

/// Returns a hash of each setting, by its key. All lists of arguments count as `command`.
pub(crate) fn launch_settings(
    node: &NodeConfig,
    config: &EngineConfig,
    version: Option<EngineVersion>,
    shard: &DesiredShard,
) -> BTreeMap<String, String> {
    let spec = &shard.spec;
    let architecture = spec.architecture.as_str();
    let has_pulls = spec.host_tier().is_some();

    let settings = [
        ("command", json!(command(node, config, version, shard))),
        ("environment", json!(config.environment)),
        ("image", json!(spec.launch.image.as_ref().or(config.image.as_ref()))),
        ("container_runtime", json!(config.container_runtime)),
        ("container_arguments", json!(config.container_arguments)),
        ("container_cuda_ipc", json!(config.container_cuda_ipc && spec.launch.prefill.is_some())),
        ("dialect", json!(config.dialect)),
        ("sequences", json!(config.sequences_for(spec))),
        ("chat_renderer", json!(config.chat_renderer)),
        ("tool_call_parsers", json!(config.tool_call_parsers.get(architecture))),
        ("reasoning_parsers", json!(config.reasoning_parsers.get(architecture))),
        ("api_key_file", json!(config.api_key_file.as_ref().map(|path| path.to_string_lossy()))),
        ("engine_user", json!(node.engine_user)),
        ("engine_firewall", json!(node.engine_firewall)),
        ("network_interface", json!(node.network_interface.as_ref().filter(|_| spec.shape().is_group()))),
        (
            "kv_pull_network",
            json!(node.kv_pull_network.filter(|_| has_pulls).map(|network| network.to_string())),
        ),
    ];

    let hashes =
        settings.map(|(key, value)| (key.to_owned(), hex::encode(Sha256::digest(value.to_string()))));
    hashes.into()
}

/// Returns the command without the values that differ from start to start.
fn command(
    node: &NodeConfig,
    config: &EngineConfig,
    version: Option<EngineVersion>,
    DesiredShard { replica, spec }: &DesiredShard,
) -> Vec<String> {
    // The sequences have their own key.
    let config = EngineConfig { version, sequences: 1, ..config.clone() };
    let gpus = if replica.gpus.is_empty() { config.gpus } else { replica.gpus.len() };

    let member = replica.group.as_ref().map_or(0, |group| group.rank);
    let has_events = member == 0 && spec.task() == ModelTask::Generate && config.publishes_kv_events();
    let is_shared = (1..Permille::WHOLE.0).contains(&replica.gpu_share.0);

    let values = Placeholders {
        member,
        threads: node.threads(),
        events_port: has_events.then_some(0),
        share: is_shared.then_some(replica.gpu_share),
        ..placeholders(&config, spec, spec.shape_on(gpus as u32))
    };

    let mut command = config.command(spec.task(), &values).unwrap_or_default();
    command.extend(config.sleep_arguments.iter().filter(|_| spec.launch.sleep).cloned());
    command
}

/// Returns the keys whose hashes differ. A key that only one release knows has not changed.
pub(crate) fn changed(before: &BTreeMap<String, String>, now: &BTreeMap<String, String>) -> Vec<String> {
    let differing = before.iter().filter(|(key, hash)| now.get(*key).is_some_and(|present| present != *hash));
    differing.map(|(key, _)| key.clone()).collect()
}
