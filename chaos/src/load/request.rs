//! Sends one request and reads its response to the end, whatever the outcome.

use std::time::Duration;

use helixflow_client::{Client, ClientError, TokenStream};
use helixflow_proto::error::Reason;
use helixflow_proto::v1::generate_request::Prompt as PromptField;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::{Fence, GenerateRequest, StreamStart};
use tokio::time::{Instant, timeout};

use super::{CompleteAnswer, Prompt, RequestOutcome, StreamRecord};

/// Slack after the deadline, for a machine whose cores are all busy.
const GRACE: Duration = Duration::from_secs(5);

/// The outcome of a request, and the longest time between two of its tokens.
#[derive(Debug)]
pub(crate) struct RequestResult {
    pub(crate) outcome: RequestOutcome,
    pub(crate) longest_gap: Duration,
    pub(crate) stream: StreamRecord,
}

/// Sends a prompt and reads the response.
pub(crate) async fn send(client: &Client, model: &str, prompt: &Prompt, deadline: Duration) -> RequestResult {
    let mut response = ResponseReader::default();
    let outcome = match timeout(deadline + GRACE, response.read(client, model, prompt)).await {
        Ok(Ok(())) => RequestOutcome::Answered(std::mem::take(&mut response.answer)),
        Ok(Err(error)) => failure(&error, response.started),
        Err(_) => RequestOutcome::Hung,
    };

    let stream = StreamRecord { partial: response.answer, ..response.stream };
    RequestResult { outcome, longest_gap: response.longest_gap, stream }
}

#[derive(Default)]
struct ResponseReader {
    answer: CompleteAnswer,
    started: bool,
    stream: StreamRecord,
    last_chunk: Option<Instant>,
    longest_gap: Duration,
}

impl ResponseReader {
    async fn read(&mut self, client: &Client, model: &str, prompt: &Prompt) -> Result<(), ClientError> {
        let request = GenerateRequest {
            model: model.to_owned(),
            prompt: Some(PromptField::Text(prompt.text.clone())),
            sampling: Some(prompt.sampling.clone()),
            seed: Some(prompt.seed),
            ..GenerateRequest::default()
        };

        let sent = Instant::now();
        let mut stream: TokenStream = client.generate(request).await?;
        self.started = true;
        while let Some(event) = stream.next().await? {
            match event {
                Event::Start(StreamStart { replica, generation, render_time_unix_ms, .. }) => {
                    self.stream.began_unix_ms = Some(render_time_unix_ms);
                    self.stream.fence = Some(Fence { replica, generation }.into());
                }
                Event::Chunk(chunk) => {
                    self.record_gap(Instant::now());
                    self.stream.token_times.extend(chunk.token_ids.iter().map(|_| sent.elapsed()));
                    self.answer.tokens.extend(chunk.token_ids);
                    self.answer.text.push_str(&chunk.text);
                }
                Event::End(end) => {
                    self.stream.was_continued = end.usage.is_some_and(|usage| usage.replayed_tokens > 0);
                }
                Event::ChoiceEnd(_) => {}
            }
        }

        Ok(())
    }

    fn record_gap(&mut self, now: Instant) {
        let gap = self.last_chunk.map_or(Duration::ZERO, |last| now.saturating_duration_since(last));
        self.longest_gap = self.longest_gap.max(gap);
        self.last_chunk = Some(now);
    }
}

/// Errors of the service carry a reason; errors of the transport do not.
fn failure(error: &ClientError, response_started: bool) -> RequestOutcome {
    let status = error.status();
    if let Some((status, reason)) = status.and_then(|status| Some((status, Reason::of(status)?))) {
        let code = format!("{:?}", status.code());
        let message = status.message().to_owned();
        return RequestOutcome::Refused { code, reason, message };
    }

    let endpoint = match error {
        ClientError::Call { endpoint, .. } | ClientError::Truncated { endpoint } => endpoint.clone(),
        ClientError::NoEndpoint => String::new(),
        ClientError::BadEndpoint { address, .. } => address.clone(),
    };
    RequestOutcome::ConnectionLost { endpoint, response_started }
}
