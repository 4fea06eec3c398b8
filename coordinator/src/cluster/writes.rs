//! Raft writes on behalf of a gRPC call: deadlines, session sequence numbers, and the gRPC status of a refusal.

use std::time::Duration;

use helixflow_model::{Sequence, SessionId};
use helixflow_policy::state::{ClusterState, Command, CommandOutcome, CommandRefusal, WriteId};
use helixflow_policy::validation;
use helixflow_proto::context::CallContext;
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_proto::v1;
use helixflow_raft::{AppliedWrite, Consistency, Handle, WRITE_DEADLINE};
use tokio::time::Instant;
use tonic::{Request, Status};

/// Time reserved for the response to reach the caller: a round trip between far regions.
const RESPONSE_TIME: Duration = Duration::from_millis(200);

/// Returns the context of a call that reads or writes once.
pub(crate) fn context<T>(request: &Request<T>) -> Result<CallContext, Status> {
    Ok(write_context(CallContext::of(request)?))
}

/// Returns the context of one write of a call. Its deadline is a little before the caller's, so that the caller still gets
/// the reason of a failure.
pub(crate) fn write_context(context: &CallContext) -> CallContext {
    let now = Instant::now();
    let latest = now + WRITE_DEADLINE;
    let early = |deadline: Instant| deadline - RESPONSE_TIME.min(deadline.saturating_duration_since(now) / 4);
    let deadline = Some(context.deadline.map_or(latest, |deadline| early(deadline).min(latest)));
    CallContext { deadline, ..context.clone() }
}

/// Returns the call's deadline, no later than `limit` from now.
pub(super) fn deadline_within(context: &CallContext, limit: Duration) -> Instant {
    let latest = Instant::now() + limit;
    context.deadline.map_or(latest, |deadline| deadline.min(latest))
}

/// Writes a command; a refusal of the state machine is an error of the call.
pub(super) async fn write(
    raft: &Handle,
    command: Command,
    context: CallContext,
) -> Result<AppliedWrite, Status> {
    check_outcome(raft.propose(command, context).await?)
}

/// Writes a command that passes the validation of deployments. Other refusals are left to the write, which may be a repeated one.
pub(super) async fn change_model(
    raft: &Handle,
    id: Option<v1::WriteId>,
    command: Command,
    context: CallContext,
) -> Result<AppliedWrite, Status> {
    let state = raft.read(Consistency::Confirmed, context.clone()).await?.state;
    validate(&mut ClusterState::clone(&state), command.clone())?;
    write_once(raft, id, command, context).await
}

/// Writes a command; exactly once if the request has a write id.
pub(super) async fn write_once(
    raft: &Handle,
    id: Option<v1::WriteId>,
    command: Command,
    context: CallContext,
) -> Result<AppliedWrite, Status> {
    match id {
        Some(id) => check_outcome(raft.propose_once(write_id(id)?, command, context).await?),
        None => write(raft, command, context).await,
    }
}

/// Turns a refusal of the state machine into an error of the call.
pub(crate) fn check_outcome(applied: AppliedWrite) -> Result<AppliedWrite, Status> {
    match &applied.outcome {
        CommandOutcome::Refused { reason } => Err(refusal_status(reason)),
        CommandOutcome::Applied
        | CommandOutcome::Unchanged
        | CommandOutcome::Joined { .. }
        | CommandOutcome::Put { .. }
        | CommandOutcome::Opened { .. }
        | CommandOutcome::Admitted { .. } => Ok(applied),
    }
}

/// Validates an admin's command on a draft of the state, and returns its outcome there.
pub(super) fn validate(draft: &mut ClusterState, command: Command) -> Result<CommandOutcome, Status> {
    validation::validate(draft, command).map_err(|problem| status(Reason::Refused, problem.as_consequence()))
}

/// Returns the status of an outcome that no command of this kind can have.
pub(crate) fn unexpected_outcome(outcome: &CommandOutcome) -> Status {
    status(Reason::Internal, format!("the write had the unexpected outcome {outcome:?}; report this"))
}

/// Returns the status of a command that the state machine refused.
pub(crate) fn refusal_status(reason: &CommandRefusal) -> Status {
    match reason {
        CommandRefusal::InvalidField { field } => invalid_argument(&field.to_string(), reason.to_string()),
        CommandRefusal::UnknownModel { .. } => status(Reason::UnknownModel, reason.to_string()),
        CommandRefusal::SessionExpired { .. } => status(Reason::SessionExpired, reason.to_string()),
        CommandRefusal::RevisionDiffers { .. } => status(Reason::RevisionDiffers, reason.to_string()),
        _ => status(Reason::Refused, reason.to_string()),
    }
}

/// Reads the number of a write in its session.
pub(super) fn write_id(v1::WriteId { session, sequence }: v1::WriteId) -> Result<WriteId, Status> {
    if session == 0 || sequence == 0 {
        let text = "write: give the session that OpenSession returned, and a sequence from 1";
        return Err(invalid_argument("write", text));
    }
    Ok(WriteId { session: SessionId(session), sequence: Sequence(sequence) })
}
