//! Generate requests of a shard: prepares their sampling, schema and choices, and submits them to the engine.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use helixflow_actors::RunningShard;
use helixflow_engine::sampling::TokenConstraint;
use helixflow_model::{PromptPrefix, Sampling, TenantId, TokenId};
use helixflow_proto::context::Priority;
use helixflow_proto::error::invalid_argument;
use helixflow_proto::v1;
use helixflow_text::{Guidance, SchemaGuide, SchemaScope};
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::engine_shard::{EngineShard, tenant_hash};
use crate::attached::ban_tokens;
use crate::backend::{AdapterRequest, BackendRequest, CacheHint, Continuation, EngineChat, PrefillPeers};
use crate::shard::prompt::encoded::EncodedPrompt;
use crate::shard::prompt::hash::PromptHash;
use crate::shard::response::choice::Choice;
use crate::shard::response::sink::ChunkSink;
use crate::shard::response::stream::ResponseStream;
use crate::shard::schema;
use crate::shard::schema::call_list::list_of;

/// The engine gets a copy of a chat for each choice. This bounds all copies together.
const MAX_CHAT_COPIES_BYTES: usize = 64 << 20;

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
    pub(crate) secret_salt: u128,
    pub(crate) priority: Priority,
    pub(crate) is_suspect: bool,
    pub(crate) is_check: bool,
    pub(crate) data_rank: Option<u32>,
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
    /// Submits a request to the engine and returns the stream of its responses.
    pub(crate) async fn submit(&self, mut request: ValidatedRequest) -> Result<ResponseStream, Status> {
        let mut start = self.begin_stream(&mut request);
        let hash = PromptHash::new(&request.prompt);
        let guide = self.guide(&mut request)?;
        let constraints = self.constraints(&request, guide.clone()).await?;
        let choices = self.choices(&request)?;
        let continuation = self.continuation(&request, guide.as_ref()).await?;

        // An attached engine may refuse a logit bias, so it gets the banned tokens apart from the client's.
        if self.attached.is_none() {
            ban_tokens(&mut request.sampling.logit_bias, &request.prompt.banned);
        }

        let ValidatedRequest { prompt, generated, sent_text, sampling, seed, json_schema, is_seeded, .. } =
            request;

        // An engine that renders a chat decides how many messages its answer has. Unused capacity costs no memory.
        let capacity = match prompt.engine_chat {
            Some(_) => ChunkSink::MAX_CAPACITY,
            None => ChunkSink::channel_capacity(&sampling, self.context()),
        };
        let (sender, receiver) = mpsc::channel(capacity);
        let overflowed = Arc::new(AtomicBool::new(false));
        let accepted = CancellationToken::new();
        let verdict_timeout = prompt.engine_chat.as_ref().map(EngineChat::verdict_timeout);

        let rank = self.choose_rank(request.data_rank);
        let mut sink = ChunkSink::new(choices, sender, Arc::clone(&overflowed), self.metrics.clone());
        if request.is_check {
            sink.mark_as_check(self.begin_check(rank));
        }

        let backend_request = BackendRequest {
            prompt: prompt.tokens,
            chat: prompt.engine_chat,
            banned: prompt.banned,
            adapter: request.adapter,
            sampling,
            seed,
            is_seeded,
            eos: self.text().iter().flat_map(|text| text.tokenizer.ends()).copied().collect(),
            tenant: Some(tenant_hash(&request.tenant)),
            secret_salt: request.secret_salt,
            priority: request.priority,
            is_suspect: request.is_suspect,
            is_check: request.is_check,
            rank: Some(rank),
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
        let handle = Box::new((handle, self.prefixes[rank].begin(request.prefixes)));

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
        let schemas = match text.zip(request.json_schema.as_ref()) {
            Some((text, json_schema)) => {
                let open = request.generated.iter().map(|tokens| open_json(guide, tokens).to_vec()).collect();
                schema::states_after(&text.schemas, json_schema, open, tenant_hash(&request.tenant)).await?
            }
            None => Vec::new(),
        };

        let tokenizer = text.map(|text| Arc::clone(&text.tokenizer));
        Ok(Some(Continuation { ended: request.ended_choices.clone(), schemas, tokenizer }))
    }

    /// Returns where the request's schema applies. An engine that renders the chat applies it to the whole answer, or not at all.
    fn guide(&self, request: &mut ValidatedRequest) -> Result<Option<SchemaGuide>, Status> {
        let answer = request.prompt.answer.as_ref();
        if answer.is_some_and(|answer| answer.is_call_list) {
            request.json_schema = request.json_schema.take().map(list_of);
        }

        let Some(chat) = &request.prompt.engine_chat else {
            let guide = |answer| Ok(SchemaGuide::new(&self.text()?.tokenizer, Arc::clone(answer)));
            return answer.filter(|answer| answer.needs_guide()).map(guide).transpose();
        };
        if chat.bytes.saturating_mul(request.sampling.choices as usize) > MAX_CHAT_COPIES_BYTES {
            return Err(invalid_argument("n", "the chat is too large for so many choices: lower n"));
        }

        let is_enforced = match chat.renderer {
            // If the model may call tools, the schema is that of their calls, which the engine enforces in the model's own format.
            v1::ChatRenderer::Engine => chat.members.get("tool_choice").is_none_or(|choice| choice == "none"),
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
            &self.text()?.schemas,
            json_schema,
            guide,
            generated,
            sampling.choices,
            tenant_hash(&request.tenant),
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
    pub(super) fn begin_stream(&self, request: &mut ValidatedRequest) -> v1::StreamStart {
        // A continuation has the parameters with which its stream began.
        let unset = if request.generated.is_empty() { request.unset_sampling } else { Default::default() };
        let default_sampling = self.input.sampling.apply(unset, &mut request.sampling);
        let fence = self.assignment.fence();

        let (model, model_version) = self.model();
        let EncodedPrompt { tokens, answer, engine_chat: chat, .. } = &request.prompt;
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
            is_attached: self.attached.is_some(),
        }
    }
}

/// Returns the last tokens of a choice to which the schema has applied without a break.
fn open_json<'a>(guide: Option<&SchemaGuide>, tokens: &'a [TokenId]) -> &'a [TokenId] {
    let Some(mut guide) = guide.cloned() else { return tokens };
    let mut start = 0;
    for (index, token) in tokens.iter().enumerate() {
        let is_constrained = guide.constrains(*token);
        guide.push(*token);
        if !is_constrained || guide.guidance() != Guidance::Schema {
            start = index + 1;
        }
    }

    &tokens[start..]
}
