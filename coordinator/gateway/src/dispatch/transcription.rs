//! Transcription requests: sends audio to a replica of the model. If that replica is lost, another one starts again.

use futures::TryStreamExt;
use helixflow_model::ReplicaId;
use helixflow_proto::v1::{ShardTranscribeRequest, ShardTranscribeResponse, Transcription, Usage};
use tokio::time::Instant;
use tonic::{Extensions, Response};

use super::attempts::Retries;
use super::hedging::{Call, HedgedCall};
use super::working_replica::WorkingReplica;
use super::{Dispatch, text_tokens};
use crate::accounting::cost::RequestCost;
use crate::accounting::meter::Meter;
use crate::admission::quotas::Arrival;
use crate::admission::ticket::Ticket;
use crate::nodes::refusal::lost;
use crate::request::error::RequestError;
use crate::request::target::Target;

/// The prompt tokens that a second of audio counts for in rate limits and usage records: the positions of Whisper's encoder.
const TOKENS_PER_SECOND: f64 = 50.0;
/// The bytes of a second of uncompressed speech, by which routing estimates the work.
const BYTES_PER_SECOND: usize = 32_000;

impl Dispatch {
    /// Returns the text of speech, and what is left of the client's quotas.
    pub(crate) async fn transcribe(
        &self,
        target: Target,
        message: ShardTranscribeRequest,
        ticket: &Ticket,
    ) -> Result<Response<Transcription>, RequestError> {
        let cost = RequestCost::default();
        let mut meter =
            self.begin_call_meter("transcription", &target, &message, ticket, self.random.next_u64(), &cost);

        let response = self.transcribe_admitted(&target, &message, ticket, &cost, &mut meter).await;
        meter.end(response.as_ref().err()).wait().await;
        self.crashes.wait_until_shared(response.as_ref().err()).await;
        response
    }

    async fn transcribe_admitted(
        &self,
        target: &Target,
        message: &ShardTranscribeRequest,
        ticket: &Ticket,
        cost: &RequestCost,
        meter: &mut Meter,
    ) -> Result<Response<Transcription>, RequestError> {
        let mut permits = self.permit(ticket, target, Arrival::New, message).await?;
        let context = &ticket.context;
        let attempts = self.begin_attempts();
        let mut lost_replicas = Vec::new();
        let retries = Retries { dispatch: self, target, context, message, attempts: &attempts };
        let transcription = loop {
            let (version, mut replica) =
                self.begin_transcription(message, retries, cost, &lost_replicas).await?;
            meter.accept(&version, 0);

            let outcome = loop {
                // Heartbeats too show that the request runs.
                permits.admission.spend(0, Instant::now());
                if let Some(outcome) = replica.next().await.map(|message| message.transcription).transpose() {
                    break outcome;
                }
            };

            match outcome {
                Ok(transcription) => break transcription,
                Err(error) => lost_replicas.push(replica.give_up(error, retries)?),
            }
        };

        retries.record_success();
        let prompt_tokens = (transcription.seconds * TOKENS_PER_SECOND).ceil() as u32;
        let generated_tokens = text_tokens(&transcription.text);
        permits.admission.spend(u64::from(prompt_tokens) + u64::from(generated_tokens), Instant::now());
        meter.set_usage(&Usage { prompt_tokens, generated_tokens, ..Usage::default() });
        Ok(Response::from_parts(permits.admission.headers(), transcription, Extensions::default()))
    }

    /// Finds a replica that accepts the audio. Returns it with the version of its model.
    async fn begin_transcription(
        &self,
        message: &ShardTranscribeRequest,
        retries: Retries<'_>,
        cost: &RequestCost,
        lost_replicas: &[ReplicaId],
    ) -> Result<(String, WorkingReplica<ShardTranscribeResponse>), RequestError> {
        let Retries { target, context, .. } = retries;
        let tokens = ((message.audio.len() / BYTES_PER_SECOND) as f64 * TOKENS_PER_SECOND) as u32;
        let call = |call: Call<'_>| {
            let fence = Some(call.candidate.fence.into());
            let incarnation = call.snapshot.incarnation();
            let own = ShardTranscribeRequest {
                fence,
                incarnation,
                weights: call.snapshot.weights(call.candidate),
                is_suspect: call.is_suspect,
                ..Default::default()
            };

            let node = call.candidate.node;
            let begin = WorkingReplica::begin(&call, tokens, cost);
            let channel = call.channel;
            async move {
                let mut rest = channel.call([message, &own], context).await?;
                let first = rest.try_next().await?.ok_or_else(|| lost(node))?;
                Ok((first.model_version, begin(rest)))
            }
        };

        HedgedCall::new(self, target, context, None, tokens, call)
            .with_retries(retries)
            .without(lost_replicas)
            .run()
            .await
    }
}
