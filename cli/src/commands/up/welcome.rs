//! The output of `up` once the cluster is ready: an example prompt, the endpoints and the next commands.

use std::fmt::{self, Write};

use helixflow_client::{Client, ClientOptions};
use helixflow_env::Env;
use helixflow_model::ModelTask;
use helixflow_proto::v1::{ChatMessage, ChatRequest, Sampling};
use serde_json::json;

use super::layout::Layout;
use super::start::ServedModels;
use crate::commands::generate::{Printer, print_stream};
use crate::context::data_dir::{self, DataDir, DataDirOption};
use crate::context::endpoint::configured_cluster;
use crate::output::terminal::{self, shell_word};

/// The example prompt.
const QUESTION: &str = "What color is the sky?";
/// Maximum tokens of its answer.
const ANSWER_TOKENS: u32 = 96;

/// Sends the example prompt to the first model that chats, prints the answer as it streams, and returns the model's id.
pub(crate) async fn show_example(
    env: &Env,
    layout: &Layout,
    served: &ServedModels,
) -> anyhow::Result<Option<String>> {
    if served.generating().next().is_none() {
        return Ok(None);
    }

    let client = Client::new(env, &layout.endpoints(), ClientOptions::default())?;
    terminal::line(format_args!("\n> {QUESTION}"))?;
    let mut refusal = None;
    for model in served.generating() {
        let request = ChatRequest {
            model: model.clone(),
            messages: vec![ChatMessage { role: "user".to_owned(), content: QUESTION.to_owned() }],
            sampling: Some(Sampling { max_tokens: Some(ANSWER_TOKENS), ..Default::default() }),
            ..Default::default()
        };

        match client.chat(request).await {
            Ok(stream) => {
                print_stream(stream, &mut Printer::to_stdout()).await?;
                return Ok(Some(model.clone()));
            }
            // A base model has no chat template; the next one may.
            Err(error) => refusal = Some(error),
        }
    }

    refusal.map_or(Ok(None), |error| Err(error.into()))
}

/// The endpoints and commands to try, which work from any folder. `chats` is the model for the chat.
pub(crate) fn banner(
    layout: &Layout,
    served: &ServedModels,
    dir: &DataDir,
    chats: Option<&str>,
) -> Result<String, fmt::Error> {
    let ServedModels { ready, are_several, warnings, .. } = served;
    let program = program();
    let data_dir = data_dir_option(dir);
    let option = |id: &str| if *are_several { format!(" --model {}", shell_word(id)) } else { String::new() };

    let nodes = layout.nodes.len();
    let coordinators = layout.coordinators.len();
    let mut text = format!(
        "\n{} {} served by {} behind {}:\n",
        if ready.is_empty() { "no model".to_owned() } else { ready.join(", ") },
        if ready.len() > 1 { "are" } else { "is" },
        count(nodes, "node"),
        count(coordinators, "coordinator")
    );

    for coordinator in &layout.coordinators {
        let name = coordinator.name();
        let grpc = &coordinator.grpc;
        let http = &coordinator.http;
        let api = &coordinator.api;
        writeln!(
            text,
            "  {name:16} gRPC {grpc}   OpenAI API http://{api}/v1   metrics http://{http}/metrics"
        )?;
    }

    for warning in warnings {
        writeln!(text, "\nwarning: {warning}")?;
    }

    if let Some(first) = layout.coordinators.first() {
        writeln!(text, "\nSee it in a browser: http://{}/", first.api)?;
    }

    writeln!(text, "\nTry in another terminal:")?;
    if let Some(model) = chats.map(option) {
        writeln!(text, "  {program} chat{data_dir}{model} \"{QUESTION}\"")?;
    }

    if let Some(model) = served.generating().next().map(|id| option(id)) {
        writeln!(text, "  {program} generate{data_dir}{model} --max-tokens 16 \"The capital of France is\"")?;
    }

    if let Some(first) = layout.coordinators.first() {
        text.extend(encoder_examples(served, &first.api));
    }

    write!(
        text,
        "  {program} status{data_dir}\n  \
           {program} top{data_dir}\n\n\
         Ctrl-C stops the cluster. Run the same command to start it again.\n"
    )?;

    Ok(text)
}

/// A request for the first embedding model and for the first reranker.
fn encoder_examples(served: &ServedModels, api: &str) -> impl Iterator<Item = String> {
    let first = |task| served.with_task(task).next();
    let documents = ["Grass is green.", "The sky is blue."];
    let embed =
        first(ModelTask::Embed).map(|model| ("embeddings", json!({ "model": model, "input": QUESTION })));
    let rerank = first(ModelTask::Rerank)
        .map(|model| ("rerank", json!({ "model": model, "query": QUESTION, "documents": documents })));
    embed
        .into_iter()
        .chain(rerank)
        .map(move |(route, body)| format!("  curl http://{api}/v1/{route} --json '{body}'\n"))
}

fn count(number: usize, noun: &str) -> String {
    if number == 1 { format!("1 {noun}") } else { format!("{number} {noun}s") }
}

/// The command for this program: its absolute path, or its name if the shell found it by name.
fn program() -> String {
    let command =
        std::env::args().next().filter(|name| !name.is_empty()).unwrap_or_else(|| "helixflow".to_owned());
    let is_path = command.contains('/');
    let absolute = is_path.then(|| std::path::absolute(&command).ok()).flatten();
    shell_word(&absolute.map_or(command, |path| path.display().to_string()))
}

/// The `--data-dir` option, unless commands find the cluster without it.
fn data_dir_option(dir: &DataDir) -> String {
    let is_default = DataDirOption::default().resolve().is_ok_and(|found| found == *dir);
    let is_found = is_default
        && !data_dir::is_in_environment()
        && matches!(configured_cluster(Env::real().disk.as_ref()), Ok(None));
    if is_found {
        return String::new();
    }

    format!(" --data-dir {}", shell_word(&dir.path().display().to_string()))
}
