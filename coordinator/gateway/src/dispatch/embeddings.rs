//! Embedding and rerank requests: sends texts to a replica of the model. If that replica is lost, another one computes the rest.

use futures::TryStreamExt;
use helixflow_model::ReplicaId;
use helixflow_proto::context::CallContext;
use helixflow_proto::error::Reason;
use helixflow_proto::v1::{EmbedResponse, EmbedStart, ShardEmbedRequest, ShardEmbedResponse, Usage};
use tokio::time::Instant;
use tonic::{Extensions, Response};

use super::attempts::{Attempts, Retries};
use super::hedging::{Call, HedgedCall};
use super::working_replica::WorkingReplica;
use super::{Dispatch, text_tokens};
use crate::accounting::cost::RequestCost;
use crate::accounting::meter::Meter;
use crate::admission::quotas::{Admission, Arrival};
use crate::admission::ticket::Ticket;
use crate::nodes::refusal::lost;
use crate::request::error::RequestError;
use crate::request::target::Target;

/// The value of `truncate_prompt_tokens` that stands for the model's context length.
pub(crate) const TRUNCATE_TO_CONTEXT: i32 = -1;

impl Dispatch {
    /// Returns the embeddings of texts, or of their tokens, in their order. Those of a reranker are its logits.
    pub(crate) async fn embed(
        &self,
        target: Target,
        message: ShardEmbedRequest,
        ticket: &Ticket,
        salt: u64,
    ) -> Result<Response<EmbedResponse>, RequestError> {
        if message.truncate_prompt_tokens < TRUNCATE_TO_CONTEXT {
            let text =
                "truncate_prompt_tokens must be a number of tokens, or -1 for the model's context length";
            return Err(RequestError::invalid("truncate_prompt_tokens", text));
        }

        // The name of the operation in metrics and records.
        let operation = if message.rerank.is_some() { "rerank" } else { "embeddings" };
        let cost = RequestCost::default();
        let mut meter = self.begin_call_meter(operation, &target, &message, ticket, salt, &cost);
        let response = self.embed_admitted(target, message, ticket, &cost, &mut meter).await;
        meter.end(response.as_ref().err()).wait().await;
        self.crashes.wait_until_shared(response.as_ref().err()).await;
        response
    }

    /// Returns the embedding of a question for the semantic cache, with the model's version; `None` if the model cannot
    /// read all of it.
    pub(crate) async fn embed_question(
        &self,
        target: &Target,
        text: &str,
        context: &CallContext,
        cost: &RequestCost,
    ) -> Result<Option<(String, Vec<f32>)>, RequestError> {
        let message = ShardEmbedRequest { texts: vec![text.to_owned()], ..Default::default() };
        let attempts = Attempts::default();
        let retries = Retries { dispatch: self, target, context, message: &message, attempts: &attempts };
        let (start, mut replica) = match self.begin_embedding(target, &message, retries, cost, &[]).await {
            Err(error) if error.reason == Reason::PromptTooLong => return Ok(None),
            Ok((start, _)) if start.has_unknown_tokens => return Ok(None),
            begun => begun?,
        };

        loop {
            let next = replica.next().await;
            let next = next.inspect_err(|error| drop(replica.give_up(error.clone(), retries)));
            if let Some(embedding) = next?.embeddings.pop() {
                retries.record_success();
                return Ok(Some((start.model_version, embedding.values)));
            }
        }
    }

    /// Counts the request towards the quotas of its client.
    async fn embed_admitted(
        &self,
        target: Target,
        message: ShardEmbedRequest,
        ticket: &Ticket,
        cost: &RequestCost,
        meter: &mut Meter,
    ) -> Result<Response<EmbedResponse>, RequestError> {
        let mut permits = self.permit(ticket, &target, Arrival::New, &message).await?;
        let context = &ticket.context;
        let response = self.embed_all(target, message, context, cost, &mut permits.admission, meter).await?;
        Ok(Response::from_parts(permits.admission.headers(), response, Extensions::default()))
    }

    async fn embed_all(
        &self,
        mut target: Target,
        mut message: ShardEmbedRequest,
        context: &CallContext,
        cost: &RequestCost,
        admission: &mut Admission,
        meter: &mut Meter,
    ) -> Result<EmbedResponse, RequestError> {
        let mut response = EmbedResponse::default();
        let named = target.clone();
        let attempts = self.begin_attempts();
        let mut lost_replicas = Vec::new();
        loop {
            let retries =
                Retries { dispatch: self, target: &named, context, message: &message, attempts: &attempts };
            let (start, mut replica) =
                self.begin_embedding(&target, &message, retries, cost, &lost_replicas).await?;
            if lost_replicas.is_empty() {
                // Other versions have other vectors.
                target.version = Some(start.model_version.clone());

                // They count from now on, also if the client leaves.
                admission.spend(start.prompt_tokens.into(), Instant::now());
                meter.accept(&start.model_version, start.prompt_tokens);

                let usage = Usage { prompt_tokens: start.prompt_tokens, ..Default::default() };
                let EmbedStart { model, model_version, .. } = start;
                response = EmbedResponse { model, model_version, usage: Some(usage), embeddings: Vec::new() };
            }

            let mut missing = message.texts.len() + message.tokens.len();
            let failure = loop {
                if missing == 0 {
                    retries.record_success();
                    return Ok(response);
                }

                match replica.next().await {
                    Ok(ShardEmbedResponse { embeddings, .. }) => {
                        if !embeddings.is_empty() {
                            attempts.record_progress();
                        }
                        missing = missing.saturating_sub(embeddings.len());
                        response.embeddings.extend(embeddings);
                    }
                    Err(error) => break error,
                }
            };
            lost_replicas.push(replica.give_up(failure, retries)?);

            // A request has texts or tokens, and the missing ones are the last.
            message.texts.drain(..message.texts.len().saturating_sub(missing));
            message.tokens.drain(..message.tokens.len().saturating_sub(missing));
        }
    }

    /// Finds a replica that accepts the texts.
    async fn begin_embedding(
        &self,
        target: &Target,
        message: &ShardEmbedRequest,
        retries: Retries<'_>,
        cost: &RequestCost,
        lost_replicas: &[ReplicaId],
    ) -> Result<(EmbedStart, WorkingReplica<ShardEmbedResponse>), RequestError> {
        let context = retries.context;
        let ids = message.tokens.iter().map(|tokens| u32::try_from(tokens.ids.len()).unwrap_or(u32::MAX));
        let query = message.rerank.as_ref().map_or(0, |rerank| text_tokens(&rerank.query));
        let texts = message.texts.iter().map(|text| text_tokens(text).saturating_add(query));
        let tokens = texts.chain(ids).fold(0, u32::saturating_add);
        let call = |call: Call<'_>| {
            let fence = Some(call.candidate.fence.into());
            let incarnation = call.snapshot.incarnation();
            let weights = call.snapshot.weights(call.candidate);
            let own = ShardEmbedRequest {
                fence,
                incarnation,
                weights,
                is_suspect: call.is_suspect,
                ..Default::default()
            };

            let node = call.candidate.node;
            let begin = WorkingReplica::begin(&call, tokens, cost);
            let channel = call.channel;
            async move {
                let mut rest = channel.call([message, &own], context).await?;
                let start = rest.try_next().await?.and_then(|first| first.start).ok_or_else(|| lost(node))?;
                Ok((start, begin(rest)))
            }
        };

        HedgedCall::new(self, target, context, None, tokens, call)
            .with_retries(retries)
            .without(lost_replicas)
            .run()
            .await
    }
}
