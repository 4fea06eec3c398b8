//! `helixflow chat`: answers one question, or holds a conversation: with line editing on a terminal, or with one message per
//! line from a pipe.

use std::io::{BufRead, IsTerminal};
use std::process::ExitCode;

use anyhow::Context;
use helixflow_proto::v1::{ChatMessage, ChatRequest};
use rustyline::DefaultEditor;
use rustyline::error::ReadlineError;

use crate::commands::generate::{Parameters, Printer, print_stream, prompt};
use crate::context::endpoint::{ClusterConnection, Target};
use crate::output::exit_code::INTERRUPTED;
use crate::output::terminal;

/// Options of `chat`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:  helixflow chat \"What color is the sky?\"")]
pub(crate) struct Args {
    /// Question to answer, or `-` to read it from standard input; omit it for an interactive chat
    question: Option<String>,
    /// System prompt
    #[arg(long, value_name = "TEXT")]
    system: Option<String>,
    /// Print one JSON object with text, tokens and usage for each answer instead of its text
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    parameters: Parameters,
    #[command(flatten)]
    target: Target,
}

pub(crate) fn run(args: Args) -> anyhow::Result<ExitCode> {
    let question = args.question.map(|question| prompt(Some(question))).transpose()?;
    let connection = args.target.open()?;
    let model = connection.wait(args.parameters.model(&connection.client))?;

    let system = args.system.map(|content| message("system", content));
    let messages = system.into_iter().collect();
    let mut conversation =
        Conversation { connection, model, parameters: args.parameters, json: args.json, messages };
    match question {
        Some(question) => Ok(conversation.turn(question)?.exit_code()),
        None if std::io::stdin().is_terminal() => conversation.on_terminal(),
        None => conversation.line_by_line(),
    }
}

struct Conversation {
    connection: ClusterConnection,
    model: String,
    parameters: Parameters,
    json: bool,
    messages: Vec<ChatMessage>,
}

/// The result of a turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Turn {
    Answered,
    Interrupted,
}

impl Turn {
    fn exit_code(self) -> ExitCode {
        if self == Self::Answered { ExitCode::SUCCESS } else { ExitCode::from(INTERRUPTED) }
    }
}

impl Conversation {
    fn on_terminal(&mut self) -> anyhow::Result<ExitCode> {
        terminal::message(format_args!(
            "Chatting with {}. Ctrl-C stops an answer, Ctrl-D exits.",
            self.model
        ));

        let mut editor = DefaultEditor::new().context("opening the terminal")?;
        loop {
            match editor.readline("> ") {
                Ok(line) if line.trim().is_empty() => {}
                Ok(line) => {
                    // This fails only for a persistent history, which is not used.
                    let _ = editor.add_history_entry(&line);
                    if let Err(error) = self.turn(line) {
                        eprintln!("helixflow: {error:#}");
                    }
                }
                Err(ReadlineError::Eof | ReadlineError::Interrupted) => return Ok(ExitCode::SUCCESS),
                Err(error) => return Err(error).context("reading from the terminal"),
            }
        }
    }

    fn line_by_line(&mut self) -> anyhow::Result<ExitCode> {
        for line in std::io::stdin().lock().lines() {
            let line = line.context("reading from standard input, as UTF-8 text")?;
            // Some editors begin a file with a byte-order mark.
            let line = line.trim_start_matches('\u{feff}');
            if !line.trim().is_empty() && self.turn(line.to_owned())? == Turn::Interrupted {
                return Ok(Turn::Interrupted.exit_code());
            }
        }
        Ok(ExitCode::SUCCESS)
    }

    /// Sends the conversation with a new message. A failed or interrupted turn leaves the conversation unchanged.
    fn turn(&mut self, input: String) -> anyhow::Result<Turn> {
        let mut messages = self.messages.clone();
        messages.push(message("user", input));

        let request = ChatRequest {
            model: self.model.clone(),
            messages: messages.clone(),
            sampling: Some(self.parameters.sampling()),
            seed: self.parameters.seed,
            ..Default::default()
        };

        let mut printer = if self.json { Printer::silent() } else { Printer::to_stdout() };
        let client = self.parameters.client(&self.connection.client);
        let answer = self.connection.wait(async {
            let answer = async { print_stream(client.chat(request).await?, &mut printer).await };
            tokio::select! {
                answer = answer => answer.map(Some),
                _ = tokio::signal::ctrl_c() => Ok(None),
            }
        })?;
        let Some(answer) = answer else { return Ok(Turn::Interrupted) };

        if self.json {
            terminal::line(serde_json::to_string_pretty(&answer).context("encoding the answer")?)?;
        }

        messages.push(message("assistant", answer.text().to_owned()));
        self.messages = messages;
        Ok(Turn::Answered)
    }
}

fn message(role: &str, content: String) -> ChatMessage {
    ChatMessage { role: role.to_owned(), content }
}
