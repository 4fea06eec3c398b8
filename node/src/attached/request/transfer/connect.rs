//! Introduces an engine to the source of a pull.
//!
//! From 0.34 on, vLLM connects to a source when a request first names it, and computes that request itself instead of waiting for the
//! handshake. The first conversation from each replica would be computed again. So a request of one token names the source first.

use std::net::SocketAddr;
use std::time::Duration;

use helixflow_model::{Priority, Sampling, TokenId};
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout};

use crate::attached::dialect::ChoiceRequest;
use crate::attached::dialect::transfer::with_members;
use crate::attached::error::EngineError;
use crate::attached::request::calls::Calls;
use crate::attached::request::handoff::EngineInput;
use crate::backend::BackendRequest;

/// How long the node waits for the one token.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// The time that the engines get for their handshake, whose end vLLM does not report.
const HANDSHAKE: Duration = Duration::from_secs(1);

impl Calls {
    /// Returns once the engine is likely to be connected to a source. Concurrent requests share one introduction.
    pub(crate) async fn introduce(&self, source: SocketAddr, request: &BackendRequest) {
        let Some(site) = self.pull_site else { return };

        let introduce = async || {
            // After a failure the pull is still tried, and falls back to computing.
            let _ = timeout(ANSWER_TIMEOUT, self.send_one_token(site.members(source), request)).await;
            sleep(HANDSHAKE).await;
        };
        self.introductions.between(site.own.address, source, Instant::now()).get_or_init(introduce).await;
    }

    async fn send_one_token(&self, members: Value, request: &BackendRequest) -> Result<(), EngineError> {
        let sampling = Sampling::default();
        let choice = ChoiceRequest::for_one_token(&self.model, 1, Priority::High, &sampling, request.salt());
        let body = (self.api.body)(&choice);

        let mut events =
            self.send(with_members(body, members), EngineInput::Tokens(&[&[TokenId(0)]])).await?;
        while events.next().await?.is_some() {}

        Ok(())
    }
}
