//! Tenant isolation: no call evades a tenant's limits, and no tenant sees the requests of another.

use anyhow::{Context, Result};
use helixflow_env::Env;
use helixflow_env::net::grpc::{ChannelOptions, dial};
use helixflow_proto::context::RESUMES;
use helixflow_proto::v1::generate_request::Prompt;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::inference_service_client::InferenceServiceClient;
use helixflow_proto::v1::resume_request::Request as Begun;
use helixflow_proto::v1::{
    ExplainRequest, GenerateRequest, ReceivedChoice, ResumeRequest, Sampling, TokenizeRequest,
};
use helixflow_tests::cluster::{TINY_MODEL, TestCluster};
use helixflow_tests::http::exchange;
use helixflow_tests::program::stdout_of;
use serde_json::json;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

const SMALL: [&str; 6] = ["--coordinators", "1", "--nodes", "1", "--threads", "1"];

struct Tenant {
    key: String,
    grpc: InferenceServiceClient<Channel>,
    api: String,
}

impl Tenant {
    fn create(cluster: &TestCluster, name: &str) -> Result<Self> {
        let key = stdout_of(cluster.run(&["key", "create", name])?)?.trim().to_owned();
        let coordinator = cluster.process("coordinator-1")?;
        let channel = dial(&Env::real().network, &coordinator.grpc, &ChannelOptions::default())?;
        Ok(Self {
            key,
            grpc: InferenceServiceClient::new(channel),
            api: coordinator.api.context("the HTTP API")?,
        })
    }

    fn request<T>(&self, message: T, headers: &[(&'static str, &str)]) -> Result<Request<T>> {
        let mut request = Request::new(message);
        let bearer = format!("Bearer {}", self.key);
        for (name, value) in headers.iter().chain(&[("authorization", bearer.as_str())]) {
            request.metadata_mut().insert(*name, value.parse()?);
        }
        Ok(request)
    }

    /// Reads a whole stream, and returns the request that resumes it after its first chunk.
    async fn generate(&self, headers: &[(&'static str, &str)]) -> Result<ResumeRequest> {
        let request = GenerateRequest {
            model: TINY_MODEL.to_owned(),
            prompt: Some(Prompt::Text("Once".to_owned())),
            sampling: Some(Sampling { max_tokens: Some(8), ..Default::default() }),
            ..Default::default()
        };

        let mut stream =
            self.grpc.clone().generate(self.request(request.clone(), headers)?).await?.into_inner();
        let mut resume = ResumeRequest { request: Some(Begun::Generate(request)), ..Default::default() };
        while let Some(message) = stream.message().await? {
            match message.event {
                Some(Event::Start(start)) => resume.start = Some(start),
                Some(Event::Chunk(chunk)) if resume.choices.is_empty() => {
                    resume.choices.push(ReceivedChoice {
                        text_bytes: chunk.text.len() as u64,
                        token_ids: chunk.token_ids,
                        tag: chunk.tag,
                        has_ended: None,
                    });
                }
                _ => {}
            }
        }

        Ok(resume)
    }

    async fn resume(&self, request: &ResumeRequest) -> Result<Code> {
        Ok(code(self.grpc.clone().resume(self.request(request.clone(), &[])?).await))
    }

    async fn explain(&self, id: &str) -> Result<Result<String, Code>> {
        let request = self.request(ExplainRequest { request_id: id.to_owned() }, &[])?;
        let answer = self.grpc.clone().explain(request).await;
        Ok(answer.map(|answer| format!("{:?}", answer.get_ref().steps)).map_err(|status| status.code()))
    }

    /// Returns the status line of an HTTP request.
    fn http(&self, method_and_path: &str, body: &str) -> Result<String> {
        let Self { api, key, .. } = self;
        let request = format!(
            "{method_and_path} HTTP/1.0\r\nHost: {api}\r\nAuthorization: Bearer {key}\r\n\
             Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        Ok(exchange(api, &request)?.0.lines().next().unwrap_or_default().to_owned())
    }
}

fn code<T>(result: Result<T, Status>) -> Code {
    result.map_or_else(|status| status.code(), |_| Code::Ok)
}

#[tokio::test]
async fn a_stream_is_resumed_above_the_rate_limit_only_once() -> Result<()> {
    let cluster = TestCluster::start_tiny(&SMALL)?;
    let acme = Tenant::create(&cluster, "acme")?;
    stdout_of(cluster.run(&["tenant", "quota", "acme", "--requests-per-minute", "1"])?)?;

    let resume = acme.generate(&[(RESUMES, "1")]).await?;
    assert_eq!(acme.resume(&resume).await?, Code::Ok);
    assert_eq!(acme.resume(&resume).await?, Code::ResourceExhausted);

    Ok(())
}

#[tokio::test]
async fn requests_without_generation_count_towards_the_rate_limit() -> Result<()> {
    let cluster = TestCluster::start_tiny(&SMALL)?;

    // A download from this host would fail with status 400.
    cluster.configure_coordinators(r#"images = { allowed_hosts = ["127.0.0.1:9"] }"#)?;
    let acme = Tenant::create(&cluster, "acme")?;
    stdout_of(cluster.run(&["tenant", "quota", "acme", "--requests-per-minute", "1"])?)?;

    let tokenize =
        TokenizeRequest { model: TINY_MODEL.to_owned(), text: "Once".to_owned(), ..Default::default() };
    for expected in [Code::Ok, Code::ResourceExhausted] {
        assert_eq!(code(acme.grpc.clone().tokenize(acme.request(tokenize.clone(), &[])?).await), expected);
    }

    let chat = |content| {
        json!({ "model": TINY_MODEL, "messages": [{ "role": "user", "content": content }] }).to_string()
    };

    let image = json!([{ "type": "image_url", "image_url": { "url": "http://127.0.0.1:9/a.png" } }]);
    for (route, body) in [
        ("POST /tokenize", json!({ "model": TINY_MODEL, "prompt": "Once" }).to_string()),
        ("POST /detokenize", json!({ "model": TINY_MODEL, "tokens": [1] }).to_string()),
        ("POST /v1/messages/count_tokens", chat(json!("Hi"))),
        ("POST /v1/chat/completions", chat(image)),
        ("GET /v1/responses/resp_1_0", String::new()),
    ] {
        assert_eq!(acme.http(route, &body)?, "HTTP/1.0 429 Too Many Requests", "{route}");
    }

    Ok(())
}

#[tokio::test]
async fn a_request_is_explained_only_to_its_tenant_and_to_admins() -> Result<()> {
    let cluster = TestCluster::start_tiny(&SMALL)?;
    let acme = Tenant::create(&cluster, "acme")?;
    let other = Tenant::create(&cluster, "other")?;
    acme.generate(&[("x-request-id", "order-7")]).await?;
    assert_eq!(other.explain("order-7").await?, Err(Code::NotFound));

    let explained = acme.explain("order-7").await?;
    assert!(explained.is_ok());
    assert!(stdout_of(cluster.run(&["explain", "order-7"])?)?.contains("is picked"));

    other.generate(&[("x-request-id", "order-7")]).await?;
    assert_eq!(acme.explain("order-7").await?, explained, "the same id of another tenant hides nothing");

    Ok(())
}

#[tokio::test]
async fn a_request_has_at_most_the_priority_of_its_tenant() -> Result<()> {
    let cluster = TestCluster::start_tiny(&SMALL)?;
    let acme = Tenant::create(&cluster, "acme")?;
    let priority = async |asked: &str| {
        acme.generate(&[("x-request-id", "r"), ("helixflow-priority", asked)]).await?;
        let steps = acme.explain("r").await?.ok().context("no explanation")?;
        anyhow::Ok(
            ["low", "high"]
                .into_iter()
                .find(|priority| steps.contains(&format!("the priority is {priority}")))
                .unwrap_or("normal"),
        )
    };
    assert_eq!((priority("high").await?, priority("low").await?), ("normal", "low"));

    for (limit, asked, expected) in
        [("high", "high", "high"), ("high", "normal", "normal"), ("low", "normal", "low")]
    {
        stdout_of(cluster.run(&["tenant", "restrict", "acme", "--max-priority", limit])?)?;
        stdout_of(cluster.run(&["tenant", "restrict", "acme", "--max-staleness", "600"])?)?;
        assert_eq!(cluster.json(&["tenant", "list", "--json"])?[0]["max_priority"], limit);
        assert_eq!(priority(asked).await?, expected);
    }

    Ok(())
}
