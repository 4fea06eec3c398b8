//! The connection to one data-parallel rank of an engine, which each request clones.

use std::sync::Arc;
use std::time::Duration;

use helixflow_control::CachedTokens;
use helixflow_proto::error::EngineFault;
use tonic::Status;

use super::effort::EffortMemory;
use super::handoff::Handoff;
use super::introduction::Introductions;
use super::pull::{Pull, PullSite};
use crate::attached::choice::partial_tokens::PartialTokens;
use crate::attached::client::EngineClient;
use crate::attached::client::adapters::AdapterUse;
use crate::attached::client::crash_watch::{CrashWatch, Turn};
use crate::attached::dialect::EngineApi;
use crate::attached::dialect::token_names::TokenNames;
use crate::attached::dialect::transfer::Transfer;
use crate::attached::error::{EngineError, error_status};
use crate::attached::traffic::Traffic;
use crate::attached::traffic::decode_watch::DecodeWatch;
use crate::backend::BackendRequest;

/// The time in which a dead engine says so: before a probation, and after a failed request.
const CHECK_BEFORE: Duration = Duration::from_millis(250);
const CHECK_AFTER: Duration = Duration::from_secs(2);

/// The connection to the engine, with the state that its requests share.
#[derive(Clone)]
pub(crate) struct Calls {
    pub(crate) client: EngineClient,
    pub(crate) api: &'static EngineApi,
    /// The model's name at the engine.
    pub(crate) model: String,
    pub(crate) partial: Arc<PartialTokens>,
    pub(crate) names: Arc<TokenNames>,
    pub(crate) traffic: Arc<Traffic>,
    pub(crate) crash_watch: Arc<CrashWatch>,
    pub(crate) decode_watch: Arc<DecodeWatch>,
    pub(crate) efforts: Arc<EffortMemory>,
    /// Present in a deployment with prefill replicas.
    pub(crate) transfer: Option<Transfer>,
    /// Present in the calls of a request that has been given some.
    pub(crate) handoff: Option<Arc<Handoff>>,
    /// Present if the engine can pull blocks from others.
    pub(crate) pull_site: Option<PullSite>,
    pub(crate) introductions: Arc<Introductions>,
    /// Present in the calls of a request that pulls.
    pub(crate) pull: Option<Arc<Pull>>,
}

/// Returns the status of a failed request if the engine has lost its adapter.
pub(super) async fn lost_adapter(adapter: Option<&AdapterUse>, error: &EngineError) -> Option<Status> {
    Box::pin(adapter?.check_loss(error)).await
}

impl Calls {
    /// Waits until the engine has a request's adapter, which the calls then name.
    pub(super) async fn use_adapter(&mut self, adapter: Option<&AdapterUse>) -> Result<(), Status> {
        let Some(adapter) = adapter else { return Ok(()) };
        self.model.clone_from(&adapter.model);
        tokio::select! {
            loaded = adapter.wait_until_loaded() => loaded,
            error = self.traffic.stopped() => Err(error_status(&error, "model", false)),
        }
    }

    /// Returns the cached tokens of a prompt, if the engine reports them and the node has rendered it.
    pub(crate) fn cached_tokens(&self, request: &BackendRequest) -> Option<CachedTokens> {
        request
            .chat
            .is_none()
            .then(|| self.traffic.queue.cache.cached_tokens(request.salt(), &request.prompt))?
    }

    /// Waits until no other suspect is on probation. Other requests do not wait.
    pub(crate) async fn wait_for_probation(&self, is_suspect: bool) -> Option<Turn> {
        if !is_suspect {
            return None;
        }

        let turn = tokio::select! {
            turn = self.crash_watch.wait_for_turn() => turn,
            _ = self.traffic.stopped() => None,
        };

        // Two engines may have failed together, and the second is not the fault of the first one's requests.
        if Box::pin(self.client.is_down(CHECK_BEFORE)).await {
            self.crash_watch.record_crash();
        }

        turn
    }

    /// Records that a client's request goes to the engine now, so that a crash can be attributed.
    pub(crate) fn begin_attempt(&mut self, turn: Option<Turn>, sequences: u32) {
        if self.traffic.is_stopped() {
            self.crash_watch.record_crash();
        }
        self.client.attempt = Some(Arc::new(self.crash_watch.begin(turn, sequences)));
    }

    /// Returns the status of a failed request as [`error_status`] does, with what has happened to the engine.
    pub(crate) async fn failure_status(
        &self,
        error: &EngineError,
        field: &str,
        is_continued: bool,
    ) -> Status {
        let status = error_status(error, field, is_continued);
        let Some(attempt) = &self.client.attempt else { return status };

        let is_down = match error {
            EngineError::MemberLost | EngineError::OutOfFiles => {
                return EngineFault::Unavailable.mark(status);
            }
            EngineError::Stopped | EngineError::Stalled => true,
            EngineError::Parked => false,
            EngineError::Failed(_) => Box::pin(self.client.is_down(CHECK_AFTER)).await,
            _ => return status,
        };
        attempt.fault(is_down).mark(status)
    }
}
