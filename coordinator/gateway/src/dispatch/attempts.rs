//! The attempts of one request: the retry budget that hedging, failover, continuation and batches share, and its constraints after crashes.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use helixflow_model::ReplicaId;
use helixflow_policy::attempts::{AttemptBudget, AttemptFailure};
use helixflow_proto::context::CallContext;
use helixflow_proto::error::Reason;
use helixflow_proto::v1::{ShardEmbedRequest, ShardGenerateRequest, ShardTranscribeRequest};
use helixflow_records::entry::record_id;
use parking_lot::Mutex;
use prost::Message;

use super::Dispatch;
use crate::accounting::usage::DeferredUsage;
use crate::nodes::refusal::is_retryable;
use crate::request::error::RequestError;
use crate::request::target::Target;

/// One run of a batch's line.
#[derive(Clone, Default)]
pub(crate) struct BatchLine {
    pub(crate) usage: DeferredUsage,
    /// The budget of all its runs.
    pub(crate) budget: Arc<Mutex<AttemptBudget>>,
}

/// A message for nodes.
pub(crate) trait EngineInput: Sync {
    /// Returns the part that a repetition of the request has too.
    fn content(&self) -> Vec<u8>;
}

impl EngineInput for ShardGenerateRequest {
    fn content(&self) -> Vec<u8> {
        let mut content =
            self.sampling.as_ref().map(Message::encode_length_delimited_to_vec).unwrap_or_default();
        self.prompt.iter().for_each(|prompt| prompt.encode(&mut content));
        content.extend_from_slice(self.json_schema.as_bytes());
        content
    }
}

impl EngineInput for ShardEmbedRequest {
    fn content(&self) -> Vec<u8> {
        self.encode_to_vec()
    }
}

impl EngineInput for ShardTranscribeRequest {
    fn content(&self) -> Vec<u8> {
        self.encode_to_vec()
    }
}

/// The state that a request keeps between its attempts.
#[derive(Default)]
pub(crate) struct Attempts {
    budget: Mutex<AttemptBudget>,
    /// The error with which the budget has run out.
    last_error: OnceLock<Box<RequestError>>,
    hash: OnceLock<String>,
}

impl Attempts {
    /// Records a message for the client.
    pub(crate) fn record_progress(&self) {
        self.budget.lock().record_progress();
    }
}

/// The constraints on the next attempt of a request that may have crashed an engine.
#[derive(Default)]
pub(crate) struct AttemptConstraints {
    /// Whether the engine is to put the request on probation.
    pub(crate) is_suspect: bool,
    /// The version to use, because others refuse it.
    pub(crate) version: Option<String>,
}

/// A request with its attempts.
#[derive(Clone, Copy)]
pub(crate) struct Retries<'a> {
    pub(crate) dispatch: &'a Dispatch,
    /// The model as the client has named it.
    pub(crate) target: &'a Target,
    pub(crate) context: &'a CallContext,
    pub(crate) message: &'a dyn EngineInput,
    pub(crate) attempts: &'a Attempts,
}

impl Dispatch {
    /// Returns the attempts of a new request. A line of a batch goes on where its last run has ended.
    pub(crate) fn begin_attempts(&self) -> Attempts {
        let budget = self.batch_line.as_ref().map(|line| *line.budget.lock());
        Attempts { budget: Mutex::new(budget.unwrap_or_default()), ..Attempts::default() }
    }
}

impl Retries<'_> {
    fn hash(&self) -> &str {
        let Self { target, context, message, .. } = self;
        let [tenant, model] = [context.tenant.as_str(), target.model.as_str()].map(str::as_bytes);
        self.attempts.hash.get_or_init(|| {
            record_id(&[tenant, model, target.adapter_sha256().as_bytes(), &message.content()])
        })
    }

    /// Returns the terms of a further attempt, or why there is none. `version` is the one that the answer has begun on.
    pub(crate) fn check(&self, version: Option<&str>) -> Result<AttemptConstraints, RequestError> {
        if let Some(error) = self.attempts.last_error.get() {
            return Err(RequestError::clone(error));
        }
        let Some(blocked) = self.blocked_versions() else { return Ok(AttemptConstraints::default()) };
        if version.map_or(blocked.is_empty(), |version| !blocked.contains(version)) {
            return Ok(AttemptConstraints { is_suspect: true, version: None });
        }

        let other = self.other_version(&blocked).ok_or_else(|| self.refusal())?;
        let Some(version) = version else {
            return Ok(AttemptConstraints { is_suspect: true, version: Some(other) });
        };
        let text = format!(
            "the engines of version {version} crash on this request: send it again, so that another version answers"
        );
        Err(RequestError { is_final: true, ..RequestError::new(Reason::CannotResume, text) })
    }

    /// Returns the versions of the model that refuse a suspect.
    fn blocked_versions(&self) -> Option<BTreeSet<String>> {
        let mut blocked = self.dispatch.crashes.find(&self.context.tenant, || self.hash())?;
        let snapshot = self.dispatch.current.load();
        let versions = snapshot.state.versions(&self.target.model);
        blocked.retain(|version| versions.iter().any(|(key, _)| key.version == *version));
        Some(blocked)
    }

    /// During a rollout, the fault may be that of one version.
    fn other_version(&self, blocked: &BTreeSet<String>) -> Option<String> {
        let snapshot = self.dispatch.current.load();
        let mut versions =
            snapshot.state.versions(&self.target.model).into_iter().map(|(key, _)| &key.version);
        versions.find(|version| self.target.version.is_none() && !blocked.contains(*version)).cloned()
    }

    fn refusal(&self) -> RequestError {
        let text = format!(
            "this request has repeatedly crashed the engine of model {}, so it is refused for up to an hour: change its prompt or its \
             parameters, and ask an admin to read `helixflow logs`",
            self.target.name()
        );
        RequestError::new(Reason::RequestCrashesEngine, text)
    }

    /// Counts the error of a replica that had accepted the request. Returns it, or the one with which the request ends. The end
    /// of a draining replica is planned, and costs nothing.
    pub(crate) fn charge_accepted(
        &self,
        error: RequestError,
        replica: ReplicaId,
        is_planned: bool,
    ) -> RequestError {
        let attempt_failure = match (error.attempt_failure, error.reason) {
            (None | Some(AttemptFailure::Loss | AttemptFailure::Disconnection), _) if is_planned => None,
            (None, Reason::NoReplica | Reason::Internal | Reason::CannotResume) => {
                Some(AttemptFailure::Failure)
            }
            (None, _) => is_retryable(&error).then_some(AttemptFailure::Loss),
            (attempt_failure, _) => attempt_failure,
        };
        self.charge(RequestError { attempt_failure, ..error }, replica)
    }

    /// The same for any replica. A refusal costs nothing, since no engine has got the request.
    pub(crate) fn charge(&self, mut error: RequestError, replica: ReplicaId) -> RequestError {
        let Some(attempt_failure) = error.attempt_failure.take() else { return error };
        let budget = {
            let mut budget = self.attempts.budget.lock();
            budget.charge(attempt_failure);
            *budget
        };

        if let Some(line) = &self.dispatch.batch_line {
            let mut shared = line.budget.lock();
            *shared = shared.carry_over(budget);
        }

        if self.dispatch.crashes.record(&self.context.tenant, self.hash(), replica, attempt_failure) {
            let request = &self.context.request_id;
            let model = &self.target.model;
            tracing::warn!(%request, %model, %replica, "request has crashed engines, and is blocked");
            if self.other_version(&self.blocked_versions().unwrap_or_default()).is_none() {
                return self.refusal();
            }
        }

        if budget.is_spent() {
            error.is_final = true;
            self.attempts.last_error.get_or_init(|| Box::new(error.clone()));
        }

        error
    }

    /// Records the complete answer, which clears a suspect.
    pub(crate) fn record_success(&self) {
        if let Some(hash) = self.attempts.hash.get() {
            self.dispatch.crashes.acquit(&self.context.tenant, hash);
        }
    }
}
