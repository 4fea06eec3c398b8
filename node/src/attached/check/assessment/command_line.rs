//! An engine's command line for a model, with examples for the values that the node chooses at each start. Pure.

use std::net::Ipv4Addr;

use helixflow_model::{Bytes, ModelTask, Permille};
use helixflow_proto::v1::Rendezvous;

use crate::attached::config::placeholders::Placeholders;
use crate::attached::dialect::flags::flag_of;
use crate::attached::dialect::offload::Offload;
use crate::attached::plan::parsers::InputTraits;
use crate::attached::plan::{arguments, placeholders, transfer};
use crate::attached::recipes::Adapted;

/// The endings of the flags whose values are not shown.
const SECRET_ENDINGS: [&str; 4] = ["-key", "-token", "-secret", "-password"];
const HIDDEN: &str = "[hidden]";
/// The size that stands for `auto`, which only placement knows.
const EXAMPLE_HOST_TIER: Bytes = Bytes(100_000_000_000);

/// Returns the command line of a replica's first node; empty for an engine that the node does not start.
pub(super) fn example(Adapted { config, spec, .. }: &Adapted, input: &InputTraits) -> Vec<String> {
    let gpus = spec.gpus.map_or(config.gpus as u32, |gpus| gpus.count());
    let values = Placeholders {
        model: "/path/to/model".to_owned(),
        api_key: HIDDEN.to_owned(),
        port: 8000,
        events_port: (spec.task() == ModelTask::Generate && config.publishes_kv_events()).then_some(5557),
        sequences: config.sequences_for(spec),
        threads: 1,
        share: spec.gpus.map(|gpus| gpus.share()).filter(|share| *share < Permille::WHOLE),
        rendezvous: Rendezvous { host: "HEAD".to_owned(), port: 29_500, rpc_port: 29_501, sequences: 0 },
        ..placeholders(config, spec, spec.shape_on(gpus))
    };

    let transfer = transfer(config, spec, (Ipv4Addr::LOCALHOST, 5600).into());
    let offload = spec.launch.kv_cache.map(|tiers| Offload {
        host: tiers.host.unwrap_or(EXAMPLE_HOST_TIER),
        folder: spec.disk_tier().map(|_| "/path/to/kv-cache".into()),
        engine_id: "ID".to_owned(),
        pulls: None,
    });

    arguments(config, spec, input, &values, transfer, offload.as_ref())
        .ok()
        .filter(|_| config.address.is_none())
        .unwrap_or_default()
}

/// Hides the credentials that a node's configuration may have in its command.
pub(super) fn without_secrets(command: Vec<String>) -> Vec<String> {
    let mut is_secret = false;
    let hide = |word: String| {
        let flag = flag_of(&word);
        let takes_secret = flag.starts_with('-')
            && SECRET_ENDINGS.iter().any(|ending| flag.replace('_', "-").ends_with(ending));
        match std::mem::replace(&mut is_secret, takes_secret && flag == word) {
            true if !word.starts_with("--") => HIDDEN.to_owned(),
            _ if takes_secret && flag != word => format!("{flag}={HIDDEN}"),
            _ => word,
        }
    };
    command.into_iter().map(hide).collect()
}
