//! A warm-up at an engine: caches a prompt in slices between the prompts of live requests, and pulls it if another replica has it.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use helixflow_control::{CachedTokens, QueuedRequest, WarmUpSlices};
use helixflow_model::{Priority, Sampling, TokenId, Usage};
use helixflow_proto::error::{Reason, status};
use tokio::time::timeout;
use tonic::Status;

use super::calls::Calls;
use super::handoff::EngineInput;
use super::pull::Pull;
use crate::attached::client::Events;
use crate::attached::client::adapters::AdapterUse;
use crate::attached::dialect::ChoiceRequest;
use crate::attached::dialect::chat::{ChatEvent, ChatUsage};
use crate::attached::error::EngineError;
use crate::attached::traffic::OpenSequences;
use crate::backend::{BackendRequest, EngineChat, WarmUp};

/// An engine that has had no pause between live prompts for this long is too busy for further conversations.
const MAX_WAIT: Duration = Duration::from_secs(30);
/// A source that lacks one slice lacks the later ones too. It gets a second chance, since the first slice may precede its handshake.
const MAX_MISSES: u32 = 2;

fn no_room() -> Status {
    status(Reason::QueueFull, "the conversation would displace active ones: choose another replica")
}

impl Calls {
    /// Returns the usage, in which the cached tokens are those that the engine did not compute.
    pub(crate) async fn warm_up(
        mut self,
        mut request: BackendRequest,
        WarmUp { room, protected_tokens }: WarmUp,
        adapter: Option<AdapterUse>,
        _place: OpenSequences,
    ) -> Result<Usage, Status> {
        self.use_adapter(adapter.as_ref()).await?;
        request.cache_epoch = self.traffic.cache_epoch();

        let traffic = Arc::clone(&self.traffic);
        let prompt = request.prompt_tokens();

        let own = self.cached_tokens(&request).map_or(request.cache_hint.cached_tokens, CachedTokens::total);
        let cache = &traffic.queue.cache;
        let turns = request.chat.as_ref().map(EngineChat::turns);
        let needed = protected_tokens + u64::from(prompt.saturating_sub(own));
        if !room.holds(needed, traffic.kv_tokens(), &cache.losses()) {
            return Err(no_room());
        }

        let mut source =
            self.pull_site.and_then(|site| site.source(&request)).filter(|(_, tokens)| *tokens > own);
        if let Some((address, _)) = source {
            self.introduce(address, &request).await;
        }

        // A prompt may crash only an engine that has to compute it, so the gateway must learn of that.
        self.begin_attempt(None, 1);

        let mut misses = 0;
        let mut slices = WarmUpSlices::new(prompt, own);
        let mut sent = own;
        let mut found = 0;
        while let Some((length, _)) = slices.peek() {
            if room.is_exhausted(&cache.losses()) || traffic.is_draining() {
                return Err(no_room());
            }

            // A chat that the engine renders can be cut only between its turns, so one call may cover several slices.
            if length > sent {
                let turn = turns.iter().flatten().find(|(_, tokens)| *tokens >= length);
                let (messages, end) = turn.copied().unwrap_or((0, length));
                let limit = cache.times(|times| times.pull_timeout(end - sent));
                self.pull = source.map(|(address, _)| Arc::new(Pull::new(address, end - sent, limit)));

                let cached = tokio::select! {
                    cached = self.cache_slice(&request, messages, sent..end) => cached,
                    error = traffic.stopped() => Err(error),
                };
                found = match cached {
                    Ok(found) => found,
                    Err(error) => return Err(self.failure_status(&error, "prompt", false).await),
                };
                sent = end;
            }

            misses += u32::from(!slices.advance(found));
            source = source.filter(|_| misses < MAX_MISSES);
        }

        Ok(Usage { prompt, cached: prompt.saturating_sub(slices.computed), ..Usage::default() })
    }

    /// Caches the prefix that ends with the `added` tokens, and returns how many the engine has found in a cache. For a chat that the
    /// engine renders, the prefix has so many messages, and tokens are estimates. The one generated token is no part of the replica's rate.
    async fn cache_slice(
        &self,
        request: &BackendRequest,
        messages: usize,
        added: Range<u32>,
    ) -> Result<u32, EngineError> {
        let queued = QueuedRequest {
            sequences: 1,
            uncached: added.end - added.start,
            priority: Priority::Low,
            is_background: true,
            ..Default::default()
        };
        let place = timeout(MAX_WAIT, self.traffic.wait_for_turn(request.tenant, queued)).await;
        let place =
            place.map_err(|_| EngineError::Busy("live requests leave no time for a warm-up".to_owned()))?;
        let _pending = self.traffic.begin_prefill(place);
        let _timing = self.decode_watch.begin(added.end, 1);

        let prefix = request.prompt.get(..added.end as usize).unwrap_or_default();
        let sampling = Sampling::default();
        let choice =
            ChoiceRequest::for_one_token(&self.model, prefix.len(), Priority::Low, &sampling, request.salt());

        let cached = match &request.chat {
            Some(chat) => {
                let events = self.open_chat(request, &chat.until(messages), &choice, usize::MAX).await?;
                cached_of_chat(events, added.end).await?
            }
            None => self.cache_tokens(&choice, prefix).await?,
        };

        self.traffic.count_prefill_step();
        self.traffic.queue.cache.release(request.salt(), prefix);
        Ok(cached)
    }

    async fn cache_tokens(&self, choice: &ChoiceRequest<'_>, prefix: &[TokenId]) -> Result<u32, EngineError> {
        let mut events = self.open((self.api.body)(choice), EngineInput::Tokens(&[prefix])).await?;
        let mut cached = 0;
        loop {
            let data = events.next().await?.ok_or_else(EngineError::unfinished)?;
            let event = self.api.read(&data, None, &self.names)?;
            cached = event.cached.unwrap_or(cached);
            if event.is_last {
                return Ok(cached);
            }
        }
    }
}

/// Reads the answer to a chat, and returns the cached part of its estimated tokens.
async fn cached_of_chat(mut events: Events, estimate: u32) -> Result<u32, EngineError> {
    let mut usage = ChatUsage::default();
    while let Some(event) = ChatEvent::read(&events.next().await?.ok_or_else(EngineError::unfinished)?)? {
        usage = event.usage.unwrap_or(usage);
    }

    let [cached, prompt] =
        [usage.cached_tokens(), usage.prompt_tokens].map(|tokens| u64::from(tokens.unwrap_or(0)));
    Ok((u64::from(estimate) * cached.min(prompt)).checked_div(prompt).unwrap_or(0) as u32)
}
