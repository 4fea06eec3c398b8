//! Unmodified clients get reasoning, text and tool calls apart, also when the node of their stream is killed. A scripted engine
//! answers in the XML format of Qwen.
#![expect(clippy::disallowed_methods, reason = "a test starts real processes with real files")]

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result};
use helixflow_client::v1::chat_delta::Kind;
use helixflow_client::v1::generate_response::Event;
use helixflow_client::v1::{ChatInput, ChatRequest, ChatTurn, ToolDefinition};
use helixflow_client::{Client, ClientOptions, Env};
use helixflow_gguf_reference::byte_model;
use helixflow_tests::cluster::{TestCluster, new_data_dir};
use helixflow_tests::engine_failover::wait_for_two_replicas;
use helixflow_tests::program::stdout_of;
use helixflow_tests::{http, python, workspace_root};
use serde_json::{Value, json};
use tempfile::TempDir;

pub(crate) const MODEL: &str = "bytes";
pub(crate) const TEMPLATE: &str = "{# <think>\n<function= <parameter= #}{{ tools | tojson }}{% for m in messages %}{{ m.content }}{% endfor %}";
pub(crate) const ANSWER: &str = "<think>\nThe tide is low.\n</think>\n\nLet me look.\n\n<tool_call>\n<function=depth>\n<parameter=port>\nVík\n\
                      </parameter>\n<parameter=berth>\n3\n</parameter>\n</function>\n</tool_call>";

/// Returns the cluster, and the folder of its engines.
fn start(nodes: &str) -> Result<(TestCluster, TempDir)> {
    start_with(&["--nodes", nodes], &byte_model::writer(TEMPLATE).to_bytes())
}

pub(crate) fn start_with(more: &[&str], gguf: &[u8]) -> Result<(TestCluster, TempDir)> {
    let data_dir = new_data_dir()?;
    let folder = tempfile::tempdir()?;
    let corrected = ANSWER.replace('3', "7");
    let call = &ANSWER[ANSWER.find("<function=").context("a call")?..];
    let script = json!({ "berth>\n7": corrected, "The\n</think>": "Nine.", "harbour": ANSWER, "plain<": call, "plain": "No." });
    fs::write(folder.path().join("script"), script.to_string())?;

    let model = data_dir.path().join("bytes.gguf");
    let file = data_dir.path().join("engine.toml");
    fs::write(&model, gguf)?;

    let command = json!([
        python()?,
        workspace_root().join("tests/scripts/stand_in_engine.py"),
        "{port}",
        folder.path()
    ]);
    let engine =
        json!({ "name": "scripted", "dialect": "completions", "command": command, "models": [MODEL] });
    fs::write(&file, toml::to_string(&json!({ "engines": [engine] }))?)?;

    let [model, file] = [&model, &file].map(|path| path.to_string_lossy().into_owned());
    let options = ["--coordinators", "1", "--model", &model, "--engine", &file];
    Ok((TestCluster::start_in(data_dir, &[&options, more].concat(), &[])?, folder))
}

#[test]
fn a_stream_is_the_same_after_kills_in_its_reasoning_and_in_its_call() -> Result<()> {
    let (cluster, folder) = start("2")?;
    let address = cluster.process("coordinator-1")?.api.context("an HTTP interface")?;

    // The second position is in the middle of a character.
    let positions =
        [ANSWER.find("is low").context("reasoning")?, ANSWER.find('í').context("an argument")? + 1];
    let held = |node: &&str| folder.path().join(format!("held-{node}"));
    let holder = || ["node-1", "node-2"].into_iter().find(|node| held(node).exists());
    for api in ["chat", "responses", "messages"] {
        for position in positions {
            fs::write(folder.path().join(format!("hold-{position}")), "")?;
        }

        let mut client = Command::new(python()?);
        client.arg(workspace_root().join("tests/scripts/reasoning_stream.py")).args([&address, MODEL, api]);
        let client = client.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        for _ in positions {
            cluster.wait_for("an engine in the middle of the answer", |_| holder().is_some())?;
            wait_for_two_replicas(&cluster)?;
            let node = holder().context("a node")?;
            fs::remove_file(held(&node))?;
            cluster.restart(node)?;
        }

        let answer: Value = serde_json::from_str(&stdout_of(client.wait_with_output()?)?)?;
        let calls = json!([["depth", { "port": "Vík", "berth": 3 }]]);
        assert_eq!(answer, json!(["The tide is low.", "Let me look.", calls]), "{api}");
    }

    Ok(())
}

fn post(cluster: &TestCluster, path: &str, mut request: Value) -> Result<Value> {
    request["model"] = json!(MODEL);
    let address = cluster.process("coordinator-1")?.api.context("an HTTP interface")?;
    Ok(serde_json::from_str(&http::post_json(&address, path, &request.to_string())?.1)?)
}

fn check_schemas(cluster: &TestCluster) -> Result<()> {
    let ask = |question: &str, field: &str, value: Value| {
        let request = json!({ "messages": [{ "role": "user", "content": question }], field: value });
        post(cluster, "/v1/chat/completions", request)
            .map(|mut answer| answer["choices"][0]["message"].take())
    };

    let format = json!({ "type": "json_schema", "json_schema": { "schema": { "const": "yes" } } });
    for (question, reasoning) in [("harbour", json!("The tide is low.")), ("plain", json!(null))] {
        let message = ask(question, "response_format", format.clone())?;
        assert_eq!((&message["reasoning_content"], &message["content"]), (&reasoning, &json!("\"yes\"")));
    }

    let message = ask("harbour", "thinking_token_budget", json!(5))?;
    assert_eq!([&message["reasoning_content"], &message["content"]], ["The", "Nine."]);

    Ok(())
}

/// Returns the arguments of a strict call whose schema allows one berth. The model prefers berth 3.
fn strict_call(cluster: &TestCluster, berth: u8) -> Result<Value> {
    let parameters = json!({ "properties": { "berth": { "const": berth }, "port": { "type": "string" } } });
    let tool = json!({ "type": "function", "function": { "name": "depth", "strict": true, "parameters": parameters } });
    let request = json!({ "messages": [{ "role": "user", "content": "harbour" }], "tools": [tool] });
    let answer = post(cluster, "/v1/chat/completions", request)?;
    let arguments = answer["choices"][0]["message"]["tool_calls"][0]["function"]["arguments"].as_str();
    Ok(arguments.with_context(|| answer.to_string())?.parse()?)
}

fn check_strict_call(cluster: &TestCluster, folder: &Path) -> Result<()> {
    assert_eq!(strict_call(cluster, 3)?, json!({ "port": "Vík", "berth": 3 }));

    let last: Value = fs::read_to_string(folder.join("last-request"))?.parse()?;
    let end = last["prompt"].as_array().and_then(|prompt| prompt.last());
    assert_eq!(end, Some(&json!(byte_model::FIRST_BYTE + u32::from(b'r'))), "a valid call is one request");
    assert_eq!(strict_call(cluster, 7)?, json!({ "port": "Vík", "berth": 7 }));

    fs::write(folder.join("speculative"), "")?;
    assert_eq!(strict_call(cluster, 7)?, json!({ "port": "Vík", "berth": 7 }));

    Ok(())
}

#[test]
fn a_strict_call_is_corrected_after_its_node_was_killed_in_the_middle() -> Result<()> {
    let (cluster, folder) = start("2")?;
    wait_for_two_replicas(&cluster)?;

    // The last tokens before the kill may not have reached the gateway.
    fs::write(folder.path().join("deterministic"), "")?;
    fs::write(folder.path().join(format!("hold-{}", ANSWER.find("erth").context("a key")?)), "")?;

    let holder =
        || ["node-1", "node-2"].into_iter().find(|node| folder.path().join(format!("held-{node}")).exists());
    std::thread::scope(|scope| {
        let call = scope.spawn(|| strict_call(&cluster, 7));
        cluster.wait_for("an engine in the middle of the call", |_| holder().is_some())?;
        cluster.kill(holder().context("a node")?)?;
        assert_eq!(call.join().ok().context("an answer")??, json!({ "port": "Vík", "berth": 7 }));
        Ok(())
    })
}

/// The node begins the call itself if the model writes text instead.
fn check_required_call(cluster: &TestCluster) -> Result<()> {
    let request = json!({
        "messages": [{ "role": "user", "content": "plain" }], "tools": [{ "type": "function", "function": { "name": "depth" } }],
        "tool_choice": "required",
    });
    let message = post(cluster, "/v1/chat/completions", request)?["choices"][0]["message"].take();
    assert_eq!(
        [&message["content"], &message["tool_calls"][0]["function"]["arguments"]],
        [&json!(null), &json!(r#"{"port":"Vík","berth":3}"#)]
    );

    Ok(())
}

fn check_tokens(cluster: &TestCluster) -> Result<()> {
    let tokens = post(cluster, "/tokenize", json!({ "prompt": "é</s>", "return_token_strs": true }))?;
    assert_eq!(tokens["token_strs"], json!(["<s>", "\u{fffd}", "\u{fffd}", "</s>"]));
    assert_eq!(post(cluster, "/detokenize", json!({ "tokens": tokens["tokens"] }))?["prompt"], "<s>é</s>");
    assert_eq!(post(cluster, "/detokenize", json!({ "tokens": [999] }))?["error"]["param"], "tokens");

    let chat = json!({ "messages": [{ "role": "user", "content": "plain" }], "max_tokens": 9 });
    let used =
        post(cluster, "/v1/messages", chat.clone())?["usage"]["input_tokens"].as_u64().context("usage")?;
    assert_eq!(post(cluster, "/v1/messages/count_tokens", chat.clone())?["input_tokens"], used);
    assert_eq!(post(cluster, "/tokenize", chat)?["count"], used);

    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_attached_engine_serves_schemas_after_reasoning_tokens_and_native_calls() -> Result<()> {
    let (cluster, folder) = start("1")?;
    check_schemas(&cluster)?;
    check_strict_call(&cluster, folder.path())?;
    check_required_call(&cluster)?;
    check_tokens(&cluster)?;

    let printed = cluster.run(&["chat", "harbour"])?;
    assert!(String::from_utf8_lossy(&printed.stderr).contains("The tide is low."));
    assert!(stdout_of(printed)?.starts_with("Let me look."));

    let input = ChatInput {
        messages: vec![ChatTurn { role: "user".into(), content: "harbour".into(), ..Default::default() }],
        tools: vec![ToolDefinition { name: "depth".into(), ..Default::default() }],
        ..Default::default()
    };
    let client = Client::new(&Env::real(), &cluster.endpoints()?, ClientOptions::default())?;
    let mut stream =
        client.chat(ChatRequest { model: MODEL.into(), input: Some(input), ..Default::default() }).await?;
    let mut call = String::new();
    while let Some(event) = stream.next().await? {
        let Event::Chunk(chunk) = event else { continue };
        call.extend(chunk.deltas.into_iter().filter_map(|delta| match delta.kind? {
            Kind::Call(start) => Some(format!("{} {} ", start.id.len(), start.name)),
            Kind::Arguments(json) => Some(json),
            _ => None,
        }));
    }
    assert_eq!(call, r#"9 depth {"port":"Vík","berth":3}"#);
    Ok(())
}
