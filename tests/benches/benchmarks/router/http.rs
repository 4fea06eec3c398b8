//! The HTTP part of the router benchmark: the cost of a one-token completion and of a streamed token in the gateway,
//! compared with gRPC, and in Envoy and LiteLLM in front of the same HTTP API.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use helixflow_env::Env;
use helixflow_env::net::pick_free_ports;
use helixflow_tests::usage::cpu_time;
use http_body_util::{BodyExt, Full};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use serde_json::json;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};
use tonic::codegen::http::Request;

use super::node::{MODEL, TOKENS};

const CALLERS: usize = 64;
const KEY: &str = "sk-bench";
/// LiteLLM takes this long to start on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

/// What a process needs for each request and each token.
#[derive(Default)]
pub(crate) struct HttpFigures {
    pub(crate) request: Vec<f64>,
    pub(crate) token: Vec<f64>,
}

/// An HTTP interface, and the process whose CPU time counts.
pub(crate) struct HttpServer {
    client: Client<HttpConnector, Full<Bytes>>,
    address: String,
    pid: u32,
    pub(crate) figures: HttpFigures,
}

impl HttpServer {
    pub(crate) fn new(address: &str, pid: u32) -> Self {
        let client = Client::builder(TokioExecutor::new()).build_http();
        Self { client, address: address.to_owned(), pid, figures: HttpFigures::default() }
    }

    pub(crate) async fn measure(&mut self, measured: Duration) -> Result<()> {
        let (cpu, answers) = self.load(measured, 1).await?;
        self.figures.request.push(cpu / answers);
        let (cpu, answers) = self.load(measured, TOKENS).await?;
        self.figures.token.push(cpu / answers / f64::from(TOKENS));
        Ok(())
    }

    /// Lets many callers ask for completions, one after the other. Returns the CPU time in microseconds, and the number of answers.
    async fn load(&self, measured: Duration, tokens: u32) -> Result<(f64, f64)> {
        let before = cpu_time(self.pid)?;
        let began = Instant::now();
        let call = async |_| {
            let mut answers = 0_u32;
            while began.elapsed() < measured {
                self.complete(tokens).await?;
                answers += 1;
            }
            anyhow::Ok(answers)
        };
        let answers: u32 = try_join_all((0..CALLERS).map(call)).await?.into_iter().sum();
        Ok(((cpu_time(self.pid)? - before).as_secs_f64() * 1e6, f64::from(answers)))
    }

    /// Reads a completion, as a stream if it has several tokens.
    async fn complete(&self, tokens: u32) -> Result<()> {
        let body =
            json!({ "model": MODEL, "prompt": "What is new?", "max_tokens": tokens, "stream": tokens > 1 });
        let request = Request::post(format!("http://{}/v1/completions", self.address))
            .header("content-type", "application/json")
            .header("authorization", format!("Bearer {KEY}"))
            .body(Full::from(body.to_string()))?;
        let answer = self.client.request(request).await?;
        let status = answer.status();
        let text = answer.into_body().collect().await?.to_bytes();
        ensure!(status.is_success(), "{status}: {}", String::from_utf8_lossy(&text));

        Ok(())
    }
}

/// Envoy or LiteLLM in front of an HTTP interface, killed when this is dropped.
pub(crate) struct HttpProxy {
    pub(crate) name: &'static str,
    child: Child,
    pub(crate) server: HttpServer,
    _folder: TempDir,
}

impl HttpProxy {
    pub(crate) async fn start(name: &'static str, program: &Path, api: &str) -> Result<Self> {
        let address = *pick_free_ports(&Env::real(), 1)?.first().context("a free port")?;
        let folder = tempfile::tempdir()?;
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL"]).arg(program).current_dir(folder.path());

        if name == "envoy" {
            let config = super::proxies::envoy(&address.to_string(), api, "HTTP1")?.to_string();
            command.args(["--disable-hot-restart", "--log-level", "error", "--config-yaml", &config]);
        } else {
            let target = json!({ "model": format!("text-completion-openai/{MODEL}"), "api_base": format!("http://{api}/v1"), "api_key": "none" });
            let config = json!({ "model_list": [{ "model_name": MODEL, "litellm_params": target }] });
            std::fs::write(folder.path().join("config.yaml"), config.to_string())?;

            let port = address.port().to_string();
            command.args(["--config", "config.yaml", "--host", "127.0.0.1", "--port", &port]);

            // It would fetch lists of prices and the like from the internet.
            let lists = [
                "MODEL_COST_MAP",
                "ANTHROPIC_BETA_HEADERS",
                "AUTOROUTER_PRESETS",
                "BLOG_POSTS",
                "POLICY_TEMPLATES",
            ];
            command.envs(lists.map(|list| (format!("LITELLM_LOCAL_{list}"), "True")));
            command.env("LITELLM_MASTER_KEY", KEY).env("LITELLM_TELEMETRY_DISABLED", "true");
        }

        // LiteLLM writes thousands of lines about its connections.
        let log = folder.path().join("log");
        let output = std::fs::File::create(&log)?;
        let child = command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output).spawn()?;
        let server = HttpServer::new(&address.to_string(), child.id());
        let mut proxy = Self { name, child, server, _folder: folder };

        let began = Instant::now();
        while let Err(error) = proxy.server.complete(1).await {
            if proxy.child.try_wait()?.is_some() || began.elapsed() > TIMEOUT {
                bail!("{name} does not answer: {error:#}\n{}", std::fs::read_to_string(&log)?);
            }
            sleep(Duration::from_millis(200)).await;
        }

        Ok(proxy)
    }
}

impl Drop for HttpProxy {
    fn drop(&mut self) {
        // Killing a process that has already ended fails, which is fine.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
