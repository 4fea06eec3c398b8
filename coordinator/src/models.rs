//! `ModelService`: describes a model for this cluster. Nodes read the hub, because they have the token and will download the
//! weights; coordinators know no model formats.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use helixflow_env::Network;
use helixflow_env::net::grpc::{self, ChannelOptions, ExpectedServer, KeepAlive};
use helixflow_model::{Bytes, InspectedModel, ModelId, ModelSpec, Region};
use helixflow_policy::engine_check::{EngineAdvice, without_guesses};
use helixflow_policy::model_setup::{EngineOffer, ModelChoices, ModelSetup, keep_known_settings, set_up};
use helixflow_policy::state::{ClusterState, Node, NodeHealth, VersionSettings};
use helixflow_proto::context::{CallContext, attach};
use helixflow_proto::convert::{model_to_wire, parse_gpu_request};
use helixflow_proto::error::{Reason, invalid_argument, pull_status, status};
use helixflow_proto::hello::{Hello, HelloClient};
use helixflow_proto::v1::describe_model_request::Model;
use helixflow_proto::v1::inspection_service_client::InspectionServiceClient;
use helixflow_proto::v1::model_service_server::ModelService;
use helixflow_proto::v1::{
    DescribeModelRequest, DescribeModelResponse, FindEngineRequest, FoundEngine, InspectModelRequest,
    PrepareImageRequest, PreparedImage,
};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

/// Time limit for a node to read a model's small files and headers: hundreds of requests to the hub, with their retries.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(180);
/// Time limit for a node to name its engine. A node that has just started first waits for the engine's answers.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(100);
/// The same for the further nodes with these engines, whose answers are optional.
const FURTHER_TIMEOUT: Duration = Duration::from_secs(5);
/// The most further nodes that are asked.
const MAX_FURTHER_NODES: usize = 64;
/// The nodes that are asked in turn, in case some do not answer.
const MAX_ATTEMPTS: usize = 3;
/// The nodes that are asked in turn to pull an image.
const MAX_IMAGE_ATTEMPTS: usize = 8;
/// The different sets of engines whose nodes are asked.
const MAX_ENGINE_SETS: usize = 16;

/// Serves admins.
pub(crate) struct Service {
    pub(crate) state: watch::Receiver<Arc<ClusterState>>,
    pub(crate) network: Arc<dyn Network>,
    pub(crate) hello: Hello,
    pub(crate) region: Region,
}

type NodeClient = InspectionServiceClient<HelloClient<Channel>>;

#[tonic::async_trait]
impl ModelService for Service {
    async fn describe(
        &self,
        request: Request<DescribeModelRequest>,
    ) -> Result<Response<DescribeModelResponse>, Status> {
        let context = CallContext::of(&request)?.clone();
        let request = request.into_inner();
        let mut choices = choices(&request)?;
        let state = Arc::clone(&self.state.borrow());
        let nodes = self.live_nodes(&state, &choices.placement());
        let model = match request.model {
            Some(Model::Inspected(model)) => model.try_into()?,
            Some(Model::Name(name)) => {
                self.inspect(
                    &nodes,
                    InspectModelRequest { name, quantization: request.quantization, ..Default::default() },
                    &context,
                )
                .await?
            }
            None => return Err(invalid_argument("name", "name: give the model's name, such as OWNER/NAME")),
        };

        // Programs describe their models at every start, and a model that is served already is never refused.
        choices.skips_engine_check |=
            state.models().values().any(|stored| stored.sha256 == model.spec.sha256);

        let offers = self.offers(&state, &model, &choices, &context).await?;
        let setup = set_up(&state, &model, &choices, &offers);
        let ModelSetup { mut spec, notes } =
            setup.map_err(|refusal| status(Reason::Refused, refusal.problem))?;
        keep_known_settings(&state, &mut spec);
        let (model, details) = model_to_wire(spec);
        Ok(Response::new(DescribeModelResponse { model: Some(model), details, notes }))
    }
}

impl Service {
    /// Returns the live nodes that may run a model, those of this coordinator's region first.
    pub(crate) fn live_nodes<'a>(
        &self,
        state: &'a ClusterState,
        placement: &VersionSettings,
    ) -> Vec<&'a Node> {
        let live = state.nodes().values().filter(|node| node.health == NodeHealth::Live);
        let mut nodes: Vec<_> = live.filter(|node| placement.selects(node)).collect();
        nodes.sort_by_key(|node| node.region != self.region);
        nodes
    }

    pub(crate) async fn inspect(
        &self,
        nodes: &[&Node],
        message: InspectModelRequest,
        context: &CallContext,
    ) -> Result<InspectedModel, Status> {
        let context = within(context, INSPECT_TIMEOUT);
        let call = |mut client: NodeClient, request| async move { client.inspect(request).await };
        let no_node = "no live node can read the model from Hugging Face: start a node, or add it with `helixflow model add`";
        let answer = self.ask(nodes, message, &context, call).await?;
        Ok(answer.ok_or_else(|| status(Reason::NoReplica, no_node))?.1.try_into()?)
    }

    /// Asks the nodes which attached engine they would use. One node of each set of engines must answer. The others are asked too, since
    /// their engines may have other versions.
    pub(crate) async fn offers(
        &self,
        state: &ClusterState,
        model: &InspectedModel,
        choices: &ModelChoices,
        context: &CallContext,
    ) -> Result<Vec<EngineOffer>, Status> {
        let mut spec = ModelSpec {
            id: choices.id.clone().unwrap_or_else(|| model.spec.id.clone()),
            gpus: choices.gpus,
            ..model.spec.clone()
        };

        if let Some(name) = &choices.engine {
            spec = spec.with_engine(name).map_err(|error| invalid_argument("engine", error.to_string()))?;
        }

        let mut groups: BTreeMap<(BTreeSet<&str>, Bytes), Vec<&Node>> = BTreeMap::new();
        let nodes = self.live_nodes(state, &choices.placement());
        for node in nodes.iter().filter(|node| spec.requires.is_met_by_any(&node.gpus)) {
            let engines: BTreeSet<&str> = node.gpus.iter().flat_map(|gpu| gpu.engines()).collect();
            if !engines.is_empty() {
                groups.entry((engines, node.capacity.memory)).or_default().push(node);
            }
        }

        let call = |mut client: NodeClient, request| async move { client.find_engine(request).await };
        let recipes = state.recipes().into_iter().map(|(name, recipe)| (name, recipe.into())).collect();
        let (wire, details) = model_to_wire(spec);
        let request = FindEngineRequest {
            model: Some(wire),
            details,
            layout: model.layout.clone().map(Into::into),
            traits: model.traits.clone().map(Into::into),
            recipes,
            stores_recipes: true,
        };

        let patient = within(context, ENGINE_TIMEOUT);
        let brief = within(context, FURTHER_TIMEOUT);
        let groups = groups.values().take(MAX_ENGINE_SETS);
        let further = groups.clone().flat_map(|nodes| nodes.chunks(1).skip(1)).take(MAX_FURTHER_NODES);
        let (required, optional) = join(
            join_all(groups.map(|nodes| self.ask(nodes, request.clone(), &patient, call))),
            join_all(further.map(|node| self.ask(node, request.clone(), &brief, call))),
        )
        .await;

        let required = required.into_iter().collect::<Result<Vec<_>, _>>()?;
        let answers = required.into_iter().chain(optional.into_iter().flatten()).flatten();
        let offers =
            answers.filter(|(_, found)| !found.name.is_empty()).map(offer).collect::<Result<_, _>>()?;

        Ok(if model.spec.launch.image.is_some() { without_guesses(offers) } else { offers })
    }

    /// Returns the program behind an engine's name, such as `vllm`; `None` if no live node tells. Any model serves for the question.
    pub(crate) async fn engine_kind(
        &self,
        state: &ClusterState,
        engine: &str,
        model: &ModelSpec,
        context: &CallContext,
    ) -> Option<String> {
        let plain = ModelSpec { requires: Default::default(), launch: Default::default(), ..model.clone() };
        let (model, details) = model_to_wire(plain.with_engine(engine).ok()?);
        let request = FindEngineRequest { model: Some(model), details, ..Default::default() };

        let nodes = self.nodes_with_engine(state, &VersionSettings::default(), engine);
        let call = |mut client: NodeClient, request| async move { client.find_engine(request).await };
        let (_, found) = self.ask(&nodes, request, &within(context, FURTHER_TIMEOUT), call).await.ok()??;

        Some(found.kind).filter(|kind| !kind.is_empty())
    }

    /// Has one node pull an image and ask it for its flags. The other nodes follow once the cluster has the version.
    pub(crate) async fn prepare_image(
        &self,
        state: &ClusterState,
        placement: &VersionSettings,
        request: PrepareImageRequest,
        context: &CallContext,
    ) -> Result<PreparedImage, Status> {
        let call = |mut client: NodeClient, request| async move { client.prepare_image(request).await };
        let mut first_refusal = None;

        // Nodes differ in what they permit, and in what they can pull.
        let nodes = self.nodes_with_engine(state, placement, &request.engine);
        for node in nodes.chunks(1).take(MAX_IMAGE_ATTEMPTS) {
            let answer = self.ask(node, request.clone(), &within(context, ENGINE_TIMEOUT), call).await;
            let refusal = match answer {
                Ok(None) => continue,
                Ok(Some((node, prepared))) if !prepared.refusal.is_empty() => {
                    status(Reason::Refused, format!("on {}, {}", host(node), prepared.refusal))
                }
                Ok(Some((node, prepared))) if prepared.digest.is_empty() => {
                    return Err(pull_status(format!(
                        "{} is pulling and checking the image {}",
                        host(node),
                        request.image
                    )));
                }
                Ok(Some((_, prepared))) => return Ok(prepared),
                Err(error) => error,
            };
            first_refusal.get_or_insert(refusal);
        }

        let no_node = || {
            status(
                Reason::Refused,
                format!("no live node with the engine {} can pull it: start one", request.engine),
            )
        };
        Err(first_refusal.unwrap_or_else(no_node))
    }

    fn nodes_with_engine<'a>(
        &self,
        state: &'a ClusterState,
        placement: &VersionSettings,
        engine: &str,
    ) -> Vec<&'a Node> {
        let mut nodes = self.live_nodes(state, placement);
        nodes.retain(|node| node.gpus.iter().flat_map(|gpu| gpu.engines()).any(|name| name == engine));
        nodes
    }

    /// Returns the first node that can be reached, with its answer; `None` if none can.
    async fn ask<'a, M: Clone, R, F: Future<Output = Result<Response<R>, Status>>>(
        &self,
        nodes: &[&'a Node],
        message: M,
        context: &CallContext,
        call: impl Fn(NodeClient, Request<M>) -> F,
    ) -> Result<Option<(&'a Node, R)>, Status> {
        for node in nodes.iter().take(MAX_ATTEMPTS) {
            let Some(channel) = node_channel(&self.network, &self.hello, node) else { continue };
            let client = InspectionServiceClient::new(channel);
            let mut request = Request::new(message.clone());
            attach(context, request.metadata_mut());

            let answer =
                timeout_at(context.deadline.unwrap_or_else(Instant::now), call(client, request)).await;
            let refused = |why| status(Reason::Refused, format!("the node at {} {why}", node.advertise));
            match answer.unwrap_or_else(|_| Err(Status::cancelled(""))) {
                Ok(answer) => return Ok(Some((node, answer.into_inner()))),
                Err(error) if matches!(error.code(), Code::Cancelled | Code::DeadlineExceeded) => {
                    return Err(refused(
                        "did not answer in time: check its connection to Hugging Face, and try again",
                    ));
                }
                Err(error) if Reason::of(&error).is_some() => return Err(error),
                Err(error) => {
                    tracing::debug!(node = node.advertise, %error, "node cannot be asked about a model");
                }
            }
        }

        Ok(None)
    }
}

/// Opens a channel for occasional calls to a node; `None` if its address is invalid.
pub(crate) fn node_channel(
    network: &Arc<dyn Network>,
    hello: &Hello,
    node: &Node,
) -> Option<HelloClient<Channel>> {
    let interval = Duration::from_secs(5);
    let timeout = Duration::from_secs(5);
    let options = ChannelOptions {
        connect_timeout: Some(Duration::from_secs(2)),
        keep_alive: Some(KeepAlive { interval, timeout, while_idle: false }),
        windows: None,
        server: ExpectedServer::node(node.uuid, &node.region),
    };
    Some(HelloClient::new(grpc::dial(network, &node.advertise, &options).ok()?, hello.clone()))
}

fn within(context: &CallContext, limit: Duration) -> CallContext {
    let latest = Instant::now() + limit;
    CallContext {
        deadline: Some(context.deadline.map_or(latest, |deadline| deadline.min(latest))),
        ..context.clone()
    }
}

fn host(node: &Node) -> &str {
    if node.inventory.host.is_empty() { &node.advertise } else { &node.inventory.host }
}

fn offer((node, found): (&Node, FoundEngine)) -> Result<EngineOffer, Status> {
    let FoundEngine {
        name,
        refusal,
        memory_bytes,
        refuses_arguments,
        sizing,
        objection,
        notes,
        recipe,
        tuning,
        command,
        has_image,
        ..
    } = found;

    let advice = EngineAdvice {
        host: host(node).to_owned(),
        has_image,
        objection: Some(objection).filter(|objection| !objection.is_empty()),
        notes,
        tuning: tuning.unwrap_or_default().into(),
        command,
    };

    Ok(EngineOffer {
        name,
        refusal: Some(refusal).filter(|refusal| !refusal.is_empty()),
        refuses_arguments,
        memory: memory_bytes.map(Bytes),
        sizing: sizing.map(TryInto::try_into).transpose()?,
        recipe: recipe.map(Into::into),
        advice,
    })
}

fn choices(request: &DescribeModelRequest) -> Result<ModelChoices, Status> {
    let given = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    let id = given(&request.id).map(ModelId::new).transpose();
    let regions: Result<_, _> = request.regions.iter().map(Region::new).collect();
    if request.context == Some(0) {
        return Err(invalid_argument("context", "context: must be at least 1"));
    }

    Ok(ModelChoices {
        id: id.map_err(|error| invalid_argument("id", error.to_string()))?,
        engine: given(&request.engine),
        context: request.context,
        gpus: parse_gpu_request(request.gpu_thousandths)?,
        parallelism: Default::default(),
        replicas: request.replicas.unwrap_or(1),
        regions: regions.map_err(|error| invalid_argument("regions", error.to_string()))?,
        node_selector: Default::default(),
        replaces_versions: request.replaces_versions,
        skips_engine_check: request.skip_engine_check,
    })
}
