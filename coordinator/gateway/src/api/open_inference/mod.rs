//! The Open Inference Protocol (KServe v2) with Triton's `ModelStreamInfer`, for unmodified clients of that protocol.
//!
//! Language models have the usual tensors: the inputs `text_input` and `stream`, the output `text_output`.

mod metadata;
mod parameters;
mod reply;
mod request;
mod tensors;

use std::future::ready;
use std::sync::Arc;

use futures::stream::BoxStream;
use futures::{StreamExt, TryFutureExt, TryStreamExt};
use helixflow_proto::context::CallContext;
use helixflow_proto::error::Reason;
use helixflow_proto::inference::grpc_inference_service_server::GrpcInferenceService;
use helixflow_proto::inference::{
    ModelInferRequest, ModelInferResponse, ModelMetadataRequest, ModelMetadataResponse, ModelReadyRequest,
    ModelReadyResponse, ModelStreamInferResponse, RepositoryIndexRequest, RepositoryIndexResponse,
    ServerLiveRequest, ServerLiveResponse, ServerMetadataRequest, ServerMetadataResponse, ServerReadyRequest,
    ServerReadyResponse,
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use crate::accounting::usage::shorten;
use crate::admission::ticket::Ticket;
use crate::api::grpc::explain::explain;
use crate::api::grpc::health::{Statuses, is_serving};
use crate::api::grpc::routes::take_ticket;
use crate::dispatch::model_name::ModelName;
use crate::inference::Inference;
use crate::nodes::snapshot::CurrentSnapshot;
use crate::request::error::RequestError;

pub(crate) use parameters::changes_nothing;

/// Requests of one client stream that run at the same time; the next is read when one of them ends.
const MAX_CONCURRENT: usize = 32;
/// The length of a request's id, which each reply repeats.
const MAX_ID_BYTES: usize = 1024;
/// The metadata key by which a client asks that a failed stream ends with the gRPC status.
const REAL_STATUS: &str = "triton_grpc_error";

/// Serves clients of the Open Inference Protocol.
#[derive(Clone)]
pub(crate) struct OpenInference {
    inference: Inference,
    current: Arc<CurrentSnapshot>,
    health: watch::Receiver<Statuses>,
    stop: CancellationToken,
}

impl OpenInference {
    /// Streams accept no more requests once `stop` is cancelled.
    pub(crate) fn new(
        inference: Inference,
        current: Arc<CurrentSnapshot>,
        health: watch::Receiver<Statuses>,
        stop: CancellationToken,
    ) -> Self {
        Self { inference, current, health, stop }
    }

    /// Runs one request of a stream and returns its replies; the last one may be an error.
    fn run(
        &self,
        request: Result<ModelInferRequest, Status>,
        call: &Ticket,
    ) -> BoxStream<'static, Result<ModelInferResponse, RequestError>> {
        let inference = self.inference.clone();
        let ticket = self.inference.ticket(call.operation, call.context.clone());
        let start = async move {
            let start = async {
                let request = request.map_err(|error| explain(&error).unwrap_or(error))?;
                Box::pin(request::read(request)?.start(&inference, ticket.clone())).await
            };
            let started = start.await;
            if let Some(reason) = started.as_ref().err().map(|error: &RequestError| error.reason) {
                inference.record_refusal(&ticket, reason).await;
            }

            started
        };
        start.try_flatten_stream().boxed()
    }
}

/// Wraps a reply for a stream. An error becomes a message, so that the stream continues, or ends the stream with its status.
fn stream_message(
    reply: Result<ModelInferResponse, RequestError>,
    id: &str,
    real_status: bool,
) -> Result<ModelStreamInferResponse, Status> {
    match reply {
        Ok(reply) => Ok(ModelStreamInferResponse { infer_response: Some(reply), ..Default::default() }),
        Err(error) if real_status => Err(error.into()),
        Err(error) => Ok(ModelStreamInferResponse {
            error_message: error.message,
            infer_response: Some(reply::without_outputs(id, true)),
        }),
    }
}

#[tonic::async_trait]
impl GrpcInferenceService for OpenInference {
    type ModelStreamInferStream = BoxStream<'static, Result<ModelStreamInferResponse, Status>>;

    async fn server_live(
        &self,
        _: Request<ServerLiveRequest>,
    ) -> Result<Response<ServerLiveResponse>, Status> {
        Ok(Response::new(ServerLiveResponse { live: true }))
    }

    async fn server_ready(
        &self,
        _: Request<ServerReadyRequest>,
    ) -> Result<Response<ServerReadyResponse>, Status> {
        Ok(Response::new(ServerReadyResponse { ready: is_serving(&self.health.borrow()) }))
    }

    async fn model_ready(
        &self,
        request: Request<ModelReadyRequest>,
    ) -> Result<Response<ModelReadyResponse>, Status> {
        let tenant = CallContext::of(&request)?.tenant.clone();
        Ok(Response::new(metadata::ready(&self.current.load(), &tenant, request.into_inner())))
    }

    async fn server_metadata(
        &self,
        _: Request<ServerMetadataRequest>,
    ) -> Result<Response<ServerMetadataResponse>, Status> {
        Ok(Response::new(metadata::server()))
    }

    async fn model_metadata(
        &self,
        request: Request<ModelMetadataRequest>,
    ) -> Result<Response<ModelMetadataResponse>, Status> {
        let context = CallContext::of(&request)?.clone();
        let request = request.into_inner();
        let name = ModelName { name: request.name.clone(), version: request.version.clone() };
        match self.inference.find_model(&name, &context).await {
            Err(error) if error.reason == Reason::NoReplica => Err(error.into()),
            _ => Ok(Response::new(metadata::model(&self.current.load(), &context.tenant, request)?)),
        }
    }

    async fn model_infer(
        &self,
        mut request: Request<ModelInferRequest>,
    ) -> Result<Response<ModelInferResponse>, Status> {
        let ticket = take_ticket(&mut request)?;
        let request = request::read(request.into_inner())?;
        request.expect_one_reply()?;

        let mut replies = std::pin::pin!(Box::pin(request.start(&self.inference, ticket)).await?);
        let reply = replies.try_next().await?;
        let missing =
            || RequestError::new(Reason::Internal, "the request ended without a reply; report this");
        Ok(Response::new(reply.ok_or_else(missing)?))
    }

    async fn model_stream_infer(
        &self,
        mut request: Request<Streaming<ModelInferRequest>>,
    ) -> Result<Response<Self::ModelStreamInferStream>, Status> {
        let ticket = take_ticket(&mut request)?;
        let real_status = request.metadata().get(REAL_STATUS).is_some_and(|value| value == "true");
        let service = self.clone();

        // The library repeats the error of a message that cannot be read.
        let requests = request.into_inner().scan(false, |has_failed, request| {
            ready((!std::mem::replace(has_failed, request.is_err())).then_some(request))
        });
        let requests = requests.take_until(self.stop.clone().cancelled_owned());
        let replies = requests.flat_map_unordered(MAX_CONCURRENT, move |request| {
            let id =
                request.as_ref().map_or_else(|_| String::new(), |request| shorten(&request.id, MAX_ID_BYTES));
            service.run(request, &ticket).map(move |reply| stream_message(reply, &id, real_status))
        });
        Ok(Response::new(replies.boxed()))
    }

    async fn repository_index(
        &self,
        request: Request<RepositoryIndexRequest>,
    ) -> Result<Response<RepositoryIndexResponse>, Status> {
        Ok(Response::new(metadata::index(
            &self.current.load(),
            &CallContext::of(&request)?.tenant,
            request.get_ref().ready,
        )))
    }
}
