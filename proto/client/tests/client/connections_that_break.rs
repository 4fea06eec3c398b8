//! Failover when a coordinator dies during a call: another coordinator answers if the call is safe to retry; otherwise the
//! error says what happened.

use std::time::Duration;

use helixflow_client::{Client, ClientError, ClientOptions};
use helixflow_env::Env;
use helixflow_env::net::{Connection, Listener, grpc};
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::inference_service_server::{InferenceService, InferenceServiceServer};
use helixflow_proto::v1::{
    ChatRequest, CountTokensResponse, EmbedRequest, EmbedResponse, ExplainRequest, ExplainResponse,
    GenerateRequest, GenerateResponse, ListModelsRequest, ListModelsResponse, RerankRequest, RerankResponse,
    ResumeRequest, StreamEnd, TokenizeRequest, TokenizeResponse,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::transport::Server;
use tonic::{Code, Request, Response, Status};

/// An empty SETTINGS frame, with which every HTTP/2 server begins.
const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
/// GOAWAY without an error: the server has processed no request.
const GOAWAY: [u8; 17] = [0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
/// GOAWAY without an error: the server has processed only the first request.
const GOAWAY_AFTER_FIRST: [u8; 17] = [0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0];
/// GOAWAY with which a graceful shutdown begins: the server may still process any request.
const GOAWAY_SOON: [u8; 17] = [0, 0, 8, 7, 0, 0, 0, 0, 0, 127, 255, 255, 255, 0, 0, 0, 0];
/// A HEADERS frame that ends the first request with `:status: 200` and `grpc-status: 12`, which is `UNIMPLEMENTED`.
const FIRST_ANSWER: &[u8] = b"\0\0\x11\x01\x05\0\0\0\x01\x88\0\x0bgrpc-status\x0212";
const PREFACE: usize = 24;
const FRAME_HEADER: usize = 9;
const HEADERS: u8 = 1;

const END: Event = Event::End(StreamEnd { usage: None });

/// The time limit of a call that gets no answer.
const SHORT: Duration = Duration::from_millis(500);
/// Far longer than any other call here takes.
const LONG: Duration = Duration::from_secs(60);

/// How a server treats its connections.
#[derive(Clone, Copy, Debug)]
enum Failure {
    /// Closes them before it reads anything.
    CloseAtOnce,
    /// Closes them after it has read the request, like a process that dies.
    CloseAfterRequest,
    /// Announces its shutdown.
    GoAway,
    /// Answers the probe that precedes a write, reads the write, sends these frames, and closes the connection.
    AfterProbe(&'static [u8]),
    /// Does not speak HTTP/2.
    WrongProtocol,
    /// Never answers.
    Silence,
}

#[tokio::test]
async fn a_repeatable_call_is_answered_by_another_coordinator() -> anyhow::Result<()> {
    for failure in [Failure::CloseAtOnce, Failure::CloseAfterRequest, Failure::GoAway, Failure::WrongProtocol]
    {
        let client = client(&[start_failing(failure).await?, start_healthy().await?])?;
        let answer = client.tokenize(TokenizeRequest::default()).await?;
        assert_eq!(answer.ids, [7], "{failure:?}");
    }
    Ok(())
}

#[tokio::test]
async fn a_write_that_no_coordinator_has_taken_is_sent_to_another_one() -> anyhow::Result<()> {
    let failures = [
        Failure::CloseAtOnce,
        Failure::CloseAfterRequest,
        Failure::GoAway,
        Failure::AfterProbe(&GOAWAY_AFTER_FIRST),
    ];

    for failure in failures {
        let healthy = start_healthy().await?;
        let client = client(&[start_failing(failure).await?, healthy.clone()])?;

        let error = client.remove_coordinator(1).await.err();
        let Some(ClientError::Call { endpoint, .. }) = &error else { panic!("{failure:?}: {error:?}") };

        assert_eq!(*endpoint, healthy, "{failure:?}: {error:?}");
        assert!(is_from_server(error.as_ref()), "{failure:?}: {error:?}");
    }

    Ok(())
}

#[tokio::test]
async fn a_write_with_an_unknown_outcome_is_left_to_the_caller() -> anyhow::Result<()> {
    for failure in [Failure::AfterProbe(&[]), Failure::AfterProbe(&GOAWAY_SOON)] {
        let error = client(&[start_failing(failure).await?, start_healthy().await?])?
            .remove_coordinator(1)
            .await
            .err();
        let Some(ClientError::Call { attempts: 1, .. }) = &error else { panic!("{failure:?}: {error:?}") };

        let text = error.map(|error| error.to_string()).unwrap_or_default();
        assert!(text.contains("broke before the answer came"), "{failure:?}: {text}");
    }

    Ok(())
}

#[tokio::test]
async fn a_timeout_and_a_wrong_port_are_reported_as_such() -> anyhow::Result<()> {
    let cases = [
        (Failure::Silence, SHORT, "did not answer in time"),
        (Failure::WrongProtocol, LONG, "the address of its gRPC port"),
    ];
    for (failure, timeout, expected) in cases {
        let options = ClientOptions { timeout: Some(timeout) };
        let client = Client::new(&Env::real(), &[start_failing(failure).await?], options)?;
        let error = client.status().await.err();
        let text = error.map(|error| error.to_string()).unwrap_or_default();
        assert!(text.contains(expected), "{failure:?}: {text}");
    }

    Ok(())
}

#[tokio::test]
async fn a_stream_that_ends_before_its_first_event_is_sent_to_another_coordinator() -> anyhow::Result<()> {
    let client = client(&[start(Service { events: Vec::new() }).await?, start_healthy().await?])?;
    let mut stream = client.generate(GenerateRequest::default()).await?;
    assert_eq!(stream.next().await?, Some(END));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_cannot_be_resumed_outlasts_a_stall_but_not_a_hang() -> anyhow::Result<()> {
    for (stall, outlasts) in [(Duration::from_secs(15), true), (Duration::from_hours(1), false)] {
        let client = || start_stalled(stall);
        let errors = [
            ("records", client().await?.records(Default::default()).await.err()),
            ("logs", client().await?.logs(Default::default()).await.err()),
            ("backup", client().await?.backup(|_, _| {}).await.err()),
            ("find_tenant", client().await?.find_tenant(Default::default()).await.err()),
            ("erase_tenant", client().await?.erase_tenant("a").await.err()),
            ("collect_evidence", client().await?.collect_evidence(Default::default()).await.err()),
            ("add_coordinator", client().await?.add_coordinator(String::new(), false).await.err()),
        ];

        for (call, error) in errors {
            assert_eq!(is_from_server(error.as_ref()), outlasts, "{call}, {stall:?}: {error:?}");
        }

        let error = client().await?.status().await.err();
        assert!(!is_from_server(error.as_ref()), "other calls fail over early: {error:?}");
    }

    Ok(())
}

/// Returns the client of a simulated server that is silent for a while before it serves.
async fn start_stalled(stall: Duration) -> anyhow::Result<Client> {
    let env = Env::simulated(1);
    let listener = env.network.bind("127.0.0.1:0".parse()?).await?;
    let address = listener.local_addr().to_string();
    let services = Server::builder().add_service(InferenceServiceServer::new(Service { events: Vec::new() }));
    tokio::spawn(async move {
        tokio::time::sleep(stall).await;
        services.serve_with_incoming(grpc::incoming(listener)).await
    });

    Ok(Client::new(&env, &[address], ClientOptions::default())?)
}

/// The servers here have only the inference service, so they answer the other calls with `UNIMPLEMENTED`.
fn is_from_server(error: Option<&ClientError>) -> bool {
    error.and_then(ClientError::status).is_some_and(|status| status.code() == Code::Unimplemented)
}

fn client(addresses: &[String]) -> Result<Client, ClientError> {
    Client::new(&Env::real(), addresses, ClientOptions { timeout: Some(LONG) })
}

/// Starts a server that fails like this, and returns its address.
async fn start_failing(failure: Failure) -> anyhow::Result<String> {
    let mut listener = listen().await?;
    let address = listener.local_addr().to_string();
    tokio::spawn(async move {
        while let Ok(connection) = listener.accept().await {
            tokio::spawn(serve(connection, failure));
        }
    });

    Ok(address)
}

async fn serve(mut connection: Connection, failure: Failure) -> std::io::Result<()> {
    if matches!(failure, Failure::CloseAtOnce) {
        return Ok(());
    }
    if matches!(failure, Failure::WrongProtocol) {
        connection.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await?;
        return read_all(&mut connection).await;
    }

    connection.write_all(&SETTINGS).await?;
    connection.read_exact(&mut [0; PREFACE]).await?;
    read_request(&mut connection).await?;

    match failure {
        Failure::GoAway => connection.write_all(&GOAWAY).await,
        Failure::AfterProbe(frames) => {
            connection.write_all(FIRST_ANSWER).await?;
            read_request(&mut connection).await?;
            connection.write_all(frames).await?;

            // A socket that is closed with unread bytes resets its connection, and the frames could be lost.
            connection.shutdown().await?;
            read_all(&mut connection).await
        }
        Failure::Silence => read_all(&mut connection).await,
        Failure::CloseAtOnce | Failure::CloseAfterRequest | Failure::WrongProtocol => Ok(()),
    }
}

/// Reads frames until a request begins.
async fn read_request(connection: &mut Connection) -> std::io::Result<()> {
    loop {
        let mut header = [0; FRAME_HEADER];
        connection.read_exact(&mut header).await?;

        let length = u32::from_be_bytes([0, header[0], header[1], header[2]]);
        connection.read_exact(&mut vec![0; length as usize]).await?;
        if header[3] == HEADERS {
            return Ok(());
        }
    }
}

async fn read_all(connection: &mut Connection) -> std::io::Result<()> {
    connection.read_to_end(&mut Vec::new()).await.map(drop)
}

async fn listen() -> anyhow::Result<Listener> {
    Ok(Env::real().network.bind("127.0.0.1:0".parse()?).await?)
}

/// Starts a coordinator that answers, and returns its address.
async fn start_healthy() -> anyhow::Result<String> {
    start(Service { events: vec![END] }).await
}

async fn start(service: Service) -> anyhow::Result<String> {
    let listener = listen().await?;
    let address = listener.local_addr().to_string();
    let services = Server::builder().add_service(InferenceServiceServer::new(service));
    tokio::spawn(services.serve_with_incoming(grpc::incoming(listener)));
    Ok(address)
}

struct Service {
    /// Those of each new stream.
    events: Vec<Event>,
}

#[tonic::async_trait]
impl InferenceService for Service {
    type GenerateStream = tokio_stream::Iter<std::vec::IntoIter<Result<GenerateResponse, Status>>>;
    type ChatStream = Self::GenerateStream;
    type ResumeStream = Self::GenerateStream;

    async fn generate(&self, _: Request<GenerateRequest>) -> Result<Response<Self::GenerateStream>, Status> {
        let messages = self.events.iter().map(|event| Ok(GenerateResponse { event: Some(event.clone()) }));
        Ok(Response::new(tokio_stream::iter(Vec::from_iter(messages))))
    }

    async fn chat(&self, _: Request<ChatRequest>) -> Result<Response<Self::ChatStream>, Status> {
        Err(Status::unimplemented("no test calls it"))
    }

    async fn resume(&self, _: Request<ResumeRequest>) -> Result<Response<Self::GenerateStream>, Status> {
        Err(Status::unimplemented("no test calls it"))
    }

    async fn tokenize(&self, _: Request<TokenizeRequest>) -> Result<Response<TokenizeResponse>, Status> {
        Ok(Response::new(TokenizeResponse { ids: vec![7], ..TokenizeResponse::default() }))
    }

    async fn count_tokens(&self, _: Request<ChatRequest>) -> Result<Response<CountTokensResponse>, Status> {
        Err(Status::unimplemented("no test calls it"))
    }

    async fn list_models(
        &self,
        _: Request<ListModelsRequest>,
    ) -> Result<Response<ListModelsResponse>, Status> {
        Err(Status::unimplemented("no test calls it"))
    }

    async fn explain(&self, _: Request<ExplainRequest>) -> Result<Response<ExplainResponse>, Status> {
        Ok(Response::new(ExplainResponse::default()))
    }

    async fn embed(&self, _: Request<EmbedRequest>) -> Result<Response<EmbedResponse>, Status> {
        Ok(Response::new(EmbedResponse::default()))
    }

    async fn rerank(&self, _: Request<RerankRequest>) -> Result<Response<RerankResponse>, Status> {
        Ok(Response::new(RerankResponse::default()))
    }
}
