//! A noisy neighbour: a tenant without quotas that calls every route for clients at the highest priority.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use futures::TryStreamExt;
use helixflow_client::{Client, ClientOptions};
use helixflow_env::Env;
use helixflow_env::cluster_file::ProcessRecord;
use helixflow_env::net::grpc::{ChannelOptions, dial};
use helixflow_model::RequestId;
use helixflow_proto::context::{CallContext, Priority, RESUMES, attach};
use helixflow_proto::error::Reason;
use helixflow_proto::inference::grpc_inference_service_client::GrpcInferenceServiceClient;
use helixflow_proto::inference::model_infer_request::InferInputTensor;
use helixflow_proto::inference::{InferTensorContents, ModelInferRequest};
use helixflow_proto::v1::generate_request::Prompt;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::inference_service_client::InferenceServiceClient;
use helixflow_proto::v1::{
    self, GenerateRequest, GenerateResponse, ReceivedChoice, ResumeRequest, resume_request,
};
use http::header::CONTENT_TYPE;
use http_body_util::BodyExt;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tonic::body::Body;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};
use tower::ServiceExt;

use super::faults::CALL_TIMEOUT;
use crate::ChaosError;
use crate::experiment::FLOOD_TENANT;

/// The pause of a client between two calls. Without it, the flood would measure this machine's CPU.
const PAUSE: Duration = Duration::from_millis(500);
/// Long enough to hold a batch slot for many requests of other tenants.
const TOKENS: u32 = 256;

/// A route for clients.
#[derive(Clone, Copy)]
enum Route {
    Generate,
    Chat,
    Resume,
    Tokenize,
    Embed,
    Rerank,
    Explain,
    OpenInference,
    Http(&'static str),
}

/// Clients take these in turn. Resumed streams have their own room in a queue, so they need as many clients as new ones.
const ROUTES: [Route; 24] = [
    Route::Generate,
    Route::Chat,
    Route::OpenInference,
    Route::Http("/v1/completions"),
    Route::Http("/v1/chat/completions"),
    Route::Http("/v1/messages"),
    Route::Http("/v1/responses"),
    Route::Resume,
    Route::Resume,
    Route::Resume,
    Route::Resume,
    Route::Resume,
    Route::Resume,
    Route::Resume,
    Route::Resume,
    Route::Tokenize,
    Route::Embed,
    Route::Rerank,
    Route::Explain,
    Route::Http("/v1/messages/count_tokens"),
    Route::Http("/tokenize"),
    Route::Http("/v1/embeddings"),
    Route::Http("/v1/rerank"),
    Route::Http("/v1/audio/transcriptions"),
];

/// Running clients, which end when this is dropped.
#[derive(Debug)]
pub(super) struct Flood {
    _clients: JoinSet<()>,
}

impl Flood {
    /// Creates the tenant and starts its clients. `refusals` counts the calls that find a queue full.
    pub(super) async fn start(
        env: &Env,
        coordinators: &[ProcessRecord],
        clients: u16,
        refusals: &Arc<AtomicUsize>,
    ) -> Result<Self, ChaosError> {
        let failed = |error: &dyn std::error::Error| {
            ChaosError::Experiment(format!("the flood cannot start: {error}"))
        };

        let endpoints: Vec<String> = coordinators.iter().map(|process| process.grpc.clone()).collect();
        let options = ClientOptions { timeout: Some(CALL_TIMEOUT) };
        let operator = Client::new(env, &endpoints, options)?;
        let secret = format!("{:016x}{:016x}", env.random.next_u64(), env.random.next_u64());
        let mut session = operator.open_session().await?;
        session.put_tenant(FLOOD_TENANT, FLOOD_TENANT, None).await?;
        session.put_key(&format!("{:016x}", env.random.next_u64()), FLOOD_TENANT, &secret, None).await?;

        let model = operator.models().await?.pop_first().unwrap_or_default();
        let connect = |address: &str| {
            dial(&env.network, address, &ChannelOptions::default()).map_err(|error| failed(&error))
        };

        let mut callers = Vec::new();
        for ProcessRecord { grpc, api, .. } in coordinators {
            // After a confirmed read, the coordinator knows the key.
            Client::new(env, std::slice::from_ref(grpc), options)?.tenant(FLOOD_TENANT).await?;

            let mut caller = Caller {
                grpc: connect(grpc)?,
                api: api.as_deref().map(connect).transpose()?,
                bearer: format!("Bearer {secret}").parse().map_err(|error| failed(&error))?,
                model: model.clone(),
                resume: ResumeRequest::default(),
            };
            caller.resume = caller.begin_stream().await.map_err(|error| failed(&error))?;
            callers.push(Arc::new(caller));
        }

        let mut tasks = JoinSet::new();
        let callers = callers.iter().flat_map(|caller| ROUTES.map(|route| (caller, route))).cycle();
        for (number, (caller, route)) in (0..clients).zip(callers) {
            tasks.spawn(Arc::clone(caller).run(route, number, Arc::clone(refusals)));
        }

        Ok(Self { _clients: tasks })
    }
}

/// Calls one coordinator.
struct Caller {
    grpc: Channel,
    api: Option<Channel>,
    bearer: AsciiMetadataValue,
    model: String,
    /// Replayed by all clients of the route `Resume`.
    resume: ResumeRequest,
}

impl Caller {
    async fn run(self: Arc<Self>, route: Route, client: u16, refusals: Arc<AtomicUsize>) {
        for call in 0_u64.. {
            // Its start is new, so that no cache has the prompt.
            let text = format!("{client} {call}: write a long story about a lighthouse keeper and the sea.");
            let is_refused = match route {
                Route::Http(path) => self.post(path, &text).await.is_some_and(|body| is_queue_full(&body)),
                _ => Box::pin(self.call(route, text))
                    .await
                    .is_err_and(|status| Reason::of(&status).is_some_and(|reason| is_queue_full(&reason))),
            };
            refusals.fetch_add(usize::from(is_refused), Relaxed);
            sleep(PAUSE).await;
        }
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let context = CallContext { priority: Priority::High, ..CallContext::new(RequestId::from_random(0)) };
        attach(&context, request.metadata_mut());
        request.metadata_mut().insert("authorization", self.bearer.clone());
        request.metadata_mut().insert(RESUMES, AsciiMetadataValue::from(1));
        request
    }

    fn generation(&self, text: String) -> GenerateRequest {
        let sampling =
            v1::Sampling { min_tokens: Some(TOKENS), max_tokens: Some(TOKENS), ..Default::default() };
        GenerateRequest {
            model: self.model.clone(),
            prompt: Some(Prompt::Text(text)),
            sampling: Some(sampling),
            ..Default::default()
        }
    }

    /// Returns the request that resumes a stream after its first chunk.
    async fn begin_stream(&self) -> Result<ResumeRequest, Status> {
        let request = self.generation("Once upon a time".to_owned());
        let mut client = InferenceServiceClient::new(self.grpc.clone());
        let mut stream = client.generate(self.request(request.clone())).await?.into_inner();
        let mut start = None;
        while let Some(GenerateResponse { event }) = stream.message().await? {
            match event {
                Some(Event::Start(first)) => start = Some(first),
                Some(Event::Chunk(v1::TokenChunk { token_ids, tag, text, .. })) => {
                    let choices = vec![ReceivedChoice {
                        token_ids,
                        tag,
                        text_bytes: text.len() as u64,
                        has_ended: None,
                    }];

                    return Ok(ResumeRequest {
                        request: Some(resume_request::Request::Generate(request)),
                        start,
                        choices,
                    });
                }
                _ => {}
            }
        }

        Err(Status::unknown("a stream has no token"))
    }

    async fn call(&self, route: Route, text: String) -> Result<(), Status> {
        let mut client = InferenceServiceClient::new(self.grpc.clone());
        let model = self.model.clone();
        match route {
            Route::Generate => drain(client.generate(self.request(self.generation(text))).await?).await,
            Route::Chat => {
                let messages = vec![v1::ChatMessage { role: "user".to_owned(), content: text }];
                let sampling = self.generation(String::new()).sampling;
                drain(
                    client
                        .chat(self.request(v1::ChatRequest {
                            model,
                            messages,
                            sampling,
                            ..Default::default()
                        }))
                        .await?,
                )
                .await
            }
            Route::Resume => drain(client.resume(self.request(self.resume.clone())).await?).await,
            Route::Tokenize => client
                .tokenize(self.request(v1::TokenizeRequest { model, text, ..Default::default() }))
                .await
                .map(drop),
            Route::Embed => client
                .embed(self.request(v1::EmbedRequest { model, texts: vec![text], ..Default::default() }))
                .await
                .map(drop),
            Route::Rerank => {
                let request = v1::RerankRequest {
                    model,
                    query: text.clone(),
                    documents: vec![text],
                    ..Default::default()
                };
                client.rerank(self.request(request)).await.map(drop)
            }
            Route::Explain => {
                client.explain(self.request(v1::ExplainRequest { request_id: text })).await.map(drop)
            }
            Route::OpenInference => {
                let contents = Some(InferTensorContents {
                    bytes_contents: vec![text.into_bytes()],
                    ..Default::default()
                });

                let name = "text_input".to_owned();
                let datatype = "BYTES".to_owned();
                let inputs =
                    vec![InferInputTensor { name, datatype, shape: vec![1], contents, ..Default::default() }];
                let request =
                    self.request(ModelInferRequest { model_name: model, inputs, ..Default::default() });
                GrpcInferenceServiceClient::new(self.grpc.clone()).model_infer(request).await.map(drop)
            }
            Route::Http(_) => Ok(()),
        }
    }

    /// Returns the body of the response. Each route ignores the fields of the others.
    async fn post(&self, path: &str, text: &str) -> Option<String> {
        let mut body = json!({ "model": self.model, "max_tokens": TOKENS });
        match path {
            "/v1/completions" | "/tokenize" => body["prompt"] = json!(text),
            "/v1/responses" | "/v1/embeddings" => body["input"] = json!(text),
            "/v1/rerank" => {
                body["query"] = json!(text);
                body["documents"] = json!([text]);
            }
            _ => body["messages"] = json!([{ "role": "user", "content": text }]),
        }

        let mut request = http::Request::post(path).body(Body::new(body.to_string())).ok()?;
        *request.headers_mut() = self.request(()).into_parts().0.into_headers();
        request.headers_mut().insert(CONTENT_TYPE, http::HeaderValue::from_static("application/json"));
        let body = self.api.clone()?.oneshot(request).await.ok()?.collect().await.ok()?;
        Some(String::from_utf8_lossy(&body.to_bytes()).into_owned())
    }
}

async fn drain(response: Response<Streaming<GenerateResponse>>) -> Result<(), Status> {
    response.into_inner().try_for_each(async |_| Ok(())).await
}

fn is_queue_full(text: &str) -> bool {
    text.contains(<&str>::from(Reason::QueueFull))
}
