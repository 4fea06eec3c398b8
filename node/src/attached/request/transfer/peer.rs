//! The call from a decode replica's node to that of a prefill replica.

use std::time::Duration;

use helixflow_env::net::grpc::{ChannelOptions, ExpectedServer};
use helixflow_proto::context::attach;
use helixflow_proto::error::Reason;
use helixflow_proto::v1::prefill_service_client::PrefillServiceClient;
use helixflow_proto::v1::{PrefillPeer, PrefillRequest, PrefillResponse};
use serde_json::Value;
use tokio::time::{Instant, timeout};
use tonic::{Code, Request, Status, Streaming};

use crate::attached::error::EngineError;
use crate::backend::PrefillPeers;
use crate::offload::offload;

/// A node that sends no heartbeat for this long is given up. That also bounds the age of a ticket when it arrives.
const MAX_SILENCE: Duration = Duration::from_secs(3);
/// The ticket of a chat has its tokens, of which there may be a million.
const MAX_TICKET_BYTES: usize = 16 << 20;

/// A call that has brought its ticket. Dropping it ends the request at the prefill replica.
pub(super) struct PrefillCall {
    messages: Streaming<PrefillResponse>,
    /// The arrival of the last message before the ticket.
    pub(super) issued: Instant,
}

impl PrefillCall {
    pub(super) async fn ticket(
        all: &PrefillPeers,
        peer: &PrefillPeer,
        request: PrefillRequest,
    ) -> Result<(Value, Self), EngineError> {
        let server = ExpectedServer::node(&peer.uuid, &all.network.region);
        let options =
            ChannelOptions { connect_timeout: Some(MAX_SILENCE), keep_alive: None, windows: None, server };
        let channel = all.network.channel(&peer.address, &options).map_err(|status| error_of(&status))?;
        let mut client = PrefillServiceClient::new(channel).max_decoding_message_size(MAX_TICKET_BYTES);
        let mut request = Request::new(request);
        attach(&all.context, request.metadata_mut());

        let mut issued = Instant::now();
        let mut messages = promptly(issued, client.prefill(request)).await?.into_inner();
        loop {
            let PrefillResponse { ticket } =
                promptly(issued, messages.message()).await?.ok_or_else(EngineError::unfinished)?;
            if !ticket.is_empty() {
                let ticket = offload(ticket.len(), move || serde_json::from_str(&ticket)).await;
                return Ok((ticket.map_err(|_| EngineError::unfinished())?, Self { messages, issued }));
            }

            issued = Instant::now();
        }
    }

    /// Waits until the prefill replica fails, or has waited for the whole lease.
    pub(super) async fn failed(&mut self) -> EngineError {
        loop {
            match promptly(Instant::now(), self.messages.message()).await {
                Ok(Some(_)) => {}
                Ok(None) => {
                    return EngineError::Failed("the KV cache has not arrived within its lease".to_owned());
                }
                Err(error) => return error,
            }
        }
    }
}

/// Also refuses a message that has waited while this process was paused.
async fn promptly<T>(
    since: Instant,
    message: impl Future<Output = Result<T, Status>>,
) -> Result<T, EngineError> {
    let message = timeout(MAX_SILENCE, message).await.ok().filter(|_| since.elapsed() <= MAX_SILENCE);
    message
        .ok_or_else(|| EngineError::Failed("the prefill replica is silent".to_owned()))?
        .map_err(|status| error_of(&status))
}

fn error_of(status: &Status) -> EngineError {
    let lacks_adapter = Reason::of(status).is_some_and(|name| name == Reason::UnknownAdapter.as_str());
    match status.code() {
        Code::InvalidArgument if !lacks_adapter => EngineError::Refused(status.message().to_owned()),
        Code::ResourceExhausted => EngineError::Busy(status.message().to_owned()),
        _ => EngineError::Failed(format!("the prefill replica has failed: {}", status.message())),
    }
}
