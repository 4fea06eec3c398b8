//! Leader forwarding: any coordinator accepts the calls that need the leader (writes, confirmed reads, membership changes).
//!
//! [`call_leader`] is the one loop that finds the leader and retries. Each kind of call decides what it repeats:
//! - a read changes nothing, so it is repeated until its deadline;
//! - a write that was refused before it was appended is repeated. So is one that may have been appended, if it has a
//!   number in a session and is therefore applied once; without a number its outcome is reported as unknown;
//! - a step of a membership change that may have been made is reported as unknown.

use std::future::Future;
use std::time::Duration;

use helixflow_model::CoordinatorId;
use helixflow_proto::context::{CallContext, attach};
use helixflow_proto::v1::RaftFrame;
use openraft::metrics::WaitError;
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::{Request, Response, Status};

use super::codec::Record;
use super::deadlines::{CHANGE_DEADLINE, READ_DEADLINE, WRITE_DEADLINE};
use super::group::Group;
use super::membership_change::{GroupStatus, MembershipChange};
use super::membership_executor::execute;
use super::network::{PeerClient, is_undelivered};
use super::platform::Platform;
use super::record::{ChangeMessage, ChangeReply, ReadIndexMessage, ReadIndexReply, WriteAnswer, WriteRecord};
use super::results::{AppliedWrite, MembershipChangeError, ProposeError, ReadError};

/// The pause before a call is repeated while no leader is known: well below the length of an election.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The coordinator that an attempt goes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Target {
    /// This one.
    Local,
    Remote(CoordinatorId),
}

impl Target {
    /// The leader that the target named, if the target is this coordinator. Writes and reads go only to the leader that
    /// this coordinator's own Raft knows: [`Group::wait_for_other_leader`] would cut off a call to any other.
    fn only_local(self, leader: Option<CoordinatorId>) -> Option<CoordinatorId> {
        leader.filter(|_| self == Self::Local)
    }
}

/// The result of one attempt.
enum Attempt<T> {
    Finished(T),
    /// The target does not lead, or cannot answer now. It may know the leader.
    NotLeader {
        leader: Option<CoordinatorId>,
    },
}

/// A call that only the leader can answer.
trait LeaderCall: Send {
    type Output: Send;

    /// Makes the call once, and ends at the call's deadline at the latest.
    fn attempt(&mut self, target: Target) -> impl Future<Output = Attempt<Self::Output>> + Send;
}

/// Repeats a call until it finishes, or returns `None` at the deadline. While this coordinator knows no leader, the
/// `members` are called in turn.
async fn call_leader<C: LeaderCall>(
    call: &mut C,
    first: Target,
    mut members: impl Iterator<Item = CoordinatorId>,
    deadline: Instant,
) -> Option<C::Output> {
    let mut target = first;
    while Instant::now() < deadline {
        target = match call.attempt(target).await {
            Attempt::Finished(output) => return Some(output),
            Attempt::NotLeader { leader: Some(leader) } if target != Target::Remote(leader) => {
                Target::Remote(leader)
            }
            Attempt::NotLeader { .. } => {
                // No leader is known, or the known one has just been deposed: an election has to finish first.
                sleep_until(deadline.min(Instant::now() + RETRY_PAUSE)).await;
                let next = if target == Target::Local { members.next() } else { None };
                next.map_or(Target::Local, Target::Remote)
            }
        };
    }

    None
}

/// Writes a command, wherever the leader is.
pub(super) async fn propose<R: Platform>(
    group: &Group<R>,
    write: WriteRecord,
    context: &CallContext,
) -> Result<AppliedWrite, ProposeError> {
    let deadline = context.deadline.unwrap_or_else(|| Instant::now() + WRITE_DEADLINE);
    let first = group.remote_leader().map_or(Target::Local, Target::Remote);
    let mut call = WriteCall { group, write, context, deadline, may_be_written: false };
    match call_leader(&mut call, first, std::iter::empty(), deadline).await {
        Some(result) => result,
        None if call.may_be_written => Err(ProposeError::OutcomeUnknown),
        None => Err(ProposeError::NoQuorum),
    }
}

struct WriteCall<'a, R: Platform> {
    group: &'a Group<R>,
    write: WriteRecord,
    context: &'a CallContext,
    deadline: Instant,
    /// An earlier attempt may have appended it.
    may_be_written: bool,
}

impl<R: Platform> LeaderCall for WriteCall<'_, R> {
    type Output = Result<AppliedWrite, ProposeError>;

    async fn attempt(&mut self, target: Target) -> Attempt<Self::Output> {
        let answer = match target {
            Target::Remote(leader) => self.forward(leader).await,
            Target::Local => match timeout_at(self.deadline, self.group.write(self.write.clone())).await {
                Ok(Ok(answer)) => answer,
                Ok(Err(_)) => return Attempt::Finished(Err(ProposeError::Stopped)),
                Err(_) => return Attempt::Finished(Err(ProposeError::OutcomeUnknown)),
            },
        };

        Attempt::Finished(match answer {
            WriteAnswer::Applied { outcome, .. } if self.may_be_written && outcome.is_session_expired() => {
                Err(ProposeError::OutcomeUnknown)
            }
            WriteAnswer::Applied { index, outcome } => Ok(AppliedWrite { index, outcome }),
            WriteAnswer::LevelTooLow { .. } | WriteAnswer::DiskLow if self.may_be_written => {
                Err(ProposeError::OutcomeUnknown)
            }
            WriteAnswer::LevelTooLow { needed, by, level } => {
                Err(ProposeError::LevelTooLow { needed, by: by.to_string(), level })
            }
            WriteAnswer::DiskLow => Err(ProposeError::DiskLow),
            WriteAnswer::Unknown if self.write.write.is_none() => Err(ProposeError::OutcomeUnknown),
            WriteAnswer::Unknown => {
                self.may_be_written = true;
                return Attempt::NotLeader { leader: None };
            }
            WriteAnswer::NotLeader { leader } => {
                return Attempt::NotLeader { leader: target.only_local(leader) };
            }
        })
    }
}

impl<R: Platform> WriteCall<'_, R> {
    /// Returns why the write cannot be forwarded. A leader below its level could not decode it, and would drop the whole batch.
    async fn check_level(&self) -> Option<WriteAnswer> {
        let needed = self.write.command.level();
        self.group.member_below(needed)?;

        // The registration of an upgraded member may not be applied here yet.
        if !matches!(timeout_at(self.deadline, confirm_read(self.group, self.context)).await, Ok(Ok(()))) {
            return Some(WriteAnswer::NotLeader { leader: None });
        }

        self.group.member_below(needed).map(|(by, level)| WriteAnswer::LevelTooLow { needed, by, level })
    }

    async fn forward(&self, leader: CoordinatorId) -> WriteAnswer {
        let Some(member) = self.group.member(leader) else {
            return WriteAnswer::NotLeader { leader: None };
        };
        if let Some(refusal) = self.check_level().await {
            return refusal;
        }

        let forwarded = self.group.forwarder().write(leader, &member, self.write.clone(), self.context);
        tokio::select! {
            biased;
            answer = timeout_at(self.deadline, forwarded) => answer.unwrap_or(WriteAnswer::Unknown),
            // A leader behind a partition may never answer; its successor can.
            () = self.group.wait_for_other_leader(leader) => WriteAnswer::Unknown,
        }
    }
}

/// Waits until this coordinator has applied everything that was acknowledged before the call.
///
/// This costs no log entry: the leader asks a majority whether it still leads, and returns its commit index from
/// before.
pub(super) async fn confirm_read<R: Platform>(
    group: &Group<R>,
    context: &CallContext,
) -> Result<(), ReadError> {
    let deadline = context.deadline.unwrap_or_else(|| Instant::now() + READ_DEADLINE);
    let first = group.remote_leader().map_or(Target::Local, Target::Remote);
    let mut call = ReadCall { group, context, deadline };
    let confirmed = call_leader(&mut call, first, std::iter::empty(), deadline).await;
    confirmed.unwrap_or(Err(ReadError::NoQuorum))
}

struct ReadCall<'a, R: Platform> {
    group: &'a Group<R>,
    context: &'a CallContext,
    deadline: Instant,
}

impl<R: Platform> LeaderCall for ReadCall<'_, R> {
    type Output = Result<(), ReadError>;

    async fn attempt(&mut self, target: Target) -> Attempt<Self::Output> {
        let reply = match target {
            Target::Remote(leader) => {
                let send = |mut client: PeerClient, request| async move { client.read_index(request).await };
                let reply =
                    self.group.call(leader, &ReadIndexMessage {}, self.context, self.deadline, send).await;
                reply.unwrap_or(ReadIndexReply::NotLeader { leader: None })
            }
            Target::Local => match timeout_at(self.deadline, self.group.read_index()).await {
                Ok(Ok(reply)) => reply,
                Ok(Err(_)) => return Attempt::Finished(Err(ReadError::Stopped)),
                Err(_) => return Attempt::Finished(Err(ReadError::NoQuorum)),
            },
        };

        match reply {
            ReadIndexReply::At { index } => Attempt::Finished(self.wait_until_applied(index).await),
            ReadIndexReply::NotLeader { leader } => Attempt::NotLeader { leader: target.only_local(leader) },
            ReadIndexReply::NoQuorum => Attempt::NotLeader { leader: None },
        }
    }
}

impl<R: Platform> ReadCall<'_, R> {
    async fn wait_until_applied(&self, index: u64) -> Result<(), ReadError> {
        let limit = self.deadline.saturating_duration_since(Instant::now());
        match self.group.raft().wait(Some(limit)).applied_index_at_least(Some(index), "a read").await {
            Ok(_) => Ok(()),
            Err(WaitError::Timeout(..)) => Err(ReadError::NoQuorum),
            Err(WaitError::ShuttingDown) => Err(ReadError::Stopped),
        }
    }
}

/// Has the leader make one step of a membership change, wherever it is.
pub(super) async fn change_membership<R: Platform>(
    group: &Group<R>,
    step: MembershipChange,
    context: &CallContext,
) -> Result<GroupStatus, MembershipChangeError> {
    let deadline = context.deadline.unwrap_or_else(|| Instant::now() + CHANGE_DEADLINE);
    if group.members().is_empty() {
        return Err(MembershipChangeError::NoCluster);
    }

    // A coordinator whose address has changed is not reached by the leader, and learns of it from the others.
    let members = group.other_members().into_iter().cycle();
    let mut call = ChangeCall { group, step, context, deadline };
    let changed = call_leader(&mut call, Target::Local, members, deadline).await;
    changed.unwrap_or(Err(MembershipChangeError::NoQuorum))
}

struct ChangeCall<'a, R: Platform> {
    group: &'a Group<R>,
    step: MembershipChange,
    context: &'a CallContext,
    deadline: Instant,
}

impl<R: Platform> LeaderCall for ChangeCall<'_, R> {
    type Output = Result<GroupStatus, MembershipChangeError>;

    async fn attempt(&mut self, target: Target) -> Attempt<Self::Output> {
        let reply = match target {
            Target::Remote(leader) => self.forward(leader).await,
            Target::Local => match timeout_at(self.deadline, execute(self.group, self.step.clone())).await {
                Ok(Ok(reply)) => reply,
                Ok(Err(_)) => return Attempt::Finished(Err(MembershipChangeError::Stopped)),
                Err(_) => ChangeReply::Unknown,
            },
        };

        match reply {
            ChangeReply::Done(status) => Attempt::Finished(Ok(status)),
            ChangeReply::Refused(refusal) => Attempt::Finished(Err(refusal.into())),
            ChangeReply::Unknown => Attempt::Finished(Err(MembershipChangeError::OutcomeUnknown)),
            ChangeReply::NotLeader { leader } => Attempt::NotLeader { leader },
        }
    }
}

impl<R: Platform> ChangeCall<'_, R> {
    async fn forward(&self, leader: CoordinatorId) -> ChangeReply {
        let message = ChangeMessage { change: self.step.clone() };
        let send = |mut client: PeerClient, request| async move { client.change(request).await };
        match self.group.call(leader, &message, self.context, self.deadline, send).await {
            Ok(reply) => reply,
            Err(CallError::OutcomeUnknown) if self.step != MembershipChange::ReadStatus => {
                ChangeReply::Unknown
            }
            // A query may be repeated, whatever happened to it.
            Err(_) => ChangeReply::NotLeader { leader: None },
        }
    }
}

/// Why a call to the leader has no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CallError {
    /// The leader cannot have acted on the call.
    Undelivered,
    /// It may have.
    OutcomeUnknown,
}

impl<R: Platform> Group<R> {
    /// Calls `leader`, until the deadline or until another one leads: a leader behind a partition may never answer.
    async fn call<M, A, F>(
        &self,
        leader: CoordinatorId,
        message: &M,
        context: &CallContext,
        deadline: Instant,
        send: impl FnOnce(PeerClient, Request<RaftFrame>) -> F,
    ) -> Result<A, CallError>
    where
        M: Record,
        A: Record,
        F: Future<Output = Result<Response<RaftFrame>, Status>>,
    {
        let member = self.member(leader).ok_or(CallError::Undelivered)?;
        let send = |client, frame| {
            let mut request = Request::new(frame);
            attach(context, request.metadata_mut());
            send(client, request)
        };

        let limit = deadline.saturating_duration_since(Instant::now());
        let peer = self.peers().peer(leader, &member);
        let reply = tokio::select! {
            biased;
            reply = peer.call(message, limit, send) => reply,
            () = self.wait_for_other_leader(leader) => return Err(CallError::OutcomeUnknown),
        };

        reply.map_err(|status| {
            tracing::debug!(%leader, %status, "a call to the leader failed");
            if is_undelivered(&status) { CallError::Undelivered } else { CallError::OutcomeUnknown }
        })
    }
}
