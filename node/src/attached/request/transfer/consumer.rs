//! The receiving side: sends a request to the engine, with a ticket if a prefill replica issues one, or with the source of a pull.

use std::sync::atomic::Ordering::Relaxed;

use serde_json::Value;
use tokio::time::{Instant, timeout, timeout_at};

use super::lease::Lease;
use super::peer::PrefillCall;
use crate::attached::client::Events;
use crate::attached::dialect::chat::{self, ChatEvent};
use crate::attached::dialect::transfer::{Transfer, probe_ticket, with_members};
use crate::attached::error::EngineError;
use crate::attached::request::calls::Calls;
use crate::attached::request::handoff::{EngineInput, Handoff};

impl Calls {
    /// Starts to generate, and returns the engine's events.
    pub(crate) async fn open(&self, body: Value, input: EngineInput<'_>) -> Result<Events, EngineError> {
        match (self.transfer, self.handoff.as_deref()) {
            // Boxed, because the future of every request would have room for it.
            (Some(transfer), Some(handoff)) if !handoff.is_spent.load(Relaxed) => {
                Box::pin(self.hand_off(transfer, handoff, body, input)).await
            }
            // Only probes get here: a client's request without prefill replicas has been refused.
            (Some(transfer), None) if transfer.always_needs_ticket() => {
                self.send(with_members(body, probe_ticket()), input).await
            }
            _ if self.pull.is_some() => Box::pin(self.pull_or_compute(body, input)).await,
            _ => self.send(body, input).await,
        }
    }

    /// The engine computes what its source lacks, but waits up to half a minute for one that hangs. A second call loses nothing, since
    /// the blocks of the first stay in the cache.
    async fn pull_or_compute(&self, body: Value, input: EngineInput<'_>) -> Result<Events, EngineError> {
        if let Some((pull, site)) = self.pull.as_ref().zip(self.pull_site)
            && let Some(members) = pull.take_members(site)
        {
            match timeout(pull.timeout, self.first_events(with_members(body.clone(), members), input)).await {
                Ok(Ok(events)) => return Ok(events),
                outcome => {
                    tracing::debug!(is_late = outcome.is_err(), "a prompt is sent again without its pull");
                }
            }
        }

        self.send(body, input).await
    }

    pub(super) async fn send(&self, body: Value, input: EngineInput<'_>) -> Result<Events, EngineError> {
        match input {
            EngineInput::Chat => self.client.stream(chat::PATH, body).await,
            EngineInput::Tokens(parts) => self.client.stream_prompt(self.api.path, &body, parts).await,
        }
    }

    async fn hand_off(
        &self,
        transfer: Transfer,
        handoff: &Handoff,
        body: Value,
        input: EngineInput<'_>,
    ) -> Result<Events, EngineError> {
        let mut last = EngineError::unfinished();
        let epoch = self.traffic.cache_epoch();
        for peer in &handoff.peers.replicas {
            let replica = peer.fence.unwrap_or_default().replica;
            let attempt = async {
                let request = handoff.request(peer, body.clone(), input).await;
                let (ticket, call) = PrefillCall::ticket(&handoff.peers, peer, request).await?;
                self.redeem(transfer, with_members(body.clone(), ticket), input, call).await
            };

            last = match attempt.await {
                Ok(events) => {
                    handoff.computed_by.store(replica, Relaxed);
                    handoff.is_spent.store(!transfer.always_needs_ticket(), Relaxed);
                    return Ok(events);
                }
                Err(error) => error,
            };

            // The message of a refusal may quote the prompt. The caller may mend the request, and then gets a new ticket.
            if matches!(last, EngineError::Refused(_)) {
                break;
            }

            tracing::warn!(request = %handoff.peers.context.request_id, replica, error = %last, "a prefill replica has not delivered a prompt");
            handoff.is_spent.store(!transfer.always_needs_ticket(), Relaxed);
        }

        if transfer.always_needs_ticket() || self.traffic.cache_epoch() != epoch {
            Err(last)
        } else {
            self.send(body, input).await
        }
    }

    /// Sends a body with its ticket, and waits until the engine has the KV cache.
    async fn redeem(
        &self,
        transfer: Transfer,
        body: Value,
        input: EngineInput<'_>,
        mut call: PrefillCall,
    ) -> Result<Events, EngineError> {
        let late = || {
            EngineError::Failed(
                "the engine has not taken the KV cache in time: raise prefill.lease_s".to_owned(),
            )
        };

        let lease = transfer.expiry().map(|length| Lease::new(self, call.issued, length));
        let answered = async {
            let Some(lease) = lease else { return self.first_events(body, input).await };
            if Instant::now() >= lease.due {
                return Err(late());
            }
            let outcome = timeout_at(lease.due, self.first_events(body, input)).await.map_err(|_| late())?;
            if lease.settle() { outcome } else { Err(late()) }
        };

        tokio::select! {
            biased;
            outcome = answered => outcome,
            error = call.failed() => Err(error),
        }
    }

    /// A failed transfer shows in place of the first token. The first event of a chat has only the role.
    async fn first_events(&self, body: Value, input: EngineInput<'_>) -> Result<Events, EngineError> {
        let mut events = self.send(body, input).await?;
        for index in 0..if matches!(input, EngineInput::Chat) { 2 } else { 1 } {
            let event = events.peek(index).await?.ok_or_else(EngineError::unfinished)?;
            match input {
                EngineInput::Chat => drop(ChatEvent::read(&event)?),
                EngineInput::Tokens(_) => drop(self.api.read(&event, None, &self.names)?),
            }
        }

        Ok(events)
    }
}
