//! The context of a call: its request id, tenant, priority and deadline.
//!
//! A server layer reads it from the metadata of a call; each hop forwards it, and each log line contains it. The layer also checks that the
//! caller may make the call. The tenant of a client is that of its API key, or else `anonymous`.

mod agent_hints;
mod layer;
mod metadata;
mod permissions;
mod span;
mod trace;

use std::net::SocketAddr;
use std::time::Duration;

use helixflow_model::{KeyId, Peer, RequestId, TenantId};
use tokio::time::Instant;

pub use helixflow_model::Priority;
pub use layer::{ClientIdentity, ContextLayer, ContextService, Credential, FindClient, OnRefusal, Trust};
pub use metadata::{ANY_NUMERICS, IDEMPOTENCY_KEY, OTHER_NUMERICS_FROM, RESUMES, attach, read};
pub use span::{BodyNamesSpan, InSpan};
pub use trace::set_parent;

/// The longest deadline of a call; longer ones are shortened to it.
pub const MAX_DEADLINE: Duration = Duration::from_secs(60 * 60);

/// The context of a call.
#[derive(Clone, Debug)]
pub struct CallContext {
    /// The id of the request, the same from the client to the node.
    pub request_id: RequestId,
    /// The tenant whose quota and cache the request uses.
    pub tenant: TenantId,
    /// The user of the tenant, if the caller has shown an access token that names one.
    pub user: Option<String>,
    /// The caller's API key, if it has shown one.
    pub key: Option<KeyId>,
    /// Whether the caller has shown a read-only API key.
    pub is_viewer: bool,
    /// The priority.
    pub priority: Priority,
    /// The highest priority that the caller may ask for.
    pub max_priority: Priority,
    /// The time at which the caller stops waiting.
    pub deadline: Option<Instant>,
    /// Whether the request bypasses the semantic cache, for both lookup and insertion.
    pub no_cache: bool,
    /// The caller's choice of [`ANY_NUMERICS`], if it has made one.
    pub any_numerics: Option<bool>,
    /// The caller's name for the requests of one conversation, as a hint for routing. It is not forwarded.
    pub affinity_key: Option<String>,
    /// The W3C trace context of the caller, if it sent one.
    pub traceparent: Option<String>,
    /// Who has opened the connection.
    pub peer: Peer,
    /// Where the connection comes from, if the server tells.
    pub address: Option<SocketAddr>,
}

impl CallContext {
    /// Creates the context of a call that this process makes on its own behalf, without a deadline.
    pub fn new(request_id: RequestId) -> Self {
        Self {
            request_id,
            tenant: TenantId::default(),
            user: None,
            key: None,
            is_viewer: false,
            priority: Priority::default(),
            max_priority: Priority::High,
            deadline: None,
            no_cache: false,
            any_numerics: None,
            affinity_key: None,
            traceparent: None,
            peer: Peer::Unchecked,
            address: None,
        }
    }

    /// Returns the time until the deadline: zero once it has passed, `None` without a deadline.
    pub fn remaining(&self) -> Option<Duration> {
        self.deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()))
    }

    /// Whether the caller is a viewer, or an admin or a coordinator that does not act for a tenant.
    pub fn sees_all_tenants(&self) -> bool {
        let is_trusted =
            matches!(self.peer, Peer::Certified { .. } | Peer::Local { same_user: true } | Peer::Unchecked);
        self.is_viewer || (is_trusted && self.tenant == TenantId::default())
    }

    /// Returns the context that [`ContextLayer`] attached to a request.
    pub fn of<T>(request: &tonic::Request<T>) -> Result<&Self, tonic::Status> {
        request.extensions().get::<Self>().ok_or_else(|| {
            crate::error::status(
                crate::error::Reason::Internal,
                "the server lacks its context layer: please report this bug",
            )
        })
    }
}
