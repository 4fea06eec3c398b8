//! The attempts of one request: the retry budget that hedging, failover, continuation and batches share, and its constraints after crashes.

use std::cell::OnceCell;
use std::sync::{Arc, OnceLock};

use helixflow_model::{ReplicaId, TenantId};
use helixflow_policy::attempts::{
    AttemptBudget, AttemptFailure, ConversationHash, Incident, RequestIdentity,
};
use helixflow_proto::context::CallContext;
use helixflow_proto::error::Reason;
use helixflow_proto::v1::shard_generate_request::Prompt;
use helixflow_proto::v1::{ChatInput, ShardEmbedRequest, ShardGenerateRequest, ShardTranscribeRequest};
use helixflow_records::entry::record_id;
use parking_lot::Mutex;
use prost::Message;

use super::Dispatch;
use super::crash_memory::Blocks;
use super::transcript::Transcript;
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

    /// Returns the conversation, if the message is a chat.
    fn chat(&self) -> Option<&ChatInput> {
        None
    }
}

impl EngineInput for ShardGenerateRequest {
    fn content(&self) -> Vec<u8> {
        let mut content =
            self.sampling.as_ref().map(Message::encode_length_delimited_to_vec).unwrap_or_default();
        self.prompt.iter().for_each(|prompt| prompt.encode(&mut content));
        content.extend_from_slice(self.json_schema.as_bytes());
        content
    }

    fn chat(&self) -> Option<&ChatInput> {
        if let Some(Prompt::ChatInput(chat)) = &self.prompt { Some(chat) } else { None }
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

/// A request for one look into the memory of crashes. Its transcript is as large as its prompt, and so is not kept for longer.
struct Identity<'a> {
    request: &'a Retries<'a>,
    transcript: OnceCell<Option<Transcript>>,
}

impl Identity<'_> {
    fn hash_of(&self, content: &[u8]) -> String {
        let Retries { target, context, .. } = self.request;
        let [tenant, model] = [context.tenant.as_str(), target.model.as_str()].map(str::as_bytes);

        record_id(&[tenant, model, target.adapter_sha256().as_bytes(), content])
    }

    fn transcript(&self) -> Option<&Transcript> {
        self.transcript.get_or_init(|| Transcript::of(self.request.message.chat()?)).as_ref()
    }
}

impl RequestIdentity for Identity<'_> {
    fn tenant(&self) -> &TenantId {
        &self.request.context.tenant
    }

    fn hash(&self) -> &str {
        self.request.attempts.hash.get_or_init(|| self.hash_of(&self.request.message.content()))
    }

    fn conversation(&self) -> Option<ConversationHash> {
        let bytes = self.transcript()?.bytes();
        Some(ConversationHash { bytes: bytes.len() as u64, hash: self.hash_of(bytes) })
    }

    fn continues(&self, conversation: &ConversationHash) -> bool {
        let length = usize::try_from(conversation.bytes).unwrap_or(usize::MAX);
        let earlier_turn = self.transcript().and_then(|transcript| transcript.earlier_turn(length));

        earlier_turn.is_some_and(|bytes| self.hash_of(bytes) == conversation.hash)
    }
}

impl Retries<'_> {
    const fn identity(&self) -> Identity<'_> {
        Identity { request: self, transcript: OnceCell::new() }
    }

    /// Returns the terms of a further attempt, or why there is none. `version` is the one that the answer has begun on.
    pub(crate) fn check(&self, version: Option<&str>) -> Result<AttemptConstraints, RequestError> {
        if let Some(error) = self.attempts.last_error.get() {
            return Err(RequestError::clone(error));
        }
        let Some(blocks) = self.blocks() else { return Ok(AttemptConstraints::default()) };
        if version.map_or(blocks.is_empty(), |version| !blocks.contains_key(version)) {
            return Ok(AttemptConstraints { is_suspect: true, version: None });
        }

        let other = self.other_version(&blocks).ok_or_else(|| self.refusal(&blocks))?;
        let Some(version) = version else {
            return Ok(AttemptConstraints { is_suspect: true, version: Some(other) });
        };
        let text = format!(
            "the engines of version {version} crash on this request: send it again, so that another version answers"
        );
        Err(RequestError { is_final: true, ..RequestError::new(Reason::CannotResume, text) })
    }

    /// Whether the request, or an earlier turn of its conversation, may have crashed an engine.
    pub(crate) fn is_suspect(&self) -> bool {
        self.blocks().is_some()
    }

    /// Returns the blocks of a suspect on the model's present versions; `None` for any other request.
    fn blocks(&self) -> Option<Blocks> {
        let mut blocks = self.dispatch.crashes.find(&self.identity())?;
        let snapshot = self.dispatch.current.load();
        let versions = snapshot.state.versions(&self.target.model);
        blocks.retain(|version, _| versions.iter().any(|(key, _)| key.version == *version));
        Some(blocks)
    }

    /// Returns a version that does not refuse the request. During a rollout, the fault may be that of one version.
    fn other_version(&self, blocks: &Blocks) -> Option<String> {
        if self.target.version.is_some() {
            return None;
        }

        let snapshot = self.dispatch.current.load();
        let deployed = snapshot.state.deployment(&self.target.model)?.version;

        // The previous version stays for a rollback, but never answers. The deployed one may be scaled to zero, and wake up.
        let versions = snapshot.state.versions(&self.target.model).into_iter();
        let mut in_service = versions.filter(|(key, spec)| spec.replicas > 0 || key.version == deployed);

        let (key, _) = in_service.find(|(key, _)| !blocks.contains_key(&key.version))?;
        Some(key.version.clone())
    }

    fn refusal(&self, blocks: &Blocks) -> RequestError {
        let (subject, next_step) = match self.message.chat() {
            Some(_) => {
                ("a turn of this conversation", "go back before that turn, or begin a new conversation")
            }
            None => ("this request", "change its prompt or its parameters"),
        };
        let id = blocks.values().next().map_or("", String::as_str);

        let text = format!(
            "{subject} has repeatedly crashed or stalled the engine of model {}, so it is refused for up to an hour: {next_step}. An admin \
             can read `helixflow logs`, and lift the block with `helixflow model unblock {id}`",
            self.target.name()
        );
        RequestError::new(Reason::RequestCrashesEngine, text)
    }

    /// Counts the failure of a warm-up. Returns whether its engine has crashed or stalled.
    pub(crate) fn charge_warm_up(&self, error: &RequestError, replica: ReplicaId) -> bool {
        let Some(failure @ (AttemptFailure::Crash | AttemptFailure::Stall)) = error.attempt_failure else {
            return false;
        };

        self.dispatch.crashes.record(&self.identity(), Incident { replica, failure, is_warm_up: true });
        true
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

        let incident = Incident { replica, failure: attempt_failure, is_warm_up: false };
        if self.dispatch.crashes.record(&self.identity(), incident) {
            let request = &self.context.request_id;
            let model = &self.target.model;
            tracing::warn!(%request, %model, %replica, "request has crashed engines, and is blocked");

            let blocks = self.blocks().unwrap_or_default();
            if self.other_version(&blocks).is_none() {
                return self.refusal(&blocks);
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
        // A request is hashed only if its tenant has suspects.
        if self.attempts.hash.get().is_some() {
            self.dispatch.crashes.acquit(&self.identity());
        }
    }
}
