//! A fake node: a test sets its behavior and can cut its connections.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use helixflow_env::Env;
use helixflow_env::net::{Connection, grpc};
use helixflow_model::{HEARTBEAT_INTERVAL, Peer};
use helixflow_proto::context::{CallContext, Trust};
use helixflow_proto::error::{EngineFault, Reason, stall_status, status};
use helixflow_proto::hello::HelloLayer;
use helixflow_proto::v1::chat_delta::Kind;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::shard_generate_request::Prompt;
use helixflow_proto::v1::shard_service_server::{ShardService, ShardServiceServer};
use helixflow_proto::v1::{
    ChatDelta, ChoiceEnd, EmbedStart, Embedding, FinishReason, GenerateResponse, Sampling, ShardEmbedRequest,
    ShardEmbedResponse, ShardGenerateRequest, ShardTokenizeRequest, ShardTranscribeRequest,
    ShardTranscribeResponse, StreamEnd, StreamStart, TokenChunk, TokenizeResponse, Transcription, Usage,
};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::transport::Server;
use tonic::transport::server::Connected;
use tonic::{Request, Response, Status};

use super::{TEST_TIMEOUT, context_layer, hello};

/// As a node has it.
const MAX_MESSAGE: usize = 8 << 20;

/// How long a node takes for each token of [`Behavior::AnswerAtPace`].
pub(super) const TOKEN_TIME: Duration = Duration::from_millis(20);

/// The default temperature of the model.
pub(super) const MODEL_TEMPERATURE: f32 = 0.6;

/// How a node answers Generate.
#[derive(Clone, Debug)]
pub(super) enum Behavior {
    /// Streams these tokens and finishes.
    Answer(&'static [&'static str]),
    /// Streams a token for each of these deltas and finishes.
    Deltas(Vec<Kind>),
    /// The same, but the model ends its turn before the limit does.
    CompleteDeltas(Vec<Kind>),
    /// The same as `Answer` after ten seconds.
    AnswerLate(&'static [&'static str]),
    /// The same at the pace of [`TOKEN_TIME`]. The first token of its first answer takes ten times as long.
    AnswerAtPace(&'static [&'static str]),
    /// Refuses with a reason.
    Refuse(Reason),
    /// The same with this message.
    RefuseWith(Reason, &'static str),
    /// Fails with a reason after its first message.
    Fail(Reason),
    /// Streams a token, and then reports that its engine has stalled.
    EngineStalls,
    /// Streams a new token, and then reports this of its engine.
    EngineFails(EngineFault),
    /// Crashes in that way on a text with the word `poison`, and answers any other.
    CrashOnPoison,
    /// Fails with a transport error of this text.
    TransportError(&'static str),
    /// Ends the stream before its first message.
    EndAtOnce,
    /// Streams these tokens and ends without the last message.
    BreakOffAfter(&'static [&'static str]),
    /// The same after one new token.
    BreakOffEachToken,
    /// Streams these tokens, and then only heartbeats.
    StallAfter(&'static [&'static str]),
    /// Streams these tokens, and then not even heartbeats.
    FreezeAfter(&'static [&'static str]),
    /// Streams tokens of this many bytes for as long as they are read.
    StreamForever(usize),
    /// Never answers.
    Hang,
}

/// The source of every malformed call.
pub(super) const MALFORMED_SOURCE: &str = "<f>{";

/// A node that serves until it crashes.
pub(super) struct FakeNode {
    pub(super) address: String,
    activity: Arc<Activity>,
    cut: CancellationToken,
}

/// What the node has received and done.
struct Activity {
    behavior: Mutex<Behavior>,
    requests: Mutex<Vec<(ShardGenerateRequest, CallContext)>>,
    embedded: Mutex<Vec<ShardEmbedRequest>>,
    is_attached: Mutex<bool>,
    /// Requests in flight.
    running: watch::Sender<usize>,
    /// Events generated.
    generated: Mutex<usize>,
}

impl FakeNode {
    pub(super) async fn start(env: &Env, behavior: Behavior) -> Self {
        let port = env.network.bind(([127, 0, 0, 1], 0).into()).await.expect("a port");
        let address = port.local_addr().to_string();
        let activity = Arc::new(Activity {
            behavior: Mutex::new(behavior),
            requests: Mutex::default(),
            embedded: Mutex::default(),
            is_attached: Mutex::default(),
            running: watch::channel(0).0,
            generated: Mutex::default(),
        });

        let cut = CancellationToken::new();
        let wire = cut.clone();
        let connections = grpc::incoming(port).map(move |connection| {
            connection.map(|inner| Wire {
                inner,
                cut: wire.clone(),
                cutting: Box::pin(wire.clone().cancelled_owned()),
            })
        });

        let server = Server::builder()
            .layer(HelloLayer::new(hello()))
            .layer(context_layer(Trust::Members))
            .add_service(
                ShardServiceServer::new(Service(Arc::clone(&activity)))
                    .max_decoding_message_size(MAX_MESSAGE),
            )
            .serve_with_incoming_shutdown(connections, cut.clone().cancelled_owned());
        tokio::spawn(server);
        Self { address, activity, cut }
    }

    /// Changes how it answers further requests.
    pub(super) fn set_behavior(&self, behavior: Behavior) {
        *self.activity.behavior.lock() = behavior;
    }

    /// Cuts every connection, as a crashed process does.
    pub(super) fn crash(&self) {
        self.cut.cancel();
    }

    /// Returns the number of texts of each request for embeddings.
    pub(super) fn embedded(&self) -> Vec<usize> {
        self.activity.embedded.lock().iter().map(|request| request.texts.len()).collect()
    }

    pub(super) fn last_embedded(&self) -> ShardEmbedRequest {
        self.activity.embedded.lock().last().cloned().expect("a request for embeddings")
    }

    /// Lets it report an attached engine.
    pub(super) fn attach_engine(&self) {
        *self.activity.is_attached.lock() = true;
    }

    pub(super) fn request_count(&self) -> usize {
        self.activity.requests.lock().len()
    }

    pub(super) fn requests(&self) -> Vec<(ShardGenerateRequest, CallContext)> {
        self.activity.requests.lock().clone()
    }

    pub(super) fn generated_tokens(&self) -> usize {
        *self.activity.generated.lock()
    }

    pub(super) fn running(&self) -> usize {
        *self.activity.running.borrow()
    }

    /// Waits until this many requests are in flight.
    pub(super) async fn wait_for_running(&self, expected: usize) {
        let mut running = self.activity.running.subscribe();
        let wait = running.wait_for(|running| *running == expected);
        let _ = timeout(TEST_TIMEOUT, wait)
            .await
            .unwrap_or_else(|_| panic!("never {expected} requests in flight"));
    }
}

/// An adapter that the node ignores.
pub(super) const IGNORED_ADAPTER: &str = "ignored";

struct Service(Arc<Activity>);

fn engine_error(fault: EngineFault) -> Status {
    fault.mark(status(Reason::NoReplica, "the engine has failed"))
}

impl Service {
    fn behavior(&self, is_poison: bool, is_suspect: bool) -> Behavior {
        match self.0.behavior.lock().clone() {
            Behavior::CrashOnPoison if !is_poison => Behavior::Answer(&["a"]),
            Behavior::CrashOnPoison if is_suspect => Behavior::EngineFails(EngineFault::CrashOnProbation),
            Behavior::CrashOnPoison => Behavior::EngineFails(EngineFault::Crash),
            other => other,
        }
    }

    fn start(&self, request: &ShardGenerateRequest, context: &CallContext, is_typed: bool) -> StreamStart {
        let adapter = request.adapter.as_ref().filter(|adapter| adapter.name != IGNORED_ADAPTER);
        StreamStart {
            stream_id: request.stream_id.clone(),
            render_time_unix_ms: request.render_time_unix_ms,
            request_id: context.request_id.to_string(),
            seed: request.seed,
            default_sampling: self.default_sampling(request),
            model: adapter.map_or("m", |adapter| &adapter.name).to_owned(),
            adapter_sha256: adapter.map(|adapter| adapter.sha256.clone()).unwrap_or_default(),
            model_version: "1".to_owned(),
            numerics_class: match request.numerics_class.as_str() {
                "" => "cpu-1".to_owned(),
                class => class.to_owned(),
            },
            is_parsed_by_node: is_typed,
            is_attached: *self.0.is_attached.lock(),
            ..Default::default()
        }
    }

    fn default_sampling(&self, request: &ShardGenerateRequest) -> Option<Sampling> {
        let is_unset = request.unset_sampling.is_some_and(|unset| unset.temperature);
        (is_unset && request.generated.is_empty())
            .then(|| Sampling { temperature: Some(MODEL_TEMPERATURE), ..Default::default() })
    }
}

/// Counts a request in flight until it is dropped.
struct RunningRequest(Arc<Activity>);

impl RunningRequest {
    fn begin(activity: &Arc<Activity>) -> Self {
        activity.running.send_modify(|running| *running += 1);
        Self(Arc::clone(activity))
    }
}

impl Drop for RunningRequest {
    fn drop(&mut self) {
        self.0.running.send_modify(|running| *running -= 1);
    }
}

type Embeddings = BoxStream<'static, Result<ShardEmbedResponse, Status>>;
type Messages = BoxStream<'static, Result<GenerateResponse, Status>>;

#[tonic::async_trait]
impl ShardService for Service {
    type GenerateStream = Messages;
    type EmbedStream = Embeddings;
    type TranscribeStream = BoxStream<'static, Result<ShardTranscribeResponse, Status>>;

    async fn generate(&self, request: Request<ShardGenerateRequest>) -> Result<Response<Messages>, Status> {
        let running = RunningRequest::begin(&self.0);
        let context = CallContext::of(&request)?.clone();
        let is_typed = matches!(request.get_ref().prompt, Some(Prompt::ChatInput(_)));
        let start = Event::Start(self.start(request.get_ref(), &context, is_typed));
        let request = request.into_inner();
        let received = request.generated.first().map_or(0, |tokens| tokens.ids.len());
        let is_poison = match &request.prompt {
            Some(Prompt::Text(text)) => text.contains("poison"),
            Some(Prompt::ChatInput(chat)) => chat.messages.iter().any(|turn| turn.content.contains("poison")),
            _ => false,
        };
        let behavior = self.behavior(is_poison, request.is_suspect);

        let is_first = {
            let mut requests = self.0.requests.lock();
            requests.push((request, context));
            requests.len() == 1
        };

        let tokens = |texts| stream::iter(tokens(texts, received, is_typed)).map(Some);
        let started = |texts| stream::iter([Some(start)]).chain(tokens(texts));
        let events: BoxStream<'static, Option<Event>> = match behavior {
            Behavior::Hang => std::future::pending().await,
            Behavior::Refuse(reason) => return Err(refusal(reason)),
            Behavior::RefuseWith(reason, message) => return Err(status(reason, message)),
            Behavior::Fail(reason) => return Ok(fail_after(started(&[]), refusal(reason))),
            Behavior::EngineStalls => {
                return Ok(fail_after(started(&["a"]), stall_status(Reason::NoReplica, "stalled")));
            }
            Behavior::EngineFails(fault) => {
                return Ok(fail_after(started(&["a"; 200]).take(2), engine_error(fault)));
            }
            Behavior::CrashOnPoison => unreachable!("it depends on the request"),
            Behavior::TransportError(text) => return Err(Status::unknown(text)),
            Behavior::EndAtOnce => stream::empty().boxed(),
            Behavior::Answer(texts) => started(texts).chain(stream::iter(last_events()).map(Some)).boxed(),
            Behavior::Deltas(kinds) => started(&[]).chain(deltas(kinds, FinishReason::Length)).boxed(),
            Behavior::CompleteDeltas(kinds) => {
                started(&[]).chain(deltas(kinds, FinishReason::EndOfSequence)).boxed()
            }
            Behavior::AnswerLate(texts) => {
                tokio::time::sleep(Duration::from_secs(10)).await;
                started(texts).chain(stream::iter(last_events()).map(Some)).boxed()
            }
            Behavior::AnswerAtPace(texts) => {
                let prefill = if is_first { TOKEN_TIME * 9 } else { Duration::ZERO };
                let paced = tokens(texts).enumerate().then(move |(index, token)| async move {
                    tokio::time::sleep(if index == 0 { prefill + TOKEN_TIME } else { TOKEN_TIME }).await;
                    token
                });
                started(&[]).chain(paced).chain(stream::iter(last_events()).map(Some)).boxed()
            }
            Behavior::BreakOffAfter(texts) => started(texts).boxed(),
            Behavior::BreakOffEachToken => started(&["a"; 200]).take(2).boxed(),
            Behavior::FreezeAfter(texts) => started(texts).chain(stream::pending()).boxed(),
            Behavior::StallAfter(texts) => {
                let beats = stream::unfold((), |()| async {
                    tokio::time::sleep(HEARTBEAT_INTERVAL).await;
                    Some((None, ()))
                });
                started(texts).chain(beats).boxed()
            }
            Behavior::StreamForever(bytes) => {
                let tokens = (0..)
                    .map(move |index| Some(token(index, index as usize * bytes, &"x".repeat(bytes), None)));
                started(&[]).chain(stream::iter(tokens)).boxed()
            }
        };

        let messages = events.map(move |event| {
            *running.0.generated.lock() += 1;
            Ok(GenerateResponse { event })
        });
        Ok(Response::new(messages.boxed()))
    }

    async fn update_handover(
        &self,
        _: Request<helixflow_proto::v1::UpdateHandoverRequest>,
    ) -> Result<Response<helixflow_proto::v1::UpdateHandoverResponse>, Status> {
        Err(Status::unimplemented("its replicas cannot be warmed up"))
    }

    async fn tokenize(
        &self,
        request: Request<ShardTokenizeRequest>,
    ) -> Result<Response<TokenizeResponse>, Status> {
        let ids = request.into_inner().text.bytes().map(u32::from).collect();
        Ok(Response::new(TokenizeResponse {
            ids,
            model: "m".to_owned(),
            model_version: "1".to_owned(),
            ..Default::default()
        }))
    }

    /// Hears the audio's bytes as text, one each second. With [`Behavior::BreakOffAfter`], the stream ends before the text.
    async fn transcribe(
        &self,
        request: Request<ShardTranscribeRequest>,
    ) -> Result<Response<Self::TranscribeStream>, Status> {
        let text = String::from_utf8_lossy(&request.get_ref().audio).into_owned();
        let transcription = Some(Transcription { seconds: text.len() as f64, text, ..Default::default() });
        let count = if matches!(*self.0.behavior.lock(), Behavior::BreakOffAfter(_)) { 2 } else { 3 };
        let messages = [None, None, transcription]
            .map(|transcription| ShardTranscribeResponse { transcription, ..Default::default() });
        Ok(Response::new(stream::iter(messages).take(count).map(Ok).boxed()))
    }

    /// Gives each text its length as the embedding. With [`Behavior::BreakOffAfter`], the stream ends after the first.
    async fn embed(&self, request: Request<ShardEmbedRequest>) -> Result<Response<Embeddings>, Status> {
        let texts = request.get_ref().texts.clone();
        let behavior =
            self.behavior(texts.iter().any(|text| text.contains("poison")), request.get_ref().is_suspect);
        self.0.embedded.lock().push(request.into_inner());

        let count = match behavior {
            Behavior::EngineFails(fault) => return Err(engine_error(fault)),
            Behavior::Refuse(reason) => return Err(status(reason, reason.as_str())),
            Behavior::BreakOffAfter(_) => 1,
            _ => texts.len(),
        };

        let start = EmbedStart {
            has_unknown_tokens: false,
            model: "m".to_owned(),
            model_version: "1".to_owned(),
            prompt_tokens: texts.iter().map(|text| text.len() as u32).sum(),
        };

        let start = ShardEmbedResponse { start: Some(start), ..Default::default() };
        let embedding = |text: String| ShardEmbedResponse {
            embeddings: vec![Embedding { values: vec![text.len() as f32] }],
            ..Default::default()
        };
        let embeddings = stream::iter(texts).take(count).map(embedding);
        Ok(Response::new(stream::iter([start]).chain(embeddings).map(Ok).boxed()))
    }
}

fn fail_after(
    events: impl Stream<Item = Option<Event>> + Send + 'static,
    error: Status,
) -> Response<Messages> {
    let error = async move {
        tokio::time::sleep(TOKEN_TIME).await;
        Err(error)
    };
    Response::new(events.map(|event| Ok(GenerateResponse { event })).chain(stream::once(error)).boxed())
}

/// Returns a token for each text, without those that the client has received.
fn tokens(texts: &'static [&'static str], received: usize, is_typed: bool) -> impl Iterator<Item = Event> {
    let offset = |index: usize| texts[..index].iter().map(|text| text.len()).sum();
    texts.iter().enumerate().skip(received).map(move |(index, text)| {
        token(index as u32, offset(index), text, is_typed.then(|| Kind::Text((*text).to_owned())))
    })
}

fn token(index: u32, text_offset: usize, text: &str, kind: Option<Kind>) -> Event {
    let delta = |kind| match kind {
        Kind::MalformedCall(_) => ChatDelta::malformed_call(MALFORMED_SOURCE.to_owned()),
        kind => kind.into(),
    };

    let deltas = Vec::from_iter(kind.map(delta));
    let token_ids = vec![index];
    let text_offset = text_offset as u64;
    Event::Chunk(TokenChunk {
        index,
        text_offset,
        text: text.to_owned(),
        token_ids,
        deltas,
        ..Default::default()
    })
}

fn refusal(reason: Reason) -> Status {
    status(reason, format!("{} for the test", reason.as_str()))
}

fn last_events() -> [Event; 2] {
    events_for(FinishReason::Length)
}

fn deltas(kinds: Vec<Kind>, reason: FinishReason) -> BoxStream<'static, Option<Event>> {
    let chunks = (0..).zip(kinds).map(|(index, kind)| token(index, 0, "", Some(kind)));
    stream::iter(chunks.chain(events_for(reason))).map(Some).boxed()
}

fn events_for(reason: FinishReason) -> [Event; 2] {
    let usage = Usage { prompt_tokens: 5, generated_tokens: 2, ..Default::default() };
    [
        Event::ChoiceEnd(ChoiceEnd { reason: reason.into(), ..Default::default() }),
        Event::End(StreamEnd { usage: Some(usage) }),
    ]
}

/// A connection that a test can cut.
struct Wire {
    inner: Connection,
    cut: CancellationToken,
    /// Wakes a reader that waits.
    cutting: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl Wire {
    fn intact(&self) -> io::Result<()> {
        if self.cut.is_cancelled() { Err(io::ErrorKind::ConnectionReset.into()) } else { Ok(()) }
    }
}

impl AsyncRead for Wire {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.cutting.as_mut().poll(cx).is_ready() {
            return Poll::Ready(self.intact());
        }
        Pin::new(&mut self.inner).poll_read(cx, buf)
    }
}

impl AsyncWrite for Wire {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.intact()?;
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.intact()?;
        Pin::new(&mut self.inner).poll_flush(cx)
    }
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }
}

impl Connected for Wire {
    type ConnectInfo = Peer;
    fn connect_info(&self) -> Peer {
        self.inner.connect_info()
    }
}
