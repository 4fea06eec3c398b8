//! Audit logging: records an admin's action before the call runs, and again before the caller learns the result.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use helixflow_env::Randomness;
use helixflow_gateway::{permitted_regions, shorten};
use helixflow_model::{Peer, TenantId};
use helixflow_policy::state::ClusterState;
use helixflow_proto::context::{CallContext, OnRefusal};
use helixflow_proto::error::{Reason, status};
use helixflow_proto::v1::{RecordEntry, RecordKind};
use helixflow_records::Recorder;
use helixflow_records::entry::{OK, UNFINISHED, record_id};
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt, BodyStream, Full, Limited, StreamBody};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::{Code, Status};
use tower::{Service, ServiceExt};

use super::actions::{self, Action, Describe};

/// What precedes a message of gRPC.
const FRAME_HEADER: usize = 5;
/// The largest request that the services accept.
const MAX_REQUEST_BYTES: usize = FRAME_HEADER + (4 << 20);
/// How long its arrival may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// No valid request has longer details, or a longer tenant.
const MAX_DETAILS_BYTES: usize = 8 << 10;
const MAX_TENANT_BYTES: usize = 128;
/// So many refusals of callers without a certificate are recorded in a second. Anybody can cause them, and could fill a database.
const MAX_REFUSALS: u32 = 10;

/// The operator of a caller without a certificate or a credential.
const ANONYMOUS: &str = "anonymous";

/// An audited action in the console that no gRPC method carries out, such as a sign-in.
pub(crate) struct ConsoleAction {
    pub(crate) method: &'static str,
    pub(crate) operator: String,
    pub(crate) tenant: String,
    pub(crate) details: Value,
}

/// Makes the entries of actions.
pub(crate) struct Auditor {
    recorder: Recorder,
    state: watch::Receiver<Arc<ClusterState>>,
    random: Arc<dyn Randomness>,
    /// When this second began, and its refusals.
    refusals: Mutex<(Instant, u32)>,
}

impl Auditor {
    pub(crate) fn new(
        recorder: Recorder,
        state: watch::Receiver<Arc<ClusterState>>,
        random: Arc<dyn Randomness>,
    ) -> Arc<Self> {
        Arc::new(Self { recorder, state, random, refusals: Mutex::new((Instant::now(), 0)) })
    }

    /// Returns what records the actions that their callers have no right to.
    pub(crate) fn on_refusal(self: Arc<Self>) -> OnRefusal {
        Arc::new(move |path, context, refusal| {
            let Some((method, _)) = actions::find(path) else { return };

            // The name of a tenant's user belongs in the details, which end with an erasure of the tenant.
            let action = match &context.user {
                Some(user) => Action::new(json!({ "user": user })).of(context.tenant.to_string()),
                None => Action::default(),
            };

            let entry = self.begin(method, caller(context), context, &action, &[]);
            self.refuse(RecordEntry { outcome: outcome(refusal), ..entry }, context);
        })
    }

    fn begin(
        &self,
        method: &str,
        operator: String,
        context: &CallContext,
        action: &Action,
        message: &[u8],
    ) -> RecordEntry {
        let attempt = if action.is_numbered { 0 } else { self.random.next_u64() };
        let request_id = context.request_id.to_string();
        let id = record_id(&[
            operator.as_bytes(),
            request_id.as_bytes(),
            method.as_bytes(),
            message,
            &attempt.to_le_bytes(),
        ]);

        let tenant = TenantId::new(action.tenant.as_str()).ok();
        let details = if action.details.is_null() { String::new() } else { action.details.to_string() };
        RecordEntry {
            request_id,
            operation: method.to_owned(),
            tenant: shorten(&action.tenant, MAX_TENANT_BYTES),
            permitted_regions: tenant
                .map(|tenant| permitted_regions(&self.state.borrow(), &tenant))
                .unwrap_or_default(),
            operator,
            address: context
                .address
                .map(|address| address.ip().to_canonical().to_string())
                .unwrap_or_default(),
            details: shorten(&details, MAX_DETAILS_BYTES),
            ..self.recorder.begin(RecordKind::Audit, id)
        }
    }

    fn begin_in_console(&self, action: ConsoleAction, context: &CallContext) -> RecordEntry {
        let ConsoleAction { method, operator, tenant, details } = action;
        self.begin(method, operator, context, &Action::new(details).of(tenant), &[])
    }

    /// Does the work of an action in the console between its two entries.
    pub(crate) async fn record_console_action<T>(
        self: &Arc<Self>,
        action: ConsoleAction,
        context: &CallContext,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let entry = self.begin_in_console(action, context);
        let call = AuditedCall::start(Arc::clone(self), entry, context.clone(), false).await;

        let result = work.await;

        call.end(result.as_ref().err().map_or_else(|| OK.to_owned(), outcome)).await;
        result
    }

    /// Records an action that a signed-in person may not take. The console limits their number.
    pub(crate) fn record_denial(&self, action: ConsoleAction, context: &CallContext, refusal: &Status) {
        let mut entry = RecordEntry { outcome: outcome(refusal), ..self.begin_in_console(action, context) };
        self.recorder.append_refusal(&mut entry);
    }

    /// Records an action that somebody has tried in the console without a sign-in.
    pub(crate) fn record_stranger(
        &self,
        method: &str,
        details: Value,
        context: &CallContext,
        refusal: &Status,
    ) {
        let entry = self.begin(method, ANONYMOUS.to_owned(), context, &Action::new(details), &[]);
        self.refuse(RecordEntry { outcome: outcome(refusal), ..entry }, context);
    }

    /// Names the person whom an action concerns, if an erasure of their one tenant would remove that name again.
    fn name_person(&self, mut action: Action) -> Action {
        let Some(name) = action.person.take() else { return action };
        let state = self.state.borrow();

        let tenants = Vec::from_iter(state.tenants_of_person(&name));
        if let [tenant] = tenants[..] {
            action.tenant = tenant.to_string();
            action.details["user"] = json!(name);
        }

        action
    }

    fn refuse(&self, mut entry: RecordEntry, context: &CallContext) {
        if !matches!(context.peer, Peer::Certified { .. }) {
            let mut second = self.refusals.lock();
            if second.0.elapsed() >= Duration::from_secs(1) {
                *second = (Instant::now(), 0);
            }

            second.1 = second.1.saturating_add(1);
            if second.1 > MAX_REFUSALS {
                metrics::counter!("helixflow_records_unrecorded_refusals_total").increment(1);
                return;
            }
        }

        self.recorder.append_refusal(&mut entry);
    }

    /// Makes a call between its two entries.
    async fn record<S>(
        self: Arc<Self>,
        method: &str,
        describe: Describe,
        request: Request<Body>,
        inner: S,
    ) -> Result<Response<Body>, Status>
    where
        S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    {
        let context: Option<CallContext> = request.extensions().get().cloned();
        let context = context
            .ok_or_else(|| status(Reason::Internal, "the call has no context: please report this bug"))?;
        let (head, body) = request.into_parts();
        let body = timeout(REQUEST_TIMEOUT, Limited::new(body, MAX_REQUEST_BYTES).collect()).await;

        let incomplete =
            || status(Reason::InvalidParameter, "the request is incomplete, or larger than 4 MiB");
        let body = body.ok().and_then(Result::ok).ok_or_else(incomplete)?.to_bytes();
        let message = first_message(&body);
        let action = self.name_person(describe(message).unwrap_or_default());
        let entry = self.begin(method, caller(&context), &context, &action, message);

        let is_anonymous = context.peer == Peer::Anonymous;
        let call = AuditedCall::start(self, entry, context, is_anonymous).await;

        let Ok(response) = inner.oneshot(Request::from_parts(head, Body::new(Full::new(body)))).await;
        if response.headers().contains_key(Status::GRPC_STATUS) {
            call.end(outcome_of_trailers(response.headers())).await;
            return Ok(response);
        }

        Ok(response.map(|body| call.end_with_trailers(body)))
    }
}

/// The services read only this one.
fn first_message(body: &[u8]) -> &[u8] {
    let length =
        body.get(1..).and_then(<[u8]>::first_chunk).map_or(0, |length| u32::from_be_bytes(*length) as usize);
    body.get(FRAME_HEADER..).and_then(|rest| rest.get(..length)).unwrap_or_default()
}

struct AuditedCall {
    auditor: Arc<Auditor>,
    entry: RecordEntry,
    context: CallContext,
    began: Instant,
    /// Anybody may try to join, so such a call gets an entry among the actions only once it has succeeded.
    is_anonymous: bool,
}

impl Drop for AuditedCall {
    /// An anonymous caller that has left has no entry yet, and may have joined.
    fn drop(&mut self) {
        if self.is_anonymous && self.entry.outcome == UNFINISHED {
            self.auditor.refuse(std::mem::take(&mut self.entry), &self.context);
        }
    }
}

impl AuditedCall {
    /// Writes the first entry.
    async fn start(
        auditor: Arc<Auditor>,
        entry: RecordEntry,
        context: CallContext,
        is_anonymous: bool,
    ) -> Self {
        let mut call = Self { auditor, entry, context, began: Instant::now(), is_anonymous };
        if !is_anonymous {
            call.auditor.recorder.append(&mut call.entry).wait().await;
        }

        call
    }

    /// Writes the second entry.
    async fn end(mut self, outcome: String) {
        self.entry.outcome = outcome;
        self.entry.duration_us = self.began.elapsed().as_micros() as u64;
        if self.is_anonymous && self.entry.outcome != OK {
            return self.auditor.refuse(std::mem::take(&mut self.entry), &self.context);
        }

        self.auditor.recorder.append(&mut self.entry).wait().await;
    }

    fn end_with_trailers(self, body: Body) -> Body {
        let mut call = Some(self);
        let frames = BodyStream::new(body).then(move |frame| {
            let trailers = frame.as_ref().ok().and_then(|frame| frame.trailers_ref()).cloned();
            let ended = trailers.and_then(|trailers| Some((call.take()?, trailers)));
            async move {
                if let Some((call, trailers)) = ended {
                    call.end(outcome_of_trailers(&trailers)).await;
                }
                frame
            }
        });
        Body::new(StreamBody::new(frames))
    }
}

fn outcome_of_trailers(trailers: &HeaderMap) -> String {
    Status::from_header_map(trailers).map_or_else(|| OK.to_owned(), |status| outcome(&status))
}

fn outcome(status: &Status) -> String {
    match (status.code(), Reason::of(status)) {
        (Code::Ok, _) => OK.to_owned(),
        (_, Some(reason)) => reason.to_lowercase(),
        (_, None) => "error".to_owned(),
    }
}

/// Names who calls, as far as the connection and its credentials prove that.
fn caller(context: &CallContext) -> String {
    // The console calls the services within the process.
    if let Peer::Unchecked = &context.peer
        && let Some(user) = &context.user
    {
        return format!("user {user}");
    }

    match (&context.peer, &context.key) {
        (Peer::Certified { identity, .. }, _) => identity.to_string(),
        (Peer::Local { same_user: true }, _) => "the coordinator's own user".to_owned(),
        (_, Some(key)) => format!("API key {key}"),
        (Peer::Local { .. }, None) => "another user of the coordinator's machine".to_owned(),
        (_, None) if context.user.is_some() => "a user of a tenant".to_owned(),
        (Peer::Unchecked | Peer::Anonymous | Peer::Unencrypted, None) => ANONYMOUS.to_owned(),
    }
}

/// A service whose actions are recorded.
#[derive(Clone)]
pub(crate) struct Audited<S>(pub(crate) S, pub(crate) Arc<Auditor>);

impl<S: NamedService> NamedService for Audited<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for Audited<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send>
        + Clone
        + Send
        + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let inner = self.0.clone();
        let auditor = Arc::clone(&self.1);
        let Some((method, describe)) = actions::find(request.uri().path()) else {
            return inner.oneshot(request).boxed();
        };

        auditor
            .record(method, describe, request, inner)
            .map(|reply| Ok(reply.unwrap_or_else(Status::into_http)))
            .boxed()
    }
}
