//! `helixflow generate`: completes a prompt and streams the text.

mod output;
mod request;

use std::io::{IsTerminal, Read};
use std::process::ExitCode;

use anyhow::{Context, bail};
use helixflow_client::{Client, TokenStream};
use helixflow_env::config::decode;
use helixflow_proto::v1::GenerateRequest;
use helixflow_proto::v1::generate_request::Prompt;

use crate::context::endpoint::Target;
use crate::output::exit_code::INTERRUPTED;
use crate::output::terminal;

pub(crate) use output::{Answer, Printer};
pub(crate) use request::{Parameters, served_model};

/// Maximum size of a prompt from standard input, in bytes. It exceeds the context of any model.
const MAX_STDIN: u64 = 4 * 1024 * 1024;

/// Options of `generate`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:  helixflow generate \"The capital of France is\" --max-tokens 20")]
pub(crate) struct Args {
    /// Prompt to complete; read from standard input if it is `-` or missing
    prompt: Option<String>,
    #[command(flatten)]
    parameters: Parameters,
    /// Print one JSON object with text, tokens and usage instead of the text
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

pub(crate) fn run(args: Args) -> anyhow::Result<ExitCode> {
    let text = prompt(args.prompt)?;
    let connection = args.target.open()?;
    let mut printer = if args.json { Printer::silent() } else { Printer::to_stdout() };
    connection.wait(async {
        tokio::select! {
            answer = generate(&connection.client, text, &args.parameters, &mut printer) => {
                let answer = answer?;
                if args.json {
                    terminal::line(serde_json::to_string_pretty(&answer).context("encoding the answer")?)?;
                }
                if answer.text().trim().is_empty() {
                    terminal::message(format_args!(
                        "helixflow: the answer is empty, because {}; `generate` continues a text, \
                         `helixflow chat \"…\"` answers a question",
                        answer.why_empty()
                    ));
                }
                Ok(ExitCode::SUCCESS)
            }
            _ = tokio::signal::ctrl_c() => Ok(ExitCode::from(INTERRUPTED)),
        }
    })
}

async fn generate(
    client: &Client,
    text: String,
    parameters: &Parameters,
    printer: &mut Printer,
) -> anyhow::Result<Answer> {
    let request = GenerateRequest {
        model: parameters.model(client).await?,
        prompt: Some(Prompt::Text(text)),
        sampling: Some(parameters.sampling()),
        seed: parameters.seed,
        ..Default::default()
    };
    print_stream(parameters.client(client).generate(request).await?, printer).await
}

/// Reads a stream to its end and prints its text.
pub(crate) async fn print_stream(mut stream: TokenStream, printer: &mut Printer) -> anyhow::Result<Answer> {
    let mut answer = Answer::default();
    while let Some(event) = stream.next().await? {
        printer.print(&event)?;
        answer.add(event);
    }

    if let Some(tokens) = stream.other_numerics_from() {
        printer.note(format_args!("another replica continued the answer after {tokens} tokens"))?;
    }

    Ok(answer)
}

/// The prompt in an argument, or from standard input if it is `-` or missing.
pub(crate) fn prompt(argument: Option<String>) -> anyhow::Result<String> {
    let text = match argument {
        Some(text) if text != "-" => text,
        _ => read_stdin()?,
    };
    if text.is_empty() {
        bail!("the prompt is empty: give some text");
    }

    Ok(text)
}

fn read_stdin() -> anyhow::Result<String> {
    let stdin = std::io::stdin();
    if stdin.is_terminal() {
        bail!(
            "there is no prompt: give one in quotes, for instance helixflow generate \"The capital of France is\""
        );
    }

    let mut bytes = Vec::new();
    stdin.take(MAX_STDIN + 1).read_to_end(&mut bytes).context("reading the prompt from standard input")?;
    if bytes.len() as u64 > MAX_STDIN {
        bail!("the prompt has more than {MAX_STDIN} bytes, more than any model's context: shorten it");
    }

    let text = decode(bytes).context("reading the prompt from standard input")?.replace("\r\n", "\n");
    // The line break at the end of a file, or that of `echo`, is not part of the prompt.
    Ok(text.strip_suffix('\n').unwrap_or(&text).to_owned())
}
