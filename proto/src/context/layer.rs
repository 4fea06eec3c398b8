//! A server layer that authenticates and authorizes every caller, and attaches a context and a tracing span to every call.

use std::future::{Ready, ready};
use std::net::IpAddr;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::{BoxFuture, Either};
use helixflow_model::{KeyId, Peer, Priority, RequestId, TenantId};
use http::header::{AUTHORIZATION, HOST};
use http::uri::Authority;
use http::{HeaderMap, HeaderName, Request, Response};
use tonic::Status;
use tower::{Layer, Service};

use super::CallContext;
use super::metadata::read;
use super::permissions;
use super::span::InSpan;
use super::trace::set_parent_from;
use crate::error::{Reason, status};

/// Which callers a port serves, and so which metadata is trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trust {
    /// Clients: the tenant comes from authentication, not from metadata.
    Clients,
    /// Processes of the cluster, which forward a context that was checked before.
    Members,
}

/// The header in which clients of Anthropic's interface send their key.
const API_KEY: HeaderName = HeaderName::from_static("x-api-key");

/// The headers by which reverse proxies and tunnels name the client that they act for.
const FORWARDING: [&str; 6] =
    ["forwarded", "via", "x-forwarded-for", "x-forwarded-host", "x-forwarded-proto", "x-real-ip"];

/// Who a client is, as its API key or access token tells.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientIdentity {
    /// Its tenant.
    pub tenant: TenantId,
    /// The user that an access token names.
    pub user: Option<String>,
    /// The id of its API key.
    pub key: Option<KeyId>,
    /// The highest priority of its tenant.
    pub max_priority: Priority,
    /// Whether its API key is read-only.
    pub is_viewer: bool,
}

/// Whose credential a client has shown.
pub enum Credential {
    /// That of this client.
    Of(ClientIdentity),
    /// It is unknown, has expired or was revoked.
    Unknown,
    /// The coordinator has not joined its cluster yet, and cannot tell.
    TooEarly,
    /// What is needed to check it is on its way.
    Pending(BoxFuture<'static, Option<ClientIdentity>>),
}

/// Returns whose an API key or an access token is.
pub type FindClient = Arc<dyn Fn(&str) -> Credential + Send + Sync>;

/// Is told the path of each call that is refused because of its caller, with its context and the refusal.
pub type OnRefusal = Arc<dyn Fn(&str, &CallContext, &Status) + Send + Sync>;

/// Wraps a server in a [`ContextService`].
#[derive(Clone)]
pub struct ContextLayer {
    trust: Trust,
    find_client: Option<FindClient>,
    on_refusal: Option<OnRefusal>,
    new_id: Arc<dyn Fn() -> RequestId + Send + Sync>,
}

impl ContextLayer {
    /// `new_id` creates the request id of a call that has none.
    pub fn new(trust: Trust, new_id: impl Fn() -> RequestId + Send + Sync + 'static) -> Self {
        Self { trust, find_client: None, on_refusal: None, new_id: Arc::new(new_id) }
    }

    /// Accepts API keys.
    #[must_use]
    pub fn with_keys(mut self, find_client: FindClient) -> Self {
        self.find_client = Some(find_client);
        self
    }

    /// Tells of refused calls.
    #[must_use]
    pub fn on_refusal(mut self, on_refusal: OnRefusal) -> Self {
        self.on_refusal = Some(on_refusal);
        self
    }

    /// Returns whose credential a call has, if it has one.
    fn credential(&self, headers: &HeaderMap, peer: &Peer) -> Result<Option<Credential>, Status> {
        let Some(find) = &self.find_client else { return Ok(None) };
        let Some(secret) = secret(headers) else { return Ok(None) };

        if *peer == Peer::Unencrypted {
            let problem =
                "the API key was sent without encryption: revoke it, create another one, and call with TLS";
            return Err(status(Reason::Unauthenticated, problem));
        }

        Ok(Some(find(secret)))
    }
}

/// Refuses a caller with a credential that is not valid, unless it needs none: some programs cannot do without.
fn check_credential(client: Option<ClientIdentity>, peer: &Peer) -> Result<Option<ClientIdentity>, Status> {
    if client.is_none() && !matches!(peer, Peer::Unchecked | Peer::Local { .. }) {
        let problem = "the API key or access token is not valid: create a key with `helixflow key create`, or look in the \
                       coordinator's log for why the token was refused";
        return Err(status(Reason::Unauthenticated, problem));
    }
    Ok(client)
}

/// Returns the API key in the headers of a call, if there is one. What cannot be a key becomes an empty one.
fn secret(headers: &HeaderMap) -> Option<&str> {
    let Some(value) = headers.get(AUTHORIZATION) else {
        return headers.get(API_KEY).map(|key| key.to_str().unwrap_or_default().trim());
    };
    let bearer = value.to_str().ok().and_then(|text| text.split_once(' '));
    let bearer = bearer.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
    Some(bearer.map_or("", |(_, secret)| secret.trim()))
}

/// Returns who makes a call. A local call needs a key like any other if a proxy on this machine forwards it, or if it names this machine
/// otherwise than by a loopback address or `localhost`, as a container does. A web page can let its own name lead here (DNS
/// rebinding), and its visitor's browser would lend it the permissions of a local program.
fn caller(peer: Peer, headers: &HeaderMap) -> Peer {
    let is_foreign = || FORWARDING.iter().any(|name| headers.contains_key(*name)) || !names_loopback(headers);
    if matches!(peer, Peer::Local { .. }) && is_foreign() { Peer::Anonymous } else { peer }
}

fn names_loopback(headers: &HeaderMap) -> bool {
    let Some(host) = headers.get(HOST) else { return true };
    let authority = Authority::try_from(host.as_bytes()).ok();
    let name = authority.as_ref().map_or("", |authority| authority.host().trim_matches(['[', ']']));
    name.eq_ignore_ascii_case("localhost") || name.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

impl<S> Layer<S> for ContextLayer {
    type Service = ContextService<S>;
    fn layer(&self, inner: S) -> Self::Service {
        ContextService { inner, layer: self.clone() }
    }
}

/// Reads the [`super::CallContext`] from the metadata of each call, and runs the call in a span.
#[derive(Clone)]
pub struct ContextService<S> {
    inner: S,
    layer: ContextLayer,
}

impl<S> ContextService<S> {
    /// Checks the caller's permissions and makes the call in its span.
    fn serve<B, R>(
        &mut self,
        mut request: Request<B>,
        mut context: CallContext,
        client: Result<Option<ClientIdentity>, Status>,
    ) -> Reply<S::Future, R, S::Error>
    where
        S: Service<Request<B>, Response = Response<R>>,
        R: Default,
    {
        let path = request.uri().path();
        if self.layer.trust == Trust::Clients {
            context.tenant = TenantId::default();
        }

        let checked = client.and_then(|client| {
            let has_key = client.is_some();
            if let Some(client) = client {
                context.tenant = client.tenant;
                context.user = client.user;
                context.key = client.key;
                context.max_priority = client.max_priority;
                context.is_viewer = client.is_viewer;
                context.priority = context.priority.min(client.max_priority);
            }

            if context.is_viewer {
                return permissions::check_viewer(path);
            }

            permissions::check(path, &context.peer, has_key)
        });

        let span = tracing::info_span!(
            "call",
            path = request.uri().path(),
            request_id = %context.request_id,
            tenant = %context.tenant,
        );

        set_parent_from(request.headers(), &span);
        if let Err(refusal) = checked {
            span.in_scope(
                || tracing::info!(peer = ?context.peer, reason = refusal.message(), "call refused"),
            );

            if let Some(on_refusal) = &self.layer.on_refusal {
                on_refusal(path, &context, &refusal);
            }

            return InSpan::new(Either::Right(ready(Ok(refusal.into_http()))), span);
        }

        request.extensions_mut().insert(context);
        let reply = span.in_scope(|| self.inner.call(request));
        InSpan::new(Either::Left(reply), span)
    }
}

/// The reply to a call, or its refusal.
type Reply<F, R, E> = InSpan<Either<F, Ready<Result<Response<R>, E>>>>;

impl<S, B, R> Service<Request<B>> for ContextService<S>
where
    S: Service<Request<B>, Response = Response<R>> + Clone + Send + 'static,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
    B: Send + 'static,
    R: Default + Send + 'static,
{
    type Response = Response<InSpan<R>>;
    type Error = S::Error;
    type Future = Either<Reply<S::Future, R, S::Error>, BoxFuture<'static, Result<Self::Response, S::Error>>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let mut context = read(request.headers(), || (self.layer.new_id)());

        // A server that does not identify its callers must not give them any permissions.
        context.peer =
            caller(request.extensions().get().cloned().unwrap_or(Peer::Unencrypted), request.headers());
        context.address = request.extensions().get().copied();

        let client = match self.layer.credential(request.headers(), &context.peer) {
            Ok(Some(Credential::Pending(client))) => {
                // The clone was not asked whether it is ready, so it stays here.
                let clone = self.clone();
                let mut ready = std::mem::replace(self, clone);
                return Either::Right(Box::pin(async move {
                    let client = check_credential(client.await, &context.peer);
                    ready.serve(request, context, client).await
                }));
            }
            Ok(Some(Credential::Of(client))) => Ok(Some(client)),
            // Without mTLS the client would be treated as anonymous; with mTLS its key would be reported as invalid.
            Ok(Some(Credential::TooEarly)) if permissions::is_for_clients(request.uri().path()) => {
                Err(status(
                    Reason::WrongCoordinator,
                    "this coordinator cannot check keys before it has joined: try another one, or again in a moment",
                ))
            }
            Ok(Some(Credential::Unknown)) => check_credential(None, &context.peer),
            Ok(None | Some(Credential::TooEarly)) => Ok(None),
            Err(refusal) => Err(refusal),
        };
        Either::Left(self.serve(request, context, client))
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use tower::{ServiceExt, service_fn};

    use super::*;

    #[tokio::test]
    async fn a_call_without_a_known_peer_has_no_permissions() {
        let inner = service_fn(|_| async { Ok::<_, std::convert::Infallible>(Response::new(())) });
        let service = ContextLayer::new(Trust::Clients, || RequestId::from_random(1)).layer(inner);
        let request = Request::post("/helixflow.v1.ClusterService/Backup").body(()).expect("a request");
        let reply = service.oneshot(request).await.expect("a reply");
        assert_eq!(
            Status::from_header_map(reply.headers()).map(|status| status.code()),
            Some(tonic::Code::Unauthenticated)
        );
    }

    #[test]
    fn a_local_caller_needs_a_key_unless_it_names_this_machine_by_a_loopback_address() {
        let local = Peer::Local { same_user: true };
        let with =
            |host| caller(local.clone(), &HeaderMap::from_iter([(HOST, HeaderValue::from_static(host))]));
        for host in ["127.0.0.1:8000", "localhost:8000", "LOCALHOST", "[::1]:8000", "127.9.9.9"] {
            assert_eq!(with(host), local, "{host}");
        }

        for host in
            ["attacker.example:8000", "127.0.0.1.example", "localhost.example", "192.0.2.1", "", "a b"]
        {
            assert_eq!(with(host), Peer::Anonymous, "{host}");
        }

        assert_eq!(caller(local.clone(), &HeaderMap::new()), local, "browsers always send the header");
    }
}
