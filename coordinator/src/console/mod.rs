//! The web console: its page, and the JSON routes below `/console/`. Both are served on the HTTP API's port.
//!
//! ```text
//! page            the static files
//! routes          the table of routes, and the guards that each request passes
//! sign_in, oidc   sign-ins from a link or from an identity provider
//! audit           the audit entries of sign-ins, keys and denials, and the members' rate limit
//! account         a person's own keys, usage and agent settings
//! models, fleet   the views and actions of admins, which call the services of the command line
//! usage, tally    sums of the usage records, kept in memory
//! history         samples of queues, temperature and power
//! service         `ConsoleService`, for `helixflow console`
//! revocation      tells an admin what a revocation has ended, and what is left
//! ```

mod account;
mod audit;
mod config;
mod fleet;
mod history;
mod models;
mod oidc;
mod page;
mod revocation;
mod routes;
mod service;
mod sign_in;
mod tally;
mod usage;

use std::sync::Arc;

use helixflow_env::Env;
use helixflow_model::UnixMillis;
use helixflow_policy::change_rate::ChangeRates;
use helixflow_policy::state::{ClusterState, Command, KeyDigest, PeopleChange, Person};
use helixflow_proto::context::CallContext;
use helixflow_raft::{AppliedWrite, Handle};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tonic::Status;

pub use self::config::ConsoleConfig;
use self::history::History;
pub(crate) use self::revocation::{calling_admin, creator, report_revocation};
pub(crate) use self::sign_in::SIGN_IN_PREFIX;
pub(crate) use self::usage::UsageCache;
use crate::cluster::{check_outcome, refusal_status, write_context};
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
    pub(crate) change_rates: Mutex<ChangeRates>,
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

    /// Returns the holder of a valid sign-in, with the role that they have now.
    fn signed_in(&self, state: &ClusterState, digest: KeyDigest) -> Option<Person> {
        self.config.console.present_person(state.valid_sign_in(digest, self.now())?)
    }

    fn draw_secret(&self, prefix: &str) -> String {
        format!("{prefix}{:016x}{:016x}", self.env.random.next_u64(), self.env.random.next_u64())
    }

    async fn write(&self, command: Command, context: &CallContext) -> Result<AppliedWrite, Status> {
        check_outcome(self.raft.propose(command, write_context(context)).await?)
    }

    async fn change(&self, change: PeopleChange, context: &CallContext) -> Result<AppliedWrite, Status> {
        self.state().check_people_change(&change, self.now()).map_err(|refusal| refusal_status(&refusal))?;
        self.write(Command::ChangePeople { change: Box::new(change) }, context).await
    }
}
