//! `InspectionService`: tells a coordinator what a model on the hub is, and which engine this node would run it with.

use std::sync::Arc;
use std::time::Duration;

use helixflow_actors::with_causes;
use helixflow_model::Bytes;
use helixflow_proto::context::CallContext;
use helixflow_proto::convert::{model_from_wire, parse_quantization};
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_proto::v1::inspection_service_server::InspectionService;
use helixflow_proto::v1::{
    FindEngineRequest, FoundEngine, InspectModelRequest, InspectedModel, PrepareImageRequest, PreparedImage,
};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use crate::attached::{Assessment, AttachedEngines, Candidate, EngineChoice};
use crate::describe::{describe_on_hub, describe_stored};
use crate::weights::{HubName, WeightCache};

/// Models that are inspected at the same time; each has its tokenizer and its headers in memory. Further calls wait until their
/// deadline.
const MAX_INSPECTIONS: usize = 8;
/// The time that a coordinator needs for the rest of its call, after the node has waited for an engine.
const RESPONSE_TIME: Duration = Duration::from_secs(1);
/// How long a call waits for an image, before the caller learns that it is being pulled.
const IMAGE_PATIENCE: Duration = Duration::from_secs(10);

/// The gRPC service that coordinators call before a model is added.
pub(crate) struct InspectionGrpcService {
    cache: WeightCache,
    pub(super) engines: Arc<AttachedEngines>,
    /// What each GPU offers.
    gpu_memory: Bytes,
    inspections: Semaphore,
}

impl InspectionGrpcService {
    pub(crate) fn new(cache: WeightCache, engines: Arc<AttachedEngines>, gpu_memory: Bytes) -> Self {
        Self { cache, engines, gpu_memory, inspections: Semaphore::new(MAX_INSPECTIONS) }
    }
}

#[tonic::async_trait]
impl InspectionService for InspectionGrpcService {
    async fn inspect(
        &self,
        request: Request<InspectModelRequest>,
    ) -> Result<Response<InspectedModel>, Status> {
        let InspectModelRequest { name, quantization, commit, known, known_details } = request.into_inner();
        let quantization = parse_quantization(&quantization)?;
        let _turn = self.inspections.acquire().await;

        if known.is_some() {
            let known = model_from_wire(known, known_details)?;
            match describe_stored(known, quantization, &self.cache).await {
                Ok(model) => return Ok(Response::new(model.into())),
                // Only a model from the hub has a commit.
                Err(error) if commit.is_empty() => {
                    let advice = "name the model's path or address in the command, with --name";
                    return Err(status(
                        Reason::Refused,
                        format!("the node cannot read its files: {}; {advice}", with_causes(&error)),
                    ));
                }
                Err(error) => {
                    tracing::debug!(error = with_causes(&error), "the node lacks files of a deployed model");
                }
            }
        }

        let name = HubName::parse(&name)
            .and_then(|name| if commit.is_empty() { Ok(name) } else { name.at_commit(commit) });
        let name = name.map_err(|error| invalid_argument("name", error.to_string()))?;

        let model = describe_on_hub(&name, quantization, &self.cache.settings).await;
        Ok(Response::new(model.map_err(|error| status(Reason::Refused, with_causes(&error)))?.into()))
    }

    async fn prepare_image(
        &self,
        request: Request<PrepareImageRequest>,
    ) -> Result<Response<PreparedImage>, Status> {
        let PrepareImageRequest { engine, image } = request.into_inner();
        let deadline = Instant::now() + IMAGE_PATIENCE;

        Ok(Response::new(self.engines.prepare_image(&engine, &image, deadline).await))
    }

    async fn find_engine(
        &self,
        request: Request<FindEngineRequest>,
    ) -> Result<Response<FoundEngine>, Status> {
        let deadline =
            CallContext::of(&request).ok().and_then(|context| context.deadline?.checked_sub(RESPONSE_TIME));
        let FindEngineRequest { model, details, layout, traits, recipes, .. } = request.into_inner();
        let spec = model_from_wire(model, details)?;
        let layout = layout.map(TryInto::try_into).transpose()?;
        let traits = traits.map(Into::into);

        let recipes = recipes.into_iter().map(|(name, recipe)| (name, recipe.into())).collect();
        let model =
            Candidate { spec: &spec, layout: layout.as_ref(), traits: traits.as_ref(), recipes: &recipes };

        let EngineChoice { name, refusal, refuses_arguments, gpus } = self.engines.choose(&spec);
        let Assessment {
            refusal: late_refusal,
            objections,
            notes,
            recipe,
            tuning,
            command,
            sizing,
            has_image,
        } = self.engines.assess(model, deadline).await;
        Ok(Response::new(FoundEngine {
            kind: name.as_deref().and_then(|name| self.engines.kind_of(name)).unwrap_or_default(),
            has_image,
            name: name.unwrap_or_default(),
            refusal: refusal.or(late_refusal).unwrap_or_default(),
            refuses_arguments,
            sizing: sizing.map(Into::into),
            memory_bytes: gpus.map(|gpus| self.gpu_memory.0.saturating_mul(gpus as u64)),
            objection: objections.join("\n"),
            notes,
            recipe: recipe.map(Into::into),
            tuning: Some(tuning.into()),
            command,
        }))
    }
}
