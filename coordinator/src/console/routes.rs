//! The console's routes, and the guards that each request passes.
//!
//! A sign-in's secret is a bearer token, which only pages of the console's own origin can read, so no other page can act with it. No route
//! grants anything to the connection, such as a loopback address or a cluster without mTLS.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::to_bytes;
use axum::extract::{Query, Request};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use helixflow_gateway::ConsoleRouters;
use helixflow_model::Peer;
use helixflow_policy::state::{ClusterState, ConsoleRole, KeyDigest, Person};
use helixflow_proto::context::{CallContext, OnRefusal};
use helixflow_proto::error::{Reason, status};
use helixflow_raft::Consistency;
use http::header::{AUTHORIZATION, CACHE_CONTROL, HOST, ORIGIN, X_CONTENT_TYPE_OPTIONS};
use http::request::Parts;
use http::uri::Authority;
use http::{Method, Uri};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::runtime::Handle as Runtime;
use tokio::time::timeout;
use tonic::Status;
use tonic::service::Routes;
use tracing::Instrument;

use super::{Console, account, fleet, models, page, sign_in};
use crate::certificates::digest_of;
use crate::cluster::write_context;

const MAX_BODY_BYTES: usize = 64 << 10;
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) type Answer = Result<Response, Status>;

/// A handler, by the callers whom it admits.
#[derive(Clone, Copy)]
enum Handler {
    Anybody(fn(Visit) -> BoxFuture<'static, Answer>),
    Member(fn(Call) -> BoxFuture<'static, Answer>),
    Admin(fn(Call) -> BoxFuture<'static, Answer>),
}

struct Route {
    method: Method,
    path: &'static str,
    /// The name under which the audit log records a denied call. Denied views are not recorded, as with gRPC.
    action: Option<&'static str>,
    handler: Handler,
}

macro_rules! routes {
    ($($method:ident $path:literal $callers:ident $handler:path $(as $action:literal)?;)*) => {
        &[$(Route {
            method: Method::$method,
            path: $path,
            action: routes!(@action $($action)?),
            handler: Handler::$callers(|call| $handler(call).boxed()),
        }),*]
    };
    (@action) => { None };
    (@action $action:literal) => { Some($action) };
}

#[rustfmt::skip]
const ROUTES: &[Route] = routes! {
    GET  "/console/options"         Anybody sign_in::options;
    POST "/console/provider"        Anybody sign_in::begin;
    POST "/console/sign-in"         Anybody sign_in::complete;
    POST "/console/sign-out"        Member  sign_in::sign_out       as "SignOut";
    GET  "/console/me"              Member  account::describe;
    GET  "/console/keys"            Member  account::list_keys;
    POST "/console/keys"            Member  account::create_key     as "PutKey";
    POST "/console/keys/revoke"     Member  account::revoke_key     as "RemoveKey";
    GET  "/console/usage"           Member  account::usage;
    GET  "/console/agents"          Member  account::agents;
    GET  "/console/models"          Admin   models::list;
    GET  "/console/logs"            Admin   models::logs            as "ReadLogs";
    POST "/console/models/add"      Admin   models::add             as "EditDeployment";
    POST "/console/models/rollout"  Admin   models::roll_out        as "EditDeployment";
    POST "/console/models/scale"    Admin   models::scale           as "ScaleModel";
    POST "/console/models/rollback" Admin   models::roll_back       as "RollBackDeployment";
    POST "/console/models/resume"   Admin   models::resume          as "EditDeployment";
    POST "/console/models/restart"  Admin   models::restart         as "RestartModel";
    POST "/console/models/remove"   Admin   models::remove          as "RemoveModel";
    GET  "/console/status"          Admin   fleet::show_status;
    GET  "/console/history"         Admin   fleet::history;
    GET  "/console/events"          Admin   fleet::events;
    POST "/console/nodes/drain"     Admin   fleet::drain            as "SetScheduling";
    POST "/console/nodes/uncordon"  Admin   fleet::uncordon         as "SetScheduling";
    GET  "/console/batches"         Admin   fleet::batches;
    POST "/console/batches/cancel"  Admin   fleet::cancel_batch     as "CancelAnyBatch";
    GET  "/console/tenants"         Admin   fleet::tenants;
    POST "/console/tenants/quota"   Admin   fleet::set_quota        as "SetQuotas";
    GET  "/console/people"          Admin   fleet::people;
    POST "/console/people/revoke"   Admin   fleet::revoke_person    as "RevokePerson";
};

/// A request from the console's own origin.
pub(super) struct Visit {
    pub(super) console: Arc<Console>,
    pub(super) context: CallContext,
    /// The page's origin. Browsers send it with each POST.
    pub(super) origin: Option<String>,
    uri: Uri,
    /// `None` for a GET.
    body: Option<Bytes>,
}

/// A request with a valid sign-in.
pub(super) struct Call {
    pub(super) visit: Visit,
    pub(super) person: Person,
    pub(super) sign_in_digest: KeyDigest,
    /// The state in which the sign-in was found; confirmed for a POST.
    pub(super) state: Arc<ClusterState>,
    /// The gRPC services of this coordinator, without their authorization.
    pub(super) services: Routes,
}

impl Visit {
    /// Reads the JSON of a POST, or the query of a GET.
    pub(super) fn parameters<T: DeserializeOwned>(&self) -> Result<T, Status> {
        let read = match &self.body {
            Some(body) => serde_json::from_slice(body).map_err(|error| error.to_string()),
            None => {
                Query::try_from_uri(&self.uri).map(|Query(query)| query).map_err(|error| error.body_text())
            }
        };
        read.map_err(|error| status(Reason::InvalidParameter, format!("the request is invalid: {error}")))
    }
}

impl Call {
    /// Returns a request to one of the services, which the audit log records under the person's name.
    pub(super) fn request<T>(&self, message: T) -> tonic::Request<T> {
        let mut context = CallContext::new(self.visit.context.request_id.clone());
        context.user = Some(self.person.name.clone());
        context.address = self.visit.context.address;
        let mut request = tonic::Request::new(message);
        request.extensions_mut().insert(context);
        request
    }
}

#[expect(clippy::unnecessary_wraps, reason = "it is the last expression of most handlers")]
pub(super) fn answer(value: Value) -> Answer {
    Ok(Json(value).into_response())
}

/// Returns the action of a path, for a call whose method is not known.
fn action_at(path: &str) -> Option<&'static str> {
    let mut routes = ROUTES.iter().filter(|route| route.path == path);
    let first = routes.next()?;

    // Only the path of a person's keys has both a view and an action.
    if routes.next().is_some() { Some("ListOrPutKey") } else { first.action }
}

impl Console {
    /// Returns the observer that audits actions with an ended sign-in. The port refuses such calls before they reach a route.
    pub(crate) fn on_refusal(&self) -> OnRefusal {
        let auditor = Arc::clone(&self.auditor);

        Arc::new(move |path, context, refusal| {
            if let Some(action) = action_at(path) {
                auditor.record_stranger(action, Value::Null, context, refusal);
            }
        })
    }

    /// Returns the routes. Their handlers run on the caller's runtime, apart from the threads that relay tokens, and go on if the browser
    /// leaves.
    pub(crate) fn routers(self: Arc<Self>, services: Routes) -> ConsoleRouters {
        let runtime = Runtime::current();
        let handle = move |request: Request| {
            let served = runtime.spawn(serve(Arc::clone(&self), services.clone(), request).in_current_span());
            async {
                let lost = |_| {
                    Err(status(
                        Reason::Internal,
                        "the request has ended without an answer: please report this bug",
                    ))
                };

                // The port's last layer turns a gRPC status into JSON.
                let response = served.await.unwrap_or_else(lost).unwrap_or_else(Status::into_http);
                ([(CACHE_CONTROL, "no-store"), (X_CONTENT_TYPE_OPTIONS, "nosniff")], response)
            }
        };
        let api = Router::new().route("/console/{*path}", axum::routing::any(handle));
        ConsoleRouters { page: page::router(), api }
    }

    /// Returns the request's origin, if it names one. A name that this coordinator does not know may be that of a foreign page, which has
    /// pointed it here (DNS rebinding).
    fn check_origin(&self, head: &Parts) -> Result<Option<String>, Status> {
        let header =
            |name| head.headers.get(name).map(|value| value.to_str().unwrap_or_default().to_lowercase());
        let host = header(HOST)
            .or_else(|| head.uri.authority().map(|authority| authority.as_str().to_lowercase()))
            .unwrap_or_default();

        let name_of =
            |text: &str| Some(text.parse::<Authority>().ok()?.host().trim_matches(['[', ']']).to_lowercase());
        let configured = self.config.console.origin();
        let mut known = self.config.hosts(&self.address);
        known.extend(configured.as_deref().and_then(|url| name_of(url.split_once("://")?.1)));

        let is_known = |name: String| {
            name.parse::<IpAddr>().is_ok()
                || known.iter().any(|known_name| known_name.eq_ignore_ascii_case(&name))
        };
        if !name_of(&host).is_some_and(is_known) {
            let problem = "the console is not served under this host name: set console.url in the coordinator's configuration";
            return Err(status(Reason::NotAllowed, problem));
        }

        let origin = header(ORIGIN);
        let is_own =
            |origin: &String| origin.split_once("://").is_some_and(|(_, authority)| authority == host);
        if origin.as_ref().is_some_and(|origin| !is_own(origin) && Some(origin) != configured.as_ref()) {
            return Err(status(Reason::NotAllowed, "pages of other origins may not call the console"));
        }

        Ok(origin)
    }
}

async fn serve(console: Arc<Console>, services: Routes, request: Request) -> Answer {
    let (head, body) = request.into_parts();
    let route = ROUTES.iter().find(|route| route.method == head.method && route.path == head.uri.path());
    let route =
        route.ok_or_else(|| status(Reason::NotServed, "the console has no such route: reload the page"))?;

    let context: Option<CallContext> = head.extensions.get().cloned();
    let context =
        context.ok_or_else(|| status(Reason::Internal, "the call has no context: please report this bug"))?;
    let origin = console.check_origin(&head)?;
    if context.peer == Peer::Unencrypted {
        return Err(status(Reason::Unauthenticated, "the console needs TLS: open it with https://"));
    }

    let body = timeout(BODY_TIMEOUT, to_bytes(body, MAX_BODY_BYTES)).await.ok().and_then(Result::ok);
    let body = body.ok_or_else(|| {
        status(Reason::InvalidParameter, "the request is incomplete, or larger than 64 KiB")
    })?;
    let body = (head.method == Method::POST).then_some(body);
    let visit = Visit { console, context, origin, uri: head.uri.clone(), body };

    match route.handler {
        Handler::Anybody(handle) => handle(visit).await,
        Handler::Member(handle) => handle(authenticate(visit, route, &head, services).await?).await,
        Handler::Admin(handle) => {
            let call = authenticate(visit, route, &head, services).await?;
            check_admin(&call, route)?;
            handle(call).await
        }
    }
}

fn check_admin(call: &Call, route: &Route) -> Result<(), Status> {
    if call.person.role == ConsoleRole::Admin {
        return Ok(());
    }

    let refusal = status(Reason::NotAllowed, "only admins may do this");
    Err(match route.action {
        Some(action) => call.visit.deny(&call.person, action, refusal),
        None => refusal,
    })
}

async fn authenticate(visit: Visit, route: &Route, head: &Parts, services: Routes) -> Result<Call, Status> {
    let secret =
        head.headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
    let sign_in_digest = digest_of(secret.unwrap_or_default());
    let console = &visit.console;
    let mut state = console.state();

    // Views also work without a quorum, but a change must know of every revocation.
    if visit.body.is_some() && console.signed_in(&state, sign_in_digest).is_some() {
        state = console.raft.read(Consistency::Confirmed, write_context(&visit.context)).await?.state;
    }

    let Some(person) = console.signed_in(&state, sign_in_digest) else {
        let refusal =
            status(Reason::Unauthenticated, "this needs a sign-in: `helixflow console` prints a link");
        return Err(match route.action {
            Some(action) => visit.deny_stranger(action, Value::Null, refusal),
            None => refusal,
        });
    };

    Ok(Call { visit, person, sign_in_digest, state, services })
}
