//! A shard that the engine runs: the loaded model, its tokenizer, its health check and its requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use futures::StreamExt;
use helixflow_actors::{RunningShard, ShardError};
use helixflow_control::DesiredShard;
use helixflow_engine::kv::CacheSalt;
use helixflow_engine::sampling::TokenConstraint;
use helixflow_model::{
    CacheReport, GpuId, LoadReport, ModelTask, NumericsClass, PromptPrefix, ReplicaRole, Sampling, TenantId,
    TokenId, Usage, WeightsId,
};
use helixflow_proto::context::{CallContext, Priority};
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_proto::v1;
use helixflow_text::{SchemaGuide, SchemaScope};
use ring::digest::{SHA256, digest};
use serde_json::Value;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::adapter::adapter_request;
use super::choice::Choice;
use super::embedding::{self, EmbeddingStream};
use super::embedding_input::EmbeddingInput;
use super::health_check::HealthCheck;
use super::model_input::ModelInput;
use super::prefetch::WeightKeeper;
use super::prompt::{EncodedPrompt, Prompt};
use super::prompt_hash::PromptHash;
use super::replica_metrics::ReplicaMetrics;
use super::schema;
use super::sink::ChunkSink;
use super::stream::ResponseStream;
use super::text::ModelText;
use super::transcription::{self, TranscriptionStream};
use super::used_prefixes::UsedPrefixes;
use crate::attached::{AttachedReplica, in_group};
use crate::backend::{
    AdapterRequest, Backend, BackendRequest, CacheHint, Caller, Continuation, EngineChat, PrefillJob,
    PrefillPeers, TicketStream, wrong_task,
};
use crate::device::DeviceAllocation;
use crate::offload::offload;

/// Digits of the model file's hash in a numerics class.
const FILE_DIGITS: usize = 16;
/// The engine gets a copy of a chat for each choice. This bounds all copies together.
const MAX_CHAT_COPIES_BYTES: usize = 64 << 20;
/// Interval at which a drain checks whether all requests have ended.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A loaded model that serves requests.
pub(crate) struct EngineShard {
    assignment: Arc<DesiredShard>,
    engine: Arc<dyn Backend>,
    input: Arc<ModelInput>,
    health_check: HealthCheck,
    metrics: ReplicaMetrics,
    prefixes: UsedPrefixes,
    /// The GPUs that the shard runs on; `None` on a machine without any.
    gpu: Option<DeviceAllocation>,
    /// Notifies subscribers of each new request.
    request_notifier: watch::Sender<()>,
    /// The same as `engine`, unless that is the built-in one.
    attached: Option<Arc<AttachedReplica>>,
    pub(super) was_woken: bool,
    /// Whether the engine outlives this shard.
    is_retired: AtomicBool,
}

/// An attached engine with the tokenizer of its model. As a sleeper, it outlives its shard.
pub(super) struct AttachedModel {
    pub(super) replica: Arc<AttachedReplica>,
    pub(super) input: Arc<ModelInput>,
}

/// A validated generate request.
pub(crate) struct ValidatedRequest {
    pub(crate) prompt: EncodedPrompt,
    pub(crate) adapter: Option<AdapterRequest>,
    pub(crate) generated: Vec<Vec<TokenId>>,
    pub(crate) sent_text: Vec<v1::SentText>,
    /// Whether an attached engine prefills the generated tokens.
    pub(crate) any_numerics: bool,
    pub(crate) ended_choices: Vec<u32>,
    pub(crate) sampling: Sampling,
    /// The parameters that the client has left to the model.
    pub(crate) unset_sampling: v1::UnsetSampling,
    /// The schema that the text of each choice must match; any text if there is none.
    pub(crate) json_schema: Option<Value>,
    pub(crate) seed: u64,
    /// Whether an attached engine gets the seed.
    pub(crate) is_seeded: bool,
    pub(crate) tenant: TenantId,
    pub(crate) priority: Priority,
    pub(crate) is_suspect: bool,
    /// The gateway's hashes of the prompt.
    pub(crate) prefixes: Vec<PromptPrefix>,
    pub(crate) cache_hint: CacheHint,
    pub(crate) prefill: Option<PrefillPeers>,
    pub(crate) deadline: Option<Instant>,
    pub(crate) stream_id: String,
    pub(crate) request_id: String,
    pub(crate) render_time_unix_ms: i64,
}

impl EngineShard {
    /// Creates the shard after the engine has passed its first health check.
    pub(super) async fn start(
        assignment: DesiredShard,
        engine: Arc<dyn Backend>,
        input: Arc<ModelInput>,
        gpu: Option<DeviceAllocation>,
    ) -> Result<Self, ShardError> {
        let health_check =
            HealthCheck::start(engine.as_ref(), probe_prompt(&input, assignment.spec.task())).await?;
        let metrics = ReplicaMetrics::new(&assignment.spec.id);
        Ok(Self {
            assignment: Arc::new(assignment),
            engine,
            input,
            health_check,
            metrics,
            prefixes: UsedPrefixes::new(),
            gpu,
            request_notifier: watch::Sender::default(),
            attached: None,
            was_woken: false,
            is_retired: AtomicBool::new(false),
        })
    }

    /// Creates the shard of a replica on an attached engine, which has just started or woken.
    pub(super) async fn attach(
        assignment: DesiredShard,
        AttachedModel { replica, input }: AttachedModel,
        gpu: Option<DeviceAllocation>,
    ) -> Result<Self, ShardError> {
        let start = Self::start(assignment, Arc::clone(&replica) as _, input, gpu);
        let mut shard = in_group(replica.member.link.as_deref(), start).await?;
        shard.attached = Some(replica);
        Ok(shard)
    }

    /// Hands over the engine of a drained shard, if it can sleep.
    pub(super) fn retire(&self) -> Option<(&DesiredShard, AttachedModel)> {
        let replica =
            self.attached.clone().filter(|replica| replica.can_sleep() && replica.failure().is_none())?;
        self.is_retired.store(true, SeqCst);
        Some((&self.assignment, AttachedModel { replica, input: Arc::clone(&self.input) }))
    }

    /// Returns the model's tokenizer and chat template, unless only its engine has them.
    pub(crate) fn text(&self) -> Result<&Arc<ModelText>, Status> {
        self.input.text()
    }

    /// Renders and tokenizes a prompt as far as the node does that. Refuses one that has `limit` tokens or more.
    pub(crate) async fn encode(
        &self,
        prompt: Prompt,
        limit: usize,
        tenant: &TenantId,
    ) -> Result<EncodedPrompt, Status> {
        prompt.tokenize(&self.input, self.engine.chat_route(), limit, cache_salt(tenant)).await
    }

    /// Returns the token ids of a prompt, from the engine if that would render it.
    pub(crate) async fn tokenize(&self, prompt: Prompt, tenant: &TenantId) -> Result<Vec<TokenId>, Status> {
        let encoded = self.encode(prompt, usize::MAX, tenant).await?;
        match encoded.engine_chat {
            Some(chat) => self.engine.tokenize(chat, cache_salt(tenant)).await,
            None => Ok(encoded.tokens),
        }
    }

    /// Reads the adapter of a request, unless the engine takes none.
    pub(crate) fn adapter(
        &self,
        wire: v1::ShardAdapter,
        keeper: &Arc<WeightKeeper>,
    ) -> Result<AdapterRequest, Status> {
        if self.engine.adapters().is_none() {
            return Err(status(
                Reason::UnknownAdapter,
                "this replica takes no adapters: run its model on vLLM or SGLang, with `lora`",
            ));
        }
        adapter_request(wire, Arc::clone(&self.assignment), Arc::clone(keeper))
    }

    /// Returns the model's context length in tokens.
    pub(crate) fn context(&self) -> usize {
        self.engine.context()
    }

    /// Returns the model's id and version.
    pub(crate) fn model(&self) -> (String, String) {
        let replica = &self.assignment.replica;
        (replica.model.to_string(), replica.version.clone())
    }

    /// Returns this shard, unless its model has another task.
    pub(crate) fn for_task(&self, wanted: ModelTask) -> Result<&Self, Status> {
        let task = match self.assignment.spec.task() {
            // An attached engine may embed with an architecture that usually generates.
            ModelTask::Generate => self.engine.task(),
            task => task,
        };
        if task == wanted { Ok(self) } else { Err(wrong_task(task, wanted)) }
    }

    /// Starts to compute embeddings, or the logits of a reranker, and returns the stream of them.
    pub(crate) async fn embed(
        &self,
        input: EmbeddingInput,
        is_suspect: bool,
        tenant: &TenantId,
        deadline: Option<Instant>,
    ) -> Result<EmbeddingStream, Status> {
        self.for_task(input.task())?;
        let (text, rerank) = (self.text()?, input.rerank_texts());
        let tenant = cache_salt(tenant);
        let texts = input.tokenize(text, self.context(), tenant).await?;
        let (count, tokens) = (texts.len(), texts.iter().map(Vec::len).sum::<usize>());
        let unknown = text.tokenizer.unknown();
        let has_unknown_tokens = texts.iter().flatten().any(|token| Some(*token) == unknown);
        let (sender, receiver) = mpsc::channel(count.max(1));
        let request = match rerank {
            Some(rerank) => self.engine.rerank(rerank, texts, sender, Caller::of(tenant, is_suspect))?,
            None => self.engine.embed(texts, sender, Caller::of(tenant, is_suspect))?,
        };
        self.request_notifier.send_replace(());
        let prompt_tokens = u32::try_from(tokens).unwrap_or(u32::MAX);
        self.metrics.record_usage(&Usage { prompt: prompt_tokens, ..Usage::default() });
        let (model, model_version) = self.model();
        let start =
            v1::EmbedStart { model, model_version, prompt_tokens, has_unknown_tokens, knows_options: true };
        Ok(embedding::messages(start, count, receiver, deadline, request))
    }

    /// Starts to convert speech to text. Some generative models can do that too, which only their engine knows.
    pub(crate) fn transcribe(
        &self,
        request: v1::ShardTranscribeRequest,
        tenant: &TenantId,
        deadline: Option<Instant>,
    ) -> Result<TranscriptionStream, Status> {
        let task = self.assignment.spec.task();
        if !matches!(task, ModelTask::Generate | ModelTask::Transcribe) {
            return Err(wrong_task(task, ModelTask::Transcribe));
        }
        let work = self.engine.transcribe(request, cache_salt(tenant))?;
        self.request_notifier.send_replace(());
        Ok(transcription::messages(self.model().1, work, deadline))
    }

    /// Starts to compute a prompt for a decode replica.
    pub(crate) async fn prefill(
        &self,
        request: v1::PrefillRequest,
        context: &CallContext,
        random: u64,
    ) -> Result<TicketStream, Status> {
        let v1::PrefillRequest { prefixes, uncached_tokens: uncached, body, tokens, .. } = request;
        let body = offload(body.len(), move || serde_json::from_str(&body)).await;
        let messages = self.engine.prefill(PrefillJob {
            body: Value::Object(body.map_err(|_| invalid_argument("body", "body: send a JSON object"))?),
            tokens: tokens.into_iter().map(TokenId).collect(),
            tenant: cache_salt(&context.tenant),
            priority: context.priority,
            uncached,
            random,
        })?;
        self.request_notifier.send_replace(());
        let used = self.prefixes.begin(prefixes.into_iter().map(Into::into).collect());
        Ok(messages
            .inspect(move |_| {
                let _ = &used;
            })
            .boxed())
    }

    /// Submits a request to the engine and returns the stream of its responses.
    pub(crate) async fn submit(&self, mut request: ValidatedRequest) -> Result<ResponseStream, Status> {
        let (mut start, hash) = (self.begin_stream(&mut request), PromptHash::new(&request.prompt));
        let guide = self.guide(&mut request)?;
        let constraints = self.constraints(&request, guide.clone()).await?;
        let choices = self.choices(&request)?;
        let continuation = self.continuation(&request, guide.as_ref()).await?;
        let ValidatedRequest { prompt, generated, sent_text, sampling, seed, json_schema, is_seeded, .. } =
            request;
        let (sender, receiver) = mpsc::channel(ChunkSink::channel_capacity(&sampling, self.context()));
        let overflowed = Arc::new(AtomicBool::new(false));
        let sink = ChunkSink::new(choices, sender, Arc::clone(&overflowed), self.metrics.clone());
        let accepted = CancellationToken::new();
        let verdict_timeout = prompt.engine_chat.as_ref().map(EngineChat::verdict_timeout);
        let backend_request = BackendRequest {
            prompt: prompt.tokens,
            chat: prompt.engine_chat,
            adapter: request.adapter,
            sampling,
            seed,
            is_seeded,
            eos: self.text().iter().flat_map(|text| text.tokenizer.ends()).copied().collect(),
            tenant: Some(cache_salt(&request.tenant)),
            priority: request.priority,
            is_suspect: request.is_suspect,
            rank: None,
            cache_hint: request.cache_hint,
            cache_epoch: 0,
            prefill: request.prefill,
            json_schema,
            guide,
            constraints,
            generated,
            sent_text,
            continuation,
            accepted: accepted.clone(),
        };
        let handle = self.engine.submit(backend_request, Box::new(sink))?;
        let handle = Box::new((handle, self.prefixes.begin(request.prefixes)));
        self.request_notifier.send_replace(());
        start.prompt_hash = hash.compute().await;
        let stream = ResponseStream::new(start, receiver, overflowed, request.deadline, handle);
        match verdict_timeout {
            Some(limit) => stream.wait_until_accepted(&accepted, limit).await,
            None => Ok(stream),
        }
    }

    /// Returns the state from which an attached engine continues by prefill, if the request asks for that.
    async fn continuation(
        &self,
        request: &ValidatedRequest,
        guide: Option<&SchemaGuide>,
    ) -> Result<Option<Continuation>, Status> {
        if !request.any_numerics || self.attached.is_none() {
            return Ok(None);
        }
        let text = self.text().ok().filter(|_| !request.prompt.is_parsed_by_engine());
        Continuation::new(request, text, guide, cache_salt(&request.tenant)).await.map(Some)
    }

    /// Returns where the request's schema applies. An engine that renders the chat applies it to the whole answer, or not at all.
    fn guide(&self, request: &mut ValidatedRequest) -> Result<Option<SchemaGuide>, Status> {
        let answer = request.prompt.answer.as_ref();
        if answer.is_some_and(|answer| answer.is_call_list) {
            request.json_schema = request.json_schema.take().map(super::call_list::list_of);
        }
        let Some(chat) = &request.prompt.engine_chat else {
            let guide = |answer| Ok(SchemaGuide::new(&self.text()?.tokenizer, Arc::clone(answer)));
            return answer.filter(|answer| answer.needs_guide()).map(guide).transpose();
        };
        if chat.bytes.saturating_mul(request.sampling.choices as usize) > MAX_CHAT_COPIES_BYTES {
            return Err(invalid_argument("n", "the chat is too large for so many choices: lower n"));
        }
        let is_enforced = match chat.renderer {
            // With tools, the schema is that of their calls, which the engine enforces in the model's own format.
            v1::ChatRenderer::Engine => !chat.members.contains_key("tools"),
            _ => answer.is_some_and(|answer| answer.schema != SchemaScope::Nothing),
        };
        request.json_schema.take_if(|_| !is_enforced);
        Ok(None)
    }

    /// Returns the constraints that keep the built-in engine to the request's schema and thinking budget, and any engine to the schemas of calls.
    async fn constraints(
        &self,
        request: &ValidatedRequest,
        guide: Option<SchemaGuide>,
    ) -> Result<Vec<Box<dyn TokenConstraint>>, Status> {
        let ValidatedRequest { json_schema, sampling, generated, .. } = request;
        // A guide for the budget alone never applies its schema.
        let unused = guide.is_some().then(|| serde_json::json!({ "type": "null" }));
        let Some(json_schema) = json_schema.as_ref().or(unused.as_ref()) else { return Ok(Vec::new()) };
        // The schema alone decides where an answer can end.
        for (field, is_set) in [("min_tokens", sampling.min_tokens > 0), ("ignore_eos", sampling.ignore_eos)]
        {
            if is_set && !guide.as_ref().is_some_and(SchemaGuide::may_end) {
                return Err(invalid_argument(
                    field,
                    format!("unsupported parameter with a JSON schema: {field}"),
                ));
            }
        }
        if self.attached.is_some() && !guide.as_ref().is_some_and(SchemaGuide::is_for_calls) {
            return Ok(Vec::new());
        }
        schema::constraints(
            self.text()?,
            json_schema,
            guide,
            generated,
            sampling.choices,
            cache_salt(&request.tenant),
        )
        .await
    }

    fn choices(&self, request: &ValidatedRequest) -> Result<Vec<Choice>, Status> {
        let ValidatedRequest { sampling, prompt, generated, .. } = request;
        if prompt.is_parsed_by_engine() {
            return Ok(Vec::new());
        }
        let tokenizer = &self.text()?.tokenizer;
        let choice = |number: u32| {
            let generated = generated.get(number as usize).map_or(&[][..], Vec::as_slice);
            Choice::new(number, tokenizer, sampling, prompt.answer.as_ref(), generated)
        };
        let choices: Result<_, _> = (0..sampling.choices).map(choice).collect();
        choices.map_err(|error| invalid_argument("generated", error.to_string()))
    }

    /// Applies the model's default sampling, and returns the first message without the prompt's hash.
    fn begin_stream(&self, request: &mut ValidatedRequest) -> v1::StreamStart {
        // A continuation has the parameters with which its stream began.
        let unset = if request.generated.is_empty() { request.unset_sampling } else { Default::default() };
        let default_sampling = self.input.sampling.apply(unset, &mut request.sampling);
        let fence = self.assignment.fence();
        let (model, model_version) = self.model();
        let EncodedPrompt { tokens, answer, engine_chat: chat } = &request.prompt;
        let count = || u32::try_from(tokens.len()).unwrap_or(u32::MAX);
        v1::StreamStart {
            stream_id: request.stream_id.clone(),
            request_id: request.request_id.clone(),
            seed: request.seed,
            model: request.adapter.as_ref().map_or(model, |adapter| adapter.name.to_string()),
            adapter_sha256: request
                .adapter
                .as_ref()
                .map(|adapter| adapter.sha256.clone())
                .unwrap_or_default(),
            model_version,
            numerics_class: self.numerics().0,
            prompt_hash: Vec::new(),
            render_time_unix_ms: request.render_time_unix_ms,
            prompt_tokens: chat.as_ref().map_or_else(count, |chat| chat.estimated_tokens),
            replica: fence.replica.0,
            generation: fence.generation.0,
            cached: false,
            default_sampling,
            is_parsed_by_node: answer.is_some() || chat.is_some(),
            renderer: chat.as_ref().map(|chat| chat.renderer).unwrap_or_default().into(),
            knows_penalties: true,
            is_attached: self.attached.is_some(),
        }
    }
}

impl RunningShard for EngineShard {
    fn numerics(&self) -> NumericsClass {
        // The file has the weights, the vocabulary and the chat template.
        let spec = &self.assignment.spec;
        let file = spec.sha256.get(..FILE_DIGITS).unwrap_or(&spec.sha256);
        let quantization =
            spec.quantization.map(|format| format!("-{}", format.as_str())).unwrap_or_default();
        NumericsClass(format!("{}-{file}{quantization}", self.engine.numerics()))
    }

    fn load(&self) -> LoadReport {
        self.engine.load()
    }

    fn cache(&self) -> CacheReport {
        self.prefixes.report(self.engine.cache_losses())
    }

    fn role(&self) -> Option<ReplicaRole> {
        self.engine.role()
    }

    fn adapters(&self) -> Option<Vec<WeightsId>> {
        self.engine.adapters()
    }

    fn gpus(&self) -> Vec<GpuId> {
        self.gpu.as_ref().map(DeviceAllocation::gpus).unwrap_or_default()
    }

    fn requests(&self) -> watch::Receiver<()> {
        self.request_notifier.subscribe()
    }

    fn progress(&self) -> u64 {
        (0..self.engine.ranks()).map(|rank| self.engine.progress(rank).steps).sum()
    }

    async fn check(&self) -> Result<(), ShardError> {
        let link = self.attached.as_ref().and_then(|replica| replica.member.link.as_deref());
        in_group(link, self.health_check.check(self.engine.as_ref())).await
    }

    async fn wait_until_idle(&self) {
        // A request that was let in before the drain may only now reach the engine.
        self.engine.drain();
        let is_busy = |load: LoadReport| load.queued + load.active > 0;
        while is_busy(self.engine.load()) && self.engine.failure().is_none() {
            tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        }
    }
}

impl Drop for EngineShard {
    /// Stops the engine on a separate thread, because it finishes the current step first.
    fn drop(&mut self) {
        if tokio::runtime::Handle::try_current().is_ok() && !self.is_retired.load(SeqCst) {
            let engine = Arc::clone(&self.engine);
            #[expect(
                clippy::disallowed_methods,
                reason = "waits for the engine's thread, which is not simulated"
            )]
            tokio::task::spawn_blocking(move || engine.shut_down());
        }
    }
}

/// Returns the shortest input that the model takes: a token, or a query and a document for a reranker.
fn probe_prompt(input: &ModelInput, task: ModelTask) -> Vec<TokenId> {
    let Ok(text) = input.text() else { return vec![TokenId::default()] };
    let pair = (task == ModelTask::Rerank).then(|| text.tokenizer.encode_input("a", Some("a"), None));
    pair.and_then(Result::ok).unwrap_or_else(|| vec![text.tokenizer.bos().unwrap_or_default()])
}

/// Returns a salt that keeps tenants from sharing cached prefixes.
fn cache_salt(tenant: &TenantId) -> CacheSalt {
    let digest = digest(&SHA256, tenant.as_str().as_bytes());
    CacheSalt(
        digest.as_ref().iter().take(size_of::<u128>()).fold(0, |salt, byte| (salt << 8) | u128::from(*byte)),
    )
}
