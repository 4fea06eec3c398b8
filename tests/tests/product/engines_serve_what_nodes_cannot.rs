//! An attached engine serves chats that the node cannot render, images, transcriptions and reranking. The engine is a stand-in;
//! `make verify-vllm` runs the real one.
#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a test starts real processes with real files and ports"
)]

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use helixflow_tests::engine_failover::wait_for_two_replicas;
use helixflow_tests::fleet::{Fleet, FleetSetup};
use helixflow_tests::program::stdout_of;
use helixflow_tests::sse::EventStream;
use helixflow_tests::tiny_repository::tiny_repository;
use helixflow_tests::{http, python, workspace_root};
use serde_json::{Map, Value, json};

use crate::reasoning_and_calls_are_parsed::{ANSWER, TEMPLATE};

/// The header of a GIF file of one pixel, and the same in base64.
const GIF: &[u8] = b"GIF89a\x01\0\x01\0\0\0";
const GIF_BASE64: &str = "R0lGODlhAQABAAAA";
/// The length of every chat at the stand-in.
const CHAT_TOKENS: u64 = 77;

/// Writes a model whose name says what it is.
pub(crate) fn write_model(parent: &Path, name: &str) -> Result<String> {
    let mut files = tiny_repository();
    let mut config: Value = serde_json::from_slice(&files["config.json"])?;
    let names = ["<unk>", "<s>", "</s>"]
        .map(str::to_owned)
        .into_iter()
        .chain((0..=u8::MAX).map(|byte| format!("<0x{byte:02X}>")));
    let vocab: Map<String, Value> = names.zip(0..).map(|(name, id)| (name, json!(id))).collect();

    let decoder = json!({ "type": "Sequence", "decoders": [{ "type": "ByteFallback" }, { "type": "Fuse" }] });
    let tokenizer = json!({ "decoder": decoder, "model": { "type": "BPE", "vocab": vocab, "merges": [], "byte_fallback": true } });
    files.insert("tokenizer.json".to_owned(), tokenizer.to_string().into_bytes());
    files.insert("chat_template.jinja".to_owned(), TEMPLATE.into());
    files.remove("tokenizer_config.json");

    match name {
        "unknown" => drop(files.remove("tokenizer.json")),
        "vision" => config["vision_config"] = json!({}),
        "reranker" => config["architectures"] = json!(["LlamaForSequenceClassification"]),
        "speech" => {
            config["architectures"] = json!(["WhisperForConditionalGeneration"]);
            config["num_mel_bins"] = json!(80);
        }
        _ => {}
    }

    files.insert("config.json".to_owned(), config.to_string().into_bytes());
    fs::create_dir(parent.join(name))?;
    files.iter().try_for_each(|(path, content)| fs::write(parent.join(name).join(path), content))?;
    Ok(parent.join(name).display().to_string())
}

fn start(nodes: &str, models: &[&str]) -> Result<Fleet> {
    start_as("vllm", nodes, models)
}

fn start_as(dialect: &str, nodes: &str, models: &[&str]) -> Result<Fleet> {
    let mut setup = FleetSetup::new()?;
    setup.set_engines(&[json!({
        "name": "scripted",
        "dialect": dialect,
        "command": setup.stand_in("stand_in_engine.py", &["1", dialect])?,
        "tool_call_parsers": { "llama": "own" },
    })])?;
    setup.order("script", &json!({ "harbour": ANSWER }).to_string())?;

    setup.model = write_model(setup.folder(), models[0])?;
    let fleet = setup.start(&["--coordinators=1", "--gpus=4", "--nodes", nodes])?;

    for name in &models[1..] {
        fleet.cluster.add_model(&[&write_model(fleet.folder(), name)?])?;
    }

    Ok(fleet)
}

fn check_refusal(fleet: &Fleet, path: &str, request: &Value, complaint: &str) -> Result<()> {
    let (status, body) = fleet.post(path, request)?;
    ensure!(status == 400 && body.to_string().contains(complaint), "{status} {body} lacks {complaint:?}");
    Ok(())
}

/// Lets the next answer stop before these positions, and restarts its node at each one.
fn kill_at<T>(fleet: &Fleet, positions: &[usize], send: impl FnOnce() -> Result<T>) -> Result<T> {
    let cluster = &fleet.cluster;
    let folder = fleet.folder();
    wait_for_two_replicas(cluster)?;
    positions.iter().try_for_each(|position| fs::write(folder.join(format!("hold-{position}")), ""))?;

    let held = |node: &&str| folder.join(format!("held-{node}"));
    let holder = || ["node-1", "node-2"].into_iter().find(|node| held(node).exists());
    let client = send()?;
    for _ in positions {
        cluster.wait_for("an engine in the middle of the answer", |_| holder().is_some())?;
        wait_for_two_replicas(cluster)?;
        let node = holder().context("a node")?;
        fs::remove_file(held(&node))?;
        cluster.restart(node)?;
    }

    Ok(client)
}

#[test]
fn a_model_without_a_tokenizer_answers_through_kills_unless_its_call_changes() -> Result<()> {
    let fleet = start("2", &["unknown"])?;
    let folder = fleet.folder();
    let arguments = r#"{"port":"Vík","berth":3}"#;
    let parsed = json!([
        ["reasoning", "The tide is low."],
        ["content", "Let me look."],
        ["name", "depth"],
        ["arguments", arguments]
    ]);
    fs::write(folder.join("parsed"), parsed.to_string())?;
    let mut client = Command::new(python()?);
    client.arg(workspace_root().join("tests/scripts/reasoning_stream.py")).args([
        &fleet.api()?,
        "unknown",
        "messages",
    ]);
    let mut read = |positions: &[usize]| {
        let client = kill_at(&fleet, positions, || {
            Ok(client.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?)
        })?;
        anyhow::Ok(serde_json::from_str::<Value>(&stdout_of(client.wait_with_output()?)?)?)
    };
    let expected = json!(["The tide is low.", "Let me look.", [["depth", { "port": "Vík", "berth": 3 }]]]);
    assert_eq!(read(&[11, 24])?, expected);
    // The engine's parser cannot begin inside a call, so the call must come out the same again.
    let error = format!("{:?}", read(&[41]).expect_err("another call"));
    assert!(error.contains("overloaded_error"), "{error}");
    fs::write(folder.join("deterministic"), "")?;
    assert_eq!(read(&[41])?, expected);

    let sent = fleet.read_note("last-chat")?;
    assert_eq!(
        sent["arguments"],
        json!(["1", "vllm", "--tool-call-parser", "own", "--enable-auto-tool-choice"])
    );
    assert!(
        sent["tool_choice"] == "auto" && sent["cache_salt"].is_string() && sent["max_tokens"].is_null(),
        "{sent}"
    );
    // This engine has no reasoning parser, so it refuses the budget, and the chat is sent again without one.
    let thinking = json!({ "model": "unknown", "max_tokens": 2000, "thinking": { "type": "enabled", "budget_tokens": 1100 },
        "messages": [{ "role": "user", "content": "Think." }] });
    assert_eq!(fleet.post("/v1/messages", &thinking)?.0, 200);
    assert_eq!(fs::read_to_string(folder.join("refused-budget"))?, "1100");
    let chat = |text: &str| json!({ "model": "unknown", "messages": [{ "role": "user", "content": text }], "max_tokens": 99 });
    assert_eq!(fleet.post("/v1/messages/count_tokens", &chat("a"))?.1["input_tokens"], CHAT_TOKENS);
    assert_eq!(fleet.post("/v1/chat/completions", &chat("a"))?.1["usage"]["prompt_tokens"], CHAT_TOKENS);
    check_refusal(&fleet, "/v1/messages", &chat("overflow"), "prompt is too long")?;
    check_refusal(
        &fleet,
        "/v1/completions",
        &json!({ "model": "unknown", "prompt": "a" }),
        "only answers chats",
    )
}

/// Returns the path and the request of each API for a question with an image.
pub(crate) fn questions(model: &str, text: &str, base64: &str) -> [(&'static str, Value); 3] {
    let url = format!("data:image/png;base64,{base64}");
    let user = |image: Value, kind: &str| json!([{ "role": "user", "content": [image, { "type": kind, "text": text }] }]);
    let chat = user(json!({ "type": "image_url", "image_url": { "url": url } }), "text");
    let messages = user(
        json!({ "type": "image", "source": { "type": "base64", "media_type": "image/png", "data": base64 } }),
        "text",
    );

    let input = user(json!({ "type": "input_image", "image_url": url }), "input_text");
    [
        ("/v1/chat/completions", json!({ "model": model, "messages": chat, "max_tokens": 400 })),
        ("/v1/messages", json!({ "model": model, "messages": messages, "max_tokens": 400 })),
        ("/v1/responses", json!({ "model": model, "input": input, "max_output_tokens": 400 })),
    ]
}

#[test]
fn an_engine_that_ignores_token_ids_continues_the_text() -> Result<()> {
    let fleet = start("2", &["unknown"])?;
    let text = "The tide is low at noon.";
    fs::write(fleet.folder().join("parsed"), json!([["content", text]]).to_string())?;
    fs::write(fleet.folder().join("ignores-ids"), "")?;

    let request =
        json!({ "model": "unknown", "stream": true, "messages": [{ "role": "user", "content": "When?" }] });
    let mut stream =
        kill_at(&fleet, &[11], || EventStream::open(&fleet.cluster, "/v1/chat/completions", &request, &[]))?;
    assert_eq!(stream.completion(|_| Ok(()))?.0, text);
    assert_eq!(fleet.read_note("last-chat")?["continue_final_message"], true);

    Ok(())
}

#[test]
fn an_answer_about_an_image_continues_in_its_reasoning_and_in_its_call() -> Result<()> {
    let fleet = start("2", &["vision"])?;
    let [(path, mut request), ..] = questions("vision", "harbour", GIF_BASE64);
    request["tools"] = json!([{ "type": "function", "function": { "name": "depth" } }]);
    request["stream"] = json!(true);
    let positions =
        [ANSWER.find("is low").context("reasoning")?, ANSWER.find("berth").context("an argument")? + 2];
    let mut stream = kill_at(&fleet, &positions, || EventStream::open(&fleet.cluster, path, &request, &[]))?;

    let mut all = String::new();
    let mut last = Value::Null;
    while let Some(event) = stream.next_event()? {
        let parts = ["reasoning_content", "content", "tool_calls/0/function/arguments"];
        all.extend(
            parts.iter().filter_map(|part| event.pointer(&format!("/choices/0/delta/{part}"))?.as_str()),
        );
        last = event;
    }

    assert_eq!(all, r#"The tide is low.Let me look.{"port":"Vík","berth":3}"#, "{last}");
    assert!(
        last["choices"][0]["finish_reason"] == "tool_calls" && last["other_numerics_from"].is_u64(),
        "{last}"
    );

    Ok(())
}

fn check_images(fleet: &Fleet) -> Result<()> {
    let image =
        json!({ "type": "image_url", "image_url": { "url": format!("data:image/gif;base64,{GIF_BASE64}") } });
    for (path, mut request) in questions("vision", "harbour", GIF_BASE64) {
        fs::write(fleet.folder().join("last-chat"), "")?;

        // The engine refuses this, and then misses the image once.
        request["thinking_token_budget"] = json!(300);

        let (status, answer) = fleet.post(path, &request)?;
        assert!(status == 200 && answer.to_string().contains("Let me look."), "{answer}");
        assert_eq!(
            fleet.read_note("last-chat")?["messages"][0]["content"],
            json!([image, { "type": "text", "text": "harbour" }])
        );

        request["model"] = json!("text");
        check_refusal(fleet, path, &request, "does not take images")?;
    }

    // The node parses the answer, so the engine needs no parser.
    let [(path, mut request), ..] = questions("vision", "harbour", GIF_BASE64);
    request["tools"] = json!([{ "type": "function", "function": { "name": "depth" } }]);

    let answer = fleet.post(path, &request)?.1;
    let sent = fleet.read_note("last-chat")?;
    let message = &answer["choices"][0]["message"];
    assert_eq!(
        [&message["reasoning_content"], &message["tool_calls"][0]["function"]["name"]],
        ["The tide is low.", "depth"]
    );

    assert_eq!(
        (&answer["usage"]["prompt_tokens"], &sent["arguments"]),
        (&json!(CHAT_TOKENS), &json!(["1", "vllm"]))
    );

    // An image in the history blocks no model.
    request["messages"]
        .as_array_mut()
        .context("messages")?
        .push(json!({ "role": "user", "content": "And now?" }));
    request["model"] = json!("text");
    assert_eq!(fleet.post(path, &request)?.0, 200);

    Ok(())
}

fn check_downloads(fleet: &Fleet) -> Result<()> {
    let server = TcpListener::bind("127.0.0.1:0")?;
    let host = server.local_addr()?;
    let [(path, mut request), ..] = questions("vision", "harbour", "");
    request["messages"][0]["content"][0]["image_url"] = json!(format!("http://{host}/a.gif"));
    check_refusal(fleet, path, &request, "images.allowed_hosts")?;
    fleet.cluster.configure_coordinators(&format!("images = {{ allowed_hosts = [\"{host}\"] }}"))?;

    let serving = std::thread::spawn(move || -> Result<()> {
        for response in [
            &[b"HTTP/1.0 200 OK\r\n\r\n", GIF].concat()[..],
            b"HTTP/1.0 302 Found\r\nLocation: /b.gif\r\n\r\n",
        ] {
            let (mut stream, _) = server.accept()?;
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            stream.write_all(response)?;
        }
        Ok(())
    });

    assert_eq!(fleet.post(path, &request)?.0, 200);
    assert!(fleet.read_note("last-chat")?["messages"].to_string().contains(GIF_BASE64));

    check_refusal(fleet, path, &request, "302 Found")?;
    serving.join().ok().context("the server has panicked")?
}

fn check_audio_and_scores(fleet: &Fleet) -> Result<()> {
    let transcribe = |model: &str, format: &str| {
        let fields =
            [("model", model.as_bytes()), ("file", b"Good morning"), ("response_format", format.as_bytes())];
        http::post_form(&fleet.api()?, "/v1/audio/transcriptions", &fields)
    };

    assert_eq!(transcribe("speech", "text")?, (200, "Good morning\n".to_owned()));
    assert_eq!(transcribe("speech", "srt")?.1, "1\n00:00:00,000 --> 00:00:01,500\nGood morning\n\n");
    assert!(transcribe("reranker", "json")?.1.contains("use a speech recognition model"));

    check_refusal(
        fleet,
        "/v1/completions",
        &json!({ "model": "speech", "prompt": "a" }),
        "/v1/audio/transcriptions",
    )?;

    // More documents than one call takes.
    let documents: Vec<String> = (0..70).map(|index| "a".repeat(if index == 66 { 9 } else { 1 })).collect();
    let (_, ranked) =
        fleet.post("/v1/rerank", &json!({ "model": "reranker", "query": "q", "documents": documents }))?;
    assert_eq!(
        (&ranked["results"][0]["index"], ranked["results"].as_array().map(Vec::len)),
        (&json!(66), Some(70)),
        "{ranked}"
    );

    Ok(())
}

/// Each request is beyond a limit. Parsed, the second one would take a gigabyte.
fn check_limits(fleet: &Fleet) -> Result<()> {
    const MEMORY_CAP_KIB: u64 = 400 << 10;

    let [(path, too_large), ..] = questions("vision", "a", &"A".repeat(33 << 20));
    let numbers = format!(r#"{{"model": "vision", "base64": [{}0]}}"#, "0,".repeat(15 << 20));
    for body in [too_large.to_string(), numbers] {
        assert_eq!(http::post_json(&fleet.api()?, path, &body)?.0, 413);
    }

    let fields = [("model", &b"speech"[..]), ("file", &vec![0; (25 << 20) + 1])];
    assert_eq!(http::post_form(&fleet.api()?, "/v1/audio/transcriptions", &fields)?.0, 413);

    let [(_, bomb), ..] = questions("vision", "a", "R0lGODlh/////wAA");
    check_refusal(fleet, path, &bomb, "65535 x 65535 pixels")?;

    let status = fs::read_to_string(format!("/proc/{}/status", fleet.cluster.process("coordinator-1")?.pid))?;
    let peak: u64 = status
        .split("VmHWM:")
        .nth(1)
        .and_then(|rest| rest.split_whitespace().next())
        .context("VmHWM")?
        .parse()?;
    ensure!(peak < MEMORY_CAP_KIB, "the coordinator took {peak} KiB");

    // Within the limits, an image may be larger than any text.
    let [(_, large), ..] = questions("vision", "harbour", &format!("{GIF_BASE64}{}", "A".repeat(12 << 20)));
    let (status, answer) = fleet.post(path, &large)?;
    assert_eq!(status, 200, "{answer}");

    Ok(())
}

#[test]
fn images_audio_and_documents_reach_their_engines_within_limits() -> Result<()> {
    let fleet = start("1", &["vision", "text", "speech", "reranker"])?;
    check_images(&fleet)?;
    check_audio_and_scores(&fleet)?;
    check_limits(&fleet)?;
    check_downloads(&fleet)
}

#[test]
fn a_chat_that_could_hang_sglang_is_refused() -> Result<()> {
    let fleet = start_as("sglang", "1", &["unknown"])?;
    let path = "/v1/chat/completions";
    let mut request = json!({ "model": "unknown", "messages": [{ "role": "user", "content": "harbour" }], "max_tokens": 400 });
    let (status, answer) = fleet.post(path, &request)?;
    assert_eq!(status, 200, "{answer}");

    request["ignore_eos"] = json!(true);
    check_refusal(&fleet, path, &request, "leave out ignore_eos")
}
