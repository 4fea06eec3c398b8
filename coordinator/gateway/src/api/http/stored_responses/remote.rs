//! Finds a stored response at the coordinator that has it.

use std::sync::Arc;
use std::time::Duration;

use helixflow_env::Env;
use helixflow_model::{CoordinatorId, Region, TenantId};
use helixflow_policy::state::Coordinator;
use helixflow_proto::context::{CallContext, attach};
use helixflow_proto::error::{Reason, invalid_argument};
use helixflow_proto::hello::{Hello, HelloClient};
use helixflow_proto::v1::find_response_request::Purpose;
use helixflow_proto::v1::response_service_client::ResponseServiceClient;
use helixflow_proto::v1::response_service_server::ResponseService;
use helixflow_proto::v1::{FindResponseRequest, FindResponseResponse, StoredResponse};
use tokio::time::timeout;
use tonic::{Request, Response, Status};

use super::{PendingResponse, ResponseStore, owner_of};
use crate::nodes::coordinators::CoordinatorChannels;
use crate::nodes::snapshot::CurrentSnapshot;
use crate::request::error::RequestError;
use crate::request::limits::MAX_MESSAGE;

/// The time limit of a call: the largest response crosses an ocean in less.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// No id that a coordinator has made is longer.
const MAX_ID_BYTES: usize = 64;

/// Stores this gateway's responses, and finds those of all coordinators.
pub(crate) struct ResponseFinder {
    store: Arc<ResponseStore>,
    current: Arc<CurrentSnapshot>,
    region: Region,
    env: Env,
    hello: Hello,
    channels: CoordinatorChannels,
}

impl ResponseFinder {
    pub(crate) fn new(
        store: Arc<ResponseStore>,
        current: Arc<CurrentSnapshot>,
        region: Region,
        env: Env,
        hello: Hello,
    ) -> Self {
        Self { store, current, region, env, hello, channels: CoordinatorChannels::default() }
    }

    /// Stores the input of a response that begins. Returns `None` if it is too large.
    pub(crate) fn begin(&self, tenant: &TenantId, input: Vec<u8>) -> Option<PendingResponse> {
        // The capacity of the vector would be memory that nothing counts.
        self.store.begin(tenant, input.into_boxed_slice().into(), self.env.random.as_ref())
    }

    /// Returns a response of the caller's tenant; `None` if it is gone.
    pub(crate) async fn find(
        &self,
        id: &str,
        purpose: Purpose,
        context: &CallContext,
    ) -> Result<Option<StoredResponse>, RequestError> {
        let Some(owner) = owner_of(id).filter(|_| id.len() <= MAX_ID_BYTES) else { return Ok(None) };
        let snapshot = self.current.load_full();

        // Without a state, this coordinator knows neither the others nor the tenant's regions.
        if snapshot.incarnation() == 0
            || snapshot
                .permitted_regions(&context.tenant)
                .is_some_and(|regions| !regions.contains(&self.region))
        {
            let text =
                "this coordinator is starting, or is outside the tenant's regions: call another coordinator";
            return Err(RequestError::new(Reason::WrongCoordinator, text));
        }

        if owner == self.store.owner {
            return Ok(self.store.find(&context.tenant, id, purpose));
        }
        let Some(coordinator) = snapshot.state.coordinators().get(&owner) else { return Ok(None) };

        let message = FindResponseRequest {
            tenant: context.tenant.to_string(),
            id: id.to_owned(),
            purpose: purpose.into(),
        };

        let answer = timeout(CALL_TIMEOUT, self.call(owner, coordinator, message, context)).await;
        answer.ok().flatten().map(|answer| answer.response).ok_or_else(|| {
            let text = format!(
                "{owner} has the response and does not answer: retry, or send the whole conversation as input"
            );
            RequestError::new(Reason::WrongCoordinator, text)
        })
    }

    async fn call(
        &self,
        owner: CoordinatorId,
        coordinator: &Coordinator,
        message: FindResponseRequest,
        context: &CallContext,
    ) -> Option<FindResponseResponse> {
        let client = ResponseServiceClient::new(HelloClient::new(
            self.channels.get(&self.env, owner, coordinator)?,
            self.hello.clone(),
        ));

        let mut request = Request::new(message);
        attach(&CallContext::new(context.request_id.clone()), request.metadata_mut());
        let answer = client.max_decoding_message_size(2 * MAX_MESSAGE).find_response(request).await;
        answer
            .inspect_err(|status| tracing::debug!(%owner, %status, "a stored response cannot be read"))
            .ok()
            .map(Response::into_inner)
    }
}

/// Serves this coordinator's responses to the others.
pub(crate) struct ResponseGrpcService(pub(crate) Arc<ResponseStore>);

#[tonic::async_trait]
impl ResponseService for ResponseGrpcService {
    async fn find_response(
        &self,
        request: Request<FindResponseRequest>,
    ) -> Result<Response<FindResponseResponse>, Status> {
        let request = request.into_inner();
        let tenant = TenantId::new(request.tenant.as_str())
            .map_err(|error| invalid_argument("tenant", error.to_string()))?;
        Ok(Response::new(FindResponseResponse {
            response: self.0.find(&tenant, &request.id, request.purpose()),
        }))
    }
}
