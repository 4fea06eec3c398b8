//! The web console: its page, and the JSON routes below `/console/`. Both are served on the HTTP API's port.
//!
//! ```text
//! page            the static files
//! routes          the table of routes, and the guards that each request passes
//! sign_in, oidc   sign-ins from a link or from an identity provider
//! account         a person's own keys, usage and agent settings
//! models, fleet   the views and actions of admins, which call the services of the command line
//! usage, tally    sums of the usage records, kept in memory
//! history         samples of queues, temperature and power
//! service         `ConsoleService`, for `helixflow console`
//! ```

mod account;
mod config;
mod fleet;
mod history;
mod models;
mod oidc;
mod page;
mod routes;
mod service;
mod sign_in;
mod tally;
mod usage;

use std::sync::Arc;

use helixflow_env::Env;
use helixflow_model::UnixMillis;
use helixflow_policy::state::{ClusterState, Command, PeopleChange};
use helixflow_proto::context::CallContext;
use helixflow_raft::{AppliedWrite, Handle};
use tokio_util::sync::CancellationToken;
use tonic::Status;

pub use self::config::ConsoleConfig;
use self::history::History;
pub(crate) use self::sign_in::SIGN_IN_PREFIX;
pub(crate) use self::usage::UsageCache;
use crate::cluster::{check_outcome, write_context};
use crate::config::CoordinatorConfig;
use crate::records::Auditor;

/// The state that the console's routes and its gRPC service share.
pub(crate) struct Console {
    pub(crate) config: CoordinatorConfig,
    pub(crate) env: Env,
    pub(crate) raft: Handle,
    pub(crate) auditor: Arc<Auditor>,
    pub(crate) usage: Arc<UsageCache>,
    pub(crate) history: Arc<History>,
    /// The advertised gRPC address of this coordinator.
    pub(crate) address: String,
    /// `None` if the HTTP API is off.
    pub(crate) api_port: Option<u16>,
    /// Ends the streams of logs.
    pub(crate) stop: CancellationToken,
}

impl Console {
    fn now(&self) -> UnixMillis {
        UnixMillis(u64::try_from(self.env.wall_clock.now_unix_ms()).unwrap_or(0))
    }

    fn state(&self) -> Arc<ClusterState> {
        Arc::clone(&self.raft.state().borrow())
    }

    fn draw_secret(&self, prefix: &str) -> String {
        format!("{prefix}{:016x}{:016x}", self.env.random.next_u64(), self.env.random.next_u64())
    }

    async fn write(&self, command: Command, context: &CallContext) -> Result<AppliedWrite, Status> {
        check_outcome(self.raft.propose(command, write_context(context)).await?)
    }

    async fn change(&self, change: PeopleChange, context: &CallContext) -> Result<AppliedWrite, Status> {
        self.write(Command::ChangePeople { change: Box::new(change) }, context).await
    }
}
