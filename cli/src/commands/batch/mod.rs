//! `helixflow batch`: runs a file of requests in the cluster, and downloads the results.
#![expect(
    clippy::disallowed_methods,
    reason = "input and output may be pipes, and the results may not fit into memory"
)]

mod list;

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use clap::ValueHint;
use helixflow_client::{Client, ClientError};
use helixflow_env::config::{decode, expand_path};
use helixflow_proto::error::invalid_field;
use helixflow_proto::v1::BatchProgress;
use serde_json::Value;
use tokio::time::{Instant, sleep};
use tonic::Code;

use crate::context::endpoint::Target;
use crate::output::progress::Progress;
use crate::output::terminal;

const MAX_FILE_BYTES: u64 = 200 << 20;
/// The first bytes of gzip, zip, zstd, xz and bzip2.
const ARCHIVES: [&[u8]; 5] = [b"\x1f\x8b", b"PK\x03\x04", b"\x28\xb5\x2f\xfd", b"\xfd7zXZ", b"BZh"];
/// The range of the pause between two polls.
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
        /// Start a new batch even if one of the same file still runs
        #[arg(long)]
        again: bool,
        #[command(flatten)]
        options: Options,
    },
    /// List your batches, or as an admin those of all tenants
    List(list::Args),
    /// Wait for a batch, and print its results
    Wait {
        /// Id of the batch
        id: String,
        #[command(flatten)]
        options: Options,
    },
    /// Stop a batch, which keeps its results so far; an admin may stop that of any tenant
    Cancel {
        /// Id of the batch
        id: String,
        #[command(flatten)]
        target: Target,
    },
    /// Let a restored cluster delete the batch files that the original cluster has left in the object store
    #[command(
        after_help = "Do this only once the original cluster is gone for good: it would lose every file that this cluster does not list."
    )]
    Adopt {
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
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
        Command::Run { file, again, options } => finish(&submit(&file, again, &options)?, &options),
        Command::List(args) => list::run(&args),
        Command::Adopt { yes, target } => adopt(yes, &target),
        Command::Wait { id, options } => finish(&id, &options),
        Command::Cancel { id, target } => {
            let connection = target.open()?;
            let batch = connection.wait(cancel(&connection.client, &id))?;
            terminal::line(format_args!(
                "{id} is {}; for its tenant, `helixflow batch wait {id}` prints its results",
                batch.status
            ))?;

            Ok(ExitCode::SUCCESS)
        }
    }
}

fn has_code(error: &ClientError, codes: &[Code]) -> bool {
    error.status().is_some_and(|status| codes.contains(&status.code()))
}

/// Whether a call for admins has failed because the caller is none.
fn is_no_admin(error: &ClientError) -> bool {
    has_code(error, &[Code::PermissionDenied])
}

async fn cancel(client: &Client, id: &str) -> Result<BatchProgress, ClientError> {
    match client.cancel_batch(id).await {
        Err(own) if has_code(&own, &[Code::NotFound]) => {
            client.cancel_any_batch(id).await.map_err(|error| if is_no_admin(&error) { own } else { error })
        }
        outcome => outcome,
    }
}

fn adopt(is_confirmed: bool, target: &Target) -> anyhow::Result<ExitCode> {
    if !is_confirmed {
        terminal::message("If the original cluster still runs, it loses its batch files.");
        ensure!(terminal::confirm("adopt")?, "nothing was changed; --yes skips the question");
    }

    let connection = target.open()?;
    connection.wait(connection.client.adopt_batch_files())?;
    terminal::line(
        "this cluster owns all batch files in its object store, and removes those that it does not list",
    )?;

    Ok(ExitCode::SUCCESS)
}

fn read(path: &Path) -> anyhow::Result<String> {
    let input: Box<dyn Read> =
        if path == Path::new("-") { Box::new(io::stdin()) } else { Box::new(File::open(path)?) };
    let mut bytes = Vec::new();
    ensure!(
        input.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)? as u64 <= MAX_FILE_BYTES,
        "it is larger than 200 MiB: split it"
    );

    ensure!(
        !ARCHIVES.iter().any(|start| bytes.starts_with(start)),
        "it is compressed: unpack it, or pipe it to `helixflow batch run -`"
    );

    Ok(decode(bytes)?)
}

fn submit(file: &Path, again: bool, options: &Options) -> anyhow::Result<String> {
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

    let url = |(number, line): (u32, &str)| {
        Some((number, serde_json::from_str::<Value>(line).ok()?.get("url")?.as_str()?.to_owned()))
    };
    let (line, endpoint) =
        (1..).zip(text.lines()).find_map(url).unwrap_or_else(|| (1, "/v1/chat/completions".to_owned()));
    let connection = options.target.open()?;
    let name = file.file_name().unwrap_or_default().to_string_lossy();

    let running =
        if again { None } else { connection.wait(connection.client.running_batch_of(text.as_bytes()))? };

    if let Some(BatchProgress { id, .. }) = running {
        terminal::message(format_args!(
            "this file still runs as {id}, so this command waits for that batch; --again starts another"
        ));
        return Ok(id);
    }

    let id = match connection.wait(connection.client.create_batch(&name, &endpoint, text.into_bytes())) {
        Ok(batch) => batch.id,
        Err(error) if error.status().and_then(invalid_field).as_deref() == Some("endpoint") => {
            bail!("line {line}: correct its url: {error}")
        }
        Err(error) => return Err(error.into()),
    };

    terminal::message(format_args!(
        "the batch goes on if this command ends; return to it with `helixflow batch wait {id}`"
    ));
    Ok(id)
}

fn finish(id: &str, options: &Options) -> anyhow::Result<ExitCode> {
    let connection = options.target.open()?;
    let batch = connection.wait(wait(&connection.client, id, options.target.timeout()))?;
    ensure!(
        batch.errors.is_empty(),
        "the file is invalid, so no request has run:\n{}",
        batch.errors.join("\n")
    );

    let saved = connection.wait(download(&connection.client, &batch, options.output.as_deref()));
    saved.with_context(|| format!("the results are not all written: run `helixflow batch wait {id}`"))?;

    let BatchProgress { status, completed, failed, total, reason, .. } = batch;
    let reason = if reason.is_empty() { reason } else { format!("; {reason}") };
    terminal::message(format_args!("{id} is {status}: {completed} answered, {failed} failed{reason}"));
    Ok(if completed == total && status == "completed" { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

async fn wait(client: &Client, id: &str, limit: Option<Duration>) -> anyhow::Result<BatchProgress> {
    let mut progress =
        Progress::new("batch", "{spinner} {msg} {wide_bar} {human_pos}/{human_len} requests, {eta} left");
    let began = Instant::now();
    let mut answered = None;
    let mut has_warned = false;
    loop {
        match client.batch(id).await {
            Ok(batch) => {
                if !batch.ignored_fields.is_empty() && !std::mem::replace(&mut has_warned, true) {
                    let fields = batch.ignored_fields.join(", ");
                    terminal::message(format_args!(
                        "warning: these fields of the requests have no effect: {fields}"
                    ));
                }

                if batch.has_ended {
                    return Ok(batch);
                }

                let activity = if batch.reason.is_empty() {
                    batch.status.replace('_', " ")
                } else {
                    format!("waiting, because {}", batch.reason)
                };
                progress.show(&activity, (batch.completed + batch.failed).into(), batch.total.into());
                answered = Some(Instant::now());
            }
            Err(error) if has_code(&error, &[Code::NotFound]) => {
                return Err(not_found(client, id, error).await);
            }
            Err(error) if has_code(&error, &[Code::Unauthenticated, Code::PermissionDenied]) => {
                return Err(error.into());
            }
            Err(error) if has_code(&error, &[Code::ResourceExhausted]) && began.elapsed() < PATIENCE => {}
            Err(_) if answered.is_some_and(|at: Instant| at.elapsed() < PATIENCE) => {}
            Err(error) => return Err(error.into()),
        }

        ensure!(
            limit.is_none_or(|limit| began.elapsed() < limit),
            "the batch still runs: wait again with `helixflow batch wait {id}`"
        );

        sleep((began.elapsed() / 30).clamp(POLL[0], POLL[1])).await;
    }
}

/// Tells an admin whose batch it is.
async fn not_found(client: &Client, id: &str, error: ClientError) -> anyhow::Error {
    match client.all_batches().await.unwrap_or_default().into_iter().find(|batch| batch.id == id) {
        Some(BatchProgress { tenant, status, .. }) => anyhow!(
            "{id} is a batch of tenant {tenant}, and is {status}: wait for it with a key of that tenant"
        ),
        None => error.into(),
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
