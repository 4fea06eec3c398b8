//! A shard that the engine runs: the loaded model, its tokenizer, its health check and its requests.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use helixflow_actors::{RunningShard, ShardError};
use helixflow_control::DesiredShard;
use helixflow_engine::kv::CacheSalt;
use helixflow_engine::sampling::TokenConstraint;
use helixflow_engine::schedule::Request;
use helixflow_model::{GpuId, LoadReport, ModelTask, NumericsClass, Sampling, TenantId, TokenId, Usage};
use helixflow_proto::context::Priority;
use helixflow_proto::error::invalid_argument;
use helixflow_proto::v1;
use helixflow_text::{AnswerOptions, SchemaGuide, SchemaScope};
use serde_json::Value;
use sha2::{Digest, Sha256};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tonic::Status;

use super::backend::{AttachedOptions, Backend, wrong_task};
use super::choice::Choice;
use super::embedding::{self, EmbeddingStream};
use super::embedding_input::EmbeddingInput;
use super::health_check::HealthCheck;
use super::replica_metrics::ReplicaMetrics;
use super::schema;
use super::sink::ChunkSink;
use super::stream::ResponseStream;
use super::text::ModelText;
use crate::device::DeviceAllocation;

/// Digits of the model file's hash in a numerics class.
const FILE_DIGITS: usize = 16;
/// Interval at which a drain checks whether all requests have ended.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A loaded model that serves requests.
pub(crate) struct EngineShard {
    assignment: DesiredShard,
    engine: Arc<dyn Backend>,
    text: Arc<ModelText>,
    health_check: HealthCheck,
    metrics: ReplicaMetrics,
    /// The GPUs that the shard runs on; `None` on a machine without any.
    gpu: Option<DeviceAllocation>,
    /// Notifies subscribers of each new request.
    request_notifier: watch::Sender<()>,
}

/// A validated generate request.
pub(crate) struct ValidatedRequest {
    pub(crate) prompt: Vec<TokenId>,
    /// How the answer is parsed, if it is that of a chat.
    pub(crate) answer: Option<Arc<AnswerOptions>>,
    pub(crate) generated: Vec<Vec<TokenId>>,
    pub(crate) extends_prompt: bool,
    pub(crate) sampling: Sampling,
    /// The parameters that the client has left to the model.
    pub(crate) unset_sampling: v1::UnsetSampling,
    /// What the text of each choice must match; any text if there is none.
    pub(crate) json_schema: Option<Value>,
    pub(crate) seed: u64,
    pub(crate) tenant: TenantId,
    pub(crate) priority: Priority,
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
        text: ModelText,
        gpu: Option<DeviceAllocation>,
    ) -> Result<Self, ShardError> {
        let health_check =
            HealthCheck::start(engine.as_ref(), probe_prompt(&text, assignment.spec.task())).await?;
        let metrics = ReplicaMetrics::new(&assignment.spec.id);
        let text = Arc::new(text);
        Ok(Self {
            assignment,
            engine,
            text,
            health_check,
            metrics,
            gpu,
            request_notifier: watch::Sender::default(),
        })
    }

    /// Returns the model's tokenizer and chat template.
    pub(crate) fn text(&self) -> &Arc<ModelText> {
        &self.text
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
            ModelTask::Rerank if !self.engine.can_rerank() => {
                let text = "the model is a reranker, and attached engines do not rerank: serve it with the built-in engine";
                return Err(invalid_argument("model", text));
            }
            ModelTask::Rerank => ModelTask::Rerank,
            // An attached engine may embed with an architecture that usually generates.
            _ if self.engine.only_embeds() => ModelTask::Embed,
            _ => ModelTask::Generate,
        };
        if task == wanted { Ok(self) } else { Err(wrong_task(task, wanted)) }
    }

    /// Starts to compute embeddings, or the logits of a reranker, and returns the stream of them.
    pub(crate) async fn embed(
        &self,
        input: EmbeddingInput,
        deadline: Option<Instant>,
    ) -> Result<EmbeddingStream, Status> {
        self.for_task(input.task())?;
        let texts = input.tokenize(&self.text, self.context()).await?;
        let (count, tokens) = (texts.len(), texts.iter().map(Vec::len).sum::<usize>());
        let unknown = self.text.tokenizer.unknown();
        let has_unknown_tokens = texts.iter().flatten().any(|token| Some(*token) == unknown);
        let (sender, receiver) = mpsc::channel(count.max(1));
        let request = self.engine.embed(texts, sender, false)?;
        self.request_notifier.send_replace(());
        let prompt_tokens = u32::try_from(tokens).unwrap_or(u32::MAX);
        self.metrics.record_usage(&Usage { prompt: prompt_tokens, ..Usage::default() });
        let (model, model_version) = self.model();
        let start =
            v1::EmbedStart { model, model_version, prompt_tokens, has_unknown_tokens, knows_options: true };
        Ok(embedding::messages(start, count, receiver, deadline, request))
    }

    /// Submits a request to the engine and returns the stream of its responses.
    pub(crate) async fn submit(&self, mut request: ValidatedRequest) -> Result<ResponseStream, Status> {
        let start = self.begin_stream(&mut request);
        let guided = request.answer.as_ref().filter(|answer| answer.schema != SchemaScope::Nothing);
        let guide = guided.map(|answer| SchemaGuide::new(&self.text.tokenizer, Arc::clone(answer)));
        let constraints = self.constraints(&request, guide.clone()).await?;
        let choices = self.choices(&request)?;
        let ValidatedRequest {
            prompt,
            generated,
            sampling,
            seed,
            tenant,
            priority,
            deadline,
            json_schema,
            extends_prompt,
            ..
        } = request;
        let (sender, receiver) = mpsc::channel(ChunkSink::channel_capacity(&sampling, self.context()));
        let overflowed = Arc::new(AtomicBool::new(false));
        let sink = ChunkSink::new(choices, sender, Arc::clone(&overflowed), self.metrics.clone());
        let engine_request = Request {
            prompt,
            generated,
            sampling,
            constraints,
            seed,
            eos: self.text.tokenizer.ends().iter().copied().collect(),
            salt: cache_salt(&tenant),
            priority: engine_priority(priority),
        };
        let handle = self.engine.submit(
            engine_request,
            AttachedOptions { json_schema, guide, extends_prompt },
            Box::new(sink),
        )?;
        self.request_notifier.send_replace(());
        Ok(ResponseStream::new(start, receiver, overflowed, deadline, handle))
    }

    /// Returns what keeps the built-in engine to the request's schema.
    async fn constraints(
        &self,
        request: &ValidatedRequest,
        guide: Option<SchemaGuide>,
    ) -> Result<Vec<Box<dyn TokenConstraint>>, Status> {
        let ValidatedRequest { json_schema, sampling, generated, .. } = request;
        let Some(json_schema) = json_schema else { return Ok(Vec::new()) };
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
        if self.engine.takes_schemas() {
            return Ok(Vec::new());
        }
        schema::constraints(&self.text, json_schema, guide, generated, sampling.choices).await
    }

    fn choices(&self, request: &ValidatedRequest) -> Result<Vec<Choice>, Status> {
        let ValidatedRequest { sampling, answer, generated, .. } = request;
        let choice = |number: u32| {
            let generated = generated.get(number as usize).map_or(&[][..], Vec::as_slice);
            Choice::new(number, &self.text.tokenizer, sampling, answer.as_ref(), generated)
        };
        let choices: Result<_, _> = (0..sampling.choices).map(choice).collect();
        choices.map_err(|error| invalid_argument("generated", error.to_string()))
    }

    /// Applies the model's default sampling, and returns the first message.
    fn begin_stream(&self, request: &mut ValidatedRequest) -> v1::StreamStart {
        // A continuation has the parameters with which its stream began, also if that was on a node that knows no defaults.
        let unset = if request.generated.is_empty() { request.unset_sampling } else { Default::default() };
        let default_sampling = self.text.sampling.apply(unset, &mut request.sampling);
        let fence = self.assignment.fence();
        let (model, model_version) = self.model();
        v1::StreamStart {
            stream_id: request.stream_id.clone(),
            request_id: request.request_id.clone(),
            seed: request.seed,
            model,
            model_version,
            numerics_class: self.numerics().0,
            prompt_hash: prompt_hash(&request.prompt),
            render_time_unix_ms: request.render_time_unix_ms,
            prompt_tokens: u32::try_from(request.prompt.len()).unwrap_or(u32::MAX),
            replica: fence.replica.0,
            generation: fence.generation.0,
            cached: false,
            default_sampling,
            is_parsed_by_node: request.answer.is_some(),
            knows_penalties: true,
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

    fn gpus(&self) -> Vec<GpuId> {
        self.gpu.as_ref().map(DeviceAllocation::gpus).unwrap_or_default()
    }

    fn requests(&self) -> watch::Receiver<()> {
        self.request_notifier.subscribe()
    }

    fn progress(&self) -> u64 {
        self.engine.progress().steps
    }

    async fn check(&self) -> Result<(), ShardError> {
        self.health_check.check(self.engine.as_ref()).await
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
        if tokio::runtime::Handle::try_current().is_ok() {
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
fn probe_prompt(text: &ModelText, task: ModelTask) -> Vec<TokenId> {
    let pair = (task == ModelTask::Rerank).then(|| text.tokenizer.encode_input("a", Some("a"), None));
    pair.and_then(Result::ok).unwrap_or_else(|| vec![text.tokenizer.bos().unwrap_or_default()])
}

/// Returns the SHA-256 of the token ids as little-endian integers.
fn prompt_hash(prompt: &[TokenId]) -> Vec<u8> {
    let mut hash = Sha256::new();
    for token in prompt {
        hash.update(token.0.to_le_bytes());
    }
    hash.finalize().to_vec()
}

/// Returns a salt that keeps tenants from sharing cached prefixes.
fn cache_salt(tenant: &TenantId) -> CacheSalt {
    let digest = Sha256::digest(tenant.as_str().as_bytes());
    CacheSalt(digest.iter().take(size_of::<u128>()).fold(0, |salt, byte| (salt << 8) | u128::from(*byte)))
}

const fn engine_priority(priority: Priority) -> u8 {
    match priority {
        Priority::Low => 0,
        Priority::Normal => 1,
        Priority::High => 2,
    }
}
