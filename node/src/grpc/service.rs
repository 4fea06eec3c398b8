//! `ShardService` and `PrefillService`: validate a request, submit it to the shard that its fence names, and stream the response.

use std::sync::Arc;
use std::time::Duration;

use helixflow_actors::{
    GpuWatch, RunningShard, ShardSlot, ShardTable, find_generating_shard, find_shard, update_handover,
};
use helixflow_env::Randomness;
use helixflow_model::{ModelTask, NumericsClass, ReplicaId, Sampling, ShardPhase, StreamId, TokenId};
use helixflow_proto::context::{BodyNamesSpan, CallContext};
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_proto::v1;
use helixflow_proto::v1::prefill_service_server::PrefillService;
use helixflow_proto::v1::shard_service_server::ShardService;
use helixflow_text::{MAX_TEXT_BYTES, Tokenizer};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tonic::{Request, Response, Status};

use super::counted::{Counted, OpenRequest};
use crate::attached::DiskTier;
use crate::backend::{CacheHint, PrefillPeers, TicketStream};
use crate::shard::{
    EmbeddingInput, EmbeddingStream, NodeShard, Prompt, ResponseStream, TranscriptionStream,
    ValidatedRequest, WeightKeeper, read_schema,
};

/// The gRPC services that gateways and decode replicas call.
#[derive(Clone)]
pub(super) struct ShardGrpcService {
    pub(super) shard_table: watch::Receiver<ShardTable<NodeShard>>,
    pub(super) gpus: GpuWatch,
    pub(super) weights: Arc<WeightKeeper>,
    pub(super) disk: Arc<DiskTier>,
    pub(super) random: Arc<dyn Randomness>,
}

/// The longest wait of a request for a restarted node to adopt a ready engine.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(10);

impl ShardGrpcService {
    /// Waits while a shard adopts its ready engine. The gateways know the shard as ready, and a refusal would fail their requests.
    async fn wait_for_adoption(&self, fence: Option<v1::Fence>) {
        let replica = ReplicaId(fence.unwrap_or_default().replica);
        let is_settled = |table: &ShardTable<NodeShard>| !table.get(&replica).is_some_and(is_adopting);

        if !is_settled(&self.shard_table.borrow()) {
            // After the timeout, the request is refused as for any shard that loads.
            let _ = timeout(ADOPTION_TIMEOUT, self.shard_table.clone().wait_for(is_settled)).await;
        }
    }

    async fn shard(
        &self,
        fence: Option<v1::Fence>,
        incarnation: u64,
        weights: u64,
    ) -> Result<Arc<NodeShard>, Status> {
        self.wait_for_adoption(fence).await;
        find_shard(&self.shard_table.borrow(), fence, incarnation, weights, |gpus| {
            self.gpus.first_unavailable(gpus)
        })
    }

    fn begin_request(&self, fence: Option<v1::Fence>) -> OpenRequest {
        let replica = ReplicaId(fence.unwrap_or_default().replica);
        OpenRequest::begin(
            self.shard_table
                .borrow()
                .get(&replica)
                .map(|slot| Arc::clone(&slot.requests))
                .unwrap_or_default(),
        )
    }
}

/// A shard that loads without a failure, and yet knows the time of its start, has that from the record of a ready engine.
fn is_adopting(slot: &ShardSlot<NodeShard>) -> bool {
    let is_loading = matches!(slot.phase, ShardPhase::Fetching | ShardPhase::Loading);
    is_loading && slot.start_time.is_some() && slot.failures.count == 0
}

#[tonic::async_trait]
impl ShardService for ShardGrpcService {
    type GenerateStream = Counted<ResponseStream>;
    type EmbedStream = Counted<EmbeddingStream>;
    type TranscribeStream = Counted<TranscriptionStream>;

    async fn generate(
        &self,
        request: Request<v1::ShardGenerateRequest>,
    ) -> Result<Response<Self::GenerateStream>, Status> {
        let context = CallContext::of(&request)?.clone();
        let mut request = request.into_inner();
        self.wait_for_adoption(request.fence).await;

        let shard = find_generating_shard(&self.shard_table.borrow(), &request, |gpus| {
            self.gpus.first_unavailable(gpus)
        })?;
        let shard = shard.engine()?.for_task(ModelTask::Generate)?;
        if request.convicted_at > 0 {
            shard.clear_caches(request.convicted_at, &self.disk).await;
        }

        let cache_hint = CacheHint::from(&request);
        let generated = generated_tokens(&request, &shard.numerics())?;
        let prompt = Prompt::take(&mut request)?;
        let stream_id = StreamId::new(request.stream_id)
            .map_err(|error| invalid_argument("stream_id", error.to_string()))?;
        let sampling = Sampling::try_from(request.sampling.unwrap_or_default())?;
        let prompt =
            with_deadline(context.deadline, shard.encode(prompt, shard.context(), &context.tenant)).await?;

        let prefill = (!request.prefill_peers.is_empty()).then(|| PrefillPeers {
            replicas: request.prefill_peers,
            network: self.weights.cache.peers.clone(),
            context: context.clone(),
            incarnation: request.incarnation,
            weights: request.weights,
            prefixes: request.prefixes.clone(),
            adapter: request.adapter.clone(),
        });

        let validated = ValidatedRequest {
            prefill,
            prompt,
            generated,
            adapter: request.adapter.map(|wire| shard.adapter(wire, &self.weights)).transpose()?,
            sent_text: request.sent_text,
            any_numerics: request.any_numerics,
            ended_choices: request.ended_choices,
            is_seeded: !request.is_unseeded,
            sampling,
            unset_sampling: request.unset_sampling.unwrap_or_default(),
            json_schema: read_schema(&request.json_schema)?,
            seed: request.seed,
            tenant: context.tenant,
            secret_salt: request.cache_salt.try_into().map_or(0, u128::from_le_bytes),
            priority: context.priority,
            is_suspect: request.is_suspect,
            is_check: request.is_check,
            data_rank: request.data_rank,
            prefixes: request.prefixes.into_iter().map(Into::into).collect(),
            cache_hint,
            deadline: context.deadline,
            stream_id: stream_id.into(),
            request_id: context.request_id.into(),
            render_time_unix_ms: request.render_time_unix_ms,
        };

        // A warm-up or a check is no request of a client.
        let open =
            self.begin_request(request.fence.filter(|_| request.warm_up.is_none() && !request.is_check));

        let stream = match request.warm_up {
            Some(v1::WarmUp { idle_ms }) => shard.warm_up(validated, Duration::from_millis(idle_ms.into())),
            None => with_deadline(context.deadline, shard.submit(validated)).await,
        };
        let stream = stream.map(|stream| if request.heartbeats { stream.with_heartbeats() } else { stream });
        let mut response = Response::new(open.follow(stream)?);
        response.extensions_mut().insert(BodyNamesSpan);
        Ok(response)
    }

    async fn update_handover(
        &self,
        request: Request<v1::UpdateHandoverRequest>,
    ) -> Result<Response<v1::UpdateHandoverResponse>, Status> {
        update_handover(&self.shard_table.borrow(), request.into_inner()).map(Response::new)
    }

    async fn tokenize(
        &self,
        request: Request<v1::ShardTokenizeRequest>,
    ) -> Result<Response<v1::TokenizeResponse>, Status> {
        let context = CallContext::of(&request)?.clone();
        let request = request.into_inner();
        let shard = self.shard(request.fence, request.incarnation, request.weights).await?;
        let with_pieces = request.with_pieces;

        let shard = shard.engine()?;
        let ids = with_deadline(context.deadline, shard.tokenize(request.into(), &context.tenant)).await?;
        let (model, model_version) = shard.model();
        Ok(Response::new(v1::TokenizeResponse {
            pieces: if with_pieces { pieces(&shard.text()?.tokenizer, &ids)? } else { Vec::new() },
            ids: ids.into_iter().map(|id| id.0).collect(),
            model,
            model_version,
            context: u32::try_from(shard.context()).unwrap_or(u32::MAX),
        }))
    }

    async fn embed(
        &self,
        request: Request<v1::ShardEmbedRequest>,
    ) -> Result<Response<Self::EmbedStream>, Status> {
        let CallContext { tenant, deadline, .. } = CallContext::of(&request)?.clone();
        let request = request.into_inner();
        let shard = self.shard(request.fence, request.incarnation, request.weights).await?;

        let fence = request.fence;
        let is_suspect = request.is_suspect;
        let input = EmbeddingInput::from_proto(request)?;
        let engine = shard.engine()?;
        let open = self.begin_request(fence);
        open.follow(with_deadline(deadline, engine.embed(input, is_suspect, &tenant, deadline)).await)
            .map(Response::new)
    }

    async fn transcribe(
        &self,
        request: Request<v1::ShardTranscribeRequest>,
    ) -> Result<Response<Self::TranscribeStream>, Status> {
        let CallContext { tenant, deadline, .. } = CallContext::of(&request)?.clone();
        let request = request.into_inner();
        let shard = self.shard(request.fence, request.incarnation, request.weights).await?;
        let engine = shard.engine()?;
        let open = self.begin_request(request.fence);
        open.follow(engine.transcribe(request, &tenant, deadline)).map(Response::new)
    }
}

#[tonic::async_trait]
impl PrefillService for ShardGrpcService {
    type PrefillStream = Counted<TicketStream>;

    async fn prefill(
        &self,
        request: Request<v1::PrefillRequest>,
    ) -> Result<Response<Self::PrefillStream>, Status> {
        let context = CallContext::of(&request)?.clone();
        let request = request.into_inner();
        let shard = self.shard(request.fence, request.incarnation, request.weights).await?;
        let engine = shard.engine()?;
        let open = self.begin_request(request.fence);
        open.follow(engine.prefill(request, &context, &self.weights, self.random.next_u64()).await)
            .map(Response::new)
    }
}

/// Returns the bytes of each token, and for a control token its name.
fn pieces(tokenizer: &Tokenizer, ids: &[TokenId]) -> Result<Vec<Vec<u8>>, Status> {
    /// What the reply needs for each token besides its bytes.
    const FRAMING: usize = 6;

    let mut total = 0;
    let piece = |id: &TokenId| {
        let bytes =
            tokenizer.token_bytes(*id).map_err(|error| invalid_argument("tokens", error.to_string()))?;
        let bytes = if bytes.is_empty() { tokenizer.text(*id).unwrap_or_default().as_bytes() } else { bytes };
        total += bytes.len() + FRAMING;

        let too_long =
            || invalid_argument("tokens", "there are too many tokens for one reply; send them in parts");
        (total <= MAX_TEXT_BYTES).then(|| bytes.to_vec()).ok_or_else(too_long)
    };
    ids.iter().map(piece).collect()
}

/// Returns the tokens that each choice has generated already. Refuses them if this engine would not continue with
/// bit-identical results.
fn generated_tokens(
    request: &v1::ShardGenerateRequest,
    NumericsClass(own): &NumericsClass,
) -> Result<Vec<Vec<TokenId>>, Status> {
    let class = request.numerics_class.as_str();
    if request.generated.is_empty() {
        return Ok(Vec::new());
    }

    if class != own {
        let text = format!(
            "the stream began with numerics class {class:?}, and this replica has {own:?}; continue it on a replica of \
             the same class, or start a new stream"
        );
        return Err(status(Reason::CannotResume, text));
    }

    let ids = |tokens: &v1::TokenIds| tokens.ids.iter().copied().map(TokenId).collect();
    Ok(request.generated.iter().map(ids).collect())
}

/// Applies the caller's deadline to work that precedes the stream.
async fn with_deadline<T>(
    deadline: Option<Instant>,
    work: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    match deadline {
        None => work.await,
        Some(deadline) => tokio::time::timeout_at(deadline, work).await.unwrap_or_else(|_| {
            Err(status(Reason::DeadlineExceeded, "the deadline passed before the first token"))
        }),
    }
}
