//! Prepares the calls to an engine that has just been started or adopted.

use std::io;
use std::sync::Arc;

use helixflow_model::ModelSpec;

use super::record::Handshake;
use crate::attached::choice::partial_tokens::PartialTokens;
use crate::attached::client::EngineClient;
use crate::attached::config::EngineConfig;
use crate::attached::dialect::token_names::TokenNames;
use crate::attached::dialect::{Dialect, EngineInfo};
use crate::attached::plan::LaunchRequest;
use crate::attached::request::calls::Calls;
use crate::attached::traffic::Traffic;
use crate::background;

/// Prepares the calls to an engine. The startup probe sets the model's name.
pub(super) async fn new_calls(
    config: &EngineConfig,
    shard: &LaunchRequest<'_>,
    client: EngineClient,
    traffic: Arc<Traffic>,
) -> io::Result<Calls> {
    let tokenizer = shard.input.tokenizer.clone();
    let indexed = background::run(move || match tokenizer {
        Some(tokenizer) => (PartialTokens::new(&tokenizer), TokenNames::new(&tokenizer)),
        None => (PartialTokens::for_unknown_vocabulary(), TokenNames::default()),
    });
    let (partial, names) =
        indexed.await.ok_or_else(|| io::Error::other("the vocabulary cannot be indexed"))?;

    Ok(Calls {
        client,
        api: config.dialect.api(),
        model: String::new(),
        partial: Arc::new(partial),
        names: Arc::new(names),
        traffic,
        crash_watch: Arc::default(),
        decode_watch: Arc::default(),
        efforts: Arc::default(),
        transfer: None,
        handoff: None,
        pull_site: None,
        introductions: Arc::default(),
        pull: None,
    })
}

/// Returns what the engine reports about itself, and selects its API in `calls`.
pub(super) async fn identify(dialect: Dialect, spec: &ModelSpec, calls: &mut Calls) -> EngineInfo {
    for &api in dialect.candidates() {
        if let Some(info) = calls.client.ask(api.info_path).await {
            calls.api = api;
            let info = (api.read_info)(&info);
            return EngineInfo {
                max_sequence: fitted_context(spec, calls).await.or(info.max_sequence),
                ..info
            };
        }
    }

    EngineInfo::default()
}

/// Sets the model's name and the API in `calls` as an earlier process of the node has found them.
pub(super) fn repeat(dialect: Dialect, handshake: Handshake, calls: &mut Calls) -> Handshake {
    let api = dialect.candidates().iter().find(|api| api.info_path == handshake.info_path);
    calls.api = api.copied().unwrap_or(calls.api);
    calls.model.clone_from(&handshake.model);

    handshake
}

/// Returns the context that an engine has fitted to its memory.
async fn fitted_context(spec: &ModelSpec, calls: &Calls) -> Option<u64> {
    spec.sizing.as_ref().filter(|sizing| sizing.fits_context)?;
    let tokens = calls.client.ask("/v1/models").await?["data"][0]["max_model_len"].as_u64()?;
    if tokens < spec.context.into() {
        tracing::info!(model = %spec.id, tokens, estimated = spec.context, "the engine has memory for a shorter context than estimated");
    }
    Some(tokens)
}
