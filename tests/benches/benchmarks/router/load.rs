//! The load generator: runs many concurrent clients, and measures their cost in the proxy under test.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use helixflow_env::Env;
use helixflow_env::net::grpc::{self, ChannelOptions};
use helixflow_model::ClusterId;
use helixflow_proto::hello::{Hello, HelloClient};
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::inference_service_client::InferenceServiceClient;
use helixflow_proto::v1::shard_service_client::ShardServiceClient;
use helixflow_proto::v1::{
    Fence, GenerateRequest, GenerateResponse, ShardGenerateRequest, ShardTokenizeRequest, TokenizeRequest,
    generate_request, shard_generate_request,
};
use helixflow_tests::bench::median;
use helixflow_tests::usage::cpu_time;
use tokio::time::Instant;
use tonic::Streaming;
use tonic::transport::Channel;

use super::node::{MODEL, now_micros};
use super::proxies::{Gateway, cluster};

/// Callers at the same time, which share some connections as the clients of an application do.
const CALLERS: usize = 64;
const CONNECTIONS: usize = 8;
const TEXT: &str = "What is the capital of France, and how many people live there?";

/// The median over all tokens, or none for unary calls.
#[derive(Clone, Copy)]
pub(crate) struct Measured {
    /// CPU time of the process for each request or token.
    pub(crate) cpu_micros: f64,
    /// The time from the node to the client.
    pub(crate) delay_micros: f64,
}

/// How callers reach the node.
#[derive(Clone)]
enum Client {
    Gateway(InferenceServiceClient<Channel>),
    Node(ShardServiceClient<HelloClient<Channel>>, Fence),
}

/// A client for each connection.
pub(crate) struct Load(Vec<Client>);

fn connect(address: &str) -> Result<Channel> {
    Ok(grpc::dial(&Env::real().network, address, &ChannelOptions::default())?)
}

impl Load {
    pub(crate) fn through_gateway(gateway: &Gateway) -> Result<Self> {
        let client =
            |_| anyhow::Ok(Client::Gateway(InferenceServiceClient::new(connect(gateway.address())?)));
        (0..CONNECTIONS).map(client).collect::<Result<_>>().map(Self)
    }

    /// The same calls as the gateway makes, through a proxy that knows nothing of them.
    pub(crate) fn through_proxy(address: &str, fence: Fence) -> Result<Self> {
        let hello = Hello::new(ClusterId::new(cluster())?);
        let client = |_| {
            let channel = HelloClient::new(connect(address)?, hello.clone());
            anyhow::Ok(Client::Node(ShardServiceClient::new(channel), fence))
        };
        (0..CONNECTIONS).map(client).collect::<Result<_>>().map(Self)
    }

    /// One unary call after the other from each caller.
    pub(crate) async fn unary(&self, pid: u32, measured: Duration) -> Result<Measured> {
        let call = |mut client: Client| async move {
            let began = Instant::now();
            let mut count = 0_u32;
            while began.elapsed() < measured {
                client.tokenize().await?;
                count += 1;
            }

            anyhow::Ok(count)
        };

        let before = cpu_time(pid)?;
        let counts = try_join_all(self.callers().map(|client| tokio::spawn(call(client)))).await?;
        let count: u32 = counts.into_iter().sum::<Result<u32>>()?;
        let cpu_micros = (cpu_time(pid)? - before).as_secs_f64() * 1e6 / f64::from(count);
        Ok(Measured { cpu_micros, delay_micros: 0.0 })
    }

    /// One stream after the other from each caller.
    pub(crate) async fn stream(&self, pid: u32, measured: Duration) -> Result<Measured> {
        let call = |mut client: Client| async move {
            let began = Instant::now();
            let mut delays = Vec::new();
            while began.elapsed() < measured {
                let mut stream = client.generate().await?;
                while let Some(message) = stream.message().await? {
                    if let Some(Event::Chunk(chunk)) = message.event {
                        delays.push(now_micros().saturating_sub(chunk.text.parse()?) as f64);
                    }
                }
            }

            anyhow::Ok(delays)
        };

        let before = cpu_time(pid)?;
        let delays = try_join_all(self.callers().map(|client| tokio::spawn(call(client)))).await?;
        let delays = delays.into_iter().collect::<Result<Vec<_>>>()?.concat();
        ensure!(!delays.is_empty(), "no token arrived");

        let cpu_micros = (cpu_time(pid)? - before).as_secs_f64() * 1e6 / delays.len() as f64;
        Ok(Measured { cpu_micros, delay_micros: median(&delays).context("a delay")? })
    }

    fn callers(&self) -> impl Iterator<Item = Client> {
        self.0.iter().cycle().take(CALLERS).cloned()
    }
}

impl Client {
    async fn tokenize(&mut self) -> Result<()> {
        let text = TEXT.to_owned();
        let answer = match self {
            Self::Gateway(client) => {
                client
                    .tokenize(TokenizeRequest { model: MODEL.to_owned(), text, ..Default::default() })
                    .await?
            }
            Self::Node(client, fence) => {
                let request = ShardTokenizeRequest { fence: Some(*fence), text, ..Default::default() };
                client.tokenize(request).await?
            }
        };
        ensure!(answer.get_ref().ids.len() == TEXT.len(), "a wrong answer");

        Ok(())
    }

    async fn generate(&mut self) -> Result<Streaming<GenerateResponse>> {
        let text = TEXT.to_owned();
        let answer = match self {
            Self::Gateway(client) => {
                let prompt = Some(generate_request::Prompt::Text(text));
                let request = GenerateRequest { model: MODEL.to_owned(), prompt, ..Default::default() };
                client.generate(request).await?
            }
            Self::Node(client, fence) => {
                let prompt = Some(shard_generate_request::Prompt::Text(text));
                client
                    .generate(ShardGenerateRequest { fence: Some(*fence), prompt, ..Default::default() })
                    .await?
            }
        };
        Ok(answer.into_inner())
    }
}
