//! Measures HelixFlow's overhead in front of an attached engine: eight concurrent clients call the same llama.cpp server,
//! alternately directly and through a cluster. Prints a table and writes it as JSON.
//!
//! The prompts of the default model take seconds on a CPU, which hides a millisecond. So the first token is measured again with a tiny model.
#![expect(
    clippy::print_stdout,
    clippy::print_stderr,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a benchmark prints its results and measures real processes on the real machine"
)]

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use comfy_table::Table;
use futures::future::try_join_all;
use helixflow_env::{Randomness, SeededRandom};
use helixflow_gguf_reference::byte_model;
use helixflow_proto::v1::generate_request::Prompt;
use helixflow_proto::v1::generate_response::Event;
use helixflow_proto::v1::inference_service_client::InferenceServiceClient;
use helixflow_proto::v1::{GenerateRequest, Sampling, TokenIds};
use helixflow_tests::bench::{Bench, BenchMachine, BenchRow, Better, median};
use helixflow_tests::cluster::{TestCluster, new_data_dir};
use helixflow_tests::{http, model_file, python, workspace_root};
use tonic::transport::Channel;

const CLIENTS: u32 = 8;
const CONTEXT: u32 = 512;
const PROMPT: u32 = 32;
/// A round with the tiny model takes milliseconds, so it has this many times as many.
const TINY_ROUNDS: u32 = 50;
/// Limit for the engine to start.
const START_LIMIT: Duration = Duration::from_secs(120);

/// Compare an engine with the same engine behind HelixFlow
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// How often both are measured
    #[arg(long, default_value_t = 7)]
    rounds: u32,
    /// Output file for the JSON
    #[arg(long)]
    output: PathBuf,
}

/// The llama.cpp server. It ends with the benchmark.
struct Engine {
    process: Child,
    address: String,
}

impl Drop for Engine {
    fn drop(&mut self) {
        // It may have ended.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Engine {
    fn start(model: &Path) -> Result<Self> {
        let address = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        let kv_tokens = CONTEXT * CLIENTS;
        let numbers = [u32::from(address.port()), CLIENTS, kv_tokens, 1].map(|number| number.to_string());
        let mut command = Command::new(python()?);
        command.arg(workspace_root().join("tests/scripts/llama_server.py")).arg(model).args(numbers);
        command.stdout(std::process::Stdio::null()).stderr(std::process::Stdio::null());

        let engine = Self { process: command.spawn()?, address: address.to_string() };
        let began = Instant::now();
        while !http::get(&engine.address, "/health").is_ok_and(|(code, _)| code == 200) {
            ensure!(began.elapsed() < START_LIMIT, "the engine does not start");
            std::thread::sleep(Duration::from_millis(100));
        }

        Ok(engine)
    }

    /// Returns the time to the first token of a request.
    fn ask(address: &str, prompt: &[u32], length: u32) -> Result<Duration> {
        let body = serde_json::json!({
            "prompt": prompt, "n_predict": length, "ignore_eos": true, "temperature": 0, "stream": true,
        });
        let body = body.to_string();
        let began = Instant::now();
        let mut stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        write!(stream, "POST /completion HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len())?;

        let mut first = None;
        let mut tokens = 0;
        for line in BufReader::new(stream).lines() {
            if line?.contains("\"stop\":false") {
                first.get_or_insert_with(|| began.elapsed());
                tokens += 1;
            }
        }

        ensure!(tokens > length / 2, "the engine sent {tokens} tokens");

        first.context("the engine sent nothing")
    }
}

/// Returns the time to the first token of a request to the cluster.
async fn ask(
    mut client: InferenceServiceClient<Channel>,
    model: &str,
    prompt: Vec<u32>,
    length: u32,
) -> Result<Duration> {
    let sampling = Sampling { max_tokens: Some(length), ignore_eos: true, ..Default::default() };
    let request = GenerateRequest {
        model: model.to_owned(),
        prompt: Some(Prompt::Tokens(TokenIds { ids: prompt })),
        sampling: Some(sampling),
        ..Default::default()
    };

    let began = Instant::now();
    let mut stream = client.generate(request).await?.into_inner();
    let mut first = None;
    while let Some(message) = stream.message().await? {
        if matches!(message.event, Some(Event::Chunk(_))) {
            first.get_or_insert_with(|| began.elapsed());
        }
    }

    first.context("the cluster sent nothing")
}

/// Returns a prompt that no cache knows.
fn prompt(number: u32, tokens: &Range<u32>) -> Vec<u32> {
    let random = SeededRandom::new(number.into());
    (0..PROMPT).map(|_| tokens.start + (random.next_u64() % tokens.len() as u64) as u32).collect()
}

/// Tokens a second, and the median time to the first one in milliseconds.
fn figures(began: Instant, firsts: &[Duration], length: u32) -> Result<(f64, f64)> {
    let speed = f64::from(CLIENTS * length) / began.elapsed().as_secs_f64();
    let firsts: Vec<f64> = firsts.iter().map(|first| first.as_secs_f64() * 1e3).collect();
    Ok((speed, median(&firsts).context("times")?))
}

/// Starts a cluster in front of the engine.
fn start_cluster(engine: &Engine, path: &Path, model: &str) -> Result<TestCluster> {
    let data_dir = new_data_dir()?;
    let file = data_dir.path().join("engine.toml");
    let config = format!(
        "[[engines]]\nname = \"llama.cpp\"\ndialect = \"llama-server\"\naddress = {:?}\nmodels = [{model:?}]\nsequences = {CLIENTS}\n",
        engine.address
    );
    std::fs::write(&file, config)?;

    let file = file.to_string_lossy().into_owned();
    let context = CONTEXT.to_string();
    let up = [
        "--coordinators",
        "1",
        "--nodes",
        "1",
        "--model",
        &path.to_string_lossy(),
        "--context",
        &context,
        "--engine",
        &file,
    ];
    TestCluster::start_in(data_dir, &up, &[])
}

/// Returns the rows of the speed and of the first token, with prompts of these tokens and answers of this length.
async fn compare(path: &Path, tokens: Range<u32>, length: u32, rounds: u32) -> Result<[BenchRow; 2]> {
    let model = path.file_stem().context("a file name")?.to_string_lossy();
    eprintln!("{rounds} rounds with {model}");

    let engine = Engine::start(path)?;
    let cluster = start_cluster(&engine, path, &model)?;
    let endpoint = cluster.endpoints()?.pop().context("a coordinator")?;
    let client = InferenceServiceClient::connect(format!("http://{endpoint}")).await?;
    let mut ours = (Vec::new(), Vec::new());
    let mut theirs = (Vec::new(), Vec::new());

    // Half of the tiny model's tokens are no text by themselves, and the engine holds those back.
    let is_answered = |prompt: &Vec<u32>| length > 1 || Engine::ask(&engine.address, prompt, 1).is_ok();
    let count = 2 * CLIENTS * rounds;
    let all: Vec<_> = (0..10 * count)
        .map(|number| prompt(number, &tokens))
        .filter(is_answered)
        .take(count as usize)
        .collect();

    for round in all.chunks_exact(2 * CLIENTS as usize) {
        let prompts = |side: usize| round.iter().skip(side).step_by(2).cloned();
        let began = Instant::now();
        let calls = prompts(0).map(|prompt| ask(client.clone(), &model, prompt, length));
        let (speed, first) = figures(began, &try_join_all(calls).await?, length)?;
        ours.0.push(speed);
        ours.1.push(first);

        let began = Instant::now();
        let calls = prompts(1).map(|prompt| {
            let address = engine.address.clone();
            tokio::task::spawn_blocking(move || Engine::ask(&address, &prompt, length))
        });
        let firsts: Vec<Duration> = try_join_all(calls).await?.into_iter().collect::<Result<_>>()?;
        let (speed, first) = figures(began, &firsts, length)?;
        theirs.0.push(speed);
        theirs.1.push(first);
    }

    Ok([
        BenchRow::new("tokens".to_owned(), "tokens/s", Better::Higher, ours.0, theirs.0),
        BenchRow::new("first-token".to_owned(), "ms", Better::Lower, ours.1, theirs.1),
    ])
}

pub(crate) async fn run(options: Options) -> Result<()> {
    let folder = tempfile::tempdir()?;
    let tiny = folder.path().join("tiny.gguf");
    std::fs::write(&tiny, byte_model::gguf_file())?;

    let [_, first_token] =
        compare(&tiny, byte_model::FIRST_BYTE..128, 1, options.rounds * TINY_ROUNDS).await?;
    let mut rows = Vec::from(compare(&model_file()?, 300..20_000, 64, options.rounds).await?);
    rows.push(BenchRow { name: "first-token-tiny".to_owned(), ..first_token });

    let mut table = Table::new();
    table.set_header(["", "through HelixFlow", "engine alone", "ratio"]);
    for row in &rows {
        let median = |values: &[f64]| format!("{:.1} {}", median(values).unwrap_or_default(), row.unit);
        let ratio = format!("{:.3}", row.ratio.unwrap_or_default());
        table.add_row([row.name.clone(), median(&row.ours), median(&row.theirs), ratio]);
    }

    println!("{table}");
    Bench { bench: "attached", machine: BenchMachine::current()?, rows }.write(&options.output)
}
