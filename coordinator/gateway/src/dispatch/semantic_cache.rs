//! Semantic cache lookup and insertion: which requests the cache may answer, and which answers it stores. After any failure
//! here, the request is computed as without a cache.

use std::sync::Arc;
use std::time::Duration;

use helixflow_cache::{CacheError, CachedAnswer, Question, SemanticCache, SemanticCacheConfig};
use helixflow_env::Env;
use helixflow_model::{ModelId, TenantId};
use helixflow_policy::routing::{GatewayPosition, admit};
use helixflow_policy::state::{ClusterState, Traffic};
use helixflow_proto::v1::chat_delta::Kind;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::shard_generate_request::Prompt;
use helixflow_proto::v1::{
    ChatDelta, ChatTurn, ChoiceEnd, GenerateResponse, PromptEnding, ShardGenerateRequest, StreamEnd,
    StreamStart, TokenChunk, Usage,
};
use helixflow_records::entry::digest;
use parking_lot::Mutex;
use prost::Message;
use tokio::runtime::Handle as Runtime;
use tokio::sync::{RwLock, Semaphore};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::Dispatch;
use super::client_request::ClientRequest;
use crate::accounting::cost::RequestCost;
use crate::accounting::request_log::Step;
use crate::request::target::Target;

/// No embedding model reads a longer question.
const MAX_QUESTION_BYTES: usize = 32 << 10;
/// A longer answer is not kept, so that a page of them fits into a message.
const MAX_ANSWER_BYTES: usize = 32 << 10;
/// The most answers on their way into the cache. Further ones are not kept.
const MAX_INSERTIONS: usize = 64;
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);
/// After a failure no request waits for the cache for this long.
const PAUSE: Duration = Duration::from_secs(1);
/// Failures are logged this rarely.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The cache as the gateway uses it.
pub struct GatewayCache {
    config: SemanticCacheConfig,
    /// The cached answers.
    pub answers: SemanticCache,
    env: Env,
    /// Where the cache works, away from the tokens.
    runtime: Runtime,
    insertions: Arc<Semaphore>,
    /// When a tenant was erased last: the answer to an earlier question is not kept. An erasure waits for insertions that have begun.
    erased: RwLock<Option<Instant>>,
    failures: Mutex<Failures>,
}

#[derive(Default)]
struct Failures {
    last: Option<Instant>,
    logged: Option<Instant>,
}

/// What the cache has for a request.
pub(crate) enum Lookup {
    /// The messages of its whole stream.
    Hit(Vec<GenerateResponse>),
    /// Nothing yet.
    Miss(Box<PendingAnswer>),
    /// It is not for the cache.
    Skipped,
}

/// An answer that goes into the cache once it is complete.
pub(crate) struct PendingAnswer {
    cache: Arc<GatewayCache>,
    question: Question,
    asked: Instant,
    answer: CachedAnswer,
}

impl GatewayCache {
    /// Opens the store that the configuration names.
    pub fn open(config: SemanticCacheConfig, env: Env) -> Result<Arc<Self>, CacheError> {
        Ok(Arc::new(Self {
            answers: SemanticCache::open(&config, env.disk.as_ref())?,
            config,
            env,
            runtime: Runtime::current(),
            insertions: Arc::new(Semaphore::new(MAX_INSERTIONS)),
            erased: RwLock::default(),
            failures: Mutex::default(),
        }))
    }

    /// Removes expired answers for as long as it is polled.
    pub async fn expire(self: Arc<Self>) {
        loop {
            metrics::gauge!("helixflow_answer_cache_bytes").set(self.answers.memory_bytes() as f64);
            sleep(EXPIRY_INTERVAL).await;
            if let Err(error) = self.answers.remove_expired(self.env.wall_clock.now_unix_ms()).await {
                self.record_failure(&error.to_string());
            }
        }
    }

    /// Removes the answers of a tenant, and returns their number.
    pub async fn erase(&self, tenant: &TenantId) -> Result<u64, CacheError> {
        *self.erased.write().await = Some(Instant::now());
        self.answers.erase(tenant).await
    }

    fn record_failure(&self, problem: &str) {
        let mut failures = self.failures.lock();
        failures.last = Some(Instant::now());
        if failures.logged.is_none_or(|logged| logged.elapsed() >= WARNING_INTERVAL) {
            failures.logged = failures.last;
            tracing::warn!(problem, "semantic cache failed; requests bypass it");
        }
    }

    pub(crate) async fn look_up(self: &Arc<Self>, dispatch: &Dispatch, request: &ClientRequest) -> Lookup {
        let ClientRequest { context, target, .. } = request;
        let snapshot = dispatch.current.load_full();
        let gateway = GatewayPosition { region: &dispatch.region, quorum_age: snapshot.quorum_age };
        let may_answer = request.may_be_cached
            && self.config.covers(&context.tenant, target.name())
            && snapshot.table.contains(&target.model)
            && admit(&snapshot.state, gateway, &context.tenant, target.name()).is_ok();
        let Some((instructions, text)) = split_question(&request.message).filter(|_| may_answer) else {
            return Lookup::Skipped;
        };

        let scope = scope(&snapshot.state, request, instructions, &self.config.embedding_model);
        let limit = Duration::from_millis(self.config.timeout_ms.into());
        let is_urgent = context.remaining().is_some_and(|left| left < limit * 2);
        let is_paused = self.failures.lock().last.is_some_and(|last| last.elapsed() < PAUSE);
        let found = match (is_urgent, is_paused) {
            (true, _) => return Lookup::Skipped,
            (_, true) => None,
            _ => {
                let found = timeout(limit, self.find(dispatch, request, text, scope)).await;
                let found =
                    found.unwrap_or_else(|_| Err("no result within answer_cache.timeout_ms".to_owned()));
                found.map_err(|problem| self.record_failure(&problem)).ok()
            }
        };

        let result = match &found {
            Some(Lookup::Hit(_)) => "hit",
            Some(Lookup::Miss(_)) => "miss",
            Some(Lookup::Skipped) => "unreadable",
            None => "error",
        };

        request.record.add(Step::Told(format!("semantic cache lookup: {result}")));
        metrics::counter!("helixflow_answer_cache_lookups_total", "model" => target.model.to_string(), "result" => result)
            .increment(1);
        found.unwrap_or(Lookup::Skipped)
    }

    async fn find(
        self: &Arc<Self>,
        dispatch: &Dispatch,
        request: &ClientRequest,
        text: &str,
        scope: u128,
    ) -> Result<Lookup, String> {
        let asked = Instant::now();
        let model = self.config.embedding_model.clone();
        let embedder = Target { model, version: None, adapter: None, numerics_class: String::new() };
        let embedded = dispatch.embed_question(&embedder, text, &request.context, &request.cost).await;
        let Some((version, embedding)) = embedded.map_err(|error| error.to_string())? else {
            return Ok(Lookup::Skipped);
        };

        let scope = digest(&[&scope.to_le_bytes(), version.as_bytes()]);
        let id = digest(&[&scope.to_le_bytes(), text.as_bytes()]) as u64;
        let question = Question { tenant: request.context.tenant.clone(), scope, id, embedding };
        let cache = Arc::clone(self);
        let search = AbortOnDropHandle::new(self.runtime.spawn(async move {
            let found = cache.answers.find(&question, cache.env.wall_clock.now_unix_ms()).await;
            found.map(|found| (found, question))
        }));

        let (found, question) =
            search.await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        let Some(answer) = found else {
            let cache = Arc::clone(self);
            let answer = CachedAnswer::default();
            return Ok(Lookup::Miss(Box::new(PendingAnswer { cache, question, asked, answer })));
        };

        let saved = answer.microjoules.saturating_sub(request.cost.microjoules());
        metrics::counter!("helixflow_answer_cache_saved_microjoules_total", "model" => answer.model.clone())
            .increment(saved);
        Ok(Lookup::Hit(replay(answer, request)))
    }
}

/// Returns the system messages and the question of a request that has one question, and wants one answer without probabilities.
fn split_question(request: &ShardGenerateRequest) -> Option<(&[ChatTurn], &str)> {
    request
        .sampling
        .iter()
        .all(|sampling| {
            sampling.n.unwrap_or(1) == 1 && sampling.logprobs.or(sampling.prompt_logprobs).is_none()
        })
        .then_some(())?;

    let (instructions, text) = match request.prompt.as_ref()? {
        Prompt::Text(text) => (&[][..], text),
        Prompt::ChatInput(chat)
            if chat.tools.is_empty()
                && chat.images().next().is_none()
                && chat.ending() == PromptEnding::NewTurn =>
        {
            let (last, earlier) = chat.messages.split_last()?;
            (last.role == "user" && earlier.iter().all(|message| message.role == "system")).then_some(())?;
            (earlier, &last.content)
        }
        _ => return None,
    };
    (!text.trim().is_empty() && text.len() <= MAX_QUESTION_BYTES).then_some((instructions, text.as_str()))
}

/// Hashes everything but the question that an answer depends on. With the tenant's revision, a new tenant inherits nothing from an earlier one of
/// its name; with the versions and their traffic, no answer outlasts a rollout.
fn scope(
    state: &ClusterState,
    request: &ClientRequest,
    instructions: &[ChatTurn],
    embedder: &ModelId,
) -> u128 {
    let ClientRequest { context, target, message, .. } = request;
    let versions = state.models().iter().filter(|(key, _)| [&target.model, embedder].contains(&&key.id));
    let adapter = target
        .adapter
        .as_ref()
        .map(|adapter| (&adapter.name, &adapter.weights.sha256, &adapter.weights.sha256, Traffic::ALL));
    let versions: Vec<_> = versions
        .map(|(key, spec)| (&key.id, &key.version, &spec.sha256, state.version_settings(key).traffic))
        .chain(adapter)
        .collect();

    let revision = state.tenants().get(&context.tenant).map(|tenant| tenant.revision);
    let is_chat = request.chat().is_some();
    let names =
        (state.identity(), &context.tenant, revision, &target.model, &target.version, versions, is_chat);

    // The model's defaults for these parameters are in its files, which the versions' hashes cover.
    let unset = message.unset_sampling.map(|unset| format!("{unset:?}")).unwrap_or_default();
    let switches =
        request.chat().map(|chat| (chat.thinking, &*chat.reasoning_effort, &*chat.template_variables));
    let switches =
        switches.filter(|switches| *switches != (None, "", "")).map(|switches| format!("{switches:?}"));
    let names = format!("{names:?}{unset}{}", switches.unwrap_or_default());

    let sampling = message.sampling.as_ref().map(Message::encode_to_vec);
    let mut parts =
        vec![names.as_bytes(), sampling.as_deref().unwrap_or_default(), message.json_schema.as_bytes()];
    parts.extend(instructions.iter().map(|instruction| instruction.content.as_bytes()));
    digest(&parts)
}

/// Returns the stream of a cached answer.
fn replay(answer: CachedAnswer, request: &ClientRequest) -> Vec<GenerateResponse> {
    let deltas = if request.chat().is_some() { cached_deltas(&answer) } else { Vec::new() };
    let CachedAnswer { model, model_version, numerics_class, text, token_ids, prompt_tokens, .. } = answer;
    let generated_tokens = token_ids.len() as u32;
    let start = StreamStart {
        stream_id: request.message.stream_id.clone(),
        request_id: request.context.request_id.to_string(),
        seed: request.message.seed,
        render_time_unix_ms: request.message.render_time_unix_ms,
        model,
        model_version,
        numerics_class,
        prompt_tokens,
        cached: true,
        adapter_sha256: request.target.adapter_sha256().to_owned(),
        is_parsed_by_node: request.chat().is_some(),
        ..StreamStart::default()
    };

    let usage = Usage { prompt_tokens, cached_tokens: prompt_tokens, generated_tokens, ..Usage::default() };
    let events = [
        Event::Start(start),
        Event::Chunk(TokenChunk { token_ids, text, deltas, ..TokenChunk::default() }),
        Event::ChoiceEnd(ChoiceEnd {
            reason: answer.finish_reason,
            stop: answer.stop,
            ..ChoiceEnd::default()
        }),
        Event::End(StreamEnd { usage: Some(usage) }),
    ];
    events.map(|event| GenerateResponse { event: Some(event) }).into()
}

impl PendingAnswer {
    /// Adds the next message that the client gets.
    pub(crate) fn add(&mut self, message: &GenerateResponse) {
        let answer = &mut self.answer;
        match &message.event {
            Some(Event::Start(start)) => {
                answer.model = start.model.clone();
                answer.model_version = start.model_version.clone();
                answer.numerics_class.clone_from(&start.numerics_class);
            }
            Some(Event::Chunk(chunk)) if answer.text.len() <= MAX_ANSWER_BYTES => {
                answer.text.push_str(&chunk.text);
                answer.token_ids.extend(&chunk.token_ids);
                add_deltas(answer, &chunk.deltas);
            }
            Some(Event::ChoiceEnd(end)) => {
                answer.finish_reason = end.reason;
                answer.stop = end.stop.clone();
                add_deltas(answer, &end.deltas);
            }
            Some(Event::End(end)) => answer.prompt_tokens = end.usage.unwrap_or_default().prompt_tokens,
            Some(Event::Chunk(_)) | None => {}
        }
    }

    /// Puts the complete answer into the cache, without waiting for that.
    pub(crate) fn keep(self, cost: &RequestCost) {
        let Self { cache, question, asked, mut answer } = self;
        let place = Arc::clone(&cache.insertions).try_acquire_owned();
        if place.is_err() || answer.text.is_empty() || answer.text.len() > MAX_ANSWER_BYTES {
            return;
        }

        answer.content.take_if(|content| *content == answer.text);
        answer.microjoules = cost.microjoules();
        answer.expires_unix_ms =
            cache.env.wall_clock.now_unix_ms() + i64::from(cache.config.lifetime_s) * 1000;

        cache.runtime.clone().spawn(async move {
            let _place = place;
            let erased = cache.erased.read().await;
            if erased.is_none_or(|erased| erased < asked)
                && let Err(error) = cache.answers.insert(question, answer).await
            {
                cache.record_failure(&error.to_string());
            }
        });
    }
}

fn add_deltas(answer: &mut CachedAnswer, deltas: &[ChatDelta]) {
    for delta in deltas {
        let content = answer.content.get_or_insert_default();
        match &delta.kind {
            Some(Kind::Text(text)) => content.push_str(text),
            Some(Kind::Reasoning(text)) => answer.reasoning.push_str(text),
            _ => {}
        }
    }
}

fn cached_deltas(answer: &CachedAnswer) -> Vec<ChatDelta> {
    let text = answer.content.as_ref().unwrap_or(&answer.text);
    let reasoning = (!answer.reasoning.is_empty()).then(|| Kind::Reasoning(answer.reasoning.clone()));
    let text = (!text.is_empty()).then(|| Kind::Text(text.clone()));
    reasoning.into_iter().chain(text).map(ChatDelta::from).collect()
}

#[cfg(test)]
mod tests {
    use helixflow_model::{AdapterWeights, Epoch};
    use helixflow_policy::state::Adapter;

    use super::*;
    use crate::dispatch::prompt_cache::PromptCache;

    #[test]
    fn other_weights_of_an_adapter_share_neither_answers_nor_prefixes() {
        let [base, old, new, again] = [None, Some(1), Some(2), Some(1)].map(|weights| {
            let mut request = ClientRequest::fixture("t");
            let name = "poet".parse().unwrap();
            let base = request.target.model.clone();
            request.target.adapter = weights.map(AdapterWeights::fixture).map(|weights| {
                Arc::new(Adapter {
                    health: Default::default(),
                    name,
                    base,
                    model: String::new(),
                    aliases: [].into(),
                    tenants: [].into(),
                    weights,
                    changed: Epoch(0),
                })
            });

            let prefixes = PromptCache::new(
                request.cache.salt,
                &request.target,
                &request.context,
                &Prompt::Text("x".repeat(5000)),
            )
            .prefix;
            (scope(&ClusterState::default(), &request, &[], &request.target.model), format!("{prefixes:?}"))
        });
        assert!(old == again && [base, new].iter().all(|other| other.0 != old.0 && other.1 != old.1));
    }

    #[test]
    fn a_cached_answer_keeps_its_reasoning_apart() {
        let reasoning = Kind::Reasoning("Hm".to_owned());
        let text = Kind::Text("Yes".to_owned());
        for kinds in [vec![reasoning.clone(), text], vec![reasoning]] {
            let deltas: Vec<ChatDelta> = kinds.into_iter().map(Into::into).collect();
            let mut answer =
                CachedAnswer { text: "<think>Hm</think>Yes".to_owned(), ..CachedAnswer::default() };
            add_deltas(&mut answer, &deltas);
            assert_eq!(cached_deltas(&answer), deltas);
        }
    }
}
