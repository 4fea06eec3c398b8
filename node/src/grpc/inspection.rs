//! `InspectionService`: tells a coordinator what a model on the hub is, and which engine this node would run it with.

use std::sync::Arc;
use std::time::Duration;

use helixflow_actors::with_causes;
use helixflow_model::Bytes;
use helixflow_proto::context::CallContext;
use helixflow_proto::convert::{model_from_wire, parse_quantization};
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_proto::v1::inspection_service_server::InspectionService;
use helixflow_proto::v1::{FindEngineRequest, FoundEngine, InspectModelRequest, InspectedModel};
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use crate::attached::{Assessment, AttachedEngines, Candidate, EngineChoice};
use crate::describe::describe_on_hub;
use crate::weights::{FetchSettings, HubName};

/// Models that are inspected at the same time; each has its tokenizer and its headers in memory. Further calls wait until their
/// deadline.
const MAX_INSPECTIONS: usize = 8;
/// The time that a coordinator needs for the rest of its call, after the node has waited for an engine.
const RESPONSE_TIME: Duration = Duration::from_secs(1);

/// The gRPC service that coordinators call before a model is added.
pub(crate) struct InspectionGrpcService {
    settings: FetchSettings,
    pub(super) engines: Arc<AttachedEngines>,
    /// What each GPU offers.
    gpu_memory: Bytes,
    inspections: Semaphore,
}

impl InspectionGrpcService {
    pub(crate) fn new(settings: FetchSettings, engines: Arc<AttachedEngines>, gpu_memory: Bytes) -> Self {
        Self { settings, engines, gpu_memory, inspections: Semaphore::new(MAX_INSPECTIONS) }
    }
}

#[tonic::async_trait]
impl InspectionService for InspectionGrpcService {
    async fn inspect(
        &self,
        request: Request<InspectModelRequest>,
    ) -> Result<Response<InspectedModel>, Status> {
        let InspectModelRequest { name, quantization, commit } = request.into_inner();
        let name = HubName::parse(&name)
            .and_then(|name| if commit.is_empty() { Ok(name) } else { name.at_commit(commit) });
        let name = name.map_err(|error| invalid_argument("name", error.to_string()))?;
        let quantization = parse_quantization(&quantization)?;
        let _turn = self.inspections.acquire().await;
        let model = describe_on_hub(&name, quantization, &self.settings).await;
        Ok(Response::new(model.map_err(|error| status(Reason::Refused, with_causes(&error)))?.into()))
    }

    async fn find_engine(
        &self,
        request: Request<FindEngineRequest>,
    ) -> Result<Response<FoundEngine>, Status> {
        let deadline =
            CallContext::of(&request).ok().and_then(|context| context.deadline?.checked_sub(RESPONSE_TIME));
        let FindEngineRequest { model, details, layout, traits, recipes, stores_recipes } =
            request.into_inner();
        let spec = model_from_wire(model, details)?;
        let layout = layout.map(TryInto::try_into).transpose()?;
        let traits = traits.map(Into::into);

        let recipes =
            stores_recipes.then(|| recipes.into_iter().map(|(name, recipe)| (name, recipe.into())).collect());
        let model = Candidate {
            spec: &spec,
            layout: layout.as_ref(),
            traits: traits.as_ref(),
            recipes: recipes.as_ref(),
        };

        let EngineChoice { name, refusal, refuses_arguments, gpus } = self.engines.choose(&spec);
        let Assessment { refusal: late_refusal, objections, notes, recipe, tuning, command, sizing } =
            self.engines.assess(model, deadline).await;
        Ok(Response::new(FoundEngine {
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
