//! A resumable token stream, which fails over to another coordinator when its coordinator is lost.

use helixflow_proto::context::CallContext;
use helixflow_proto::error::Reason;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::inference_service_client::InferenceServiceClient;
use helixflow_proto::v1::resume_request::Request as Begun;
use helixflow_proto::v1::{GenerateResponse, ReceivedChoice, ResumeRequest, StreamStart, TokenChunk};
use tonic::{Code, Request, Status, Streaming};

use crate::retry::CallKind;
use crate::transport::is_connection_error;
use crate::{Client, ClientError};

/// A stream that breaks off this many times without a new event ends with the error.
const MAX_BREAKS: u32 = 4;

/// The events of one request, in order and each once. Dropping it cancels the request.
///
/// If the coordinator is lost, the stream goes on at another one after the last event.
#[derive(Debug)]
pub struct TokenStream {
    messages: Streaming<GenerateResponse>,
    endpoint: String,
    complete: bool,
    /// Where the latest chunk of prompt log-probabilities began.
    last_prompt_index: Option<u32>,
    client: Client,
    context: CallContext,
    request: Begun,
    start: Option<StreamStart>,
    choices: Vec<ReceivedChoice>,
    /// Breaks since the last event.
    breaks: u32,
    other_numerics_from: Option<u32>,
}

impl TokenStream {
    /// Sends a request to the first coordinator that accepts it.
    pub(crate) async fn open(client: Client, request: Begun) -> Result<Self, ClientError> {
        let context = client.context();
        let (messages, endpoint) = send(&client, &context, &request).await?;
        let sampling = match &request {
            Begun::Generate(request) => &request.sampling,
            Begun::Chat(request) => &request.sampling,
        };
        let choices = sampling.as_ref().and_then(|sampling| sampling.n).unwrap_or(1);

        Ok(Self {
            messages,
            endpoint,
            complete: false,
            last_prompt_index: None,
            client,
            context,
            request,
            start: None,
            choices: vec![ReceivedChoice { has_ended: Some(false), ..Default::default() }; choices as usize],
            breaks: 0,
            other_numerics_from: None,
        })
    }

    /// Waits for the next event; `None` once the stream is complete.
    pub async fn next(&mut self) -> Result<Option<Event>, ClientError> {
        while !self.complete {
            let status = match self.messages.message().await {
                Ok(Some(GenerateResponse { event: Some(event) })) => {
                    if !self.record(&event) {
                        continue;
                    }

                    return Ok(Some(event));
                }
                Ok(_) => None,
                Err(status) => Some(status),
            };

            if !status.as_ref().is_none_or(is_loss) || !self.resume().await? {
                let endpoint = self.endpoint.clone();
                return Err(match status {
                    Some(status) => ClientError::from_stream(status, endpoint),
                    None => ClientError::Truncated { endpoint },
                });
            }
        }

        Ok(None)
    }

    /// Returns the id by which [`Client::explain`] finds the request.
    pub fn request_id(&self) -> &str {
        self.context.request_id.as_str()
    }

    /// Returns the address of the coordinator that sends the stream.
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// Returns the number of tokens before another replica continued the stream inexactly, once the stream is complete. That needs
    /// [`Client::with_any_numerics`], or `any_numerics` in the model's deployment.
    pub const fn other_numerics_from(&self) -> Option<u32> {
        self.other_numerics_from
    }

    /// Records an event. Returns false for one that an earlier coordinator has sent.
    fn record(&mut self, event: &Event) -> bool {
        match event {
            Event::Start(start) => self.start = Some(start.clone()),
            Event::Chunk(chunk) if !chunk.prompt_logprobs.is_empty() => {
                if self.last_prompt_index >= Some(chunk.prompt_index) {
                    return false;
                }
                self.last_prompt_index = Some(chunk.prompt_index);
            }
            Event::Chunk(TokenChunk { choice, token_ids, text, tag, .. }) => {
                if let Some(choice) = self.choices.get_mut(*choice as usize) {
                    choice.token_ids.extend_from_slice(token_ids);
                    choice.text_bytes += text.len() as u64;
                    choice.tag.clone_from(tag);
                }
            }
            Event::ChoiceEnd(end) => {
                let choice = self.choices.get_mut(end.choice as usize);
                if choice.and_then(|choice| choice.has_ended.replace(true)) == Some(true) {
                    return false;
                }
            }
            Event::End(end) => {
                self.complete = true;
                self.other_numerics_from = end.usage.and_then(|usage| usage.other_numerics_from);
            }
        }

        self.breaks = 0;
        true
    }

    /// Continues a broken stream at the next coordinator that answers. Returns false if none can.
    async fn resume(&mut self) -> Result<bool, ClientError> {
        let is_proven = |choice: &ReceivedChoice| choice.token_ids.is_empty() || !choice.tag.is_empty();
        if !self.choices.iter().all(is_proven) || self.breaks == MAX_BREAKS {
            return Ok(false);
        }

        self.breaks += 1;
        self.client.leave(&self.endpoint);

        let resumed = if self.start.is_some() {
            let request = Some(self.request.clone());
            let start = self.start.clone();
            let request = ResumeRequest { request, start, choices: self.choices.clone() };
            let call = async |channel, request| InferenceServiceClient::new(channel).resume(request).await;
            self.client.call_within(&self.context, request, CallKind::Continuation, call).await
        } else {
            // The caller has seen nothing yet.
            send(&self.client, &self.context, &self.request).await
        };

        (self.messages, self.endpoint) = resumed?;
        Ok(true)
    }
}

async fn send(
    client: &Client,
    context: &CallContext,
    request: &Begun,
) -> Result<(Streaming<GenerateResponse>, String), ClientError> {
    let call = async |channel, request: Request<Begun>| {
        let mut service = InferenceServiceClient::new(channel);
        let (metadata, extensions, request) = request.into_parts();
        match request {
            Begun::Generate(request) => {
                service.generate(Request::from_parts(metadata, extensions, request)).await
            }
            Begun::Chat(request) => service.chat(Request::from_parts(metadata, extensions, request)).await,
        }
    };
    client.call_within(context, request.clone(), CallKind::ReadOnly, call).await
}

/// Whether a stream ended because of its coordinator, and not because of the request.
fn is_loss(status: &Status) -> bool {
    let reason = Reason::of(status);
    let is = |expected: Reason| reason.as_deref() == Some(expected.as_str());
    is(Reason::Draining)
        || is(Reason::WrongCoordinator)
        || is_connection_error(status)
        || (status.code() == Code::Unavailable && reason.is_none())
}
