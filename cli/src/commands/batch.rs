//! `helixflow batch`: runs a file of requests in the cluster, and downloads the results.
#![expect(
    clippy::disallowed_methods,
    reason = "input and output may be pipes, and the results may not fit into memory"
)]

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::ValueHint;
use helixflow_client::Client;
use helixflow_env::config::{decode, expand_path};
use helixflow_proto::v1::BatchProgress;
use serde_json::Value;
use tokio::time::{Instant, sleep};
use tonic::Code;

use crate::commands::deployment::with_upgrade_advice;
use crate::context::endpoint::Target;
use crate::output::progress::Progress;
use crate::output::terminal;

const MAX_FILE_BYTES: u64 = 200 << 20;
/// The range of the pause between two polls, which count towards the tenant's rate limit.
const POLL: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(10)];
/// The time without an answer after which the command gives up. The batch goes on.
const PATIENCE: Duration = Duration::from_mins(5);

/// Subcommands of `batch`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// Run a file in OpenAI's batch format, and print a line of JSON for each request; fails if any request fails
    #[command(after_help = r#"Each line is a request:

  {"custom_id": "1", "method": "POST", "url": "/v1/embeddings", "body": {"model": "NAME", "input": "Hello"}}"#)]
    Run {
        /// JSONL file, or - for standard input
        #[arg(value_hint = ValueHint::FilePath, value_parser = expand_path)]
        file: PathBuf,
        #[command(flatten)]
        options: Options,
    },
    /// Wait for a batch, and print its results
    Wait {
        /// Id of the batch
        id: String,
        #[command(flatten)]
        options: Options,
    },
    /// Stop a batch, which keeps its results so far
    Cancel {
        /// Id of the batch
        id: String,
        #[command(flatten)]
        target: Target,
    },
}

/// Options of the commands that print results.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Write the results to this file [default: standard output]
    #[arg(short, long, value_name = "FILE", value_hint = ValueHint::FilePath, value_parser = expand_path)]
    output: Option<PathBuf>,
    #[command(flatten)]
    target: Target,
}

pub(crate) fn run(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::Run { file, options } => finish(&submit(&file, &options)?, &options),
        Command::Wait { id, options } => finish(&id, &options),
        Command::Cancel { id, target } => {
            let session = target.open()?;
            let batch = session.wait(session.client.cancel_batch(&id)).map_err(with_upgrade_advice)?;
            terminal::line(format_args!(
                "{id} is {}; `helixflow batch wait {id}` prints its results",
                batch.status
            ))?;
            Ok(ExitCode::SUCCESS)
        }
    }
}

fn read(path: &Path) -> anyhow::Result<String> {
    let (input, mut bytes): (Box<dyn Read>, _) = (
        if path == Path::new("-") { Box::new(io::stdin()) } else { Box::new(File::open(path)?) },
        Vec::new(),
    );
    ensure!(
        input.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)? as u64 <= MAX_FILE_BYTES,
        "it is larger than 200 MiB: split it"
    );
    Ok(decode(bytes)?)
}

fn submit(file: &Path, options: &Options) -> anyhow::Result<String> {
    let text = read(file).with_context(|| format!("{} cannot be read", file.display()))?;
    if let Some(output) = &options.output {
        File::options()
            .create(true)
            .append(true)
            .open(output)
            .with_context(|| format!("{} cannot be written: give another --output", output.display()))?;
        ensure!(
            output.canonicalize().ok().is_none_or(|output| file.canonicalize().ok() != Some(output)),
            "the results would overwrite the requests: give another --output"
        );
    }
    let endpoint = text
        .lines()
        .find_map(|line| Some(serde_json::from_str::<Value>(line).ok()?["url"].as_str()?.to_owned()));
    let (session, name) = (options.target.open()?, file.file_name().unwrap_or_default().to_string_lossy());
    let upload = session.client.create_batch(
        &name,
        endpoint.as_deref().unwrap_or("/v1/chat/completions"),
        text.into_bytes(),
    );
    let id = session.wait(upload).map_err(with_upgrade_advice)?.id;
    terminal::message(format_args!(
        "the batch goes on if this command ends; return to it with `helixflow batch wait {id}`"
    ));
    Ok(id)
}

fn finish(id: &str, options: &Options) -> anyhow::Result<ExitCode> {
    let session = options.target.open()?;
    let batch = session.wait(wait(&session.client, id, options.target.timeout()))?;
    ensure!(
        batch.errors.is_empty(),
        "the file is invalid, so no request has run:\n{}",
        batch.errors.join("\n")
    );
    let saved = session.wait(download(&session.client, &batch, options.output.as_deref()));
    saved.with_context(|| format!("the results are not all written: run `helixflow batch wait {id}`"))?;
    let BatchProgress { status, completed, failed, total, .. } = batch;
    terminal::message(format_args!("{id} is {status}: {completed} answered, {failed} failed"));
    Ok(if completed == total && status == "completed" { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

async fn wait(client: &Client, id: &str, limit: Option<Duration>) -> anyhow::Result<BatchProgress> {
    let mut progress =
        Progress::new("batch", "{spinner} {msg} {wide_bar} {human_pos}/{human_len} requests, {eta} left");
    let (began, mut answered) = (Instant::now(), None);
    loop {
        match client.batch(id).await {
            Ok(batch) if batch.has_ended => return Ok(batch),
            Ok(batch) => {
                progress.show(
                    &batch.status.replace('_', " "),
                    (batch.completed + batch.failed).into(),
                    batch.total.into(),
                );
                answered = Some(Instant::now());
            }
            Err(error) => match error.status().map(tonic::Status::code) {
                Some(Code::ResourceExhausted) => {}
                Some(Code::NotFound | Code::Unauthenticated | Code::PermissionDenied) => {
                    return Err(error.into());
                }
                _ if answered.is_some_and(|at: Instant| at.elapsed() < PATIENCE) => {}
                _ => return Err(with_upgrade_advice(error)),
            },
        }
        ensure!(
            limit.is_none_or(|limit| began.elapsed() < limit),
            "the batch still runs: wait again with `helixflow batch wait {id}`"
        );
        sleep((began.elapsed() / 30).clamp(POLL[0], POLL[1])).await;
    }
}

async fn download(client: &Client, batch: &BatchProgress, path: Option<&Path>) -> anyhow::Result<()> {
    let mut output: Box<dyn Write> = match path {
        Some(path) => Box::new(File::create(path)?),
        None => Box::new(io::stdout()),
    };
    for id in batch.output_file_id.iter().chain(&batch.error_file_id) {
        let mut file = client.read_file(id).await?;
        while let Some(chunk) = file.next().await? {
            output.write_all(&chunk.data)?;
        }
    }
    Ok(output.flush()?)
}
