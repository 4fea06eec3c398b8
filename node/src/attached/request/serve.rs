//! The life of a generate request at an engine: it waits for its adapter and its turn, and then streams its tokens to the sink.

use std::sync::Arc;
use std::time::Duration;

use helixflow_control::{CachedTokens, QueuedRequest, WatchedRequest};
use helixflow_engine::schedule::RequestEvent;

use super::calls::{Calls, lost_adapter};
use super::handoff::Handoff;
use super::pull::Pull;
use crate::attached::client::adapters::AdapterUse;
use crate::attached::traffic::OpenSequences;
use crate::backend::{BackendRequest, RequestSink};

/// Lets the engine compute a request, and passes the tokens on.
pub(crate) async fn serve(
    mut calls: Calls,
    context: usize,
    mut request: BackendRequest,
    adapter: Option<AdapterUse>,
    mut sink: Box<dyn RequestSink>,
    _place: OpenSequences,
) {
    if let Err(status) = calls.use_adapter(adapter.as_ref()).await {
        return sink.fail(status);
    }

    request.cache_epoch = calls.traffic.cache_epoch();
    calls.handoff =
        request.prefill.take().map(|peers| Arc::new(Handoff::new(peers, request.prompt_tokens())));

    let cached = calls.cached_tokens(&request);
    let request = Arc::new(request);
    cached.into_iter().for_each(|tokens| sink.expect_cached(tokens));

    let mut queued = queued(&request, cached.map(CachedTokens::total));
    let own_tokens = cached.map_or(request.cache_hint.cached_tokens, CachedTokens::total);
    calls.pull = plan_pull(&calls, &request, own_tokens).map(Arc::new);
    if let Some(pull) = &calls.pull {
        // Boxed, because the future of every request would have room for it.
        Box::pin(calls.introduce(pull.source, &request)).await;
    }

    if calls.handoff.is_some() {
        queued.uncached = 0;
    }

    let turn = calls.wait_for_probation(request.is_suspect).await;
    let traffic = Arc::clone(&calls.traffic);
    let pending = traffic.begin_prefill(traffic.wait_for_turn(request.tenant, queued).await);
    if request.tenant.is_some() {
        calls.begin_attempt(turn, request.sampling.choices);
    }

    let is_probe = request.tenant.is_none();
    pending.watch(WatchedRequest { priority: request.priority, is_probe, needs_adapter: adapter.is_some() });

    // A request that gets its KV cache from another replica waits for that one, within a limit of its own. The error
    // of a parked check would count against the engine.
    let can_be_parked = !is_probe && !request.is_check && calls.handoff.is_none() && calls.pull.is_none();

    let run = async {
        match request.parsed_chat() {
            Some(chat) => calls.run_parsed(chat, context, &request, sink.as_mut(), &pending).await,
            None => calls.run(context, &request, sink.as_mut(), &pending).await,
        }
    };

    let outcome = tokio::select! {
        biased;
        error = pending.stopped() => Err(error),
        error = calls.traffic.interrupted(), if request.tenant.is_some() => Err(error),
        error = pending.cache_abandoned(request.cache_epoch), if calls.transfer.is_some() && request.tenant.is_some() => Err(error),
        error = pending.parked(), if can_be_parked => Err(error),
        outcome = run => outcome,
    };

    calls.handoff.iter().for_each(|handoff| sink.record_handoff(handoff.computed_by()));
    match outcome {
        Ok(Some(usage)) => {
            // An engine's first prompt has no prediction. With speculative decoding, engines take a block less than they have.
            let is_right = |cached: &CachedTokens| cached.total().abs_diff(usage.cached) <= usage.cached / 50;
            let cached = Some(cached.unwrap_or_default())
                .filter(is_right)
                .filter(|_| calls.handoff.is_none() && !queued.is_resumed);
            record_time(&calls, usage.prompt, own_tokens, cached, pending.own_time());
            calls.pull.iter().for_each(|_| sink.record_pull(usage.cached.saturating_sub(own_tokens)));

            let _ = sink.emit(RequestEvent::End { usage });
        }
        // The client is gone.
        Ok(None) => {}
        Err(error) => {
            let is_continued = request.generated.iter().any(|tokens| !tokens.is_empty());
            let field = match &*request {
                BackendRequest { chat: Some(_), .. } => "messages",
                BackendRequest { json_schema: Some(_), .. } => "response_format",
                _ => "prompt",
            };

            sink.fail(match lost_adapter(adapter.as_ref(), &error).await {
                Some(status) => status,
                None => calls.failure_status(&error, field, is_continued).await,
            });
        }
    }

    calls.traffic.queue.cache.release(request.salt(), &request.prompt);
}

/// Records the time to a prompt's first token as that of its pull, or else of its tiers and its computation.
fn record_time(calls: &Calls, prompt: u32, own: u32, tiers: Option<CachedTokens>, took: Option<Duration>) {
    let cache = &calls.traffic.queue.cache;
    match calls.pull.as_deref().zip(took) {
        Some((Pull { tokens, .. }, took)) => {
            let rest = prompt.saturating_sub(own).saturating_sub(*tokens);
            cache.times(|times| times.record_pull(*tokens, rest, took));
        }
        None => cache.record_prefill(prompt, tiers.filter(|_| calls.pull.is_none()), took),
    }
}

/// Returns the pull of a prompt's further tokens from another replica, if that is faster than computing them.
fn plan_pull(calls: &Calls, request: &BackendRequest, own_tokens: u32) -> Option<Pull> {
    let (source, tokens) = calls.pull_site?.source(request)?;
    let gain = tokens.saturating_sub(own_tokens);
    let uncached = request.prompt_tokens().saturating_sub(own_tokens);
    let cache = &calls.traffic.queue.cache;
    cache
        .times(|times| times.decide_pull(gain).then(|| Pull::new(source, gain, times.pull_timeout(uncached))))
}

/// Describes a request for the queue. `cached` is known from the engine's events, and otherwise the gateway's estimate counts.
fn queued(request: &BackendRequest, cached: Option<u32>) -> QueuedRequest {
    let hint = request.cache_hint;
    let tokens = request.prompt_tokens();
    let cached_tokens = cached.unwrap_or(hint.cached_tokens).min(tokens);

    QueuedRequest {
        tenant: request.tenant.unwrap_or_default().0,
        priority: request.priority,
        sequences: request.open_choices().count() as u32,
        cached: cached_tokens,
        uncached: tokens - cached_tokens,
        is_resumed: request.generated.iter().any(|tokens| !tokens.is_empty()),
        continues_session: hint.continues_session
            && cached.is_none_or(|cached| cached > hint.cached_tokens / 2),
        is_background: false,
    }
}
