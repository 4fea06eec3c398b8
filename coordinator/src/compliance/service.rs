//! Handlers of the admin calls for compliance. Each call is one or more steps that every coordinator runs in turn, on the
//! stores that it can reach.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use helixflow_env::net::grpc;
use helixflow_model::{CoordinatorId, TenantId};
use helixflow_policy::state::{ClusterState, Command};
use helixflow_proto::context::{CallContext, attach};
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_proto::hello::{Hello, HelloClient};
use helixflow_proto::v1::compliance_service_client::ComplianceServiceClient;
use helixflow_proto::v1::compliance_service_server::ComplianceService;
use helixflow_proto::v1::inspect_request::Step;
use helixflow_proto::v1::{
    CollectEvidenceRequest, EraseTenantRequest, FindTenantRequest, Finding, InspectRequest,
};
use helixflow_raft::Consistency;
use tokio::runtime::Handle as Runtime;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status};

use super::{Stores, evidence, problem};
use crate::cluster::check_outcome;
use crate::digests::CHANNEL_OPTIONS;

/// An export has each stored response in one message, with its images.
const MAX_FINDING_BYTES: usize = 96 << 20;
/// The calls that run at the same time at one coordinator.
const MAX_CALLS: usize = 8;
/// For one step at one coordinator, which may decrypt a year of records.
const STEP_TIMEOUT: Duration = Duration::from_hours(4);
/// Data that was on its way to a place may arrive after the erasure there. So one that leaves something is repeated, after a pause.
const MAX_ERASURES: u32 = 3;
const ERASURE_PAUSE: Duration = Duration::from_secs(1);

type Findings = BoxStream<'static, Result<Finding, Status>>;

pub(crate) struct Service {
    stores: Arc<Stores>,
    /// Where the work may block.
    runtime: Runtime,
    calls: Arc<Semaphore>,
}

impl Service {
    pub(crate) fn new(stores: Stores, runtime: Runtime) -> Self {
        Self { stores: Arc::new(stores), runtime, calls: Arc::new(Semaphore::new(MAX_CALLS)) }
    }

    /// Answers at once, and sends the findings when the work is done. It ends if the caller leaves.
    fn run(
        &self,
        work: impl Future<Output = Vec<Finding>> + Send + 'static,
    ) -> Result<Response<Findings>, Status> {
        let busy =
            |_| status(Reason::QueueFull, "too many checks and erasures run at this coordinator: wait");
        let place = Arc::clone(&self.calls).try_acquire_owned().map_err(busy)?;
        let task = AbortOnDropHandle::new(self.runtime.spawn(Box::pin(work)));
        let findings = stream::once(async move {
            let _place = place;
            let findings =
                task.await.map_err(|_| status(Reason::Draining, "the work was interrupted: try again"))?;
            Ok::<_, Status>(stream::iter(findings).map(Ok))
        });
        Ok(Response::new(findings.try_flatten().boxed()))
    }

    /// Returns what asks all coordinators, by a state that has every committed change.
    async fn round(&self, context: CallContext) -> Result<Round, Status> {
        let state = self.stores.raft.read(Consistency::Confirmed, context.clone()).await?.state;
        Ok(Round { stores: Arc::clone(&self.stores), state, context })
    }
}

struct Round {
    stores: Arc<Stores>,
    state: Arc<ClusterState>,
    context: CallContext,
}

impl Round {
    /// Has each coordinator do a step, and then the nodes. The leader is first, because it writes the backups.
    async fn ask_all(&self, mut request: InspectRequest) -> Vec<Finding> {
        let mut coordinators: Vec<_> = self.state.coordinators().iter().collect();
        let leader = self.stores.raft.status().leader;
        coordinators.sort_by_key(|(id, _)| Some(**id) != leader);

        let mut all: Vec<Finding> = Vec::new();
        for (id, coordinator) in coordinators {
            let findings = timeout(STEP_TIMEOUT, self.ask(*id, &coordinator.grpc, request.clone())).await;
            let findings = findings.unwrap_or_else(|_| Err(Status::deadline_exceeded("")));
            let findings =
                findings.unwrap_or_else(|error| vec![problem(id.to_string(), why_missing(&error))]);
            request.skip.extend(findings.iter().map(|finding| finding.place.clone()));
            request.skip.dedup();
            all.extend(findings);
        }

        all.extend(Box::pin(self.stores.visit_disk_tiers(&self.state, &request, &self.context)).await);
        if request.step() == Step::CollectEvidence {
            all.extend(Box::pin(self.stores.describe_engine_networks(&self.state, &self.context)).await);
        }

        all
    }

    async fn ask(
        &self,
        id: CoordinatorId,
        address: &str,
        message: InspectRequest,
    ) -> Result<Vec<Finding>, Status> {
        let Stores { config, env, .. } = &*self.stores;
        if id == config.id {
            return Ok(Box::pin(self.stores.inspect(message, self.context.clone())).await);
        }

        let channel = grpc::dial(&env.network, address, &CHANNEL_OPTIONS)
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let mut client =
            ComplianceServiceClient::new(HelloClient::new(channel, Hello::new(config.cluster.clone())))
                .max_decoding_message_size(MAX_FINDING_BYTES);

        let mut request = Request::new(message);
        attach(&self.context, request.metadata_mut());
        client.inspect(request).await?.into_inner().try_collect().await
    }

    async fn erase(self, tenant: TenantId) -> Vec<Finding> {
        let mut all = Vec::new();
        for attempt in 1..=MAX_ERASURES {
            for erasure in [Step::EraseOwn, Step::EraseShared] {
                all.extend(self.ask_all(step(erasure, &tenant)).await);
            }

            let left = self.ask_all(step(Step::Search, &tenant)).await;
            let has_failed = all.iter().chain(&left).any(|finding| !finding.problem.is_empty());
            if has_failed || attempt == MAX_ERASURES || left.iter().all(|finding| finding.found == 0) {
                all.extend(left);
                break;
            }

            sleep(ERASURE_PAUSE).await;
        }

        all
    }
}

fn step(step: Step, tenant: &TenantId) -> InspectRequest {
    InspectRequest { step: step.into(), tenant: tenant.to_string(), ..InspectRequest::default() }
}

/// Ends the findings of an erasure that has left something with an error, which is also its outcome in the audit.
fn fail_if_incomplete(findings: Findings) -> Findings {
    let checked = stream::unfold(Some((findings, true)), |state| async {
        let (mut findings, is_complete) = state?;
        match findings.next().await {
            Some(next) => {
                let is_clean =
                    next.as_ref().is_ok_and(|finding| finding.problem.is_empty() && finding.found == 0);
                Some((next, Some((findings, is_complete && is_clean))))
            }
            None if is_complete => None,
            None => Some((Err(status(Reason::OutcomeUnknown, "the erasure is incomplete: repeat it")), None)),
        }
    });
    checked.boxed()
}

fn why_missing(error: &Status) -> String {
    match Reason::of(error) {
        Some(_) => error.message().to_owned(),
        None => "it does not answer: start it, or remove it and destroy its disk".to_owned(),
    }
}

fn read_tenant(name: String) -> Result<TenantId, Status> {
    TenantId::new(name).map_err(|error| invalid_argument("tenant", error.to_string()))
}

impl Stores {
    async fn inspect(&self, request: InspectRequest, context: CallContext) -> Vec<Finding> {
        // The snapshot that replaces the log must come after the removal.
        if let Err(error) = self.raft.read(Consistency::Confirmed, context).await {
            return vec![problem(self.config.id.to_string(), Status::from(error).message())];
        }

        let is_left = |place: &String| !request.skip.contains(place);
        match (Step::try_from(request.step), read_tenant(request.tenant.clone())) {
            (Ok(Step::CollectEvidence), _) => self.evidence(request.since_unix_ms, &is_left).await,
            (Ok(Step::ExportAnswers), Ok(tenant)) => self.export_answers(&tenant, &is_left).await,
            (Ok(Step::EraseOwn), Ok(tenant)) => self.erase_own(&tenant).await,
            (Ok(Step::EraseShared), Ok(tenant)) => self.find_in_shared(&tenant, true, &is_left).await,
            (Ok(Step::Search), Ok(tenant)) => self.search(&tenant, &is_left).await,
            _ => vec![problem(self.config.id.to_string(), "it does not know this step: update it")],
        }
    }
}

#[tonic::async_trait]
impl ComplianceService for Service {
    type FindTenantStream = Findings;
    type EraseTenantStream = Findings;
    type CollectEvidenceStream = Findings;
    type InspectStream = Findings;

    async fn find_tenant(&self, request: Request<FindTenantRequest>) -> Result<Response<Findings>, Status> {
        let context = CallContext::of(&request)?.clone();
        let FindTenantRequest { tenant, export_answers } = request.into_inner();
        let tenant = read_tenant(tenant)?;
        let request = step(if export_answers { Step::ExportAnswers } else { Step::Search }, &tenant);
        let round = self.round(context).await?;
        let batches =
            stream::iter(export_answers.then(|| self.stores.export_batches(&tenant))).flatten().map(Ok);
        Ok(self
            .run(async move { round.ask_all(request).await })?
            .map(|findings| findings.chain(batches).boxed()))
    }

    async fn erase_tenant(&self, request: Request<EraseTenantRequest>) -> Result<Response<Findings>, Status> {
        let context = CallContext::of(&request)?.clone();
        let tenant = read_tenant(request.into_inner().tenant)?;
        let removal = Command::EraseTenant { tenant: tenant.clone() };
        check_outcome(self.stores.raft.propose(removal, context.clone()).await?)?;
        let findings = self.run(self.round(context).await?.erase(tenant))?;
        Ok(findings.map(fail_if_incomplete))
    }

    async fn collect_evidence(
        &self,
        request: Request<CollectEvidenceRequest>,
    ) -> Result<Response<Findings>, Status> {
        let round = self.round(CallContext::of(&request)?.clone()).await?;
        let step = Step::CollectEvidence.into();
        let since_unix_ms = request.into_inner().since_unix_ms;
        self.run(async move {
            let now = round.stores.env.wall_clock.now_unix_ms();
            let mut findings = evidence::of_state(&round.state, now, since_unix_ms);
            findings
                .extend(round.ask_all(InspectRequest { step, since_unix_ms, ..Default::default() }).await);
            findings
        })
    }

    async fn inspect(&self, request: Request<InspectRequest>) -> Result<Response<Findings>, Status> {
        let context = CallContext::of(&request)?.clone();
        let stores = Arc::clone(&self.stores);
        self.run(async move { stores.inspect(request.into_inner(), context).await })
    }
}
