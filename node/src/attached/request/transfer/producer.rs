//! The prefill replica's side: computes a prompt, and issues its ticket.

use futures::StreamExt;
use futures::stream::unfold;
use helixflow_control::QueuedRequest;
use helixflow_engine::kv::CacheSalt;
use helixflow_model::HEARTBEAT_INTERVAL;
use helixflow_proto::v1::PrefillResponse;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use crate::attached::client::adapters::AdapterUse;
use crate::attached::dialect::chat;
use crate::attached::dialect::transfer::{Transfer, prefill_body, read_ticket};
use crate::attached::error::EngineError;
use crate::attached::error::error_status;
use crate::attached::request::calls::{Calls, lost_adapter};
use crate::attached::traffic::OpenSequences;
use crate::backend::{PrefillJob, TicketStream, wrong_role};

type TicketSender = mpsc::Sender<Result<PrefillResponse, Status>>;

impl Calls {
    pub(crate) fn prefill(
        mut self,
        open: OpenSequences,
        adapter: Option<AdapterUse>,
        job: PrefillJob,
    ) -> Result<TicketStream, Status> {
        let transfer = self.transfer.filter(|transfer| transfer.is_prefill).ok_or_else(wrong_role)?;

        // It has room for the ticket and an error.
        let (sender, receiver) = mpsc::channel(2);
        let task = AbortOnDropHandle::new(tokio::spawn(async move {
            let _open = open;
            if let Err(status) = self.use_adapter(adapter.as_ref()).await {
                return drop(sender.try_send(Err(status)));
            }

            match self.compute_prompt(transfer, job, &sender).await {
                // The request stays open, so that a drain does not end the engine before the transfer.
                Ok(()) => sleep(transfer.lease).await,
                Err(error) => {
                    let lost = lost_adapter(adapter.as_ref(), &error).await;
                    drop(sender.try_send(Err(lost.unwrap_or_else(|| error_status(&error, "prompt", false)))));
                }
            }
        }));

        let messages = unfold((receiver, task), |(mut receiver, task)| async move {
            let message = timeout(HEARTBEAT_INTERVAL, receiver.recv()).await;
            Some((message.unwrap_or_else(|_| Some(Ok(PrefillResponse::default())))?, (receiver, task)))
        });
        Ok(messages.boxed())
    }

    async fn compute_prompt(
        &self,
        transfer: Transfer,
        job: PrefillJob,
        sender: &TicketSender,
    ) -> Result<(), EngineError> {
        let PrefillJob { body, tokens, tenant, priority, uncached, random, .. } = job;
        let queued = QueuedRequest { priority, sequences: 1, uncached, ..QueuedRequest::default() };
        let pending = self.traffic.begin_prefill(self.traffic.wait_for_turn(Some(tenant), queued).await);
        let salt = CacheSalt(
            body["cache_salt"].as_str().and_then(|text| u128::from_str_radix(text, 16).ok()).unwrap_or(0),
        );

        let cache = &self.traffic.queue.cache;
        let cached = cache.cached_tokens(salt, &tokens);
        let issue =
            |ticket: &Value| drop(sender.try_send(Ok(PrefillResponse { ticket: ticket.to_string() })));
        let early_ticket = transfer.early_ticket(random).inspect(issue);
        let is_issued = early_ticket.is_some();

        let body = prefill_body(body, &self.model, early_ticket);
        let call = async {
            if tokens.is_empty() {
                self.client.call(chat::PATH, body).await
            } else {
                self.client.call_prompt(self.api.path, &body, &tokens).await
            }
        };

        let answer = tokio::select! {
            biased;
            error = pending.stopped() => Err(error),
            answer = call => answer,
        }?;

        self.traffic.count_token();
        pending.end();
        cache.record_prefill(tokens.len() as u32, cached, pending.own_time());
        cache.release(salt, &tokens);

        if !is_issued {
            let missing = || {
                EngineError::Failed("the engine has returned no kv_transfer_params: upgrade it".to_owned())
            };
            issue(&read_ticket(answer, tokens.is_empty()).ok_or_else(missing)?);
        }

        Ok(())
    }
}
