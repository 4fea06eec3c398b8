//! The published status of one actor: its state, current activity and mailbox depth.

use std::borrow::Cow;

use helixflow_control::RestartBudget;
use tokio::sync::watch;
use tokio::time::Instant;

use super::{ActorKind, ActorReport, ActorState, Restarts};
use crate::host::ShardStatusText;
use crate::mailbox::Depth;

/// Written by the actor itself, and by its supervisor while the actor does not run.
#[derive(Clone, Debug)]
pub(crate) struct ActorStatus {
    record: watch::Sender<Record>,
    /// Counts the messages that wait for the actor.
    pub(crate) mailbox: Depth,
}

#[derive(Debug)]
struct Record {
    state: ActorState,
    doing: Cow<'static, str>,
    since: Instant,
    /// More about `doing`; empty where there is nothing to add.
    detail: ShardStatusText,
    budget: Option<RestartBudget>,
}

impl ActorStatus {
    pub(super) fn new() -> Self {
        let record = Record {
            state: ActorState::Starting,
            doing: Cow::Borrowed("starting"),
            since: Instant::now(),
            detail: ShardStatusText::default(),
            budget: None,
        };
        Self { record: watch::Sender::new(record), mailbox: Depth::default() }
    }

    pub(crate) fn set(&self, state: ActorState, doing: impl Into<Cow<'static, str>>) {
        let doing = doing.into();
        self.record.send_modify(|record| {
            if (record.state, &record.doing) != (state, &doing) {
                record.since = Instant::now();
            }
            record.state = state;
            record.doing = doing;
        });
    }

    pub(crate) fn set_running(&self, doing: impl Into<Cow<'static, str>>) {
        self.set(ActorState::Running, doing);
    }

    pub(crate) fn set_budget(&self, budget: &RestartBudget) {
        self.record.send_modify(|record| record.budget = Some(budget.clone()));
    }

    /// Sets the text that details what the actor does; its latest value is shown.
    pub(crate) fn set_detail(&self, detail: ShardStatusText) {
        self.record.send_modify(|record| record.detail = detail);
    }

    pub(super) fn report(&self, kind: ActorKind, name: &str, node_started: Instant) -> ActorReport {
        let record = self.record.borrow();
        let detail = record.detail.latest();
        let doing =
            if detail.is_empty() { record.doing.to_string() } else { format!("{}: {detail}", record.doing) };
        ActorReport {
            kind,
            name: name.to_owned(),
            state: record.state,
            doing,
            doing_for_ms: u64::try_from(record.since.elapsed().as_millis()).unwrap_or(u64::MAX),
            mailbox: self.mailbox.get(),
            restarts: record.budget.as_ref().map(|budget| Restarts {
                spent: budget.used(node_started.elapsed()),
                most: budget.policy().max_restarts,
                window_seconds: budget.policy().window.as_secs(),
            }),
            children: Vec::new(),
        }
    }
}
