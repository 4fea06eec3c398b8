//! A replica on an attached engine, at its head: this node's member of the group, the data-parallel ranks, and the adapters.

mod adoption;
pub(super) mod engines;
mod handshake;
mod images;
pub(super) mod launch;
pub(super) mod member;
mod network;
mod ranks;
mod readiness;
pub(super) mod record;
mod sleep;
mod spawn;
pub(super) mod survivors;
mod takeover;
mod tiers;
mod verdicts;

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use helixflow_engine::kv::CacheSalt;
use helixflow_engine::schedule::RequestLimits;
use helixflow_engine::{EngineProgress, check_texts};
use helixflow_model::{CacheReport, DecodeSample, LoadReport, ModelTask, ReplicaRole, TokenId, Usage};
use helixflow_proto::error::{Reason, invalid_argument, status};
use helixflow_proto::v1::{ShardTranscribeRequest, Transcription};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use crate::attached::client::adapters::{AdapterSet, AdapterUse};
use crate::attached::dialect::rerank;
use crate::attached::dialect::transfer::Transfer;
use crate::attached::error::error_status;
use crate::attached::request::calls::Calls;
use crate::attached::request::serve::serve;
use crate::attached::traffic::{OpenSequences, Rejection};
use crate::backend::{
    AdapterRequest, Backend, BackendCall, BackendRequest, Caller, ChatRoute, EmbeddingSender, EngineChat,
    PrefillJob, RequestSink, RerankTexts, RunningRequest, TicketStream, WarmUp, refusal_status, text_status,
    wrong_role, wrong_task,
};
use member::Member;
use ranks::Ranks;

/// A replica whose engine has generated. Dropping it ends the engine and its group.
pub(crate) struct AttachedReplica {
    pub(crate) member: Member,
    ranks: Ranks,
    /// `None` if the replica takes none.
    pub(crate) adapters: Option<Arc<AdapterSet>>,
    /// The routes for sleeping and for waking.
    sleep_routes: [&'static str; 2],
    /// Calls that a sleeping engine would never answer hold this lock.
    is_asleep: Arc<tokio::sync::Mutex<bool>>,
    context: usize,
    /// Whether a request with `ignore_eos` beyond that context would hang the engine.
    hangs_when_full: bool,
    /// The numerics class, without the part that names the model.
    numerics: String,
    task: ModelTask,
    pub(crate) chat_route: ChatRoute,
    /// Whether the replica accepts warm-ups. They need the engine's KV events, and would stall a decode replica.
    can_warm_up: bool,
    /// For how long the engine had been serving when the node adopted it; `None` if its cache was empty then.
    pub(crate) cache_age: Option<Duration>,
}

impl AttachedReplica {
    /// Returns the calls for questions about the engine as a whole.
    fn engine(&self) -> &Calls {
        &self.ranks.calls[0]
    }

    /// Admits a request, and returns the calls to its rank.
    fn enter(&self, caller: Caller, sequences: u32) -> Result<(Calls, OpenSequences), Status> {
        if self.failure().is_some() {
            return Err(status(
                Reason::NoReplica,
                "the engine has failed; send the request to another replica",
            ));
        }

        if let Some(process) = &self.member.process
            && let Some(_) = caller.tenant
        {
            process.note_request();
        }

        self.ranks.enter(caller, sequences).map_err(|rejection| {
            let is_full = matches!(rejection, Rejection::Full { .. });
            status(if is_full { Reason::QueueFull } else { Reason::NoReplica }, rejection.to_string())
        })
    }

    /// Returns the replica's role in a deployment with prefill replicas.
    pub(crate) fn role(&self) -> Option<ReplicaRole> {
        self.engine().transfer.map(Transfer::role)
    }

    /// Returns the levels of reasoning effort that the engine has named in a refusal.
    pub(crate) fn named_efforts(&self) -> Option<Vec<&'static str>> {
        self.engine().efforts.named_levels()
    }

    /// Returns the engine's latest speed.
    pub(crate) fn decode_sample(&self) -> Option<DecodeSample> {
        self.engine().decode_watch.latest()
    }

    /// Keeps further requests from all blocks that the engine has cached, in any tier. Returns `false` if that has been done for this epoch.
    ///
    /// A new salt does it, since vLLM has a route to reset its cache only in development mode, and refuses that while requests run.
    pub(crate) fn abandon_caches(&self, epoch: u64) -> bool {
        let mut is_new = false;
        for traffic in self.ranks.traffic() {
            is_new |= traffic.advance_cache_epoch(epoch);
        }

        if is_new {
            self.member.record_cache_epoch(epoch);
        }
        is_new
    }

    /// Kills the engine, and returns whether the node has started one.
    pub(crate) fn kill(&self) -> bool {
        self.member.process.as_ref().is_some_and(|process| process.kill())
    }

    /// Starts to compute a prompt for a decode replica.
    pub(crate) fn prefill(&self, job: PrefillJob) -> Result<TicketStream, Status> {
        let (calls, open) =
            self.enter(Caller { rank: Some(job.rank), ..Caller::of(job.tenant, false) }, 1)?;
        calls.prefill(open, self.acquire(job.adapter.as_ref())?, job)
    }

    /// Admits a warm-up, which counts as no sequence, and returns the work.
    pub(crate) fn warm_up(
        &self,
        request: BackendRequest,
        terms: WarmUp,
    ) -> Result<BackendCall<'static, Usage>, Status> {
        if !self.can_warm_up {
            return Err(status(Reason::Refused, "the replica cannot cache this prompt in the background"));
        }

        self.check_request(&request)?;
        let (calls, open) =
            self.enter(Caller { tenant: request.tenant, is_suspect: false, rank: request.rank }, 0)?;
        let adapter = self.acquire(request.adapter.as_ref())?;
        Ok(calls.warm_up(request, terms, adapter, open).boxed())
    }

    /// Returns the token ids of a chat as the engine renders it.
    pub(crate) async fn tokenize(&self, chat: EngineChat, tenant: CacheSalt) -> Result<Vec<TokenId>, Status> {
        let (calls, _open) = self.enter(Caller::of(tenant, false), 1)?;
        calls.tokenize(chat).await
    }

    /// Starts to score documents. `pairs` has the node's tokens of the query with each of them.
    pub(crate) fn rerank(
        &self,
        texts: RerankTexts,
        pairs: Vec<Vec<TokenId>>,
        sender: EmbeddingSender,
        caller: Caller,
    ) -> Result<RunningRequest, Status> {
        refuse_unsupported(rerank::unsupported(self.engine().api, &texts))?;
        let (calls, open) = self.enter(caller, 1)?;
        let context = self.context;
        Ok(spawn(calls.in_slot(open, caller, move |calls| calls.rerank(texts, pairs, context, sender))))
    }

    /// Admits a transcription, and returns the work.
    pub(crate) fn transcribe(
        &self,
        request: ShardTranscribeRequest,
        tenant: CacheSalt,
    ) -> Result<BackendCall<'static, Transcription>, Status> {
        let caller = Caller::of(tenant, request.is_suspect);
        let (calls, open) = self.enter(caller, 1)?;
        Ok(calls.in_slot(open, caller, |calls| calls.transcription(request)).boxed())
    }

    fn acquire(&self, adapter: Option<&AdapterRequest>) -> Result<Option<AdapterUse>, Status> {
        self.adapters.as_ref().zip(adapter).map(|(set, adapter)| set.acquire(adapter)).transpose()
    }

    /// Returns the data-parallel rank for a request, given the one that it names.
    pub(crate) fn choose_rank(&self, named: Option<u32>) -> usize {
        self.ranks.choose(named.map(|rank| rank as usize))
    }

    pub(crate) fn rank_load(&self, rank: usize) -> LoadReport {
        self.ranks.calls[rank].traffic.load()
    }

    /// Returns the engine's part of the report on a rank's cache.
    pub(crate) fn rank_cache(&self, rank: usize) -> CacheReport {
        let Calls { traffic, pull_site, .. } = &self.ranks.calls[rank];
        let losses = traffic.queue.cache.losses();

        // Other engines would ask for the blocks of the first epoch, which are the abandoned ones.
        let peer = pull_site.filter(|_| traffic.cache_epoch() == 0).map(|site| site.own);

        CacheReport {
            losses,
            peer,
            can_warm_up: self.can_warm_up,
            serves_cached_first: true,
            gpu_tokens: traffic.kv_tokens(),
            prefill_rate: traffic.queue.cache.times(|times| times.prefill_rate()),
            ..CacheReport::default()
        }
    }

    /// Begins to serve as the head of its current group.
    fn lead(&self) {
        self.member.serve(self.ranks.traffic().cloned().collect());
        if let Some(set) = &self.adapters {
            *set.followers.lock() = self.member.link().map(|link| link.followers().clone());
        }
    }

    fn check_request(&self, request: &BackendRequest) -> Result<(), Status> {
        if self.task != ModelTask::Generate {
            return Err(wrong_task(self.task, ModelTask::Generate));
        }

        match self.role().filter(|_| request.tenant.is_some()) {
            Some(ReplicaRole::Prefill) => return Err(wrong_role()),
            Some(ReplicaRole::DecodeOnly) if request.prefill.is_none() => return Err(wrong_role()),
            _ => {}
        }

        if request.parsed_chat().is_none() {
            // A continuation may repeat padding ids beyond the vocabulary, whose number only the engine knows.
            let sampled = request.generated.iter().flatten().map(|token| token.0 as usize + 1);
            let vocab_size = sampled.fold(self.engine().partial.vocab_size as usize, usize::max);
            let limits = RequestLimits { context: self.context, vocab_size, pages: usize::MAX };
            let checked = limits.check_input(&request.prompt, &request.generated, &request.sampling);
            checked.map_err(|refusal| refusal_status(&refusal))?;
        }

        // The node cannot cut `max_tokens` to the room that such a chat leaves. At worst, each of its bytes is a token.
        let may_overflow =
            |chat: &EngineChat| chat.bytes + request.sampling.max_tokens as usize > self.context;
        if self.hangs_when_full
            && request.sampling.ignore_eos
            && request.chat.as_ref().is_some_and(may_overflow)
        {
            let text = "with ignore_eos, this chat might fill the engine's whole KV cache: lower max_tokens, or leave out ignore_eos";
            return Err(invalid_argument("ignore_eos", text));
        }

        refuse_unsupported((self.engine().api.unsupported)(&request.sampling))
    }
}

fn refuse_unsupported(field: Option<&str>) -> Result<(), Status> {
    let refusal =
        |field| invalid_argument(field, format!("unsupported parameter for this replica's engine: {field}"));
    field.map(refusal).map_or(Ok(()), Err)
}

fn spawn(work: impl Future<Output = ()> + Send + 'static) -> RunningRequest {
    Box::new(AbortOnDropHandle::new(tokio::spawn(work)))
}

impl Backend for AttachedReplica {
    fn numerics(&self) -> &str {
        &self.numerics
    }

    fn context(&self) -> usize {
        self.context
    }

    fn ranks(&self) -> usize {
        self.ranks.calls.len()
    }

    fn submit(&self, request: BackendRequest, sink: Box<dyn RequestSink>) -> Result<RunningRequest, Status> {
        self.check_request(&request)?;
        let BackendRequest { is_suspect, rank, .. } = request;

        // A check is admitted as a probe is, so that it takes no client's place, and a full engine still gets it.
        let tenant = request.tenant.filter(|_| !request.is_check);
        let (calls, open) = self.enter(Caller { tenant, is_suspect, rank }, request.sampling.choices)?;
        let adapter = self.acquire(request.adapter.as_ref())?;
        Ok(spawn(serve(calls, self.context, request, adapter, sink, open)))
    }

    fn task(&self) -> ModelTask {
        self.task
    }

    fn probe(&self, rank: usize) -> Option<BackendCall<'static, ()>> {
        let calls = self.ranks.calls[rank].clone();
        let task = self.task;
        let probe = async move { calls.probe(task).await.map_err(|error| error_status(&error, "", false)) };
        matches!(task, ModelTask::Rerank | ModelTask::Transcribe).then(|| probe.boxed())
    }

    fn embed(
        &self,
        texts: Vec<Vec<TokenId>>,
        sender: EmbeddingSender,
        caller: Caller,
    ) -> Result<RunningRequest, Status> {
        let vocab_size = self.engine().partial.vocab_size as usize;
        check_texts(&texts, self.context, vocab_size).map_err(|refusal| text_status(&refusal))?;
        let (calls, open) = self.enter(caller, 1)?;
        Ok(spawn(calls.in_slot(open, caller, |calls| calls.embed(texts, sender))))
    }

    fn load(&self) -> LoadReport {
        self.ranks.load()
    }

    fn progress(&self, rank: usize) -> EngineProgress {
        self.ranks.calls[rank].traffic.progress()
    }

    fn failure(&self) -> Option<String> {
        self.member
            .process
            .as_ref()
            .map_or_else(|| self.engine().client.model_mismatch(), |process| process.ended())
    }

    fn stall_limit(&self) -> Duration {
        self.member.stall_limit
    }

    fn is_out_of_files(&self) -> bool {
        self.ranks.calls.iter().any(|calls| calls.client.is_out_of_files())
    }

    fn is_external(&self) -> bool {
        self.member.process.is_none()
    }

    fn drain(&self) {
        self.ranks.traffic().for_each(|traffic| traffic.drain());
    }

    fn record_stall(&self, rank: usize) {
        self.ranks.calls[rank].traffic.record_stall();
    }

    fn shut_down(&self) {
        self.ranks.traffic().for_each(|traffic| traffic.stop());
    }
}
