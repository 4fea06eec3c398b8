//! Request dispatch: admits a validated request, and sends it to a replica that accepts it.
//!
//! ```text
//! admit               the checks before any work, and the records of refusals
//! model_name          resolves an id or an alias to a model
//! client_request      a request to generate, as all its replicas get it
//! hedging             picks a replica from the snapshot and calls its node, with retries and hedged requests
//! attempts            the retry budget of a request
//! conversations       the last requests of recent conversations, for handovers
//! crash_memory        the requests that may crash engines
//! semantic_cache      answers a request with the cached answer to a similar one
//! embeddings, rerank  have texts embedded, or documents scored, by a replica
//! transcription       has speech converted to text by a replica
//! working_replica     a replica that works on one of these three
//! ```

mod admit;
pub(crate) mod attempts;
pub(crate) mod client_request;
pub(crate) mod conversations;
pub(crate) mod crash_memory;
pub(crate) mod embeddings;
pub(crate) mod gaps;
pub(crate) mod hedging;
pub(crate) mod model_name;
pub(crate) mod prompt_cache;
pub(crate) mod rerank;
pub(crate) mod semantic_cache;
mod transcript;
mod transcription;
mod working_replica;

use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use helixflow_model::{CoordinatorId, FairLimit, Region, TenantId};
use helixflow_proto::context::CallContext;
use helixflow_proto::convert::BYTES_PER_TOKEN;
use helixflow_proto::v1::{ChatInput, ShardTokenizeRequest, TokenizeResponse};
use helixflow_records::Recorder;
use prost::Message;
use tokio::sync::futures::Notified;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use self::attempts::BatchLine;
use self::conversations::RecentConversations;
use self::crash_memory::CrashMemory;
use self::hedging::{Call, HedgedCall};
use self::semantic_cache::GatewayCache;
use crate::accounting::cost::RequestCost;
use crate::accounting::meter::Meter;
use crate::accounting::request_log::RequestLog;
use crate::accounting::traffic_log::TrafficLog;
use crate::accounting::usage::{RequestUsage, usage_id};
use crate::admission::active::ActiveRequests;
use crate::admission::decompression::Decompressor;
use crate::admission::quotas::{Arrival, Quotas};
use crate::admission::ticket::{MEMORY_BUDGET, Ticket};
use crate::admission::wake::WakeQueue;
use crate::nodes::catch_up::CatchUp;
use crate::nodes::prefixes::Prefixes;
use crate::nodes::refusal::lost;
use crate::nodes::snapshot::CurrentSnapshot;
use crate::nodes::upstream::MAX_STREAMS;
use crate::request::error::RequestError;
use crate::request::images::ImageLoader;
use crate::request::target::Target;

/// The time after its start in which a coordinator lets requests wait for the first reports: nodes reconnect within three seconds.
const WARM_UP: Duration = Duration::from_secs(5);

/// Sends requests to replicas. Clones share everything but the thread.
#[derive(Clone)]
pub(crate) struct Dispatch {
    pub(crate) current: Arc<CurrentSnapshot>,
    catch_up: Arc<CatchUp>,
    /// The end of the warm-up, in which nodes may not have reported yet.
    warm_until: Instant,
    pub(crate) region: Region,
    pub(crate) random: Arc<dyn helixflow_env::Randomness>,
    pub(crate) active: ActiveRequests,
    requests: FairLimit<TenantId>,
    pub(crate) memory: FairLimit<TenantId>,
    pub(crate) decompressor: Arc<Decompressor>,
    pub(crate) log: Arc<RequestLog>,
    /// Which replicas probably have the beginning of a prompt in their caches.
    pub(crate) prefixes: Arc<Prefixes>,
    pub(crate) conversations: Arc<RecentConversations>,
    pub(crate) traffic: Option<Arc<TrafficLog>>,
    pub(crate) quotas: Arc<Quotas>,
    pub(crate) crashes: Arc<CrashMemory>,
    pub(crate) recorder: Recorder,
    /// Set for a line of a batch, which is no demand for autoscaling and gets no fallback.
    pub(crate) batch_line: Option<BatchLine>,
    pub(crate) cache: Option<Arc<GatewayCache>>,
    pub(crate) images: Arc<ImageLoader>,
    /// The longest wait of a request for its first token.
    pub(crate) queue_timeout: Option<Duration>,
    pub(crate) wake_queue: Arc<WakeQueue>,
    pub(crate) stop: CancellationToken,
    /// The thread of the gateway that it runs on.
    pub(crate) thread: usize,
}

impl Dispatch {
    /// Each request takes a place in `active`. New ones are refused once `stop` is cancelled.
    pub(crate) fn new(
        current: Arc<CurrentSnapshot>,
        catch_up: CatchUp,
        active: ActiveRequests,
        region: Region,
        random: Arc<dyn helixflow_env::Randomness>,
        quotas: Arc<Quotas>,
        crashes: CrashMemory,
        recorder: Recorder,
        stop: CancellationToken,
    ) -> Self {
        Self {
            current,
            catch_up: Arc::new(catch_up),
            warm_until: Instant::now() + WARM_UP,
            region,
            random,
            active,
            requests: FairLimit::new(MAX_STREAMS),
            memory: FairLimit::new(MEMORY_BUDGET),
            decompressor: Arc::default(),
            log: Arc::default(),
            prefixes: Arc::default(),
            conversations: RecentConversations::new(CoordinatorId(0), Duration::ZERO),
            traffic: None,
            quotas,
            crashes: Arc::new(crashes),
            recorder,
            cache: None,
            batch_line: None,
            images: Arc::default(),
            queue_timeout: None,
            wake_queue: Arc::default(),
            stop,
            thread: 0,
        }
    }

    /// Returns one for another thread of the gateway.
    pub(crate) fn on_thread(&self, thread: usize) -> Self {
        Self { thread, ..self.clone() }
    }

    /// Begins the record of a request, if it gets one. A batch needs that of each line to count its tokens.
    pub(crate) fn begin_usage(
        &self,
        id: impl FnOnce() -> String,
        operation: &str,
        context: &CallContext,
        model: &str,
        cost: &RequestCost,
    ) -> Option<RequestUsage> {
        let deferred = self.batch_line.as_ref().map(|line| line.usage.clone());
        (self.recorder.records_usage() || deferred.is_some()).then(|| {
            RequestUsage::begin(
                &self.recorder,
                id(),
                operation,
                context,
                model,
                &self.current.load().state,
                cost.clone(),
            )
            .deferred_to(deferred)
        })
    }

    /// Begins to measure a request that is not a stream. `salt` tells its record from that of an equal request.
    pub(crate) fn begin_call_meter(
        &self,
        operation: &'static str,
        target: &Target,
        message: &impl Message,
        ticket: &Ticket,
        salt: u64,
        cost: &RequestCost,
    ) -> Meter {
        let snapshot = self.current.load();
        let context = &ticket.context;
        ticket.begin_record();
        let id = || usage_id(context, target, message, salt);
        let usage = self.begin_usage(id, operation, context, target.name().as_str(), cost);
        Meter::begin(operation, snapshot.label(Some(&target.model)), usage)
    }

    /// Tokenizes on a replica of the model.
    pub(crate) async fn tokenize(
        &self,
        target: &Target,
        request: &ShardTokenizeRequest,
        ticket: &Ticket,
    ) -> Result<TokenizeResponse, RequestError> {
        let _permits = self.permit(ticket, target, Arrival::New, request).await?;
        let context = &ticket.context;
        let tokens = request
            .chat_input
            .as_ref()
            .map_or_else(|| text_tokens(&request.text), ChatInput::estimated_tokens);

        // Tokenizing takes no slot in a batch, so it does not count as a request in flight.
        let call = |Call { snapshot, candidate, channel, .. }: Call<'_>| {
            let fence = Some(candidate.fence.into());
            let incarnation = snapshot.incarnation();
            let chat_settings = snapshot.chat_settings(candidate);
            let weights = snapshot.weights(candidate);
            let own =
                ShardTokenizeRequest { fence, incarnation, weights, chat_settings, ..Default::default() };
            let node = candidate.node;
            async move {
                let mut reply = channel.call([request, &own], context).await?;
                let answer = reply.try_next().await?.ok_or_else(|| lost(node))?;
                while reply.try_next().await?.is_some() {}
                Ok(answer)
            }
        };
        HedgedCall::new(self, target, context, None, tokens, call).run().await
    }

    /// Waits for the next snapshot; returns false once this coordinator is warm.
    pub(crate) async fn wait_for_reports(&self, replaced: Notified<'_>, context: &CallContext) -> bool {
        let until = context.deadline.map_or(self.warm_until, |deadline| deadline.min(self.warm_until));
        let next = self.stop.run_until_cancelled(timeout_at(until, replaced));
        Instant::now() < until && matches!(next.await, Some(Ok(())))
    }
}

pub(crate) fn text_tokens(text: &str) -> u32 {
    u32::try_from(text.len() / BYTES_PER_TOKEN).unwrap_or(u32::MAX)
}
